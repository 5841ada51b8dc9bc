//! The replicated state machine: the members, their funds, and the outcome of every round.
//!
//! [`Ledger::apply`] returns the state after a block, or the reason for rejecting it. It is
//! deterministic and only tallies what members state. `docs/internals/ledger.md` is its
//! specification.
//!
//! The state consists of the [`Charter`] and of parts that know nothing of each other: [`Rounds`],
//! [`PendingRound`], `Trainers`, [`Spans`], [`Clocks`], [`Proposals`], `RestorePoints`,
//! [`Convictions`], `Deposits` and [`Accounts`]. The rules that connect them follow a block:
//!
//! * `examine` validates a transaction, and `record` stores it. Neither decides anything.
//! * `finish` ends the block: it settles spans, slashes, and closes the round.
//! * `amend` accepts an amendment, `volunteers` fills the places, and `pay` moves funds.
//! * `doubts` keeps the facts that decide which weights are clean.
//! * `credit` keeps the totals of each member, which decide nothing.
//!
//! `block_building` fills a block as an honest proposer does, and `snapshot` encodes the state.

#![forbid(unsafe_code)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod amend;
mod block_building;
mod credit;
mod doubts;
mod event;
mod examine;
mod finish;
mod pay;
mod record;
mod refusal;
mod snapshot;
mod state;
mod volunteers;

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
pub use event::{LedgerEvent, PayReason};
use neuroshard_base::crypto::{Hash, PeerId};
pub use pay::{MemberFunds, Supply};
pub use refusal::{Refusal, RefusalReason};
pub use snapshot::SnapshotError;
pub use state::accounts::{Account, Accounts, MAX_ACCOUNTS};
pub use state::clocks::{Clocks, Window};
pub use state::convictions::{Conviction, Convictions};
pub use state::credits::{Credits, DatasetTotals, MemberTotals, Totals};
pub use state::deposits::Deposit;
use state::deposits::Deposits;
pub use state::pending::{MissingPart, PendingRound, PendingUpdate};
pub use state::proposals::{MAX_BACKINGS, Proposal, Proposals};
pub use state::restore_points::RestorePoint;
use state::restore_points::RestorePoints;
pub use state::rounds::{RoundRecord, Rounds, SnapshotRef};
pub use state::spans::{
    AuditState, MAX_CHALLENGES, MAX_DISPUTES, SHARED_DISPUTES, SpanPhase, SpanRecord, Spans,
};
pub use state::trainers::TrainerRecord;
use state::trainers::Trainers;

use super::consensus::pace_factor;
use super::economy::share;
use super::transaction::encode;
use super::{
    AuditLot, BlobRef, Block, Charter, ClosedRound, CorpusEntry, DataSource, DisputeId,
    MAX_BLOCK_BYTES, MAX_TRANSACTIONS, Member, Members, ModelHistory, Payload, Rules, Seat, SpanId,
    Transaction, Transcript, Validator, VolunteerTotals,
};

/// The state that all members share, after a block.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Ledger {
    rules: Rules,
    /// Height of the last block; 0 before the first.
    height: u64,
    last_block: Hash,
    last_validators: Vec<Validator>,
    charter: Charter,
    rounds: Rounds,
    pending: PendingRound,
    trainers: Trainers,
    spans: Spans,
    clocks: Clocks,
    proposals: Proposals,
    restore_points: RestorePoints,
    convictions: Convictions,
    deposits: Deposits,
    accounts: Accounts,
    volunteer_totals: VolunteerTotals,
    /// A snapshot ends with these two, so one without them has the bytes that it has always had.
    #[borsh(skip)]
    model_history: Option<ModelHistory>,
    #[borsh(skip)]
    credits: Option<Credits>,
}

impl Ledger {
    /// The ledger before the first block. [`Rules::check`] must have accepted the rules.
    pub fn new(rules: &Rules) -> Self {
        let charter = &rules.first_charter;
        Self {
            rules: rules.without_balances(),
            height: 0,
            last_block: rules.federation,
            last_validators: charter.members.validators(),
            charter: charter.clone(),
            rounds: Rounds::new(rules),
            pending: PendingRound::default(),
            trainers: Trainers::new(&charter.members),
            spans: Spans::default(),
            clocks: Clocks::default(),
            proposals: Proposals::default(),
            restore_points: RestorePoints::default(),
            convictions: Convictions::default(),
            deposits: Deposits::new(&charter.members),
            accounts: Accounts::new(&rules.balances),
            volunteer_totals: rules.volunteer_totals,
            model_history: rules.flags.keeps_model_history.then(ModelHistory::default),
            credits: rules.keeps_credits.then(|| Credits::new(&charter.members)),
        }
    }

