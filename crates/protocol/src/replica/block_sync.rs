//! Block sync: fetches the blocks that were committed without this member.
//!
//! A member may offer blocks and then send none, invalid ones, or a trickle, and no timeout tells
//! it from an honest one on a slow link. So there is one rule: **ask those who offer the next block
//! until the open requests for it include an honest validator.** Hostile members then cannot
//! stall that block, at the price of duplicate blocks. Timeouts only recover lost requests.
//!
//! A volunteer gets all of its blocks this way, and duplicates would multiply its traffic. So it
//! asks only its host, for as long as that keeps sending blocks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

use super::message::Message;
use super::{Outcome, Replica, ReplicaEffect};
use crate::consensus::{Consensus, proposer_index, verify_certificate};
use crate::{Block, Member, Members};

/// The most blocks in a request. Full ones take half of the sender's message queue.
const MAX_REQUEST_BLOCKS: u64 = 8;
/// A request counts as lost after this much silence, times the pace factor.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout doubles with each loss, so that retries cannot congest a slow link.
const MAX_TIMEOUT_DOUBLINGS: u32 = 4;
/// Rate limit per member: serving blocks costs far more than requesting them.
const MAX_SERVED_BLOCKS: u64 = 64;
const SERVING_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct BlockSync {
    sources: BTreeMap<PeerId, Source>,
    served: BTreeMap<PeerId, Served>,
    /// When a volunteer's host has last sent it a new block.
    host_sent_at: Option<Duration>,
}

/// A member that has offered blocks.
#[derive(Default)]
struct Source {
    /// The highest block that it has offered over its own connection.
    offer: u64,
    /// The last height in the last request to it.
    asked_up_to: u64,
    /// Since when it has been silent about that request. `None` once that has timed out.
    silent_since: Option<Duration>,
    /// Its requests that have timed out in a row.
    timeouts: u32,
    /// Requested blocks that are not verified yet, with their certificates.
    received: BTreeMap<u64, (Block, Vec<u8>)>,
}

impl Source {
    fn is_awaited(&self, height: u64) -> bool {
        self.asked_up_to >= height && self.silent_since.is_some()
    }
}

/// The blocks that were sent to a member in the current [`SERVING_INTERVAL`].
#[derive(Default)]
struct Served {
    until: Duration,
    blocks: u64,
}

impl BlockSync {
    pub fn retain(&mut self, members: &Members) {
        self.sources.retain(|id, _| members.contains_key(id));
        self.served.retain(|id, _| members.contains_key(id));
    }

    /// Gives up the requests for `height` that have timed out.
    fn expire(&mut self, now: Duration, height: u64, timeout: Duration) {
        for source in self.sources.values_mut().filter(|source| source.is_awaited(height)) {
            let timeout = timeout * (1 << source.timeouts.min(MAX_TIMEOUT_DOUBLINGS));
            if source.silent_since.take_if(|since| now >= *since + timeout).is_some() {
                source.timeouts = source.timeouts.saturating_add(1);
            }
        }
    }

    /// Another member to ask for `height`, unless an honest validator is awaited already. Those
    /// with the fewest timeouts go first, and then those with the most votes.
    /// With `only`, no other member is asked.
    fn next_source(&self, members: &Members, height: u64, only: Option<PeerId>) -> Option<PeerId> {
        let is_awaited =
            |it: &Member| self.sources.get(&it.key).is_some_and(|source| source.is_awaited(height));
        if members.includes_honest(is_awaited) {
            return None;
        }
        // No number of members without votes is sure to include an honest one, so they take turns.
        let needs_votes = members.iter().any(|it| !it.is_validator() && is_awaited(it));
        let eligible = members.iter().filter(|it| it.is_validator() || !needs_votes);
        let eligible = eligible.filter(|it| only.is_none_or(|key| key == it.key));
        let ranked = eligible.filter(|it| !is_awaited(it)).filter_map(|member| {
            let source = self.sources.get(&member.key).filter(|source| source.offer >= height)?;
            Some((member.key, (source.timeouts, Reverse(member.grant.votes), source.asked_up_to)))
        });
        ranked.min_by_key(|(_, rank)| *rank).map(|(member, _)| member)
    }

    /// Takes a received block of this height, from any sender.
    fn take_received(&mut self, height: u64) -> Option<(Block, Vec<u8>)> {
        self.sources.values_mut().find_map(|source| {
            source.received.retain(|at, _| *at >= height);
            source.received.remove(&height)
        })
    }
}

impl<O: Consensus> Replica<O> {
    /// The members that have offered blocks which this replica lacks. All of them may be lying.
    pub fn members_ahead(&self) -> impl Iterator<Item = PeerId> {
        let sources = self.block_sync.sources.iter();
        sources.filter(|(_, source)| source.offer > self.ledger().height()).map(|(id, _)| *id)
    }

    /// Tells the next proposer that the last block is decided. A hostile proposer may have sent it
    /// to all others, so that this one misses its turn.
    pub(super) fn prompt_next_proposer(&self) -> Option<ReplicaEffect> {
        let height = self.ledger().height();
        let next = self.first_proposer(height.saturating_add(1)).filter(|id| *id != self.id())?;
        let message = Message::Height(height).encode();
        (!self.is_volunteer(&self.id())).then_some(ReplicaEffect::Send(next, message))
    }

