//! Broadcasts the updates of one exchange to every cluster.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::flows::Flows;
use super::loss::{DrawPurpose, ExchangeRng, send};
use super::{Nanos, NetworkModel};
use crate::simulate::scenario::Topology;

/// A node has received a complete update, or has published its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    /// The cluster that published the update.
    pub author: usize,
    /// The receiver.
    pub node: usize,
}

/// The outcome of a broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// By cluster: when it had all accepted updates, at the earliest when the exchange closed.
    pub complete: Vec<Nanos>,
    /// Bytes that the clusters sent, including retransmissions.
    pub bytes_up: u64,
    /// Bytes that they received.
    pub bytes_down: u64,
}

/// The transfers of one exchange.
#[derive(Debug)]
pub struct Broadcast<'a> {
    net: &'a NetworkModel,
    rng: ExchangeRng,
    now: Nanos,
    flows: Flows,
    /// By flow: what it delivers, and the time from sending its last bit until then.
    transfers: Vec<(Arrival, Nanos)>,
    arrivals: BinaryHeap<Reverse<(Nanos, Arrival)>>,
    /// By author: the size of its update on the wire, in bits.
    bits: Vec<u64>,
    bits_up: u64,
    bits_down: u64,
}

impl<'a> Broadcast<'a> {
    /// An idle network at time `now`.
    pub fn new(net: &'a NetworkModel, now: Nanos, rng: ExchangeRng) -> Self {
        // The store is the node after the clusters.
        let nodes = net.links.iter().map(|link| Some([link.up, link.down])).chain([None]);
        Self {
            net,
            rng,
            now,
            flows: Flows::new(nodes, now),
            transfers: Vec::new(),
            arrivals: BinaryHeap::new(),
            bits: vec![0; net.links.len()],
            bits_up: 0,
            bits_down: 0,
        }
    }

    /// The virtual time.
    pub fn now(&self) -> Nanos {
        self.now
    }

    /// Starts to send an update of `bytes` bytes.
    pub fn publish(&mut self, author: usize, bytes: u64) {
        self.bits[author] = self.net.scaled(bytes).saturating_mul(8);
        self.arrivals.push(Reverse((self.now, Arrival { author, node: author })));
    }

    /// Advances to the next instant at which updates arrive, or to `limit` if that is earlier, and
    /// returns the arrivals at clusters. `None` if there is neither a limit nor a transfer.
    pub fn advance(&mut self, limit: Option<Nanos>) -> Option<Vec<Arrival>> {
        loop {
            let due = self.arrivals.peek().map(|Reverse((at, _))| *at);
            let stop = due.into_iter().chain(limit).min();
            let end = self.flows.next_end().filter(|end| stop.is_none_or(|stop| *end <= stop));
            self.now = end.or(stop)?.max(self.now);
            for flow in self.flows.advance(self.now) {
                let (arrival, tail) = self.transfers[flow];
                self.arrivals.push(Reverse((self.now.saturating_add(tail), arrival)));
            }
            if end.is_none() {
                break;
            }
        }
        let mut arrived = Vec::new();
        while let Some(&Reverse((at, arrival))) = self.arrivals.peek()
            && at <= self.now
        {
            self.arrivals.pop();
            self.forward(arrival);
            arrived.extend((arrival.node < self.net.links.len()).then_some(arrival));
        }
        Some(arrived)
    }

    /// Closes the exchange now: delivers the accepted updates, and cancels the others.
    pub fn finish(mut self, is_accepted: impl Fn(usize) -> bool) -> Delivery {
        self.flows.cancel(|flow| !is_accepted(self.transfers[flow].0.author));
        self.arrivals.retain(|Reverse((_, arrival))| is_accepted(arrival.author));
        let mut complete = vec![self.now; self.net.links.len()];
        while let Some(arrived) = self.advance(None) {
            arrived.iter().for_each(|arrival| complete[arrival.node] = self.now);
        }
        let (bytes_up, bytes_down) = (self.bits_up.div_ceil(8), self.bits_down.div_ceil(8));
        Delivery { complete, bytes_up, bytes_down }
    }

    /// Passes an update on along the topology.
    fn forward(&mut self, Arrival { author, node }: Arrival) {
        let (clusters, fanout) = (self.net.links.len(), self.net.fanout);
        // Receivers, counted from the author.
        let places = match self.net.topology {
            Topology::Store if node == author => return self.begin(author, node, clusters),
            Topology::Store if node == clusters => 1..clusters,
            Topology::Direct if node == author => 1..clusters,
            Topology::Store | Topology::Direct => return,
            Topology::Tree => {
                let first = (node + clusters - author) % clusters * fanout + 1;
                first..clusters.min(first + fanout)
            }
        };
        places.for_each(|place| self.begin(author, node, (author + place) % clusters));
    }

