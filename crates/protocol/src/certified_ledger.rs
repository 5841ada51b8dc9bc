//! A ledger snapshot with its commit certificate, for state sync.
//!
//! A block commits to the root of the preceding ledger, whose validators sign its certificate.
//! Anyone could forge a ledger with their own validators, so the signers must also hold more than a
//! third of a previously trusted stake: then at least one is honest. Tendermint light clients do
//! the same (Braithwaite et al. 2020, arXiv:2010.07031).

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::consensus::{CertificateError, signers, verify_certificate};
use super::{Block, Ledger, Member, Refusal, Rules, SnapshotError};

/// A ledger, and the decided block that follows it and proves it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CertifiedLedger {
    /// The ledger as [`Ledger::to_snapshot`] writes it.
    pub snapshot: Vec<u8>,
    /// The next block.
    pub block: Block,
    /// Its commit certificate.
    pub certificate: Vec<u8>,
}

/// Why another node's ledger is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CertifiedLedgerError {
    /// It does not match the root in the block.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// It belongs to another federation, or to another model.
    #[error("the ledger's rules are not this federation's")]
    Rules,
    /// The block was not decided.
    #[error("its block was not committed: {0}")]
    Certificate(#[from] CertificateError),
    /// The members run another version of the program.
    #[error("its block is invalid: {0}")]
    Block(#[from] Refusal),
    /// Too little trusted stake has signed it.
    #[error(
        "its signers hold only {signed} of the {total} stake that this node trusts, a third or less"
    )]
    Unknown {
        /// Trusted stake that has signed.
        signed: u64,
        /// Total trusted stake.
        total: u64,
    },
}

impl CertifiedLedger {
    /// Verifies the ledger and applies the block. `trusted` are the validators of an earlier block,
    /// from this node's own chain or from its invitation.
    pub fn verify(
        &self,
        rules: &Rules,
        trusted: &[Member],
    ) -> Result<Ledger, CertifiedLedgerError> {
        let ledger = Ledger::from_snapshot(&self.snapshot, self.block.ledger)?;
        if !ledger.rules().has_same_genesis(rules) {
            return Err(CertifiedLedgerError::Rules);
        }
        let (federation, quorum) = (rules.federation, rules.quorum);
        let validators = ledger.validators();
        verify_certificate(federation, quorum, &self.block, &self.certificate, &validators)?;
        let signers = signers(&self.certificate)?;
        let stake = |is_wanted: &dyn Fn(&Member) -> bool| {
            let members = trusted.iter().filter(|member| is_wanted(member));
            members.fold(0, |sum: u64, member| sum.saturating_add(member.stake))
        };
        let (signed, total) = (stake(&|member| signers.contains(&member.id)), stake(&|_| true));
        match quorum.includes_honest(signed, total) {
            true => Ok(ledger.apply(&self.block)?.0),
            false => Err(CertifiedLedgerError::Unknown { signed, total }),
        }
    }
}
