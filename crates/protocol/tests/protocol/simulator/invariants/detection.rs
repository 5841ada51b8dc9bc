//! **I2 (detection).** Whatever its author claims or does, a span is drawn by an honest member with
//! a chance of at least 1 − exp(−r·h). After a challenge, at most K of the author's updates count
//! in each of its turns, of which a game has at most 12.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::{PeerId, VrfProof};
use neuroshard_protocol::{
    AuditLot, DisputeId, Ledger, LedgerEvent, Member, Party, Payload, SpanId, SpanPhase, SpanRecord,
};

use super::super::scenario::{Millis, SECOND};
use super::super::world::World;
use super::economy::Books;
use super::grace;

#[derive(Default)]
pub struct Detection {
    /// The paid spans that have ended, and have neither settled nor been forfeited.
    spans: BTreeMap<SpanId, EndedSpan>,
    challenges: BTreeMap<DisputeId, Challenge>,
    pub most_after_challenge: u64,
}

#[derive(Default)]
struct EndedSpan {
    ended_at: Millis,
    /// If it is false: the honest winners of its lottery that nothing keeps from posting a draw.
    winners: Vec<(PeerId, Payload)>,
    /// When each node posted its open draw.
    draws: BTreeMap<usize, Millis>,
}

/// The author's updates that have counted since a challenge.
#[derive(Default)]
struct Challenge {
    in_all: u64,
    /// Since the last move.
    in_turn: u64,
}

impl Detection {
    pub fn check_block(
        &mut self,
        world: &World,
        before: &Ledger,
        events: &[LedgerEvent],
        books: &Books,
    ) {
        let mut slashed = BTreeSet::new();
        for event in events {
            if let LedgerEvent::Convicted(conviction) = event {
                slashed.insert(world.node_of[&conviction.member]);
            }
            self.follow(world, event);
        }
        let spans = world.ledger.spans();
        self.challenges.retain(|id, _| spans.dispute(id).is_some());
        for (id, mut span) in self.spans.extract_if(.., |id, _| spans.get(id).is_none()) {
            if slashed.contains(&world.node_of[&id.author]) {
                check_restore_point(world, before, &id);
            } else {
                span.check_winners(world, &id);
                check_settlement(world, &id, &span);
            }
        }
        for (id, record) in spans.iter() {
            let rounds = record.end - id.first;
            let is_short = match world.truth.is_late(id) {
                true => rounds == 2 && record.phase != SpanPhase::Running,
                false => rounds <= world.scenario.rules.span_rounds,
            };
            assert!(is_short, "I2: {id:?} has {rounds} rounds");
            let Some(rate) = books.audit_rate(id) else { continue };
            check_lots(world, id, record, rate);
            if record.phase != SpanPhase::Running {
                let span = self.spans.entry(*id).or_insert_with(|| EndedSpan::new(world, id));
                match record.phase {
                    SpanPhase::Drawn => span.check_winners(world, id),
                    _ => span.excuse_winners(world),
                }
            }
        }
    }

    fn follow(&mut self, world: &World, event: &LedgerEvent) {
        match *event {
            LedgerEvent::SpanDrawn { span, auditor } => {
                let span = self.spans.get_mut(&span).unwrap();
                span.draws.insert(world.node_of[&auditor], world.now);
                span.winners.retain(|(winner, _)| *winner != auditor);
            }
            LedgerEvent::SpanAttested { span, auditor } => {
                self.spans.get_mut(&span).unwrap().draws.remove(&world.node_of[&auditor]);
            }
            LedgerEvent::DrawExpired { span, auditor } => {
                let draws = &mut self.spans.get_mut(&span).unwrap().draws;
                let drawn_at = draws.remove(&world.node_of[&auditor]).unwrap();
                check_expiry(world, &span, &auditor, drawn_at);
            }
            LedgerEvent::Convicted(conviction) => {
                for span in self.spans.values_mut() {
                    span.draws.remove(&world.node_of[&conviction.member]);
                }
            }
            LedgerEvent::SpanChallenged { span, auditor: challenger, .. } => {
                self.challenges.insert(DisputeId { span, challenger }, Challenge::default());
            }
            LedgerEvent::DisputeMoved { dispute, .. } => {
                self.challenges.get_mut(&dispute).unwrap().in_turn = 0;
            }
            LedgerEvent::RoundClosed { round } => self.count_updates(world, round),
            _ => {}
        }
    }

    fn count_updates(&mut self, world: &World, round: u64) {
        let updates = &world.truth.closed[round as usize].updates;
        let spans = world.ledger.spans();
        for (id, challenge) in &mut self.challenges {
            let Some((game, span)) = spans.dispute(id).zip(spans.get(&id.span)) else { continue };
            if updates.iter().all(|update| update.seat != span.seat) {
                continue;
            }
            challenge.in_all += 1;
            challenge.in_turn += 1;
            let is_bounded = challenge.in_turn <= world.scenario.rules.span_rounds;
            assert!(is_bounded || game.mover() != Party::Author, "I2: stalling keeps {id:?} going");
            if world.is_honest(&id.challenger) && !world.is_honest(&id.span.author) {
                self.most_after_challenge = self.most_after_challenge.max(challenge.in_all);
            }
        }
    }
}

