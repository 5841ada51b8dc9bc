//! Routes packets between this node's endpoint, its links to relays and its own relay's clients.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use neuroshard_base::crypto::PeerId;
use neuroshard_http::slots::{address_prefix, most_frequent};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};

use super::{QUEUE_BYTES, RelayPass, RelayPath, frame, run_link};
use crate::p2p::lock;
use crate::p2p::message_queue::{MessageQueue, Origin};

/// A packet for this node's endpoint, with the path back to its sender.
pub(super) type Packet = (RelayPath, Vec<u8>);

/// All links of a node.
#[derive(Debug)]
pub struct Switch {
    pub(in crate::p2p) own_id: PeerId,
    endpoint: mpsc::Sender<Packet>,
    links: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    members: BTreeSet<PeerId>,
    /// Nodes that this one dials without admitting them.
    others: BTreeSet<PeerId>,
    /// The last sender behind each relay and [alias](Self::alias).
    aliases: BTreeMap<(PeerId, PeerId), PeerId>,
    /// To the relays of others. They end with the task that holds the queue.
    uplinks: BTreeMap<PeerId, Weak<MessageQueue>>,
    /// Of this node's relay, the oldest first.
    clients: Vec<Client>,
}

#[derive(Debug)]
struct Client {
    id: PeerId,
    address: IpAddr,
    pass: Option<RelayPass>,
    queue: Arc<MessageQueue>,
    /// Dropping it ends the link, and it is closed when the link has ended.
    link: oneshot::Sender<()>,
}

impl Switch {
    /// No links. Also returns the packets for this node.
    pub fn new(own_id: PeerId) -> (Self, mpsc::Receiver<Packet>) {
        let (endpoint, packets) = mpsc::channel(WAITING_PACKETS);
        (Self { own_id, endpoint, links: Mutex::default() }, packets)
    }

    /// From now on, forwards packets between these nodes.
    pub fn set_members(&self, members: BTreeSet<PeerId>) {
        let mut links = lock(&self.links);
        links.aliases.retain(|(relay, _), _| *relay == self.own_id || members.contains(relay));
        links.members = members;
        links.others.clear();
    }

    /// Expects replies from this node, until the next [`Self::set_members`].
    pub(in crate::p2p) fn add_other(&self, node: PeerId) {
        lock(&self.links).others.insert(node);
    }

    /// Whether there is a link to the relay of this node.
    pub(in crate::p2p) fn is_linked(&self, relay: PeerId) -> bool {
        lock(&self.links).uplinks.get(&relay).is_some_and(|queue| queue.strong_count() > 0)
    }

    /// The address of the sender behind `path`, if it is a client of this node's relay.
    pub(in crate::p2p) fn client_address(&self, path: RelayPath) -> Option<IpAddr> {
        let links = lock(&self.links);
        let node = links.aliases.get(&(path.relay, path.node)).copied().unwrap_or(path.node);
        let client = links.clients.iter().rfind(|client| client.id == node);
        client.filter(|_| path.relay == self.own_id).map(|client| client.address)
    }

    /// Sends a packet of this node. Without a link it is lost.
    pub(super) fn send(&self, RelayPath { relay, node }: RelayPath, packet: &[u8]) {
        let links = lock(&self.links);
        let node = links.aliases.get(&(relay, node)).copied().unwrap_or(node);
        if relay == self.own_id {
            links.deliver(Origin::Own, relay, node, packet);
        } else if let Some(queue) = links.uplinks.get(&relay).and_then(|queue| queue.upgrade()) {
            // By destination, so that replies to one node cannot evict packets for another.
            queue.push(links.origin(node), frame(node, packet));
        }
    }

    /// Runs a link to the relay of another node.
    pub(in crate::p2p) async fn run_uplink(
        &self,
        relay: PeerId,
        stream: impl AsyncRead + AsyncWrite,
    ) -> io::Result<Infallible> {
        let queue = Arc::new(MessageQueue::new(QUEUE_BYTES));
        {
            let uplinks = &mut lock(&self.links).uplinks;
            uplinks.retain(|_, queue| queue.strong_count() > 0);
            uplinks.insert(relay, Arc::downgrade(&queue));
        }
        let receive = |node, packet| self.receive(RelayPath { relay, node }, packet);
        run_link(stream, &queue, receive).await
    }