    /// Offers a host's volunteers the block that it has just decided.
    pub(super) fn prompt_own_volunteers(&self, height: u64) -> Vec<ReplicaEffect> {
        let members = self.ledger().members();
        let Some(own) = members.by_key(&self.id()) else { return Vec::new() };
        let offer = |it: &Member| ReplicaEffect::Send(it.key, Message::Height(height).encode());
        members.hosted_by(own.seat).map(offer).collect()
    }

    /// This member's host, if it is a volunteer.
    fn host(&self) -> Option<PeerId> {
        let members = self.ledger().members();
        Some(members.get(members.by_key(&self.id())?.place?.host)?.key)
    }

    /// Who proposes first at a height, unless the validators change until then.
    pub(super) fn first_proposer(&self, height: u64) -> Option<PeerId> {
        let proposers = self.ledger().members().validators();
        proposers.get(proposer_index(height, 0, proposers.len())).map(|member| member.id)
    }

    /// Notes that a member says, over its own connection, that it has the blocks up to `height`.
    pub(super) fn hear_offer(
        &mut self,
        now: Duration,
        from: PeerId,
        height: u64,
    ) -> Vec<ReplicaEffect> {
        if height <= self.ledger().height() || !self.is_member(&from) {
            return Vec::new();
        }
        let source = self.block_sync.sources.entry(from).or_default();
        source.offer = source.offer.max(height);
        self.request_blocks(now)
    }

    /// Restores the rule of this module, after an offer, a block or some time.
    pub(super) fn request_blocks(&mut self, now: Duration) -> Vec<ReplicaEffect> {
        let ledger = &self.chain.ledger;
        let first = ledger.next_height();
        let timeout = REQUEST_TIMEOUT * ledger.pace_factor();
        self.block_sync.expire(now, first, timeout);
        let is_host_sending = self.block_sync.host_sent_at.is_some_and(|at| now < at + timeout);
        let only = self.host().filter(|_| is_host_sending);
        let mut effects = Vec::new();
        while let Some(member) = self.block_sync.next_source(ledger.members(), first, only) {
            let source = self.block_sync.sources.entry(member).or_default();
            let last = source.offer.min(first.saturating_add(MAX_REQUEST_BLOCKS - 1));
            source.asked_up_to = last;
            source.silent_since = Some(now);
            effects.push(ReplicaEffect::Send(member, Message::Request { first, last }.encode()));
        }
        effects
    }

    /// Handles a decided block from another member, with its certificate.
    pub(super) fn receive_decided(
        &mut self,
        now: Duration,
        from: PeerId,
        block: Block,
        certificate: Vec<u8>,
    ) -> Outcome {
        let next = self.ledger().next_height();
        // Another member may have been faster with this block.
        if Some(from) == self.host() && block.height.saturating_add(1) >= next {
            self.block_sync.host_sent_at = Some(now);
        }
        let Some(source) = self.block_sync.sources.get_mut(&from) else { return Ok(Vec::new()) };
        // A hostile validator gains nothing by seeming active. Other members would keep a turn.
        if self.chain.is_validator(&from) {
            source.silent_since = Some(now);
            source.timeouts = 0;
        }
        if (next..=source.asked_up_to).contains(&block.height) {
            source.received.insert(block.height, (block, certificate));
        }
        self.apply_received(now)
    }

    fn apply_received(&mut self, now: Duration) -> Outcome {
        let mut effects = Vec::new();
        loop {
            let next = self.ledger().next_height();
            let Some((block, certificate)) = self.block_sync.take_received(next) else {
                return Ok(effects);
            };
            if !self.is_deciding {
                // Otherwise a volunteer could have empty blocks decided without a pause.
                let federation = self.ledger().rules().federation;
                let validators = self.ledger().members().validators();
                if verify_certificate(federation, &block, &certificate, &validators).is_err() {
                    continue;
                }
                effects.extend(self.start_height(now, &[])?);
            }
            // The validators may have decided while the height started.
            if self.ledger().height() < next {
                let taken = self.consensus.receive_decided(block, &certificate, &mut self.chain)?;
                effects.extend(self.follow(now, taken)?);
            }
        }
    }

    pub(super) fn serve_blocks(
        &mut self,
        now: Duration,
        to: PeerId,
        first: u64,
        last: u64,
    ) -> Vec<ReplicaEffect> {
        let height = self.ledger().height();
        let served = self.block_sync.served.entry(to).or_default();
        if now >= served.until {
            *served = Served { until: now + SERVING_INTERVAL, blocks: 0 };
        }
        let allowed = MAX_REQUEST_BLOCKS.min(MAX_SERVED_BLOCKS - served.blocks);
        let first = first.max(1);
        let last = last.min(height).min((first - 1).saturating_add(allowed));
        if first > last {
            return Vec::new();
        }
        served.blocks += last - first + 1;
        vec![ReplicaEffect::SendBlocks { to, heights: (first, last) }]
    }
}
