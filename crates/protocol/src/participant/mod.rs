//! The decisions of a node: what to state, fetch, keep, compute and ask of its trainer.
//!
//! A [`Participant`] compares the ledger with the node's [`Inventory`] and returns [`Orders`], like
//! a reconciliation loop. It never sees bytes, only their hashes and sizes. So the daemon and the
//! deterministic simulator run the same code, and a restart loses nothing but timers.

#![forbid(unsafe_code)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod audits;
mod checks;
mod follower;
mod host;
mod orders;
mod policy;
mod rollback;
mod storage;
mod stragglers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use checks::{
    CheckCounts, CheckOutcome, CheckResult, Checks, MAX_PUBLIC_RECORDS, VolunteerRecord,
};
use follower::Follower;
use host::Host;
pub use host::{LINE_EXPIRY, Line, MAX_PUBLIC_APPLICANTS, TURN_SPANS, Turns};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey, VrfProof};
pub use orders::{
    AuditOrder, Inventory, Orders, OuterOrder, ProofOrder, StepOrder, StoredUpdate, TrainingOrder,
    UpdateKey, WorkAssignment,
};
pub use policy::Policy;
pub use rollback::BackedRollbacks;
use storage::Storage;
pub(crate) use stragglers::StragglerTimer;

use super::{Ledger, Member, Payload, Seat, SnapshotRef, SpanId, Window};

/// The protocol logic of an honest node.
#[derive(Debug)]
pub struct Participant {
    key: Arc<SigningKey>,
    id: PeerId,
    /// Statements on their way into a block, and when they were made.
    in_flight: Vec<(Payload, Duration)>,
    stragglers: StragglerTimer,
    host: Host,
    /// Since when this node has had updates that it has not stated yet.
    held_since: Option<Duration>,
    /// The value of each clock, and when this node first saw it.
    clocks: BTreeMap<Window, (u64, Duration)>,
    /// The VRF evaluations for the spans that can be drawn.
    lots: BTreeMap<SpanId, (VrfProof, Hash)>,
    /// The snapshot that is being downloaded to catch up.
    target: Option<u64>,
    follower: Follower,
    rollbacks: BackedRollbacks,
}

impl Participant {
    /// The participant with this node key, which it uses only to evaluate the audit lottery.
    pub fn new(key: Arc<SigningKey>) -> Self {
        Self {
            id: key.public_key(),
            key,
            in_flight: Vec::new(),
            stragglers: StragglerTimer::default(),
            host: Host::default(),
            held_since: None,
            clocks: BTreeMap::new(),
            lots: BTreeMap::new(),
            target: None,
            follower: Follower::default(),
            rollbacks: BackedRollbacks::default(),
        }
    }

    /// How long each of this host's volunteers has had its place.
    pub fn turns(&self) -> &Turns {
        &self.host.turns
    }

    /// Continues the turns that were saved before a restart.
    pub fn restore_turns(&mut self, turns: Turns) {
        self.host.turns = turns;
    }

    /// The rollbacks that it has backed by itself. Save them before sending its statements.
    pub fn backed_rollbacks(&self) -> &BackedRollbacks {
        &self.rollbacks
    }

    /// Continues with those that were saved before a restart.
    pub fn restore_rollbacks(&mut self, rollbacks: BackedRollbacks) {
        self.rollbacks = rollbacks;
    }

    /// What to do at the monotonic time `now`. Call this whenever the ledger or the inventory has
    /// changed, and at [`Orders::wake_at`], but only once the replica has caught up.
    pub fn step(&mut self, now: Duration, ledger: &Ledger, inventory: &Inventory) -> Orders {
        let mut orders = Orders::default();
        let Some(own) = ledger.members().by_key(&self.id) else { return orders };
        let id = self.id;
        orders.statements = self.review_in_flight(now, ledger);
        let mut wanted = Vec::from_iter(announcement(ledger, own.seat, inventory));
        wanted.extend(inventory.receipt.clone().map(Payload::Receipt));
        if own.is_volunteer() {
            let base = self.follower.plan(now, ledger, own, inventory, &mut orders);
            orders.training = base.map(|snapshot| training_order(ledger, own, snapshot));
            orders.wake_at = orders.paused_until;
            return self.state(now, ledger, wanted, orders);
        }
        let storage = Storage::new(id, ledger, inventory);
        storage.plan(&mut self.target, &mut orders);
        orders.training = storage.base().map(|snapshot| training_order(ledger, own, snapshot));
        if own.is_validator() {
            wanted.extend(self.timed_statements(now, ledger, own, inventory, &mut orders));
            wanted.extend(snapshots(inventory).filter(|_| !storage.has_diverged));
            wanted.extend(audits::order_verdicts(own.seat, &storage, &mut orders));
            let places = self.host.statement(now, ledger, own, inventory);
            if !self.in_flight.iter().any(|(sent, _)| matches!(sent, Payload::Host { .. })) {
                wanted.extend(places);
            }
            wanted.extend(self.backing(ledger, own, inventory, &mut orders));
        }
        wanted.extend(self.draws(ledger, own, inventory));
        wanted.extend(audits::order_moves(own.seat, &storage, &mut orders));
        wanted.extend(inventory.testimonies.values().cloned().map(Payload::Audited));
        audits::order_replays(own.seat, &storage, &mut orders);
        self.state(now, ledger, wanted, orders)
    }

