//! The requirements for every communicator, with any transport. Each rank runs these functions at
//! the same time. `crates/train/tests/communicators/threads.rs` runs them on threads, other test
//! programs on processes.
#![allow(dead_code, reason = "each target uses only some of the lists")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_collective::{CommThread, Communicator, Error, Partition};

/// A test case. Every rank runs it.
pub type Case = fn(&Arc<dyn Communicator>);

/// The contract. Each case leaves the communicator in a usable state.
pub const ALL: &[(&str, Case)] = &[
    ("sums_follow_the_tree_bitwise", sums_follow_the_tree_bitwise),
    ("sums_of_every_length", sums_of_every_length),
    ("sums_scatter_over_uneven_and_empty_parts", sums_scatter_over_uneven_and_empty_parts),
    ("parts_gather", parts_gather),
    ("bytes_gather", bytes_gather),
    ("every_root_broadcasts", every_root_broadcasts),
    ("a_barrier_waits_for_all", a_barrier_waits_for_all),
    ("messages_keep_their_order_and_tags", messages_keep_their_order_and_tags),
    ("groups_split", groups_split),
    ("a_duplicate_has_all_ranks", a_duplicate_has_all_ranks),
    ("groups_work_at_the_same_time", groups_work_at_the_same_time),
    ("a_comm_thread_sums_at_the_same_time", a_comm_thread_sums_at_the_same_time),
    ("invalid_arguments_are_rejected", invalid_arguments_are_rejected),
];

/// Failures of ranks. Each case needs two or more ranks. Afterwards the communicator cannot be used
/// any more, but all ranks still run.
pub const FAILURES: &[(&str, Case)] = &[
    ("length_mismatch_is_detected", length_mismatch_is_detected),
    ("operation_mismatch_is_detected", operation_mismatch_is_detected),
    ("partition_mismatch_is_detected", partition_mismatch_is_detected),
    ("skipped_call_is_detected", skipped_call_is_detected),
    ("silent_rank_is_reported", silent_rank_is_reported),
];

/// A value of rank `rank`. The rounding of a sum of these depends on the order.
fn term(rank: usize, i: usize) -> f32 {
    let x = (rank * 2_654_435_761 + i * 40_503 + 12_345) % 65_521;
    let scale = [1.0e8, 1.0, 1.0e-3, -1.0e8, 3.0e4][(rank * 3 + i) % 5];
    (x as f32 / 65_521.0 - 0.5) * scale
}

fn terms(rank: usize, len: usize) -> Vec<f32> {
    (0..len).map(|i| term(rank, i)).collect()
}

/// The sum at `i` of the ranks in `range`, by the definition: the tree splits at powers of two.
fn sum_of(first: usize, ranks: usize, i: usize) -> f32 {
    if ranks == 1 {
        return term(first, i);
    }
    let left = ranks.next_power_of_two() / 2;
    sum_of(first, left, i) + sum_of(first + left, ranks - left, i)
}

fn assert_sums(got: &[f32], start: usize, ranks: usize) {
    for (i, got) in got.iter().enumerate() {
        let want = sum_of(0, ranks, start + i);
        assert_eq!(got.to_bits(), want.to_bits(), "element {}: {got} {want}", start + i);
    }
}

fn sums_follow_the_tree_bitwise(comm: &Arc<dyn Communicator>) {
    let mut data = terms(comm.rank(), 10_007);
    comm.all_reduce(&mut data).unwrap();
    assert_sums(&data, 0, comm.size());
    if comm.size() > 2 {
        // With these values, a sum in rank order would give a different result.
        let last = comm.size() - 1;
        let chain = |i| (0..last).rev().fold(term(last, i), |sum, r| sum + term(r, i));
        assert!((0..data.len()).any(|i| chain(i).to_bits() != data[i].to_bits()));
    }
}

