//! The life of a span: it runs, can be drawn during the draw window, and settles once no audit of
//! it is open.
//!
//! Each challenge is a game of its own, and a lost one decides nothing about the others. A proof
//! convicts only the author. It refutes an answer, and an author can answer falsely about a correct
//! span, so slashing the attestors would let it take honest members down with it.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use super::clocks::{Clocks, Window};
use crate::{DisputeId, DisputeRecord, Offence, Party, Seat, Seats, SpanId};

/// The most disputes that a member can have open as the challenger.
pub const MAX_CHALLENGES: usize = 4;
/// With this many disputes open, only a member that is the challenger in none can open another.
pub const SHARED_DISPUTES: usize = 32;
/// The most disputes that can be open, which keeps their answers within 96 MiB of a ledger
/// snapshot. It takes more than 96 challengers to reach it.
pub const MAX_DISPUTES: usize = 128;

/// Whether a span can be extended or drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SpanPhase {
    /// The next close may extend it.
    Running,
    /// It has ended, and its draw window is open.
    Drawing {
        /// The draw tick at which the window has ended.
        until: u64,
    },
    /// The draw window has ended, and only open audits keep it.
    Drawn,
}

/// How far an auditor has got with a span that it has drawn.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AuditState {
    /// It owes a finding.
    Replaying {
        /// The audit tick at which the draw expires.
        until: u64,
    },
    /// It has challenged the span.
    Disputing {
        game: Box<DisputeRecord>,
        /// The author's offence if the challenge is right.
        charge: Offence,
    },
    /// It has reproduced the span, and is paid when that settles.
    Attested,
    /// The draw has expired, or its auditor was slashed. It cannot be posted again.
    Dropped,
}

impl AuditState {
    /// Whether the span cannot settle because of it.
    pub fn is_open(&self) -> bool {
        matches!(self, Self::Replaying { .. } | Self::Disputing { .. })
    }

    pub fn dispute(&self) -> Option<&DisputeRecord> {
        if let Self::Disputing { game, .. } = self { Some(game) } else { None }
    }

    fn dispute_mut(&mut self) -> Option<&mut DisputeRecord> {
        if let Self::Disputing { game, .. } = self { Some(game) } else { None }
    }
}

/// A span that has not settled. Amounts are in atoms.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SpanRecord {
    /// Its author.
    pub seat: Seat,
    /// The number of its charter.
    pub charter: u64,
    /// The round after the last one that has counted an update of it.
    pub end: u64,
    /// The number of its updates.
    pub rounds: u64,
    pub phase: SpanPhase,
    /// The auditors' total chance of drawing it (r), in units of 2⁻³². If that is 0, it is neither
    /// drawn nor paid.
    pub audit_rate: u64,
    /// The batches that a replay of it computes.
    pub batches: u64,
    /// Its pay, which is in its author's deposit.
    pub pay: u64,
    /// The pay of the author's later spans that would have settled but for this one. They have no
    /// records of their own, so a long dispute does not make the ledger grow.
    pub queued_pay: u64,
    /// The author's reserve when it began. A later amendment cannot lower what backs it.
    pub reserve: u64,
    /// The draws, by auditor.
    pub audits: BTreeMap<Seat, AuditState>,
}

impl SpanRecord {
    /// The auditors that owe a finding or are in a dispute about it.
    pub fn open_draws(&self) -> impl Iterator<Item = Seat> {
        self.audits.iter().filter(|(_, audit)| audit.is_open()).map(|(seat, _)| *seat)
    }

    /// Its open disputes, by challenger.
    pub fn disputes(&self) -> impl Iterator<Item = (Seat, &DisputeRecord)> {
        self.audits.iter().filter_map(|(seat, audit)| Some((*seat, audit.dispute()?)))
    }

    /// Whether an auditor has drawn it and owes a finding.
    pub fn is_replayed_by(&self, auditor: Seat) -> bool {
        matches!(self.audits.get(&auditor), Some(AuditState::Replaying { .. }))
    }

    pub fn is_challenged_by(&self, auditor: Seat) -> bool {
        matches!(self.audits.get(&auditor), Some(AuditState::Disputing { .. }))
    }

    /// The seat of a party to `challenger`'s dispute.
    pub fn party_seat(&self, party: Party, challenger: Seat) -> Seat {
        if party == Party::Author { self.seat } else { challenger }
    }
}

/// The unsettled spans of all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Spans(BTreeMap<SpanId, SpanRecord>);

impl Spans {
    pub fn get(&self, id: &SpanId) -> Option<&SpanRecord> {
        self.0.get(id)
    }