impl EndedSpan {
    fn new(world: &World, id: &SpanId) -> Self {
        let scenario = &world.scenario;
        // Ticks wait only for statements that were made in the first half of the window.
        let is_prompt = scenario.max_lag + SECOND < scenario.rules.draw_window_s * SECOND / 2;
        let mut span = Self { ended_at: world.now, ..Self::default() };
        if !is_prompt || world.truth.replays[id].is_correct() {
            return span;
        }
        for member in world.ledger.members().iter().filter(|it| world.is_honest(&it.key)) {
            let Some(lot) = world.ledger.audit_lot(member, id) else { continue };
            let (proof, output) = VrfProof::new(world.node(&member.key).key(), &lot.input);
            if lot.is_drawn_by(&output) {
                span.winners.push((member.key, Payload::Draw { span: *id, proof }));
            }
        }
        span
    }

    /// Drops the winners that have no room for the draw, or could not replay twice in time.
    fn excuse_winners(&mut self, world: &World) {
        let ledger = &world.ledger;
        let scenario = &world.scenario;
        self.winners.retain(|(winner, draw)| {
            let batches: u64 = ledger.spans().iter().map(|(_, span)| span.batches).sum();
            let batch = scenario.work_time(world.node_of[winner], 1, ledger.charter().model_size);
            world.chain.is_timely(world.now)
                && 2 * batch * batches <= scenario.rules.audit_window_s * SECOND
                && ledger.examine(winner, draw).is_ok()
        });
    }

    /// When the draw window has ended, the other winners have posted their draws or were offline.
    fn check_winners(&mut self, world: &World, id: &SpanId) {
        for (winner, _) in std::mem::take(&mut self.winners) {
            let node = world.node(&winner);
            let is_online = node.up_from < self.ended_at && world.chain.is_timely(world.now);
            assert!(!is_online, "I2: node {} has not drawn {id:?}", node.index);
        }
    }
}

/// Nobody has a lot for a span while it can be extended. Then the other trainers that can replay it
/// share its audit rate by weight, which gives any share h of them a chance of 1 − exp(−r·h).
fn check_lots(world: &World, id: &SpanId, record: &SpanRecord, rate: f64) {
    let ledger = &world.ledger;
    let chance = |member: &Member| {
        ledger.audit_lot(member, id).map_or(0.0, |it| it.chance as f64 / AuditLot::CERTAIN as f64)
    };
    let is_drawing = matches!(record.phase, SpanPhase::Drawing { .. });
    let is_auditor = |member: &Member| {
        is_drawing
            && member.seat != record.seat
            && !member.is_volunteer()
            && member.key_charter <= record.charter
            && !ledger.convictions().is_suspended(member.seat)
    };
    let all = ledger.members().shares_where(is_auditor).max(1) as f64;
    for member in ledger.members().iter() {
        let weight = if is_auditor(member) { f64::from(member.grant.shares) } else { 0.0 };
        let expected = rate * weight / all;
        let found = chance(member);
        let seat = member.seat;
        assert!((found - expected).abs() < 1e-9, "I2: {seat} draws with {found}, not {expected}");
    }
}

/// A draw stays open for at least the audit window. It does not expire once its honest auditor has
/// found the span false and has been able to reach the chain.
fn check_expiry(world: &World, span: &SpanId, auditor: &PeerId, drawn_at: Millis) {
    let now = world.now;
    let window = world.scenario.rules.audit_window_s * SECOND;
    assert!(now >= drawn_at + window, "I2: a draw of {span:?} expired early");
    let node = world.node(auditor);
    let Some(testified_at) = node.testified_at.get(span) else { return };
    let able_from = node.up_from.max(*testified_at).max(world.live_since.unwrap_or(now));
    let is_ignored =
        node.is_honest && !world.truth.replays[span].is_correct() && now > able_from + grace(world);
    assert!(!is_ignored, "I2: node {} disproved {span:?} to no effect", node.index);
}

/// Unless its author is slashed, a span ends only after its draw window and all its audits.
fn check_settlement(world: &World, id: &SpanId, span: &EndedSpan) {
    let window = world.scenario.rules.draw_window_s * SECOND;
    assert!(world.now >= span.ended_at + window, "I2: {id:?} settled in its draw window");
    assert!(span.draws.is_empty(), "I2: {id:?} settled during an audit");
}

/// However a cheater gets itself slashed, the federation can still roll back its spans.
fn check_restore_point(world: &World, before: &Ledger, id: &SpanId) {
    let has_point = |ledger: &Ledger| ledger.restore_points().range(..=id.first).next().is_some();
    let is_needed = before.rounds().snapshot_before(id.first) > 0;
    assert!(!is_needed || has_point(&world.ledger), "I2: no restore point precedes {id:?}");
}