fn sums_of_every_length(comm: &Arc<dyn Communicator>) {
    // Lengths: 0; 1; fewer than ranks; not a multiple; small enough for the header and larger;
    // several pieces.
    for len in [0, 1, 2, 3, 15, 16, 17, 31, 33, 4_095, 65_536, 300_001, 1_100_003] {
        let mut data = terms(comm.rank(), len);
        comm.all_reduce(&mut data).unwrap();
        assert_sums(&data, 0, comm.size());
    }
}

/// Partitions among `ranks`: even, in blocks, all on one rank, every second one empty.
fn divisions(ranks: usize) -> Vec<Partition> {
    let mut found = Vec::new();
    for len in [0, 5, 4_097, 150_001, 1_000_000] {
        found.extend([1, 16, 4_096, 100_000].map(|block| Partition::even(len, ranks, block)));
    }
    found
}

fn sums_scatter_over_uneven_and_empty_parts(comm: &Arc<dyn Communicator>) {
    for parts in divisions(comm.size()) {
        let mut data = terms(comm.rank(), parts.len());
        comm.reduce_scatter(&mut data, &parts).unwrap();
        let own = parts.range_of(comm.rank());
        assert_sums(&data[own.clone()], own.start, comm.size());
    }
}

fn parts_gather(comm: &Arc<dyn Communicator>) {
    for parts in divisions(comm.size()) {
        let mut data = vec![f32::NAN; parts.len()];
        data[parts.range_of(comm.rank())].fill(comm.rank() as f32);
        comm.all_gather_parts(&mut data, &parts).unwrap();
        for rank in 0..comm.size() {
            assert!(data[parts.range_of(rank)].iter().all(|x| *x == rank as f32));
        }
    }
}

fn byte(rank: usize, i: usize) -> u8 {
    (rank * 31 + i * 7) as u8
}

fn bytes_gather(comm: &Arc<dyn Communicator>) {
    for len in [0, 1, 3, 128, 129, 70_001, 2_500_001] {
        let mine: Vec<u8> = (0..len).map(|i| byte(comm.rank(), i)).collect();
        let mut all = vec![0xee; comm.size() * len];
        comm.all_gather(&mine, &mut all).unwrap();
        for (i, got) in all.iter().enumerate() {
            assert_eq!(*got, byte(i / len, i % len), "byte {i} of {len} each");
        }
    }
}

fn every_root_broadcasts(comm: &Arc<dyn Communicator>) {
    for root in 0..comm.size() {
        for len in [0, 1, 128, 129, 100_003, 2_500_001] {
            let mine = |i| if comm.rank() == root { byte(root, i) } else { 0xee };
            let mut bytes: Vec<u8> = (0..len).map(mine).collect();
            comm.broadcast(root, &mut bytes).unwrap();
            assert!(bytes.iter().enumerate().all(|(i, b)| *b == byte(root, i)), "{root} {len}");
        }
    }
}

fn a_barrier_waits_for_all(comm: &Arc<dyn Communicator>) {
    let pause = Duration::from_millis(50);
    let start = Instant::now();
    // Every rank has read its clock before the pause begins.
    comm.barrier().unwrap();
    if comm.rank() == 0 {
        std::thread::sleep(pause);
    }
    comm.barrier().unwrap();
    assert!(start.elapsed() >= pause, "rank {} did not wait", comm.rank());
}

fn messages_keep_their_order_and_tags(comm: &Arc<dyn Communicator>) {
    let rank = comm.rank();
    let size = comm.size();
    let to = (rank + 1) % size;
    let from = (rank + size - 1) % size;
    let timeout = Duration::from_secs(60);
    let message = |rank: usize, tag: u32, i: usize| vec![byte(rank + tag as usize, i); i * 1000];
    let mut sent = Vec::new();
    for i in 0..20 {
        for tag in [0, 7, 29] {
            sent.push(comm.send(to, tag, message(rank, tag, i)));
        }
    }
    for tag in [29, 0, 7] {
        for i in 0..20 {
            let got = comm.receive(from, tag, i * 1000).wait(timeout).unwrap();
            assert_eq!(got, message(from, tag, i));
        }
    }
    for request in sent {
        request.wait(timeout).unwrap();
    }
    // The receives start before the sends, and are polled.
    let mut receiving = comm.receive(from, 9, 5);
    comm.send(to, 9, vec![rank as u8; 5]).wait(timeout).unwrap();
    let start = Instant::now();
    let got = loop {
        match receiving.poll() {
            Some(got) => break got.unwrap(),
            None => assert!(start.elapsed() < timeout, "the message did not arrive"),
        }
        std::thread::yield_now();
    };
    assert_eq!(got, vec![from as u8; 5]);
}