    fn begin(&mut self, author: usize, from: usize, to: usize) {
        let links = [from, to].map(|node| self.net.links.get(node));
        let kept: f64 = links.iter().flatten().map(|link| 1.0 - link.loss).product();
        let one_way: Nanos = links.iter().flatten().map(|link| link.delay).sum();
        // Each transfer has 2^24 random numbers.
        let transfer = (author << 20 | from << 10 | to) as u64;
        let first = self.rng.address(DrawPurpose::Loss, transfer << 24);
        let sent = send(self.bits[author], self.net.packet_bits, 1.0 - kept, first);
        self.bits_up = self.bits_up.saturating_add(links[0].map_or(0, |_| sent.bits));
        self.bits_down = self.bits_down.saturating_add(links[1].map_or(0, |_| sent.bits));
        self.flows.begin(self.transfers.len(), [from, to], sent.bits.max(1));
        let tail = one_way.saturating_mul(1 + 2 * sent.repeats);
        self.transfers.push((Arrival { author, node: to }, tail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulate::network::Connection;
    use crate::simulate::scenario::NetworkConfig;

    const RNG: ExchangeRng = ExchangeRng { seed: 1, exchange: 0 };
    const SECOND: Nanos = 1_000_000_000;
    const LATENCY: Nanos = 20_000_000;

    /// Clusters with these Mbit/s up and down.
    fn net(topology: Topology, mbit: &[[u64; 2]]) -> NetworkModel {
        let network = NetworkConfig { topology, ..NetworkConfig::default() };
        let link = |[up, down]: &[u64; 2]| Connection {
            up: up * 1_000_000,
            down: down * 1_000_000,
            delay: LATENCY / 2,
            loss: 0.0,
        };
        NetworkModel::new(&network, mbit.iter().map(link).collect())
    }

    fn all_send(net: &NetworkModel, bytes: u64, rng: ExchangeRng) -> Delivery {
        let mut broadcast = Broadcast::new(net, 0, rng);
        (0..net.links.len()).for_each(|author| broadcast.publish(author, bytes));
        broadcast.finish(|_| true)
    }

    #[test]
    fn uplinks_limit_all_to_all_but_a_store_takes_each_update_once() {
        // Four copies of 100 Mbit at 100 Mbit/s.
        let direct = all_send(&net(Topology::Direct, &[[100, 400]; 5]), 12_500_000, RNG);
        assert_eq!(direct.complete, [4 * SECOND + LATENCY; 5]);
        assert_eq!((direct.bytes_up, direct.bytes_down), (250_000_000, 250_000_000));
        // One copy up at 100 Mbit/s, then four down at 400 Mbit/s.
        let stored = all_send(&net(Topology::Store, &[[100, 400]; 5]), 12_500_000, RNG);
        assert_eq!(stored.complete, [2 * SECOND + LATENCY; 5]);
        assert_eq!((stored.bytes_up, stored.bytes_down), (62_500_000, 250_000_000));
    }

    #[test]
    fn a_tree_reaches_every_cluster_once() {
        for n in 1..12 {
            let delivery = all_send(&net(Topology::Tree, &vec![[100, 100]; n]), 1000, RNG);
            assert_eq!(delivery.bytes_down, (n * (n - 1)) as u64 * 1000);
        }
        // Two copies share the author's uplink, and its first child forwards the third.
        let net = net(Topology::Tree, &[[8, 8]; 4]);
        let mut broadcast = Broadcast::new(&net, 0, RNG);
        broadcast.publish(2, 1_000_000);
        let (first, second) = (2 * SECOND + LATENCY, 3 * SECOND + 2 * LATENCY);
        assert_eq!(broadcast.finish(|_| true).complete, [first, second, 0, first]);
    }

    #[test]
    fn a_close_cancels_the_updates_that_it_does_not_accept() {
        let net = net(Topology::Direct, &[[8, 8]; 2]);
        let mut broadcast = Broadcast::new(&net, 0, RNG);
        assert_eq!(broadcast.advance(None), None);
        (0..2).for_each(|author| broadcast.publish(author, 2_000_000));
        assert_eq!(broadcast.advance(Some(SECOND)).map(|own| own.len()), Some(2));
        assert_eq!((broadcast.advance(Some(SECOND)), broadcast.now()), (Some(vec![]), SECOND));
        assert_eq!(broadcast.finish(|author| author == 0).complete, [SECOND, 2 * SECOND + LATENCY]);
    }

    #[test]
    fn packet_loss_costs_bytes_and_time_deterministically() {
        let mut net = net(Topology::Direct, &[[100, 100]; 3]);
        let clean = all_send(&net, 1_000_000, RNG);
        net.links.iter_mut().for_each(|link| link.loss = 0.05);
        let lossy = all_send(&net, 1_000_000, RNG);
        assert!(lossy.complete[0] > clean.complete[0] && lossy.bytes_up > clean.bytes_up);
        assert_eq!(lossy, all_send(&net, 1_000_000, RNG));
        assert_ne!(lossy, all_send(&net, 1_000_000, ExchangeRng { exchange: 1, ..RNG }));
    }
}
