//! Records and reports what blocks and outer steps bring.

use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::metrics::MetricsRecord;
use neuroshard_diloco::history::OuterStep;
use neuroshard_diloco::outer::scheduled_lr;
use neuroshard_model::Dims;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::Replica;
use neuroshard_protocol::{Amendment, Block, Ledger, LedgerEvent, Member, Payload};

use super::{Reporter, name_in};
use crate::address_book::volunteer_name;
use crate::status::events::ledger::AppliedBlock;
use crate::status::from_ledger::counted_tokens;
use crate::status::round_log::Closing;
use crate::{FederationEvent, LocalEvent, short_id, unix_time};

impl Reporter {
    /// Notes a decided block, before its events.
    pub fn note_block(&mut self, block: &Block) {
        self.events.record(block.height.saturating_sub(1));
        let backed = block.transactions.iter().filter_map(|signed| match &signed.payload {
            Payload::Back { amendment, .. } => Some(Amendment::clone(amendment)),
            _ => None,
        });
        self.backed = backed.collect();
    }

    /// Records and reports an event. The replica has applied its block.
    pub fn note_event(&mut self, replica: &Replica<Tendermint>, event: &LedgerEvent) {
        tracing::debug!("{event:?}");
        let ledger = replica.ledger();
        let before = replica.previous_ledger().unwrap_or(ledger);
        let name = |id: &PeerId| name_in(&self.names, id);
        self.work.note_event(event, before, ledger, name);
        let Self { backed, genesis, sizes, .. } = &*self;
        let block = AppliedBlock { ledger, before, backed, genesis, sizes, name: &name };
        if let Some(event) = block.complete(event) {
            if let FederationEvent::Amended { changes, from, .. } = &event {
                self.curves.annotate(*from, changes.clone());
            }
            self.events.add(event);
        }
        match *event {
            LedgerEvent::RoundClosed { round } => self.add_round(replica, round),
            LedgerEvent::MemberJoined { seat, member } => {
                if ledger.members().get(seat).is_some_and(Member::is_volunteer) {
                    self.set_names([(member, volunteer_name(&member))].into_iter());
                    let member = self.name(&member);
                    self.events.add(FederationEvent::Joined { member, is_volunteer: true });
                } else {
                    self.joining.push((member, Instant::now()));
                }
            }
            LedgerEvent::OuterStateDiffers { round, member } => {
                self.rounds.refuse(round, member, "it started from another outer state".into());
            }
            LedgerEvent::SpanAttested { span, auditor } => {
                self.audits.attestations += 1;
                // The attestation may have settled it.
                let record = ledger.spans().get(&span).or(before.spans().get(&span));
                let batches = record.filter(|_| auditor == self.member).map_or(0, |it| it.batches);
                self.rounds.add_replay(batches.saturating_mul(ledger.rules().batch_tokens));
            }
            LedgerEvent::Convicted(conviction) => {
                self.report_waiting(false);
                if conviction.seat == self.seat {
                    let convictions = ledger.convictions().recent().iter();
                    let slashings = convictions.filter(|it| it.seat == self.seat).count();
                    let offence = conviction.offence;
                    self.events.add(LocalEvent::Suspended { offence, slashings }.into());
                }
            }
            LedgerEvent::Amended { from, .. } if ledger.sources() != before.sources() => {
                self.losses.since = from;
            }
            LedgerEvent::RolledBack { cancelled, .. } => self.losses.since = cancelled + 1,
            _ => {}
        }
    }

    /// Records the outer step that this node has taken for a round.
    pub fn note_outer_step(&mut self, ledger: &Ledger, round: u64, step: &OuterStep, state: Hash) {
        self.work.add_outer_step(ledger, round, step);
        if self.rounds.note_outer_step(round, step, state) {
            for id in &step.outvoted {
                self.events.add(FederationEvent::DownWeighted { member: self.name(id), round });
            }
        }
    }

    /// Reports the new convictions, and the events that have waited for a proof or a name.
    pub(super) fn report_waiting(&mut self, is_last_chance: bool) {
        for conviction in self.work.news.drain(..) {
            match conviction.proof {
                None => self.events.add(FederationEvent::Slashed(Box::new(conviction))),
                Some(_) => self.events.add_proof(conviction),
            }
        }
        let name = |id: &PeerId| name_in(&self.names, id);
        let is_due = |(id, since): &mut (PeerId, Instant)| {
            is_last_chance || name(id) != short_id(id) || since.elapsed() > NAME_TIMEOUT
        };
        for (id, _) in self.joining.extract_if(.., is_due) {
            self.events.add(FederationEvent::Joined { member: name(&id), is_volunteer: false });
        }
        self.events.release(if is_last_chance { u64::MAX } else { unix_time() });
    }

    /// Adds the rounds that closed between the last saved status and a crash.
    pub fn recover_rounds(&mut self, replica: &Replica<Tendermint>) {
        let Some(first) = self.saved_round else { return };
        self.work.recover(replica.ledger(), first);
        for (round, _) in replica.ledger().rounds().iter().filter(|(round, _)| *round >= first) {
            self.add_round(replica, round);
        }
    }

    fn add_round(&mut self, replica: &Replica<Tendermint>, round: u64) {
        let ledger = replica.ledger();
        let Some(closed) = ledger.rounds().closed(round) else { return };
        let is_current = replica.is_current() && replica.blocks_behind() <= 1;
        let overlap = self.genesis.outer.overlap_steps as f64 / closed.plan.steps.max(1) as f64;
        let closing = Closing { seat: self.seat, is_current, overlap };
        let Some(done) = self.rounds.close(ledger, closed, &closing) else { return };
        let lr = |plan| scheduled_lr(plan, &closed.plan.schedule, 0);
        done.lr = self.plan.as_ref().map_or(0.0, lr);
        let next_size = usize::from(closed.plan.size) + 1;
        done.grown_to = self.sizes.get(next_size).map(Dims::parameters).filter(|_| closed.grows);
        if round >= self.curves.curves.last_step {
            self.curves.add(&MetricsRecord::Step(done.record(counted_tokens(ledger))));
        }
        let name = |id: &PeerId| name_in(&self.names, id);
        self.events.add(FederationEvent::RoundClosed { round, summary: done.line(name) });
        for (id, why) in &done.refused {
            self.events.add(FederationEvent::Refused { member: name(id), round, why: why.clone() });
        }
    }
}

/// The name of a new member arrives a moment after its key, unless it has none.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);