    /// All of them, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&SpanId, &SpanRecord)> + Clone {
        self.0.iter()
    }

    /// Those of one author, oldest first.
    pub fn by_author(&self, seat: Seat) -> impl Iterator<Item = (&SpanId, &SpanRecord)> {
        self.iter().filter(move |(_, span)| span.seat == seat)
    }

    /// The span that a member can extend in the open round.
    pub fn running(&self, seat: Seat) -> Option<(&SpanId, &SpanRecord)> {
        self.iter().rfind(|(_, span)| span.seat == seat && span.phase == SpanPhase::Running)
    }

    /// The spans for which an auditor owes a finding, oldest first.
    pub fn replayed_by(&self, auditor: Seat) -> impl Iterator<Item = (&SpanId, &SpanRecord)> {
        self.iter().filter(move |(_, span)| span.is_replayed_by(auditor))
    }

    /// The spans about which an auditor has an open dispute.
    pub fn challenged_by(&self, auditor: Seat) -> impl Iterator<Item = &SpanRecord> {
        self.0.values().filter(move |span| span.is_challenged_by(auditor))
    }

    /// Whether a member is the author of a span, or has an audit that is open or not yet paid.
    pub fn involves(&self, seat: Seat) -> bool {
        self.0.values().any(|span| {
            span.seat == seat || span.audits.get(&seat).is_some_and(|it| *it != AuditState::Dropped)
        })
    }

    /// The open disputes, those of the oldest span first.
    pub fn disputes(&self) -> impl Iterator<Item = &DisputeRecord> {
        self.0.values().flat_map(SpanRecord::disputes).map(|(_, dispute)| dispute)
    }

    pub fn dispute(&self, id: &DisputeId) -> Option<&DisputeRecord> {
        self.get(&id.span)?.disputes().map(|(_, game)| game).find(|game| game.id == *id)
    }

    /// The seat of a party to an open dispute. Unlike its key, that cannot change.
    pub fn party_seat(&self, id: &DisputeId, party: Party) -> Option<Seat> {
        let span = self.get(&id.span)?;
        let (challenger, _) = span.disputes().find(|(_, game)| game.id == *id)?;
        Some(span.party_seat(party, challenger))
    }

    /// The disputes in which a member owes a move, in the order in which these became due.
    pub fn owed_moves(&self, seat: Seat) -> Vec<&DisputeRecord> {
        let own = self.turns().into_iter().filter(|(mover, _)| *mover == seat);
        own.map(|(_, game)| game).collect()
    }

    /// Whether a member owes a move as an author. It then cannot start a span, so stalling takes
    /// away a cheater's shares without any clock.
    pub fn owes_move_as_author(&self, seat: Seat) -> bool {
        let mut games = self.by_author(seat).flat_map(|(_, span)| span.disputes());
        games.any(|(_, game)| game.mover() == Party::Author)
    }

    /// Whether an auditor's open draws would cover at most `max_rounds` with `span`.
    pub fn has_room_for_draw(&self, auditor: Seat, span: &SpanRecord, max_rounds: u64) -> bool {
        let drawn: u64 = self.replayed_by(auditor).map(|(_, drawn)| drawn.rounds).sum();
        drawn + span.rounds <= max_rounds
    }

    /// Whether an auditor can open a dispute now.
    pub fn has_room_for_dispute(&self, auditor: Seat) -> bool {
        let own = self.challenged_by(auditor).count();
        let most = if own == 0 { MAX_DISPUTES } else { SHARED_DISPUTES };
        own < MAX_CHALLENGES && self.disputes().count() < most
    }

    /// Whether anything waits for a window's clock. An idle federation produces no blocks.
    pub fn needs_tick(&self, window: Window) -> bool {
        self.0.values().any(|span| match window {
            Window::Draw => matches!(span.phase, SpanPhase::Drawing { .. }),
            Window::Audit => span.open_draws().next().is_some(),
        })
    }

    /// With deadlines relative to their clocks, and the disputes' sequence numbers as ranks.
    pub(crate) fn projected(&self, clocks: &Clocks) -> Self {
        let mut spans = self.clone();
        for span in spans.0.values_mut() {
            if let SpanPhase::Drawing { until } = &mut span.phase {
                *until = until.saturating_sub(clocks.ticks(Window::Draw));
            }
            for audit in span.audits.values_mut() {
                if let AuditState::Replaying { until } = audit {
                    *until = until.saturating_sub(clocks.ticks(Window::Audit));
                } else if let Some(game) = audit.dispute_mut() {
                    let earlier = self.disputes().filter(|other| other.sequence < game.sequence);
                    game.sequence = earlier.count() as u64;
                }
            }
        }
        spans
    }

    /// The moves that are owed, each with its mover, oldest first.
    fn turns(&self) -> Vec<(Seat, &DisputeRecord)> {
        let mut turns = Vec::new();
        for span in self.0.values() {
            let playing = span.disputes().filter(|(_, game)| game.awaits_move());
            turns.extend(playing.map(|(seat, game)| (span.party_seat(game.mover(), seat), game)));
        }
        turns.sort_by_key(|(_, game)| game.sequence);
        turns
    }
}

