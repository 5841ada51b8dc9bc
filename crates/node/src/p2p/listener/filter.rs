//! Decides which handshakes a port answers.
//!
//! Nobody is authenticated before a handshake, so each is charged to a budget that its address
//! selects. Separate budgets keep a flood from locking others out: one is reserved for the
//! addresses of invited members, one for those of guests, and one for those that rarely connect.
//!
//! A handshake is mostly refunded if it proves a member's key, or a key that was seen recently. A
//! new key pays in full, because iroh keeps a task for a minute and a table entry for good for it.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_http::slots::address_prefix;

use super::budget::{Budget, Limit};
use crate::p2p::relay::RelayPath;
use crate::p2p::{PeerAddress, lock};

/// Where the first packet of a handshake comes from.
#[derive(Clone, Copy, Debug)]
pub(in crate::p2p) enum Caller {
    /// Over UDP, from an address that may be forged.
    Unvalidated(SocketAddr),
    /// Over UDP, with the token of a retry.
    Validated(SocketAddr),
    /// A TCP connection to this node's relay.
    Tcp(IpAddr),
    /// Through a relay. `link` is the sender's address, if the relay is this node's own.
    Relayed { path: RelayPath, link: Option<IpAddr> },
}

/// The unit among which limits are shared fairly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// An [`address_prefix`].
    Prefix(IpAddr),
    /// Everybody behind the relay of another node.
    Relay(PeerId),
    /// A known address of a member. The port is 0 for TCP, where it changes with every connection.
    MemberSocket(IpAddr, u16),
    /// A member behind a relay.
    MemberPath { relay: PeerId, member: PeerId },
}

impl Caller {
    fn source(self) -> Source {
        match self {
            Self::Unvalidated(socket) | Self::Validated(socket) => {
                Source::Prefix(address_prefix(socket.ip()))
            }
            Self::Tcp(ip) | Self::Relayed { link: Some(ip), .. } => {
                Source::Prefix(address_prefix(ip))
            }
            Self::Relayed { path, link: None } => Source::Relay(path.relay),
        }
    }

    /// The source that it has if it is a member.
    fn member_source(self) -> Source {
        match self {
            Self::Unvalidated(socket) | Self::Validated(socket) => {
                Source::MemberSocket(socket.ip().to_canonical(), socket.port())
            }
            Self::Tcp(ip) => Source::MemberSocket(ip.to_canonical(), 0),
            Self::Relayed { path, .. } => {
                Source::MemberPath { relay: path.relay, member: path.node }
            }
        }
    }
}

/// What to do with the first packet of a handshake.
#[derive(Debug)]
pub(in crate::p2p) enum Decision {
    Accept(Charge),
    /// Keep no state, and ask the caller to prove its address (RFC 9000, section 8.1.2).
    Retry,
    Ignore,
}

/// The charge for an accepted handshake.
#[derive(Debug)]
pub(in crate::p2p) struct Charge {
    caller: Caller,
    budget: BudgetKind,
    charged: Source,
    open: Arc<()>,
}

impl Charge {
    pub(in crate::p2p) fn source(&self) -> Source {
        self.caller.source()
    }

