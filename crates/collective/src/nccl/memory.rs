//! The GPU memory that NCCL takes, and the limit that bounds it.
//!
//! NCCL has one channel per thread block, and connects each to every peer that it reaches over
//! NVLink. Peers on PCIe or on other hosts get fewer. The sizes are those of `transport/p2p.cc` in
//! NCCL 2.30.

/// The most thread blocks for a communicator with up to `host_ranks` ranks on a host. NCCL rounds
/// its channels up to a power of two, so this is one.
pub(super) fn max_ctas_for(host_ranks: usize) -> u16 {
    let channels = MAX_CHANNELS * HOST_PEERS / host_ranks.saturating_sub(1).max(HOST_PEERS);
    1 << channels.max(1).ilog2()
}

/// The most bytes that NCCL takes on a GPU whose communicators have these numbers of `peers`.
pub fn memory_bytes(peers: &[usize]) -> u64 {
    let connections: usize = peers.iter().map(|peers| MAX_CHANNELS * HOST_PEERS.min(*peers)).sum();
    if connections == 0 { 0 } else { LIBRARY_BYTES + connections as u64 * CONNECTION_BYTES }
}

/// Half of NCCL's own choice on NVLink. It also leaves more multiprocessors to the matmuls.
const MAX_CHANNELS: usize = 16;
/// The peers on a host with eight GPUs. Larger hosts get fewer channels.
const HOST_PEERS: usize = 7;
/// The buffers of one channel to one peer, in both directions.
const CONNECTION_BYTES: u64 = 12 << 20;
/// An estimate for NCCL's kernels, their stacks and the state of its communicators.
const LIBRARY_BYTES: u64 = 512 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_keeps_the_buffers_of_any_host_within_the_forecast() {
        for host_ranks in 2..=72 {
            let connections = (host_ranks as u64 - 1) * u64::from(max_ctas_for(host_ranks));
            let bytes = LIBRARY_BYTES + connections * CONNECTION_BYTES;
            assert!(bytes <= memory_bytes(&[host_ranks - 1]), "{host_ranks}");
        }
        assert_eq!([1, 8, 9, 16].map(max_ctas_for), [16, 16, 8, 4]);
        assert_eq!(memory_bytes(&[0, 0]), 0);
    }
}
