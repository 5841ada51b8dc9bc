//! The decisions of a node: what to state, fetch, keep, compute and ask of its trainer.
//!
//! A [`Participant`] compares the ledger with the node's [`Inventory`] and returns [`Orders`], like
//! a reconciliation loop. It never sees bytes, only their hashes and sizes. So the daemon and the
//! deterministic simulator run the same code, and a restart loses nothing but timers.

#![forbid(unsafe_code)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod audits;
mod orders;
mod storage;
mod stragglers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey, VrfProof};
pub use orders::{
    AuditOrder, Inventory, Orders, OuterOrder, ProofOrder, StoredUpdate, TrainerOffer,
    TrainingOrder, UpdateKey, WorkAssignment,
};
use storage::Storage;
pub(crate) use stragglers::StragglerTimer;

use super::{ArithmeticId, Ledger, MemberRecord, MemberStanding, Payload, SpanId, Window};

/// The protocol logic of an honest node.
#[derive(Debug)]
pub struct Participant {
    key: Arc<SigningKey>,
    id: PeerId,
    /// Statements on their way into a block, and when they were made.
    in_flight: Vec<(Payload, Duration)>,
    stragglers: StragglerTimer,
    /// Since when this node has had updates that it has not stated yet.
    held_since: Option<Duration>,
    /// The epoch of each clock, and when this node first saw it.
    epochs: BTreeMap<Window, (u64, Duration)>,
    /// The VRF evaluations for the spans that can be drawn.
    lots: BTreeMap<SpanId, (VrfProof, Hash)>,
    /// The snapshot that is being downloaded to catch up.
    target: Option<u64>,
}

impl Participant {
    /// The participant with this node key, which it uses only to evaluate the audit lottery.
    pub fn new(key: Arc<SigningKey>) -> Self {
        Self {
            id: key.public_key(),
            key,
            in_flight: Vec::new(),
            stragglers: StragglerTimer::default(),
            held_since: None,
            epochs: BTreeMap::new(),
            lots: BTreeMap::new(),
            target: None,
        }
    }

    /// What to do at the monotonic time `now`. Call this whenever the ledger or the inventory has
    /// changed, and at [`Orders::wake_at`], but only once the replica has caught up.
    pub fn step(&mut self, now: Duration, ledger: &Ledger, inventory: &Inventory) -> Orders {
        let mut orders = Orders::default();
        let Some(own) = ledger.members().get(&self.id) else { return orders };
        let id = self.id;
        self.in_flight.retain(|(payload, since)| {
            now < *since + RESEND_INTERVAL && ledger.examine(&id, payload).is_ok()
        });
        let storage = Storage::new(id, ledger, inventory);
        storage.plan(&mut self.target, &mut orders);
        orders.training = storage.base().map(|snapshot| self.training_order(ledger, own, snapshot));
        let mut wanted = Vec::new();
        if own.standing == MemberStanding::Invited {
            wanted.push(Payload::Present { height: ledger.height().saturating_add(1) });
        } else {
            wanted.extend(announcement(ledger, own, inventory));
            wanted.extend(inventory.receipt.clone().map(Payload::Receipt));
        }
        if own.is_validator() {
            wanted.extend(self.timed_statements(now, ledger, own, inventory, &mut orders));
            wanted.extend(snapshots(ledger, inventory).filter(|_| !storage.has_diverged));
            wanted.extend(self.draws(ledger, own));
            wanted.extend(audits::order_verdicts(own.seat, &storage, &mut orders));
        }
        wanted.extend(audits::order_moves(own.seat, &storage, &mut orders));
        if own.is_validator() || own.is_leaving() {
            wanted.extend(inventory.testimonies.values().cloned().map(Payload::Audited));
            audits::order_replays(own.seat, &storage, &mut orders);
        }
        for payload in wanted {
            let is_new = self.in_flight.iter().all(|(sent, _)| *sent != payload);
            if is_new && ledger.examine(&id, &payload).is_ok() {
                self.in_flight.push((payload.clone(), now));
                orders.statements.push(payload);
            }
        }
        let resends = self.in_flight.iter().map(|(_, since)| *since + RESEND_INTERVAL);
        orders.wake_at = resends.chain(orders.wake_at).min();
        orders
    }

    fn training_order(&self, ledger: &Ledger, own: &MemberRecord, snapshot: u64) -> TrainingOrder {
        let open = ledger.open_round();
        let may_train = !ledger.is_finished() && (own.is_validator() || own.is_newcomer());
        let planned = ledger.rounds().range(open.max(own.counts_from)..).filter(|_| may_train);
        let assignments = planned.filter_map(|(&round, record)| {
            let data = ledger.data_share(round, own)?;
            Some((round, WorkAssignment { plan: record.plan.clone(), data }))
        });
        let announced = (0..32).map(ArithmeticId).filter(|it| own.trainer.replays.contains(*it));
        let refused = announced.filter(|it| ledger.refuses_arithmetic(&self.id, *it));
        TrainingOrder {
            open,
            is_finished: ledger.is_finished(),
            snapshot,
            agreed_state: ledger.agreed_state(open),
            published: ledger.pending().get(&self.id).map(|update| update.receipt.clone()),
            refused_arithmetics: refused.collect(),
            private_members: ledger.rules().private_members.clone(),
            assignments: assignments.collect(),
        }
    }

