//! Block sync: fetches the blocks that were committed without this member.
//!
//! A member may advertise blocks and then send none, invalid ones, or a trickle. Without progress,
//! the next member to announce is asked too, and each gets a turn before any gets a second.
//! Members without votes may be many, so a request to one never delays a request to a validator.
//! Hostile validators can still time their turns to mask the honest announcements. So at its own
//! announcement, a replica asks enough of the validators that have offered more blocks to include
//! an honest one. No third party can change or withdraw such an offer.
//!
//! A hostile proposer may send its block to all but the next proposer, so that this one misses its
//! turn. So every node tells the next proposer of a decision, and that asks all of them at once.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

use super::message::Message;
use super::{Outcome, Replica, ReplicaEffect};
use crate::Block;
use crate::consensus::{Consensus, proposer_index};
use crate::quorum::honest_level;
use crate::transaction::encode;

#[derive(Default)]
pub(super) struct CatchUp {
    /// The last request to each member.
    requests: BTreeMap<PeerId, Request>,
    /// The time of the last request or useful block.
    moved: Duration,
    /// The heights that the others have announced.
    heights: BTreeMap<PeerId, u64>,
    /// The highest block that each member has offered over its own connection.
    offers: BTreeMap<PeerId, u64>,
    /// When this replica last sent blocks to each member.
    responded: BTreeMap<PeerId, Duration>,
    /// See [`Replica::is_current`].
    is_current: bool,
}

impl CatchUp {
    /// Takes a buffered block of this height, from any sender.
    fn take_early(&mut self, height: u64) -> Option<(Block, Vec<u8>)> {
        self.requests.values_mut().find_map(|request| {
            request.early = request.early.split_off(&height);
            request.early.remove(&height)
        })
    }
}

struct Request {
    at: Duration,
    /// Heights of the first and the last block.
    first: u64,
    last: u64,
    /// The member's announced height.
    highest: u64,
    /// Blocks that arrived out of order, with their certificates, and their total size.
    early: BTreeMap<u64, (Block, Vec<u8>)>,
    early_bytes: usize,
}

/// The maximum number of blocks that a member sends for one request.
const BLOCKS_OF_REQUEST: u64 = 64;
/// Another member is asked after this long without a useful response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Another member is also asked after this long, even if blocks still arrive.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(3);
/// Buffer for one member's blocks that cannot be verified yet. The rest is requested again.
const MAX_EARLY_BYTES: usize = 16 << 20;
/// Rate limit per member: serving blocks costs far more than requesting them.
const RESPONSE_INTERVAL: Duration = Duration::from_millis(10);

impl<O: Consensus> Replica<O> {
    /// How many blocks this replica is behind, according to at least one honest member.
    pub fn blocks_behind(&self) -> u64 {
        let members = self.ledger().members();
        let height = |id: &PeerId| self.catch_up.heights.get(id).copied().unwrap_or(0);
        let announced = members.iter().map(|it| (height(&it.key), it.grant.votes.into()));
        let height = honest_level(announced, members.total_votes()).unwrap_or(0);
        height.saturating_sub(self.chain.ledger.height())
    }

    /// Whether this replica has caught up since it started. Until then its member must make no
    /// statement about rounds, which would rest on a stale ledger. An abstaining member does:
    /// the blocks that end its abstention may come only from its statements.
    pub fn is_current(&self) -> bool {
        self.catch_up.is_current
    }

    /// Drops what is kept about former keys.
    pub(super) fn forget_former_members(&mut self) {
        let members = self.chain.ledger.members();
        self.catch_up.requests.retain(|id, _| members.contains_key(id));
        self.catch_up.heights.retain(|id, _| members.contains_key(id));
        self.catch_up.offers.retain(|id, _| members.contains_key(id));
        self.catch_up.responded.retain(|id, _| members.contains_key(id));
        self.abstention.heights.retain(|id, _| members.contains_key(id));
    }

    /// Tells the next proposer that the last block is decided.
    pub(super) fn prompt_next_proposer(&self) -> Option<ReplicaEffect> {
        let height = self.ledger().height();
        let next = self.first_proposer(height.saturating_add(1)).filter(|id| *id != self.id())?;
        Some(ReplicaEffect::Send(next, Message::Height(height).encode()))
    }

    /// Who proposes first at a height, unless the validators change until then.
    fn first_proposer(&self, height: u64) -> Option<PeerId> {
        let proposers = self.ledger().members().validators();
        proposers.get(proposer_index(height, 0, proposers.len())).map(|member| member.id)
    }

    /// Handles a height announcement.
    pub(super) fn hear_height(&mut self, from: PeerId, height: u64) {
        self.catch_up.heights.insert(from, height);
        self.check_current();
    }

    /// Handles a height that a third party may have delivered, or replayed.
    pub(super) fn hear_signed_height(&mut self, signer: PeerId, height: u64) {
        let known = self.catch_up.heights.get(&signer).copied().unwrap_or(0);
        self.hear_height(signer, height.max(known));
    }

    /// Notes whether this replica has caught up. More than two thirds of the votes, including its
    /// own, must have announced a height, and a few attackers cannot hold it back.
    pub(super) fn check_current(&mut self) {
        let ledger = self.ledger();
        let heights = &self.catch_up.heights;
        let is_ahead = |id: &PeerId| heights.get(id).is_some_and(|h| *h > ledger.height() + 1);
        let members = ledger.members();
        let is_level = members
            .has_two_thirds(|it| it.key == self.id() || heights.contains_key(&it.key))
            && !members.includes_honest(|member| is_ahead(&member.key));
        self.catch_up.is_current |= is_level;
    }