    /// The connection counts as open as long as the charge or the result exists.
    pub(super) fn open_connection(&self) -> Arc<()> {
        self.open.clone()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BudgetKind {
    /// Saves members the round trip of a retry. Forged packets can use up only this budget and
    /// the next.
    UnvalidatedMember,
    /// The same for everybody, as long as there is no flood.
    Unvalidated,
    Member,
    /// A seated volunteer connects in every round.
    Guest,
    /// Has so little for each source that it takes over a hundred of them to use it up. So it
    /// refunds nothing to strangers.
    Occasional,
    /// Also counts the established connections of strangers, as far as they fit.
    Frequent,
}

impl BudgetKind {
    const ALL: [Self; 6] = [
        Self::UnvalidatedMember,
        Self::Unvalidated,
        Self::Member,
        Self::Guest,
        Self::Occasional,
        Self::Frequent,
    ];

    /// Per source, and in total. A connection takes about 64 KiB.
    fn limits(self) -> [Limit; 2] {
        let limit = |burst, interval_ms| Limit {
            burst,
            interval: Duration::from_millis(interval_ms),
            open: 2 * burst as usize,
        };
        match self {
            Self::UnvalidatedMember => [limit(4, 1000), limit(32, 250)],
            Self::Unvalidated => [limit(16, 1000), limit(16, 1000)],
            Self::Member => [limit(8, 1000), limit(128, 30)],
            Self::Guest => [limit(4, 500), limit(32, 30)],
            Self::Occasional => [limit(4, 15_000), limit(48, 125)],
            Self::Frequent => [limit(32, 500), limit(48, 250)],
        }
    }
}

/// The budgets of one node, which its UDP port and its relay share.
#[derive(Debug)]
pub(in crate::p2p) struct HandshakeFilter {
    /// This many handshakes with a recent key cost as much as one with a new key.
    repeats: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    budgets: [Budget; 6],
    members: BTreeMap<PeerId, Member>,
    /// The [`Source::MemberSocket`]s of all members, each with its reserved budget.
    member_sockets: BTreeMap<Source, BudgetKind>,
    /// The oldest first.
    recent_keys: VecDeque<PeerId>,
}

#[derive(Debug, Default)]
struct Member {
    announced: Vec<SocketAddr>,
    /// Where its last handshake came from, which may be its NAT.
    observed: Option<SocketAddr>,
    is_guest: bool,
    /// A guest's connections that no budget counts.
    connections: Vec<Weak<()>>,
}

impl HandshakeFilter {
    /// For a port whose strangers connect rarely.
    pub(in crate::p2p) fn new() -> Self {
        Self::with(STRANGER_REPEATS, WAITING_STRANGERS)
    }

    /// For a server whose clients are all strangers, with up to `requests` connections at once.
    pub(in crate::p2p) fn for_server(requests: usize) -> Self {
        Self::with(MEMBER_REPEATS, requests)
    }

    fn with(repeats: u32, established: usize) -> Self {
        let budgets = BudgetKind::ALL.map(|kind| {
            let more = if kind == BudgetKind::Frequent { established } else { 0 };
            let [per_source, total] = kind.limits().map(|it| Limit { open: it.open + more, ..it });
            Budget::new(per_source, total, Instant::now())
        });
        let state = State {
            budgets,
            members: BTreeMap::new(),
            member_sockets: BTreeMap::new(),
            recent_keys: VecDeque::new(),
        };
        Self { repeats, state: Mutex::new(state) }
    }

    /// Replaces the members.
    pub(in crate::p2p) fn set_members(&self, members: &[PeerAddress]) {
        let mut state = lock(&self.state);
        let mut old = std::mem::take(&mut state.members);
        for PeerAddress { peer, addresses } in members {
            let announced = addresses.iter().filter_map(NodeAddress::socket).collect();
            let member = Member { announced, ..old.remove(peer).unwrap_or_default() };
            state.members.insert(*peer, member);
        }
        state.index_sockets();
    }

    /// Anybody can become a guest, so guests have no share in the members' reserve.
    pub(in crate::p2p) fn set_guest(&self, id: PeerId, is_guest: bool) {
        let mut state = lock(&self.state);
        if let Some(member) = state.members.get_mut(&id).filter(|it| it.is_guest != is_guest) {
            member.is_guest = is_guest;
            state.index_sockets();
        }
    }

    /// Charges the first budget that has room for `caller`.
    pub(in crate::p2p) fn decide(&self, caller: Caller, now: Instant) -> Decision {
        let mut state = lock(&self.state);
        let reserve = state.reserve(caller.member_source());
        let [member, guest] = [BudgetKind::Member, BudgetKind::Guest]
            .map(|kind| (reserve == Some(kind)).then(|| caller.member_source()));
        let anybody = Some(caller.source());
        let mut find = |candidates: &[(BudgetKind, Option<Source>)]| {
            let mut candidates = candidates.iter().filter_map(|&(kind, it)| Some((kind, it?)));
            candidates.find(|&(kind, source)| state.budgets[kind as usize].has_room(source, now))
        };
        let unvalidated =
            [(BudgetKind::UnvalidatedMember, member), (BudgetKind::Unvalidated, anybody)];
        let validated = [
            (BudgetKind::Member, member),
            (BudgetKind::Guest, guest),
            (BudgetKind::Occasional, anybody),
            (BudgetKind::Frequent, anybody),
        ];
        let is_validated = !matches!(caller, Caller::Unvalidated(_));
        match find(if is_validated { &validated } else { &unvalidated }) {
            Some((budget, charged)) => {
                let open = state.budgets[budget as usize].charge(charged, now);
                Decision::Accept(Charge { caller, budget, charged, open })
            }
            None if !is_validated && find(&validated).is_some() => Decision::Retry,
            None => Decision::Ignore,
        }
    }

    /// Notes that the handshake of `charge` has proved the key `id`.
    pub(in crate::p2p) fn complete(&self, charge: Charge, id: PeerId) {
        let state = &mut *lock(&self.state);
        let budget = &mut state.budgets[charge.budget as usize];
        let Some(member) = state.members.get_mut(&id) else {
            let keys = &mut state.recent_keys;
            if let Some(index) = keys.iter().position(|key| *key == id) {
                keys.remove(index);
                if charge.budget != BudgetKind::Occasional {
                    budget.refund(charge.charged, self.repeats);
                }
            } else if keys.len() >= RECENT_KEYS {
                keys.pop_front();
            }
            keys.push_back(id);
            return state.move_to_frequent(&charge);
        };
        if member.is_guest {
            budget.refund(charge.charged, self.repeats);
            member.connections.retain(|connection| connection.strong_count() > 0);
            if member.connections.len() < GUEST_CONNECTIONS {
                member.connections.push(Arc::downgrade(&charge.open));
                budget.release(&charge.open);
            }
        } else {
            budget.refund(charge.charged, MEMBER_REPEATS);
            budget.release(&charge.open);
        }
        let observed = match charge.caller {
            Caller::Unvalidated(socket) | Caller::Validated(socket) => Some(socket),
            Caller::Tcp(ip) => member.observed.or(Some((ip, 0).into())),
            Caller::Relayed { .. } => member.observed,
        };
        if std::mem::replace(&mut member.observed, observed) != observed {
            state.index_sockets();
        }
    }
}

impl State {
    /// Keeps lasting connections from filling the small budgets.
    fn move_to_frequent(&mut self, charge: &Charge) {
        if self.budgets[BudgetKind::Frequent as usize].may_open(charge.source()) {
            self.budgets[charge.budget as usize].release(&charge.open);
            self.budgets[BudgetKind::Frequent as usize].count(charge.source(), &charge.open);
        }
    }

    /// The budget that is reserved for `source`, if it is a member's.
    fn reserve(&self, source: Source) -> Option<BudgetKind> {
        match source {
            Source::MemberPath { member, .. } => self.members.get(&member).map(Member::reserve),
            socket => self.member_sockets.get(&socket).copied(),
        }
    }

    fn index_sockets(&mut self) {
        self.member_sockets.clear();
        for member in self.members.values() {
            // A guest could announce the addresses of others.
            let announced = member.announced.iter().filter(|_| !member.is_guest);
            for socket in announced.chain(&member.observed) {
                for caller in [Caller::Validated(*socket), Caller::Tcp(socket.ip())] {
                    let known = self.member_sockets.entry(caller.member_source());
                    let reserve = known.or_insert(BudgetKind::Guest);
                    if !member.is_guest {
                        *reserve = BudgetKind::Member;
                    }
                }
            }
        }
    }
}

impl Member {
    fn reserve(&self) -> BudgetKind {
        if self.is_guest { BudgetKind::Guest } else { BudgetKind::Member }
    }
}

/// This many handshakes of an invited member cost as much as one with a new key.
const MEMBER_REPEATS: u32 = 64;
const STRANGER_REPEATS: u32 = 8;
/// Room for the applicants to which a host keeps a connection.
const WAITING_STRANGERS: usize = 80;
/// Twice a host's line of applicants.
const RECENT_KEYS: usize = 512;
const GUEST_CONNECTIONS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn socket(host: u32, port: u16) -> SocketAddr {
        (std::net::Ipv4Addr::from_bits(host), port).into()
    }

    /// Sends 2,000 first packets a second for `seconds`, and passes on each decision.
    fn flood(
        filter: &HandshakeFilter,
        seconds: u32,
        caller: impl Fn(u32) -> Caller,
        mut decided: impl FnMut(u32, Decision),
    ) -> Instant {
        let start = Instant::now();
        let time = |packet| start + Duration::from_micros(500) * packet;
        for packet in 0..2000 * seconds {
            decided(packet, filter.decide(caller(packet), time(packet)));
        }
        time(2000 * seconds - 1)
    }

    fn is_accepted(decision: &Decision) -> bool {
        matches!(decision, Decision::Accept(_))
    }

    #[test]
    fn forged_addresses_get_retries_and_cost_their_owners_nothing() {
        let filter = HandshakeFilter::new();
        let member = socket(1, 4919);
        let addresses = vec![member.into()];
        filter.set_members(&[PeerAddress { peer: PeerId::from_index(1), addresses }]);
        let forged = |packet| Caller::Unvalidated(socket(packet % 1000, 4919));
        let mut accepted = 0;
        let now = flood(&filter, 10, forged, |_, decision| {
            assert!(!matches!(decision, Decision::Ignore));
            accepted += usize::from(is_accepted(&decision));
        });
        assert!(accepted <= 16 + 4 + 2 * 10, "{accepted}");
        for owner in [member, socket(2, 4919)] {
            assert!(is_accepted(&filter.decide(Caller::Validated(owner), now)));
        }
    }

    #[test]
    fn fifty_addresses_lock_out_no_newcomer_and_any_number_no_member() {
        let [invited, guest] = [1, 2].map(PeerId::from_index);
        for hosts in [50, 100_000] {
            let filter = HandshakeFilter::new();
            let members = [invited, guest].map(|peer| PeerAddress { peer, addresses: Vec::new() });
            filter.set_members(&members);
            filter.set_guest(guest, true);
            // Both are behind the NAT of an attacker.
            let [invited_caller, guest_caller] = [1, 2].map(|it| Caller::Validated(socket(0, it)));
            for (caller, id) in [(invited_caller, invited), (guest_caller, guest)] {
                let Decision::Accept(charge) = filter.decide(caller, Instant::now()) else {
                    panic!("there is no flood yet")
                };
                filter.complete(charge, id);
            }
            let mut keys = 0;
            let caller = |packet| Caller::Validated(socket(packet % hosts, 9));
            let now = flood(&filter, 60, caller, |packet, decision| {
                if let Decision::Accept(charge) = decision {
                    filter.complete(charge, PeerId::from_index(u64::from(packet) + 3));
                    keys += 1;
                }
            });
            assert!(keys <= 96 + 12 * 60, "{keys}");
            let newcomer = Caller::Validated(socket(u32::MAX, 9));
            assert_eq!(is_accepted(&filter.decide(newcomer, now)), hosts == 50);
            assert!(is_accepted(&filter.decide(guest_caller, now)));
            assert!(is_accepted(&filter.decide(invited_caller, now)));
        }
    }

    #[test]
    fn fifty_addresses_that_hold_their_connections_lock_out_no_newcomer() {
        let filter = HandshakeFilter::new();
        let mut held = VecDeque::new();
        let caller = |packet| Caller::Validated(socket(packet % 50, 9));
        let now = flood(&filter, 100, caller, |packet, decision| {
            // A watch can be kept open for ten seconds.
            held.retain(|(since, _)| packet < since + 20_000);
            if let Decision::Accept(charge) = decision {
                held.push_back((packet, charge.open_connection()));
                filter.complete(charge, PeerId::from_index((packet % 50).into()));
            }
        });
        assert!(is_accepted(&filter.decide(Caller::Validated(socket(u32::MAX, 9)), now)));
    }

    #[test]
    fn connections_count_until_they_are_freed() {
        let id = PeerId::from_index(1);
        for (is_guest, limit) in [(false, 144..=152), (true, 152..=168)] {
            let filter = HandshakeFilter::new();
            if is_guest {
                filter.set_members(&[PeerAddress { peer: id, addresses: Vec::new() }]);
                filter.set_guest(id, true);
            }
            let caller = Caller::Validated(socket(1, 9));
            let mut open = Vec::new();
            let keep = |_, decision| {
                if let Decision::Accept(charge) = decision {
                    open.push(charge.open_connection());
                    filter.complete(charge, id);
                }
            };
            let now = flood(&filter, 20, |_| caller, keep);
            assert!(limit.contains(&open.len()), "{}", open.len());
            drop(open);
            assert!(is_accepted(&filter.decide(caller, now)));
        }
    }
}