fn groups_split(comm: &Arc<dyn Communicator>) {
    let rank = comm.rank();
    let size = comm.size();
    let columns = if size.is_multiple_of(2) { size / 2 } else { size };
    for color in [rank % columns, rank / columns, 0, rank] {
        let part = comm.split(color).unwrap();
        let mut ranks = vec![0u64; part.size()];
        let mine = [rank as u64];
        part.all_gather(bytemuck::cast_slice(&mine), bytemuck::cast_slice_mut(&mut ranks)).unwrap();
        assert!(ranks.is_sorted());
        assert_eq!(ranks[part.rank()], rank as u64);
        let mut sum = [1.0f32, rank as f32];
        part.all_reduce(&mut sum).unwrap();
        assert_eq!(sum, [part.size() as f32, ranks.iter().sum::<u64>() as f32]);
        // Splits a group that was split already.
        let again = part.split(part.rank() % 2).unwrap();
        let mut sum = [1.0];
        again.all_reduce(&mut sum).unwrap();
        assert_eq!(sum, [again.size() as f32]);
    }
}

fn a_duplicate_has_all_ranks(comm: &Arc<dyn Communicator>) {
    let duplicate = comm.duplicate().unwrap();
    assert_eq!(duplicate.rank(), comm.rank());
    if comm.rank() == 0 {
        comm.split(1).unwrap();
    } else {
        assert!(comm.duplicate().is_err());
    }
    duplicate.barrier().unwrap();
}

fn groups_work_at_the_same_time(comm: &Arc<dyn Communicator>) {
    let rank = comm.rank();
    let size = comm.size();
    let groups = [comm.clone(), comm.split(0).unwrap(), comm.split(0).unwrap()];
    std::thread::scope(|scope| {
        for (number, group) in groups.into_iter().enumerate() {
            scope.spawn(move || {
                for round in 0..60 {
                    let len = 1 + (round * 997 + number * 331) % 5_000;
                    let mut data = vec![(rank + number) as f32; len];
                    group.all_reduce(&mut data).unwrap();
                    let want = (size * (size - 1) / 2 + size * number) as f32;
                    assert!(data.iter().all(|x| *x == want), "group {number}, round {round}");
                    let to = (rank + 1) % size;
                    let from = (rank + size - 1) % size;
                    let sent = group.send(to, 1, vec![number as u8; len]);
                    let got = group.receive(from, 1, len).wait(Duration::from_secs(60)).unwrap();
                    assert!(got.iter().all(|b| *b == number as u8));
                    sent.wait(Duration::from_secs(60)).unwrap();
                }
            });
        }
    });
}

fn a_comm_thread_sums_at_the_same_time(comm: &Arc<dyn Communicator>) {
    let comm_thread = CommThread::new(comm.split(0).unwrap()).unwrap();
    let rank = comm.rank();
    let pending: Vec<_> = (0..20)
        .map(|bucket| {
            let mut data = terms(rank, 1_000 * bucket);
            comm_thread.submit(move |comm| comm.all_reduce(&mut data).map(|()| data))
        })
        .collect();
    // Meanwhile the rank continues to communicate in its own group.
    let mut data = terms(rank, 50_000);
    comm.all_reduce(&mut data).unwrap();
    assert_sums(&data, 0, comm.size());
    for result in pending {
        assert_sums(&result.wait().unwrap(), 0, comm.size());
    }
}

