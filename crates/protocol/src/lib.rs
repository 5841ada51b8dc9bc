//! The federation's protocol as pure, deterministic state machines: ledger, consensus and replica.
//!
//! There is no clock, socket, file, tensor or float here. Time is an argument, and actions are
//! returned as effects, which `node` executes. So the deterministic simulation tests run the nodes'
//! own code, and every failure reproduces from its seed.
//!
//! * [`Transaction`]: a signed statement. [`Block`]: transactions in consensus order.
//! * [`Ledger`]: the replicated state. It only tallies what members state: which updates they hold,
//!   that a window has passed, what a replay found. Thresholds are fractions of all grants.
//! * [`DisputeRecord`]: the bisection game between the author of a span and its challenger.
//! * [`Charter`]: the members, their grants and every other setting that can change. [`Amendment`]:
//!   the only way to change it, except that hosts fill their own [`PlaceId`]s with volunteers.
//!   [`Rules`]: what the genesis file fixes for good.
//! * [`Corpora`]: what the members train on. Each corpus has an owner, who may have no votes.
//! * [`ModelHistory`]: whose work is in the weights, and whether they are clean.
//! * [`participant`]: what a node states, fetches, keeps and asks of its trainer, given the ledger.
//! * [`consensus`]: Byzantine fault tolerant agreement on the next block (Tendermint).
//! * [`CertifiedLedger`]: a ledger snapshot with its proof, for state sync.
//!
//! A *round* is a DiLoCo round, numbered from 0. Only within [`consensus`] does the word mean one
//! attempt to decide a block; elsewhere that is a *consensus round*.

mod amendment;
mod audit;
mod block;
mod bounds;
mod certified_ledger;
mod charter;
pub mod consensus;
mod corpora;
mod dispute;
mod economy;
mod game;
mod ledger;
mod member;
mod model_history;
pub mod participant;
pub mod quorum;
mod receipt;
pub mod replica;
mod rules;
mod signature_cache;
mod tolerance;
mod transaction;
mod volunteer;

pub use amendment::{Amendment, LearningRate, MemberChange};
pub use audit::{AuditFinding, AuditLot, Offence, SpanId, Testimony, audit_rate};
pub(crate) use block::MAX_TRANSACTIONS;
pub use block::{Block, MAX_BLOCK_BYTES};
pub use bounds::StorageBounds;
pub use certified_ledger::{CertifiedLedger, CertifiedLedgerError};
pub use charter::{ByzantineFraction, Charter};
pub use corpora::{
    Corpora, CorpusEntry, CorpusSize, CorpusWeight, DataChange, DataSource, PublicCorpus,
    Visibility,
};
pub use dispute::{
    Action, ClaimedRound, DisputeId, MAX_ANSWER_HASHES, MAX_ANSWERS, Move, Transcript,
};
pub(crate) use economy::MAX_DATASET_PERCENT;
pub use economy::{ATOMS_PER_NEURO, Amount, AmountParseError, Economy, MAX_SUPPLY};
pub use game::{DisputeRecord, MOVE_TICKS, MoveError, Party};
pub use ledger::{
    Account, Accounts, AuditState, Clocks, Conviction, Convictions, Deposit, Ledger, LedgerEvent,
    MAX_BACKINGS, MAX_CHALLENGES, MemberFunds, MissingPart, PayReason, PendingRound, PendingUpdate,
    Proposal, Proposals, Refusal, RefusalReason, RestorePoint, RoundRecord, Rounds,
    SHARED_DISPUTES, SnapshotError, SnapshotRef, SpanPhase, SpanRecord, Spans, Supply,
    TrainerRecord, Window,
};
pub use ledger::{Credits, DatasetTotals, MemberTotals, Totals};
pub(crate) use ledger::{MAX_ACCOUNTS, MAX_DISPUTES};
pub use member::{Grant, Member, Members, Seat, Seats, Validator};
pub use model_history::{Doubt, DoubtedWork, ModelHistory, rounds_in_model};
pub use receipt::{
    AcceptedUpdate, BATCH_WEIGHT, BlobRef, ClosedRound, DataShare, RoundPlan, SchedulePosition,
    UpdateReceipt, UpdateScale, WorkResult,
};
pub use rules::{
    GrowthRules, MAX_BATCHES, MAX_MEMBERS, MAX_MODEL_SIZES, MAX_ROUND_STEPS, MAX_SPAN_ROUNDS,
    ModelSize, RuleFlags, Rules, RulesError,
};
pub use tolerance::{FaultMargin, Tolerance};
pub use transaction::{Payload, Recipient, Transaction};
pub use volunteer::{
    CodeKind, DEFAULT_VOLUNTEER_PERCENT, MAX_ADMISSIONS, PlaceApplication, PlaceId, VolunteerTotals,
};