    /// As [`Ledger::check`], for a transaction whose signature was verified before.
    pub fn check_content(&self, transaction: &Transaction) -> Result<(), Refusal> {
        let examined = self.examine(&transaction.member(), &transaction.payload);
        examined.map_err(|reason| Refusal::new(transaction, reason))
    }

    /// Whether a transaction would be accepted in the next block. Includes its signature.
    pub fn check(&self, transaction: &Transaction) -> Result<(), Refusal> {
        self.check_content(transaction)?;
        match transaction.verify(self.rules.federation) {
            true => Ok(()),
            false => Err(Refusal::new(transaction, RefusalReason::Signature)),
        }
    }

    /// Applies the next block. Returns the ledger after it and what happened.
    pub fn apply(&self, block: &Block) -> Result<(Self, Vec<LedgerEvent>), Refusal> {
        self.apply_trusting(block, |_| false)
    }

    /// As [`Ledger::apply`], without verifying again the transactions that `is_verified`.
    pub(super) fn apply_trusting(
        &self,
        block: &Block,
        is_verified: impl Fn(&Transaction) -> bool,
    ) -> Result<(Self, Vec<LedgerEvent>), Refusal> {
        self.check_header(block)?;
        let mut next = self.clone();
        let mut events = Vec::new();
        for transaction in &block.transactions {
            match is_verified(transaction) {
                true => next.check_content(transaction)?,
                false => next.check(transaction)?,
            }
            next.record_signed(transaction, &mut events);
        }
        next.last_block = block.id();
        next.finish_block(&mut events);
        Ok((next, events))
    }

    /// Applies a block with those of the `statements` that it accepts, in place, and as if their
    /// signers had signed them. `block` is its ID. For tests and simulations without
    /// consensus: signatures and state roots would take nearly all of their time.
    pub fn apply_unsigned<'a>(
        &mut self,
        block: Hash,
        statements: impl IntoIterator<Item = (PeerId, &'a Payload)>,
    ) -> Vec<LedgerEvent> {
        let mut events = Vec::new();
        for (signer, payload) in statements {
            if self.examine(&signer, payload).is_ok()
                && payload.verify_proofs(self.rules.federation, signer)
            {
                self.record(signer, None, payload, &mut events);
            }
        }
        self.last_block = block;
        self.finish_block(&mut events);
        events
    }

    fn check_header(&self, block: &Block) -> Result<(), Refusal> {
        let height = block.height;
        let expected = self.next_height();
        if height != expected {
            return Err(Refusal::Height { height, expected });
        }
        if block.parent != self.last_block {
            let expected = self.last_block;
            return Err(Refusal::Parent { height, parent: block.parent, expected });
        }
        let root = self.root();
        if block.ledger != root {
            return Err(Refusal::LedgerRoot { height, root: block.ledger, expected: root });
        }
        let count = block.transactions.len();
        let bytes = encode(block).len();
        match count > MAX_TRANSACTIONS || bytes > MAX_BLOCK_BYTES {
            true => Err(Refusal::Size { height, count, bytes }),
            false => Ok(()),
        }
    }
}

/// The parts of the state.
impl Ledger {
    /// What the genesis file fixes for good.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Height of the last block; 0 before the first.
    pub fn height(&self) -> u64 {
        self.height
    }

    pub fn next_height(&self) -> u64 {
        self.height.saturating_add(1)
    }

    /// Identity of the last block; hash of the genesis file before the first.
    pub fn last_block(&self) -> Hash {
        self.last_block
    }

    /// The validators that have decided the last block. If that has accepted an amendment, the
    /// current ones may not have signed anything yet.
    pub fn last_validators(&self) -> &[Validator] {
        &self.last_validators
    }

    /// The configuration in force.
    pub fn charter(&self) -> &Charter {
        &self.charter
    }

