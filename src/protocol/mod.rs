//! The federation's protocol as pure, deterministic state machines: ledger, consensus and replica.
//!
//! Nothing here knows a clock, a socket, a file, a tensor or a floating point number. Time comes in
//! as an argument; what is to be done goes out as an effect, which `node` carries out. So the
//! deterministic simulation tests run the nodes' code, and every failure reproduces from its seed.
//!
//! * [`Transaction`]: what a member says, signed. [`Block`]: transactions in their agreed order.
//! * `ledger`: the state that all members share. It applies blocks, and only counts: whether an
//!   update can be had, how long to wait, what the next weights are, members state, and it holds
//!   when more than two thirds of the stake have stated it.
//! * [`consensus`]: Byzantine fault tolerant agreement on the next block (Tendermint).
//!
//! * [`CertifiedLedger`]: the ledger with its proof, for a node that has not followed all blocks.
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