/// Transitions.
impl Spans {
    pub(crate) fn get_or_insert(&mut self, id: SpanId, new: SpanRecord) -> &mut SpanRecord {
        self.0.entry(id).or_insert(new)
    }

    pub(crate) fn set_audit(&mut self, id: &SpanId, auditor: Seat, state: AuditState) {
        if let Some(span) = self.0.get_mut(id) {
            span.audits.insert(auditor, state);
        }
    }

    pub(crate) fn dispute_mut(&mut self, id: &DisputeId) -> Option<&mut DisputeRecord> {
        let audits = self.0.get_mut(&id.span)?.audits.values_mut();
        audits.filter_map(AuditState::dispute_mut).find(|game| game.id == *id)
    }

    /// The [`DisputeRecord::sequence`] of a move that becomes due now.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.disputes().map(|game| game.sequence.saturating_add(1)).max().unwrap_or(0)
    }

    /// Ends the running spans that satisfy `ends`. One that nobody can draw has no pay either.
    pub(crate) fn end(&mut self, clocks: &Clocks, ends: impl Fn(&SpanId, &SpanRecord) -> bool) {
        self.0.retain(|id, span| {
            if span.phase != SpanPhase::Running || !ends(id, span) {
                return true;
            }
            span.phase = SpanPhase::Drawing { until: clocks.deadline(Window::Draw) };
            span.audit_rate > 0
        });
    }

    /// A member computes one move at a time, so only the oldest that it owes is charged.
    pub(crate) fn pause_queued_moves(&mut self) {
        let mut busy = Seats::new();
        let queued = self.turns().into_iter().filter(|(mover, _)| !busy.insert(*mover));
        for id in queued.map(|(_, game)| game.id).collect::<Vec<_>>() {
            if let Some(game) = self.dispute_mut(&id) {
                game.pause();
            }
        }
    }

    pub(crate) fn disputes_mut(&mut self) -> impl Iterator<Item = &mut DisputeRecord> {
        let audits = self.0.values_mut().flat_map(|span| span.audits.values_mut());
        audits.filter_map(AuditState::dispute_mut)
    }

    /// Charges a tick of the audit clock to every dispute.
    pub(crate) fn tick_disputes(&mut self) {
        self.disputes_mut().for_each(DisputeRecord::tick);
    }

    /// Drops the draws that are out of time, and returns them. A coalition can use up the room for
    /// disputes, so the time of an auditor that could not challenge starts anew.
    pub(crate) fn expire_draws(&mut self, clocks: &Clocks) -> Vec<(SpanId, Seat)> {
        let mut blocked = BTreeSet::new();
        for (id, span) in &self.0 {
            let auditors = span.open_draws().filter(|it| !self.has_room_for_dispute(*it));
            blocked.extend(auditors.map(|auditor| (*id, auditor)));
        }
        let mut expired = Vec::new();
        for (id, span) in &mut self.0 {
            for (auditor, audit) in &mut span.audits {
                let AuditState::Replaying { until } = audit else { continue };
                if blocked.contains(&(*id, *auditor)) {
                    *until = clocks.deadline(Window::Audit);
                } else if *until <= clocks.ticks(Window::Audit) {
                    *audit = AuditState::Dropped;
                    expired.push((*id, *auditor));
                }
            }
        }
        expired
    }

    /// Ends the draw windows that are over. Removes and returns the spans that nobody audits any
    /// more.
    pub(crate) fn take_settled(&mut self, clocks: &Clocks) -> Vec<(SpanId, SpanRecord)> {
        let now = clocks.ticks(Window::Draw);
        for span in self.0.values_mut() {
            if matches!(span.phase, SpanPhase::Drawing { until } if until <= now) {
                span.phase = SpanPhase::Drawn;
            }
        }
        let is_final = |_: &SpanId, span: &mut SpanRecord| {
            span.phase == SpanPhase::Drawn && span.open_draws().next().is_none()
        };
        self.0.extract_if(.., is_final).collect()
    }

    /// Keeps what `author` has earned with a settled span at stake while an older span of it is
    /// open. Otherwise a cheater that has been drawn could cash further false spans.
    pub(crate) fn queue_pay(&mut self, id: &SpanId, author: Seat, pay: u64) {
        let mut older = self.0.range_mut(..id).map(|(_, older)| older);
        if let Some(older) = older.rfind(|older| older.seat == author) {
            older.queued_pay = older.queued_pay.saturating_add(pay);
        }
    }

    /// Drops the audits of a slashed member, and removes and returns its own spans, oldest first.
    pub(crate) fn forfeit(&mut self, seat: Seat) -> Vec<(SpanId, SpanRecord)> {
        for span in self.0.values_mut() {
            span.audits.entry(seat).and_modify(|audit| *audit = AuditState::Dropped);
        }
        self.0.extract_if(.., |_, span| span.seat == seat).collect()
    }
}
