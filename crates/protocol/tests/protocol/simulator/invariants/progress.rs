//! **I4 (progress).** While the honest nodes are online and honest trainers with more than 2f of
//! the weight run, rounds close, whatever the coalition does. Waiting consumes neither schedule nor
//! data. After the last round every span settles, every amendment that the honest validators want
//! is accepted, and they all reach the final outer state.

use neuroshard_protocol::{Ledger, LedgerEvent, PayReason};

use super::super::scenario::{Millis, SECOND};
use super::super::world::World;

/// Events without progress after which a run counts as livelocked. Adversaries that keep sending
/// useless transactions cause tens of thousands during one slow round.
const MAX_FUTILE_EVENTS: u64 = 300_000;

#[derive(Default)]
pub struct Progress {
    last_at: Millis,
    futile_events: u64,
}

impl Progress {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        check_schedule(world, before, events);
        let is_progress = |event: &LedgerEvent| match event {
            LedgerEvent::RoundClosed { .. }
            | LedgerEvent::Amended { .. }
            | LedgerEvent::SpanChallenged { .. }
            | LedgerEvent::DisputeMoved { .. }
            | LedgerEvent::ProofPublished { .. }
            | LedgerEvent::Convicted(_) => true,
            // Nodes with slow disks may need many snapshots to reach the final state.
            LedgerEvent::SpanSettled { .. }
            | LedgerEvent::Paid { reason: PayReason::Uptime { .. }, .. } => {
                world.ledger.is_finished()
            }
            _ => false,
        };
        if events.iter().any(is_progress) {
            self.last_at = world.now;
            self.futile_events = 0;
        }
    }

    pub fn check_wait(&mut self, world: &World, next_event: Option<Millis>) {
        let from = self.last_at.max(world.calm_from);
        self.futile_events += 1;
        let is_on_time =
            |at: Millis| at <= from + world.scenario.compute_time || at <= from + patience(world);
        if self.futile_events < MAX_FUTILE_EVENTS && next_event.is_some_and(is_on_time) {
            return;
        }
        let ledger = &world.ledger;
        let missing = ledger.missing().into_iter().map(|(member, part)| (member.seat, part));
        panic!(
            "I4: no progress in round {} (finished: {}, next event: {next_event:?}, futile \
             events: {}, unsettled spans: {}, missing: {:?})",
            ledger.open_round(),
            ledger.is_finished(),
            self.futile_events,
            ledger.spans().iter().count(),
            Vec::from_iter(missing)
        );
    }
}

/// A block consumes at most the batches that it accepts from invited members. Only an amendment
/// closes a round without updates, or changes a plan.
fn check_schedule(world: &World, before: &Ledger, events: &[LedgerEvent]) {
    let rounds = world.ledger.rounds();
    assert_eq!(rounds.open(), world.truth.closed.len() as u64, "I4: a round has passed silently");
    if events.iter().any(|event| matches!(event, LedgerEvent::RolledBack { .. })) {
        return;
    }
    let closed = &world.truth.closed[before.open_round() as usize..];
    let trained = closed.iter().flat_map(|closed| {
        let invited = closed.updates.iter().filter(|update| !world.is_volunteer(&update.member));
        invited.map(|update| {
            let plan = &world.truth.closed[update.receipt.round as usize].plan;
            u64::from(update.receipt.batches) * plan.steps
        })
    });
    let trained: u64 = trained.sum();
    let counted = rounds.counted_batches() - before.rounds().counted_batches();
    assert!(counted <= trained, "I4: {counted} batches counted, but {trained} were trained");
    if world.ledger.charter().number == before.charter().number {
        assert_eq!(counted > 0, !closed.is_empty(), "I4: a round closed without work");
        for (round, record) in before.rounds().iter().rev().take(2) {
            assert_eq!(rounds.get(round).unwrap().plan, record.plan, "I4: a plan changed");
        }
    }
}

/// A time within which the slowest honest member can catch up, finish its audits and train.
fn patience(world: &World) -> Millis {
    let scenario = &world.scenario;
    let rules = &scenario.rules;
    let nodes = scenario.seats();
    let rounds = world.ledger.rounds().iter();
    let size = rounds.clone().map(|(_, record)| record.plan.size).max().unwrap();
    let history = rounds.count() as u64;
    let bytes = 3 * scenario.snapshot_bytes(size) + history * nodes * rules.max_update_bytes(size);
    let grants = world.ledger.members().iter().map(|member| member.grant);
    let grants = grants.chain(scenario.members.iter().map(|member| member.grant));
    let batches = u64::from(grants.map(|grant| grant.shares).max().unwrap());
    let span = batches * (rules.span_rounds + 1) * scenario.widest_charter().inner_steps;
    let slowest = (0..world.nodes.len()).map(|node| {
        let transfer = (nodes * bytes) as f64 / 125.0 / scenario.members[node].mbit;
        transfer as Millis
            + history * scenario.disk_time(node, size)
            + 2 * nodes * scenario.work_time(node, span, size)
    });
    let windows = match world.ledger.is_finished() {
        true => rules.audit_window_s + rules.draw_window_s,
        false => rules.draw_window_s,
    };
    let queue = scenario.queue.map_or(0, |queue| 100 * (queue.mean_wait + queue.mean_allocation));
    // Without a planned duration, nodes cannot tell an outage in their first round from work.
    let outage = if rules.round_ms == 0 { 8 * world.calm_from } else { 0 };
    outage + 4 * (slowest.max().unwrap() + windows * SECOND) + 100 * scenario.max_delay() + queue
}