    pub fn members(&self) -> &Members {
        &self.charter.members
    }

    pub fn rounds(&self) -> &Rounds {
        &self.rounds
    }

    /// The round that accepts updates.
    pub fn open_round(&self) -> u64 {
        self.rounds.open()
    }

    /// The updates that are published for the open round.
    pub fn pending(&self) -> &PendingRound {
        &self.pending
    }

    /// What a member has said about its trainer.
    pub fn trainer(&self, seat: Seat) -> TrainerRecord {
        self.trainers.get(seat)
    }

    pub fn spans(&self) -> &Spans {
        &self.spans
    }

    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// The snapshots to which the federation can roll back, by the round before which they
    /// were taken. It can also always roll back to round 0, which needs no snapshot.
    pub fn restore_points(&self) -> &BTreeMap<u64, RestorePoint> {
        self.restore_points.all()
    }

    /// The restore point that a slashing, or the backers of a rollback, have pinned.
    pub fn pinned_point(&self) -> Option<u64> {
        self.restore_points.pinned()
    }

    pub fn convictions(&self) -> &Convictions {
        &self.convictions
    }

    /// An invited member's deposit and its owner. A volunteer has neither.
    pub fn deposit(&self, seat: Seat) -> Option<&Deposit> {
        self.deposits.get(seat)
    }

    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// How many updates of volunteers have counted, here and in the federations that this one
    /// continues.
    pub fn volunteer_totals(&self) -> VolunteerTotals {
        self.volunteer_totals
    }

    /// Who has done and earned what, unless the genesis file has no `federation.credits`.
    pub fn credits(&self) -> Option<&Credits> {
        self.credits.as_ref()
    }
}

/// Questions that concern several parts.
impl Ledger {
    /// Whether the run has used its budget of batches or rounds. Audits, payments and amendments
    /// continue.
    pub fn is_finished(&self) -> bool {
        !self.has_work_left(&self.charter)
    }

    fn has_work_left(&self, charter: &Charter) -> bool {
        self.rounds.counted_batches() < charter.total_batches
            && self.rules.max_rounds.is_none_or(|most| self.open_round() < most)
    }

    /// The factor by which intervals and timeouts grow with the number of validators.
    pub fn pace_factor(&self) -> u32 {
        pace_factor(self.members().iter().filter(|member| member.is_validator()).count())
    }

    /// The hash of the outer state before a round, if that is the initial state or a snapshot of
    /// it is agreed.
    pub fn agreed_state(&self, round: u64) -> Option<Hash> {
        match round {
            0 => Some(self.rules.outer_state),
            _ => self.rounds.agreed_snapshot(round).map(|snapshot| snapshot.state),
        }
    }

    /// Whether a round starts from the initial state: the first, or one after a rollback to it.
    pub fn starts_from_initial_state(&self, round: u64) -> bool {
        self.agreed_state(round) == Some(self.rules.outer_state)
    }

    /// The outer states before the open round that a correct member vouches for: that of its agreed
    /// snapshot, and those that receipts with more than f of the shares name. Unless f = 0, there
    /// is at most one.
    pub fn supported_states(&self) -> BTreeSet<Hash> {
        let mut states = self.pending.supported_states(&self.charter);
        states.extend(self.agreed_state(self.open_round()));
        states
    }

    /// The oldest round that every node keeps: two snapshots back, so that a download of the
    /// older one can finish, and far enough to replay every span that can still be drawn. The older
    /// snapshot is given up before it would fill the history. Nothing that a volunteer does changes
    /// this round.
    pub fn history_start(&self) -> u64 {
        let newest = self.rounds.snapshot_before(self.open_round());
        let previous = self.rounds.snapshot_before(newest.saturating_sub(1));
        let fits = self.open_round() - previous < self.rules.max_history();
        let kept = if fits { previous } else { newest };
        let is_invited = |seat| self.members().get(seat).is_some_and(|it| !it.is_volunteer());
        let mut spans = self.spans.iter();
        let drawable = spans.find(|(_, it)| it.phase != SpanPhase::Drawn && is_invited(it.seat));
        let needed =
            drawable.map(|(span, _)| span.first).into_iter().chain(self.oldest_checkable());
        needed.map(|round| self.rounds.snapshot_before(round)).fold(kept, u64::min)
    }

