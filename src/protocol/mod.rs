//! The federation's protocol as pure, deterministic state machines: ledger, consensus and replica.
//!
//! There is no clock, socket, file, tensor or float here. Time is an argument, and actions are
//! returned as effects, which `node` executes. So the deterministic simulation tests run the nodes'
//! own code, and every failure reproduces from its seed.
//!
//! * [`Transaction`]: a signed statement. [`Block`]: transactions in consensus order.
//! * `ledger`: the replicated state. It only tallies: members state which updates are available,
//!   when a round times out and what the next weights are, and more than two thirds of the stake
//!   decide.
//! * [`consensus`]: Byzantine fault tolerant agreement on the next block (Tendermint).
//! * [`CertifiedLedger`]: a ledger snapshot with its proof, for state sync.
//!
//! An *exchange* is one round of one fragment of the model. Exchanges are numbered from 0 in the
//! order in which their updates are due: number = round · fragments + fragment.

mod audit;
mod block;
mod certified_ledger;
pub mod consensus;
mod economy;
mod ledger;
mod light_proof;
mod quorum;
pub mod replica;
mod rules;
mod transaction;

pub use audit::{AuditChance, AuditFinding, AuditSampler, Offence};
pub use block::{Block, MAX_BLOCK_BYTES, MAX_TRANSACTIONS};
pub use certified_ledger::{CertifiedLedger, CertifiedLedgerError};
pub use economy::{
    ATOMS_PER_NEURO, Amount, AmountParseError, Economy, MAX_REWARD_PERCENT, MAX_SUPPLY,
};
pub use ledger::{
    Account, AccountProof, Conviction, CountedUpdate, DataShare, ExchangePhase, ExchangeRecord,
    Ledger, LedgerEvent, LedgerHead, LedgerProof, MAX_SNAPSHOT_BYTES, MemberFunds, MemberRecord,
    MemberStanding, MissingPart, ModelGrowths, NewcomerLimit, PassReason, PayReason, RULES_VERSION,
    Refusal, RefusalReason, RulesUpgrade, SnapshotError, Supply, UPGRADE_NOTICE, UpdateRecord,
    UpdateTraffic, WEIGHT_ONE,
};
pub use light_proof::{LightProof, LightProofError, ProvedRecord};
pub use quorum::Quorum;
pub use rules::{
    GrowthRules, MAX_BATCHES, MAX_KEPT_EXCHANGES, MAX_MEMBERS, MAX_MODEL_SIZES, MAX_OPEN_EXCHANGES,
    MAX_STAKE, Member, ModelSize, Rules, RulesError,
};
pub use transaction::{MAX_SEGMENTS, Payload, Receipt, Transaction, UpdateBlob};