    /// A validator's next `Back`. A sanction comes before its rollback, which would otherwise give
    /// the cheater's votes a say.
    fn backing(
        &mut self,
        ledger: &Ledger,
        own: &Member,
        inventory: &Inventory,
        orders: &mut Orders,
    ) -> Option<Payload> {
        self.rollbacks.prune(ledger, own);
        let Inventory { policy, model_history, .. } = inventory;
        if policy.declines_rollbacks {
            self.rollbacks.decline(model_history);
        }
        let due = self.rollbacks.due(policy, ledger, model_history);
        let ready = due.filter(|to| rollback::has_or_fetches(*to, ledger, inventory, orders));
        // A block takes one `Back` per member.
        if self.in_flight.iter().any(|(sent, _)| matches!(sent, Payload::Back { .. })) {
            return None;
        }
        let withdrawal = self.rollbacks.withdrawal(ledger, own, due);
        let other = withdrawal.or_else(|| policy.next_backing(ledger, own.seat));
        other.or_else(|| self.rollbacks.back(ledger, own, ready?))
    }

    /// Completes `orders` with the `wanted` statements that are valid and not on their way.
    fn state(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        wanted: Vec<Payload>,
        mut orders: Orders,
    ) -> Orders {
        for payload in wanted {
            let is_new = self.in_flight.iter().all(|(sent, _)| *sent != payload);
            if is_new && ledger.examine(&self.id, &payload).is_ok() {
                self.in_flight.push((payload.clone(), now));
                orders.statements.push(payload);
            }
        }
        let resends = self.in_flight.iter().map(|(_, since)| *since + RESEND_INTERVAL);
        orders.wake_at = resends.chain(orders.wake_at).min();
        orders
    }

    /// Forgets the statements that are obsolete or overdue, so that those still wanted are made
    /// again. Returns the overdue `Held` statements to resend unchanged: regrouping their receipts
    /// would fill this member's mempool quota with variants.
    fn review_in_flight(&mut self, now: Duration, ledger: &Ledger) -> Vec<Payload> {
        self.in_flight.retain(|(payload, _)| ledger.examine(&self.id, payload).is_ok());
        let mut resent = Vec::new();
        for (payload, since) in &mut self.in_flight {
            if matches!(payload, Payload::Held { .. }) && now >= *since + RESEND_INTERVAL {
                *since = now;
                resent.push(payload.clone());
            }
        }
        self.in_flight.retain(|(_, since)| now < *since + RESEND_INTERVAL);
        resent
    }

    /// The statement about the valid updates that this member has not stated yet. Those of
    /// volunteers wait for an invited member's or for the quorum, so that they cause few blocks.
    fn held(&self, ledger: &Ledger, own: &Member, inventory: &Inventory) -> Option<Payload> {
        let is_in_flight = |id: &Hash| {
            let mut sent = self.in_flight.iter();
            sent.any(
                |(it, _)| matches!(it, Payload::Held { receipts, .. } if receipts.contains(id)),
            )
        };
        let mut receipts = Vec::new();
        let mut scales = Vec::new();
        let mut is_due = ledger.pending().has_quorum(ledger.charter());
        for (_, update) in ledger.pending().iter() {
            let key = UpdateKey::new(update.author, &update.receipt);
            let is_valid = inventory.updates.get(&key) == Some(&StoredUpdate::Valid);
            if is_valid && !update.is_held_by(own.seat) && !is_in_flight(&update.id) {
                receipts.push(update.id);
                is_due |= !ledger.is_volunteer(&update.author);
                scales.extend(inventory.scales.get(&key).map(|scale| (update.id, *scale)));
            }
        }
        receipts.sort_unstable();
        scales.sort_unstable();
        let round = ledger.open_round();
        (is_due && !receipts.is_empty()).then_some(Payload::Held { round, receipts, scales })
    }