    /// Runs a link from a client of this node's relay. The signature of `pass` must be valid.
    pub async fn run_client(
        &self,
        id: PeerId,
        address: IpAddr,
        pass: Option<RelayPass>,
        stream: impl AsyncRead + AsyncWrite,
    ) {
        let queue = Arc::new(MessageQueue::new(QUEUE_BYTES));
        let (link, evicted) = oneshot::channel();
        lock(&self.links).admit(Client { id, address, pass, queue: queue.clone(), link });
        let receive = |to, packet: Vec<u8>| async move {
            if to == self.own_id {
                // Open to anyone, like the UDP port: the QUIC handshake decides.
                return self.receive(RelayPath { relay: to, node: id }, packet).await;
            }
            let links = lock(&self.links);
            if links.may_forward(id, to) {
                links.deliver(links.origin(id), id, to, &packet);
            }
        };
        tokio::select! {
            _ = run_link(stream, &queue, receive) => {}
            _ = evicted => {}
        }
    }

    /// Blocks the link while the endpoint is busy.
    async fn receive(&self, path: RelayPath, packet: Vec<u8>) {
        let path = lock(&self.links).alias(path);
        // Fails only if the endpoint is closed.
        _ = self.endpoint.send((path, packet)).await;
    }
}

impl Links {
    /// Adds a client. Above a limit, the address with the most links loses its oldest, so neither
    /// idle links nor a flood lock anybody out.
    fn admit(&mut self, client: Client) {
        let Self { members, clients, .. } = self;
        clients.retain(|old| !old.link.is_closed());
        let id = client.id;
        clients.push(client);
        let mut limit = |most, is_counted: &dyn Fn(&Client) -> bool| {
            let prefix = |client: &Client| address_prefix(client.address);
            while clients.iter().filter(|client| is_counted(client)).count() > most {
                let largest = most_frequent(clients.iter().filter(|it| is_counted(it)).map(prefix));
                let largest = largest.map(|(prefix, _)| prefix);
                clients.extract_if(.., |it| is_counted(it) && Some(prefix(it)) == largest).next();
            }
        };
        limit(LINKS_PER_KEY, &|client| client.id == id);
        // Separately, so that strangers cannot evict invitees.
        for is_invited in [false, true] {
            let has_pass =
                |client: &Client| client.inviter().is_some_and(|it| members.contains(&it));
            limit(MAX_GUESTS, &|it| !members.contains(&it.id) && has_pass(it) == is_invited);
        }
    }

    /// The path under which the endpoint sees a sender. iroh remembers every path forever, and
    /// anyone can invent senders, so the unknown ones behind a relay share 256 aliases.
    fn alias(&mut self, path: RelayPath) -> RelayPath {
        if self.members.contains(&path.node) || self.others.contains(&path.node) {
            return path;
        }
        let node = PeerId([path.node.0[0]; 32]);
        self.aliases.insert((path.relay, node), path.node);
        RelayPath { node, ..path }
    }

    /// Only between members, and between an invitee and its inviter.
    fn may_forward(&self, from: PeerId, to: PeerId) -> bool {
        let is_invited = |guest, member| {
            self.clients.iter().any(|it| it.id == guest && it.inviter() == Some(member))
        };
        match (self.members.contains(&from), self.members.contains(&to)) {
            (true, true) => true,
            (false, true) => is_invited(from, to),
            (true, false) => is_invited(to, from),
            (false, false) => false,
        }
    }

    fn origin(&self, node: PeerId) -> Origin {
        if self.members.contains(&node) { Origin::Member(node) } else { Origin::Guests }
    }

    /// Over all links of the receiver: a restarted node is back before its old link times out.
    fn deliver(&self, origin: Origin, from: PeerId, to: PeerId, packet: &[u8]) {
        for client in self.clients.iter().filter(|client| client.id == to) {
            client.queue.push(origin, frame(from, packet));
        }
    }
}

impl Client {
    /// Who signed its pass, until that expires.
    fn inviter(&self) -> Option<PeerId> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let pass = self.pass.as_ref().filter(|pass| now < Duration::from_secs(pass.expires));
        pass.map(|pass| pass.signature.signer)
    }
}