/// The call is rejected before anything is sent, so the group stays usable.
fn invalid_arguments_are_rejected(comm: &Arc<dyn Communicator>) {
    let size = comm.size();
    let group = |result| assert!(matches!(result, Err(Error::Group { .. })), "{result:?}");
    group(comm.broadcast(size, &mut [0]));
    group(comm.all_gather(&[0; 3], &mut vec![0; 3 * size + 1]));
    group(comm.reduce_scatter(&mut [0.0; 3], &Partition::even(4, size, 1)));
    group(comm.all_gather_parts(&mut [0.0; 3], &Partition::even(3, size + 1, 1)));
    let soon = Duration::from_secs(5);
    group(comm.send(size, 0, vec![]).wait(soon).map(drop));
    group(comm.send(0, 1 << 23, vec![]).wait(soon).map(drop));
    group(comm.receive(size, 0, 0).wait(soon).map(drop));
    comm.barrier().unwrap();
}

/// Every rank fails. The correct ranks blame `odd`. With two ranks, each blames the other.
fn assert_out_of_step(comm: &Arc<dyn Communicator>, odd: usize, result: Result<(), Error>) {
    let Err(Error::OutOfStep { rank, what }) = &result else {
        panic!("rank {}: {result:?}", comm.rank());
    };
    if comm.rank() != odd {
        assert_eq!(*rank, odd, "rank {} says: {what}", comm.rank());
    }
    // The group cannot be used any more, so no later sum can be wrong.
    assert!(comm.barrier().is_err());
}

fn length_mismatch_is_detected(comm: &Arc<dyn Communicator>) {
    let odd = comm.size() - 1;
    let mut data = vec![1.0; if comm.rank() == odd { 1_000_001 } else { 1_000_000 }];
    let result = comm.all_reduce(&mut data);
    assert_out_of_step(comm, odd, result);
}

fn operation_mismatch_is_detected(comm: &Arc<dyn Communicator>) {
    let odd = comm.size() / 2;
    let result = if comm.rank() == odd {
        comm.broadcast(0, &mut [1; 400])
    } else {
        comm.all_reduce(&mut [1.0; 100])
    };
    assert_out_of_step(comm, odd, result);
}

fn partition_mismatch_is_detected(comm: &Arc<dyn Communicator>) {
    let block = if comm.rank() == 0 { 100 } else { 64 };
    let parts = Partition::even(1_000, comm.size(), block);
    let result = comm.reduce_scatter(&mut vec![1.0; 1_000], &parts);
    assert_out_of_step(comm, 0, result);
}

fn skipped_call_is_detected(comm: &Arc<dyn Communicator>) {
    // Rank 0 skips one of two equal calls. Its sum would belong to another step.
    if comm.rank() == 0 {
        let result = comm.all_gather_parts(&mut [1.0; 64], &Partition::even(64, comm.size(), 1));
        assert_out_of_step(comm, 0, result);
    } else {
        let first = comm.all_reduce(&mut [1.0; 64]);
        let result = first.and_then(|()| comm.all_reduce(&mut [1.0; 64]));
        assert_out_of_step(comm, 0, result);
    }
}

fn silent_rank_is_reported(comm: &Arc<dyn Communicator>) {
    let timeout = Duration::from_secs(2);
    comm.barrier().unwrap();
    comm.set_timeout(timeout);
    let silent = comm.size() - 1;
    let start = Instant::now();
    if comm.rank() == silent {
        std::thread::sleep(2 * timeout);
    }
    let result = comm.all_reduce(&mut [1.0; 3]);
    match &result {
        Err(Error::Silent { ranks, .. }) if comm.rank() != silent => {
            assert_eq!(ranks, &[silent]);
            // The timeout of another rank may have started, and ended, a little earlier.
            assert!(start.elapsed() >= timeout / 2, "before its timeout ended");
        }
        // The silent rank gets the error when it continues.
        Err(_) if comm.rank() == silent => {}
        _ => panic!("rank {}: {result:?}", comm.rank()),
    }
}