    /// The `Held`, `Late` and `Tick` statements that are due. Orders a wake-up for the next one.
    fn timed_statements(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        own: &Member,
        inventory: &Inventory,
        orders: &mut Orders,
    ) -> Vec<Payload> {
        let round = ledger.open_round();
        let held = self.held(ledger, own, inventory);
        let mut published =
            ledger.pending().iter().map(|(_, it)| UpdateKey::new(it.author, &it.receipt));
        let is_fetching = published.any(|key| !inventory.updates.contains_key(&key));
        // While further updates are on their way, a large federation batches its `Held` statements:
        // n statements of n members, each sent to all, would be n³ messages.
        let since = self.held_since.unwrap_or(now);
        let held_at = since + HELD_DELAY * (ledger.pace_factor() - 1) * u32::from(is_fetching);
        self.held_since = (held.is_some() && now < held_at).then_some(since);
        let mut timed = Vec::from_iter(held.map(|held| (held_at, held)));
        let is_malformed = |seat: Seat| {
            let key =
                ledger.pending().timely(seat).map(|it| UpdateKey::new(it.author, &it.receipt));
            key.and_then(|key| inventory.updates.get(&key)) == Some(&StoredUpdate::Invalid)
        };
        let late_at = self.stragglers.deadline(now, ledger, is_malformed);
        timed.extend(late_at.map(|at| (at, Payload::Late { round })));
        for window in Window::ALL {
            let ticks = ledger.clocks().ticks(window);
            let seen = self.clocks.entry(window).or_insert((ticks, now));
            if seen.0 != ticks {
                *seen = (ticks, now);
            }
            if ledger.spans().needs_tick(window) {
                timed.push((seen.1 + window.tick(ledger.rules()), Payload::Tick { window, ticks }));
            }
        }
        orders.wake_at = timed.iter().map(|(at, _)| *at).filter(|at| *at > now).min();
        timed.into_iter().filter(|(at, _)| *at <= now).map(|(_, payload)| payload).collect()
    }

    /// The draws that the lottery gives this member, as far as it can challenge them in one
    /// audit window. They do not wait for the span's history: its transfer can outlast the draw
    /// window, and a draw pins it.
    fn draws(&mut self, ledger: &Ledger, own: &Member, inventory: &Inventory) -> Vec<Payload> {
        let spans = ledger.spans();
        self.lots.retain(|span, _| spans.get(span).is_some());
        let mut budget = audits::ReplayBudget::new(ledger, own.seat, inventory);
        let mut draws = Vec::new();
        for (id, span) in spans.iter().filter(|(_, span)| !span.audits.contains_key(&own.seat)) {
            let Some(lot) = ledger.audit_lot(own, id) else { continue };
            let (proof, output) =
                self.lots.entry(*id).or_insert_with(|| VrfProof::new(&self.key, &lot.input));
            let draw = Payload::Draw { span: *id, proof: *proof };
            // A draw that the ledger refuses must not use up the time for others.
            if lot.is_drawn_by(output)
                && budget.fits(id, span)
                && ledger.examine(&own.key, &draw).is_ok()
            {
                budget.add(id, span);
                draws.push(draw);
            }
        }
        draws
    }
}

fn training_order(ledger: &Ledger, own: &Member, snapshot: u64) -> TrainingOrder {
    let open = ledger.open_round();
    let rounds = ledger.rounds();
    let may_train = !ledger.is_finished() && !ledger.convictions().is_suspended(own.seat);
    let planned = rounds.iter().filter(|(round, _)| may_train && *round >= open);
    let assignments = planned.filter_map(|(round, record)| {
        let data = rounds.data_share(round, ledger.members(), own)?;
        Some((round, WorkAssignment { plan: record.plan.clone(), data }))
    });
    let supported_states = ledger.supported_states();
    let published = ledger.pending().timely(own.seat).filter(|update| {
        let is_final = update.is_replacement || own.is_volunteer();
        is_final || supported_states.iter().all(|it| *it == update.receipt.outer_state)
    });
    TrainingOrder {
        open,
        is_finished: ledger.is_finished(),
        snapshot,
        published: published.map(|update| update.receipt.clone()),
        supported_states,
        grant: own.grant,
        span_refusal: ledger.may_start_span(own).err().map(|reason| reason.to_string()),
        accepts_late: ledger.late_round().is_some(),
        assignments: assignments.collect(),
    }
}

/// The statement of what the trainer does. The ledger refuses it if nothing has changed.
fn announcement(ledger: &Ledger, seat: Seat, inventory: &Inventory) -> Option<Payload> {
    let known = ledger.trainer(seat);
    // The first round waits a little for founders whose trainers are still starting.
    let is_running = inventory.is_training || (ledger.open_round() == 0 && known.is_running);
    (!ledger.is_finished()).then_some(Payload::Trainer { sequence: known.sequence, is_running })
}

/// The statements about the snapshots that this node has computed.
fn snapshots(inventory: &Inventory) -> impl Iterator<Item = Payload> {
    inventory.snapshots.iter().filter_map(|(&round, &blob)| {
        let state = *inventory.states.get(&round)?;
        Some(Payload::Snapshot { round, snapshot: SnapshotRef { blob, state } })
    })
}

/// A statement that no block has included for this long is made again.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// How much longer `Held` statements are batched for each step of the pace factor.
const HELD_DELAY: Duration = Duration::from_secs(1);
