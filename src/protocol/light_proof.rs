//! Light-client proofs about the ledger, verifiable with only the genesis file.
//!
//! A proof has the block after the ledger, with its commit certificate. The block commits to the
//! ledger's root, which covers members and accounts. As for
//! [`CertifiedLedger`](super::CertifiedLedger), the signers must hold more than a third of the
//! stake that the verifier trusts.

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::consensus::{CertificateError, signers, verify_certificate};
use super::ledger::{root_of_convictions, root_of_members};
use super::{AccountProof, Block, Conviction, Ledger, LedgerHead, Member, MemberRecord, Quorum};
use crate::crypto::{Hash, PeerId};

/// A proof of the ledger's entries for one key.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LightProof {
    /// The block after the ledger.
    block: Block,
    /// Its commit certificate.
    certificate: Vec<u8>,
    members: Vec<(PeerId, MemberRecord)>,
    convictions: Vec<Conviction>,
    key: PeerId,
    account: AccountProof,
}

/// The verified contents of a [`LightProof`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvedRecord {
    /// The height of the ledger.
    pub height: u64,
    /// The key.
    pub key: PeerId,
    /// Its balance, in atoms.
    pub balance: u64,
    /// Its member record.
    pub member: Option<MemberRecord>,
    /// Its convictions.
    pub convictions: Vec<Conviction>,
    /// The current validators, with which later proofs can be verified after the founders have
    /// left.
    pub validators: Vec<Member>,
}

/// Why a proof is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LightProofError {
    /// Its parts belong to different ledgers.
    #[error("its parts are inconsistent")]
    Inconsistent,
    /// Its block was not decided.
    #[error("its block was not committed: {0}")]
    Certificate(#[from] CertificateError),
    /// Too little trusted stake has signed it.
    #[error(
        "its signers hold only {signed} of the {total} stake in the genesis file, a third or less; \
         provide a newer validator set"
    )]
    Unknown {
        /// Trusted stake that has signed.
        signed: u64,
        /// Total trusted stake.
        total: u64,
    },
}

impl LightProof {
    /// Proves the entries of `ledger` for a key. `block` is the decided block after it.
    pub fn new(ledger: &Ledger, block: Block, certificate: Vec<u8>, key: PeerId) -> Self {
        let members = ledger.members().iter().map(|(id, member)| (*id, member.clone())).collect();
        let convictions = ledger.convictions().to_vec();
        Self { block, certificate, members, convictions, key, account: ledger.prove_account(&key) }
    }

    /// Verifies the proof. `trusted` are the founding members or an earlier proof's validators.
    pub fn verify(
        &self,
        federation: Hash,
        quorum: Quorum,
        trusted: &[Member],
    ) -> Result<ProvedRecord, LightProofError> {
        let (key, head): (_, &LedgerHead) = (self.key, &self.account.head);
        let balance = self.account.balance(self.block.ledger, &key);
        let balance = balance.ok_or(LightProofError::Inconsistent)?;
        let is_whole = head.members == root_of_members(&self.members)
            && head.convictions == root_of_convictions(&self.convictions)
            && head.height.checked_add(1) == Some(self.block.height);
        if !is_whole {
            return Err(LightProofError::Inconsistent);
        }
        let decides = |member: &MemberRecord| member.is_validator() && member.stake > 0;
        let validators = self.members.iter().filter(|(_, member)| decides(member));
        let validators: Vec<_> =
            validators.map(|(id, member)| Member { id: *id, stake: member.stake }).collect();
        verify_certificate(federation, quorum, &self.block, &self.certificate, &validators)?;
        let signers = signers(&self.certificate)?;
        let stake = |members: &mut dyn Iterator<Item = &Member>| {
            members.fold(0, |sum: u64, member| sum.saturating_add(member.stake))
        };
        let signed = stake(&mut trusted.iter().filter(|member| signers.contains(&member.id)));
        let total = stake(&mut trusted.iter());
        if !quorum.includes_honest(signed, total) {
            return Err(LightProofError::Unknown { signed, total });
        }
        let member = self.members.iter().find(|(id, _)| *id == key);
        Ok(ProvedRecord {
            height: head.height,
            key,
            balance,
            member: member.map(|(_, member)| member.clone()),
            convictions: self.convictions.iter().filter(|it| it.member == key).copied().collect(),
            validators,
        })
    }
}