    /// Asks a member that has blocks up to `height` for those that are missing here.
    pub(super) fn request_blocks(
        &mut self,
        now: Duration,
        from: PeerId,
        height: u64,
    ) -> Vec<ReplicaEffect> {
        if !self.is_member(&from) {
            return Vec::new();
        }
        let next = self.ledger().height().saturating_add(1);
        let is_urgent =
            height == next && self.first_proposer(next.saturating_add(1)) == Some(self.id());
        let CatchUp { requests, moved, offers, .. } = &mut self.catch_up;
        let offer = offers.entry(from).or_default();
        *offer = height.max(*offer);
        if let Some(request) = requests.get_mut(&from) {
            request.highest = request.highest.max(height);
        }
        let waits = |request: &Request| (request.first..=request.last).contains(&next);
        // A member that understates its height would otherwise set the pace with tiny requests.
        let covers = |request: &Request| {
            request.last >= height.min(request.first.saturating_add(BLOCKS_OF_REQUEST - 1))
        };
        let helps = |request: &Request| {
            waits(request) && covers(request) && now < request.at + MAX_RESPONSE_TIME
        };
        let goes_first = |id| self.chain.is_validator(id) || !self.chain.is_validator(&from);
        let has_time = !is_urgent
            && now < *moved + RESPONSE_TIMEOUT
            && requests.iter().any(|(id, request)| helps(request) && goes_first(id));
        if height < next || has_time || self.was_asked(now, &from) {
            return Vec::new();
        }
        vec![self.send_request(now, from, height)]
    }

    /// Asks validators that have offered the next block, until those that were recently asked for
    /// it include an honest one. Older requests may have been lost.
    pub(super) fn request_blocks_from_honest(&mut self, now: Duration) -> Vec<ReplicaEffect> {
        let mut effects = Vec::new();
        for validator in self.ledger().members().validators() {
            let is_recent = |request: &Request| now < request.at + MAX_RESPONSE_TIME;
            let is_awaited = |id| {
                self.was_asked(now, &id) && self.catch_up.requests.get(&id).is_some_and(is_recent)
            };
            if self.ledger().members().includes_honest(|it| is_awaited(it.key)) {
                break;
            }
            let height = self.catch_up.offers.get(&validator.id).copied().unwrap_or(0);
            if height > self.ledger().height() && !self.was_asked(now, &validator.id) {
                effects.push(self.send_request(now, validator.id, height));
            }
        }
        effects
    }

    /// Whether a member has had its turn to send the next block.
    fn was_asked(&self, now: Duration, member: &PeerId) -> bool {
        let next = self.ledger().height().saturating_add(1);
        let members = u32::try_from(self.ledger().members().len()).unwrap_or(u32::MAX);
        // In this time, each of the others can be asked.
        let turns = MAX_RESPONSE_TIME + RESPONSE_TIMEOUT.saturating_mul(members);
        self.catch_up.requests.get(member).is_some_and(|request| {
            (request.first..=request.last).contains(&next) && now < request.at + turns
        })
    }

    fn send_request(&mut self, now: Duration, to: PeerId, highest: u64) -> ReplicaEffect {
        let first = self.ledger().height().saturating_add(1);
        let last = highest.min(first.saturating_add(BLOCKS_OF_REQUEST - 1));
        let early = BTreeMap::new();
        let request = Request { at: now, first, last, highest, early, early_bytes: 0 };
        self.catch_up.moved = now;
        self.catch_up.requests.insert(to, request);
        ReplicaEffect::Send(to, Message::Request { height: first }.encode())
    }

    pub(super) fn serve_blocks(
        &mut self,
        now: Duration,
        to: PeerId,
        height: u64,
    ) -> Vec<ReplicaEffect> {
        let first = height.max(1);
        let last = self.ledger().height().min(first.saturating_add(BLOCKS_OF_REQUEST - 1));
        let responded = &mut self.catch_up.responded;
        if first > last || responded.get(&to).is_some_and(|at| now < *at + RESPONSE_INTERVAL) {
            return Vec::new();
        }
        responded.insert(to, now);
        vec![ReplicaEffect::SendBlocks { to, heights: (first, last) }]
    }

    /// Handles a decided block from another member, with its certificate.
    pub(super) fn receive_decided(
        &mut self,
        now: Duration,
        from: PeerId,
        block: Block,
        certificate: Vec<u8>,
    ) -> Outcome {
        let next = self.ledger().height().saturating_add(1);
        let Some(request) = self.catch_up.requests.get_mut(&from) else { return Ok(Vec::new()) };
        if !(next..=request.last).contains(&block.height) {
            return Ok(Vec::new());
        }
        if block.height > next {
            request.early_bytes += encode(&block).len() + certificate.len();
            if request.early_bytes > MAX_EARLY_BYTES {
                return Ok(Vec::new());
            }
        }
        request.early.insert(block.height, (block, certificate));
        let mut effects = Vec::new();
        loop {
            let next = self.ledger().height().saturating_add(1);
            let Some((block, certificate)) = self.catch_up.take_early(next) else { break };
            if !self.is_deciding {
                effects.extend(self.start_height(now, &[])?);
            }
            // The validators may have decided while the height started.
            if self.ledger().height() < next {
                let taken = self.consensus.receive_decided(block, &certificate, &mut self.chain)?;
                effects.extend(self.follow(now, taken)?);
            }
            if self.ledger().height() >= next {
                self.catch_up.moved = now;
            }
        }
        let highest = self.catch_up.requests.get(&from).map_or(0, |request| request.highest);
        effects.extend(self.request_blocks(now, from, highest));
        Ok(effects)
    }
}