    /// The statement about the valid updates that this member has not stated yet.
    fn held(&self, ledger: &Ledger, own: &MemberRecord, inventory: &Inventory) -> Option<Payload> {
        let is_in_flight = |id: &Hash| {
            let mut sent = self.in_flight.iter();
            sent.any(
                |(it, _)| matches!(it, Payload::Held { receipts, .. } if receipts.contains(id)),
            )
        };
        let mut receipts = Vec::new();
        let mut received = BTreeMap::<PeerId, u64>::new();
        let mut scales = Vec::new();
        for (author, update) in ledger.pending() {
            let key = UpdateKey::new(*author, &update.receipt);
            let Some(StoredUpdate::Valid(senders)) = inventory.updates.get(&key) else { continue };
            if update.is_held_by(own) || is_in_flight(&update.id) {
                continue;
            }
            receipts.push(update.id);
            scales.extend(inventory.scales.get(&key).map(|scale| (update.id, *scale)));
            // Retries can add up to more than the update's size, which the ledger would refuse.
            let mut rest = if *author == self.id { 0 } else { key.blob.size_bytes };
            for (sender, bytes) in senders.iter().filter(|(sender, _)| **sender != self.id) {
                let bytes = rest.min(*bytes);
                rest -= bytes;
                *received.entry(*sender).or_default() += bytes;
            }
        }
        receipts.sort_unstable();
        scales.sort_unstable();
        let round = ledger.open_round();
        let received = received.into_iter().collect();
        (!receipts.is_empty()).then_some(Payload::Held { round, receipts, received, scales })
    }

    /// The `Held`, `Late` and `Tick` statements that are due. Orders a wake-up for the next one.
    fn timed_statements(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        own: &MemberRecord,
        inventory: &Inventory,
        orders: &mut Orders,
    ) -> Vec<Payload> {
        let round = ledger.open_round();
        let held = self.held(ledger, own, inventory);
        let is_fetching = orders.fetch_updates.iter().any(|key| key.round == round);
        // While further updates are on their way, a large federation batches its `Held` statements:
        // n statements of n members, each sent to all, would be n³ messages.
        let since = self.held_since.unwrap_or(now);
        let held_at = since + HELD_DELAY * (ledger.pace_factor() - 1) * u32::from(is_fetching);
        self.held_since = (held.is_some() && now < held_at).then_some(since);
        let mut timed = Vec::from_iter(held.map(|held| (held_at, held)));
        let is_malformed = |id: &PeerId| {
            let key = ledger.pending().get(id).map(|it| UpdateKey::new(*id, &it.receipt));
            key.and_then(|key| inventory.updates.get(&key)) == Some(&StoredUpdate::Invalid)
        };
        let late_at = self.stragglers.deadline(now, ledger, is_malformed);
        timed.extend(late_at.map(|at| (at, Payload::Late { round })));
        for window in Window::ALL {
            let epoch = ledger.epoch(window);
            let seen = self.epochs.entry(window).or_insert((epoch, now));
            if seen.0 != epoch {
                *seen = (epoch, now);
            }
            if ledger.needs_tick(window) {
                timed.push((seen.1 + window.tick(ledger.rules()), Payload::Tick { window, epoch }));
            }
        }
        orders.wake_at = timed.iter().map(|(at, _)| *at).filter(|at| *at > now).min();
        timed.into_iter().filter(|(at, _)| *at <= now).map(|(_, payload)| payload).collect()
    }

    /// The draws that the lottery gives this member. They do not wait for the span's history: its
    /// transfer can outlast the draw window, and a draw pins it.
    fn draws(&mut self, ledger: &Ledger, own: &MemberRecord) -> Vec<Payload> {
        self.lots.retain(|span, _| ledger.spans().contains_key(span));
        let mut draws = Vec::new();
        for (span, _) in ledger.spans().iter().filter(|(_, it)| !it.involves(own.seat)) {
            let Some(lot) = ledger.audit_lot(&self.id, span) else { continue };
            let (proof, output) =
                self.lots.entry(*span).or_insert_with(|| VrfProof::new(&self.key, &lot.input));
            if lot.is_drawn_by(output) {
                draws.push(Payload::Draw { span: *span, proof: Some(*proof) });
            }
        }
        draws
    }
}

/// The statement of what the trainer does. The ledger refuses it if nothing has changed.
fn announcement(ledger: &Ledger, own: &MemberRecord, inventory: &Inventory) -> Option<Payload> {
    let sequence = own.trainer.sequence;
    let replays = own.trainer.replays;
    let offer = inventory.trainer.unwrap_or(TrainerOffer { is_training: false, replays });
    // The first round waits a little for founders whose trainers are still starting.
    let is_running = offer.is_training || (ledger.open_round() == 0 && own.trainer.is_running);
    (!ledger.is_finished() || offer.replays != replays).then_some(Payload::Trainer {
        sequence,
        is_running,
        replays: offer.replays,
    })
}

/// The statements about the snapshots that this node has computed.
fn snapshots<'a>(
    ledger: &'a Ledger,
    inventory: &'a Inventory,
) -> impl Iterator<Item = Payload> + 'a {
    let most = usize::try_from(ledger.rules().snapshot_rounds).unwrap_or(usize::MAX);
    inventory.snapshots.iter().map(move |(&round, &blob)| {
        let known = (1..=round).rev().map_while(|n| inventory.states.get(&n).copied());
        let mut states: Vec<_> = known.take(most).collect();
        states.reverse();
        Payload::Snapshot { round, blob, states }
    })
}

/// A statement that no block has included for this long is made again.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// How much longer `Held` statements are batched for each step of the pace factor.
const HELD_DELAY: Duration = Duration::from_secs(1);