    /// Whether closing another round with updates could exceed the bound on every node's history.
    ///
    /// This ends without any close: by the snapshots after the newest, which any node can compute,
    /// and by the end of draw windows. The limit on the lag leaves every running span room to end.
    pub fn is_history_full(&self) -> bool {
        let open = self.open_round();
        open - self.rounds.snapshot_before(open) >= self.rules.max_snapshot_lag()
            || open - self.history_start() >= self.rules.max_history()
    }

    /// The previous round, if the open one accepts late updates for it: both belong to one charter,
    /// and the nodes still have the history for a replay.
    pub fn late_round(&self) -> Option<&ClosedRound> {
        let previous = self.open_round().checked_sub(1)?;
        let oldest = self.charter.first_round.max(self.history_start());
        self.rounds.closed(previous).filter(|_| previous >= oldest && !self.is_finished())
    }

    /// Whether a member may start a span now, and if not, why.
    pub fn may_start_span(&self, member: &Member) -> Result<(), RefusalReason> {
        if self.convictions.is_suspended(member.seat) {
            Err(RefusalReason::Suspended)
        } else if self.spans.owes_move_as_author(member.seat) {
            Err(RefusalReason::OwesMove)
        } else {
            Ok(())
        }
    }

    /// The members for whose updates the open round waits, in seat order.
    pub fn missing(&self) -> Vec<(&Member, MissingPart)> {
        let accepted = self.pending.heaviest_group(self.members());
        let is_awaited = |member: &&Member| {
            let may_publish = self.pending.timely(member.seat).is_some()
                || self.spans.running(member.seat).is_some()
                || self.may_start_span(member).is_ok();
            member.is_trainer()
                && may_publish
                && self.trainers.get(member.seat).is_awaited(self.open_round())
                && !accepted.contains(&member.seat)
        };
        let missing = self.members().iter().filter(is_awaited);
        missing.map(|it| (it, self.pending.missing_part(it.seat, self.members()))).collect()
    }

    /// A member's ticket for a span in its draw window. The auditors share the span's audit rate by
    /// shares, so splitting into many seats dilutes nothing.
    pub fn audit_lot(&self, auditor: &Member, id: &SpanId) -> Option<AuditLot> {
        let span = self.spans.get(id)?;
        let is_auditor = |member: &Member| {
            member.seat != span.seat
                && member.shares() > 0
                && member.key_charter <= span.charter
                && !self.convictions.is_suspended(member.seat)
        };
        if !matches!(span.phase, SpanPhase::Drawing { .. }) || !is_auditor(auditor) {
            return None;
        }
        let shares = self.members().shares_where(is_auditor);
        let chance = share(span.audit_rate, auditor.grant.shares.into(), shares);
        Some(AuditLot { input: encode(&(self.rules.federation, span.seat, id.first)), chance })
    }

    /// The claim and the moves of an open dispute.
    pub fn transcript(&self, id: &DisputeId) -> Option<Transcript> {
        let dispute = self.spans.dispute(id)?;
        Some(dispute.transcript(self.rounds.claimed_rounds(&id.span, dispute.round)?))
    }

    /// The data mixture. Empty if nodes do not share the genesis dataset.
    pub fn sources(&self) -> Vec<DataSource> {
        self.charter.sources(&self.rules)
    }

    /// The public corpora in the order of [`Self::sources`], and then the private ones.
    pub fn corpora(&self) -> Vec<CorpusEntry> {
        self.charter.corpus_entries(&self.rules)
    }

    /// The bundles of the founding corpora, of the mixture, and of all known rounds.
    pub fn datasets_in_use(&self) -> BTreeSet<BlobRef> {
        let planned = self.rounds.iter().flat_map(|(_, record)| &record.plan.sources);
        let listed = [self.sources(), self.rules.first_charter.sources(&self.rules)].concat();
        planned.chain(&listed).chain(&self.rules.data).map(|source| source.bundle).collect()
    }

    /// `sources`, or the genesis dataset if there is none.
    fn mixture<'a>(&'a self, sources: &'a [DataSource]) -> &'a [DataSource] {
        if sources.is_empty() { self.rules.data.as_slice() } else { sources }
    }
}
