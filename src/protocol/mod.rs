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

pub use audit::AuditChance;
pub use audit::AuditFinding;
pub use audit::AuditSampler;
pub use audit::Offence;
pub use block::Block;
pub use block::MAX_BLOCK_BYTES;
pub use block::MAX_TRANSACTIONS;
pub use certified_ledger::CertifiedLedger;
pub use certified_ledger::CertifiedLedgerError;
pub use economy::ATOMS_PER_NEURO;
pub use economy::Amount;
pub use economy::AmountParseError;
pub use economy::Economy;
pub use economy::MAX_REWARD_PERCENT;
pub use economy::MAX_SUPPLY;
pub use ledger::Account;
pub use ledger::AccountProof;
pub use ledger::Conviction;
pub use ledger::CountedUpdate;
pub use ledger::DataShare;
pub use ledger::ExchangePhase;
pub use ledger::ExchangeRecord;
pub use ledger::Ledger;
pub use ledger::LedgerEvent;
pub use ledger::LedgerHead;
pub use ledger::LedgerProof;
pub use ledger::MAX_SNAPSHOT_BYTES;
pub use ledger::MemberFunds;
pub use ledger::MemberRecord;
pub use ledger::MemberStanding;
pub use ledger::MissingPart;
pub use ledger::ModelGrowths;
pub use ledger::NewcomerLimit;
pub use ledger::PassReason;
pub use ledger::PayReason;
pub use ledger::RULES_VERSION;
pub use ledger::Refusal;
pub use ledger::RefusalReason;
pub use ledger::RulesUpgrade;
pub use ledger::SnapshotError;
pub use ledger::Supply;
pub use ledger::UPGRADE_NOTICE;
pub use ledger::UpdateRecord;
pub use ledger::UpdateTraffic;
pub use ledger::WEIGHT_ONE;
pub use light_proof::LightProof;
pub use light_proof::LightProofError;
pub use light_proof::ProvedRecord;
pub use quorum::Quorum;
pub use rules::GrowthRules;
pub use rules::MAX_BATCHES;
pub use rules::MAX_KEPT_EXCHANGES;
pub use rules::MAX_MEMBERS;
pub use rules::MAX_MODEL_SIZES;
pub use rules::MAX_OPEN_EXCHANGES;
pub use rules::MAX_STAKE;
pub use rules::Member;
pub use rules::ModelSize;
pub use rules::Rules;
pub use rules::RulesError;
pub use transaction::MAX_SEGMENTS;
pub use transaction::Payload;
pub use transaction::Receipt;
pub use transaction::Transaction;
pub use transaction::UpdateBlob;