const LINKS_PER_KEY: usize = 2;
/// Links of invitees, and separately of other non-members.
const MAX_GUESTS: usize = 16;
/// Packets that wait for this node's endpoint.
const WAITING_PACKETS: usize = 256;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::{Hash, SigningKey};

    use super::*;

    fn key(number: u8) -> SigningKey {
        SigningKey::from_secret(&[number; 32])
    }

    /// Returns what is closed when the client is evicted.
    fn admit(links: &mut Links, id: PeerId, pass: Option<(u8, u64)>) -> oneshot::Receiver<()> {
        let pass =
            pass.map(|(signer, expires)| RelayPass::new(&key(signer), Hash([0; 32]), expires));
        let (link, evicted) = oneshot::channel();
        let address = [192, 0, 2, 1].into();
        links.admit(Client { id, address, pass, queue: Arc::new(MessageQueue::new(0)), link });
        evicted
    }

    #[test]
    fn a_flood_of_strangers_is_bounded_and_evicts_only_its_own_links() {
        let member = key(1).public_key();
        let invitee = key(2).public_key();
        let mut links = Links { members: [member].into(), ..Links::default() };
        let mut open: Vec<_> = (0..5).map(|_| admit(&mut links, member, None)).collect();
        open.push(admit(&mut links, invitee, Some((1, u64::MAX))));
        let neighbour = key(3).public_key();
        open.push(admit(&mut links, neighbour, None));
        links.clients.last_mut().unwrap().address = [192, 0, 2, 2].into();
        // Their passes are signed by a non-member.
        let strangers = (0..100).map(PeerId::from_index);
        open.extend(strangers.map(|id| admit(&mut links, id, Some((9, u64::MAX)))));
        let ids: Vec<_> = links.clients.iter().map(|client| client.id).collect();
        let newest = (101 - MAX_GUESTS as u64..100).map(PeerId::from_index);
        assert_eq!(
            ids,
            [member, member, invitee, neighbour].into_iter().chain(newest).collect::<Vec<_>>()
        );
    }

    #[test]
    fn replies_to_a_member_and_to_many_guests_evict_no_packets_for_others() {
        let [own, relay, honest, attacker] = [1, 2, 3, 4].map(|it| key(it).public_key());
        let switch = Switch::new(own).0;
        let queue = Arc::new(MessageQueue::new(10_000));
        switch.set_members([own, relay, honest, attacker].into());
        lock(&switch.links).uplinks.insert(relay, Arc::downgrade(&queue));
        switch.send(RelayPath { relay, node: honest }, &[0; 1000]);
        for node in (0..100).flat_map(|guest| [attacker, PeerId::from_index(guest)]) {
            switch.send(RelayPath { relay, node }, &[1; 500]);
        }
        assert!(std::iter::from_fn(|| queue.pop()).any(|it| it == frame(honest, &[0; 1000])));
    }

    #[test]
    fn spoofed_senders_occupy_a_bounded_number_of_paths() {
        let relay = key(1).public_key();
        let mut links = Links::default();
        let senders = (0..2000_u32).map(|it| PeerId(*blake3::hash(&it.to_le_bytes()).as_bytes()));
        let seen: BTreeSet<_> =
            senders.map(|node| links.alias(RelayPath { relay, node }).node).collect();
        assert!(seen.len() <= 256 && links.aliases.len() <= 256);
    }

    #[test]
    fn packets_are_forwarded_only_between_members_and_to_an_inviter() {
        let [a, b, invitee, late, stranger] = [1, 2, 3, 4, 5].map(|it| key(it).public_key());
        let mut links = Links { members: [a, b].into(), ..Links::default() };
        let passes = [(invitee, (1, u64::MAX)), (late, (1, 1)), (stranger, (3, u64::MAX))];
        let _open = passes.map(|(id, pass)| admit(&mut links, id, Some(pass)));
        let all = [a, b, invitee, late, stranger];
        let pairs = all.into_iter().flat_map(|from| all.map(|to| (from, to)));
        let allowed = pairs.filter(|(from, to)| from != to && links.may_forward(*from, *to));
        assert_eq!(allowed.collect::<Vec<_>>(), [(a, b), (a, invitee), (b, a), (invitee, a)]);
    }
}
