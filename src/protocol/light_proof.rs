//! Light-client proofs about the ledger, verifiable with only the genesis file. L33
//!
//! It has the block after the ledger, with the signatures that have decided it. The block names the root of the ledger,
//! and the root covers all members and the Merkle root of the accounts. As for [`CertifiedLedger`](super::CertifiedLedger),
//! the signers must have more than a third of the stake that the reader knows.

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::consensus::{CertificateError, signers, verify_certificate};
use super::ledger::{root_of_convictions, root_of_members};
use super::{AccountProof, Block, Conviction, Ledger, LedgerHead, Member, MemberRecord, Quorum};
use crate::crypto::{Hash, PeerId};

/// What the ledger says about one key.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LightProof {
    /// The block after the ledger.
    block: Block,
    /// Who has decided it.
    certificate: Vec<u8>,
    members: Vec<(PeerId, MemberRecord)>,
    convictions: Vec<Conviction>,
    key: PeerId,
    account: AccountProof,
}

/// What was proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvedRecord {
    /// The ledger after this block,
    pub height: u64,
    /// about this key:
    pub key: PeerId,
    /// what it has in its account, in atoms,
    pub balance: u64,
    /// what it is as a member,
    pub member: Option<MemberRecord>,
    /// and at what it was convicted.
    pub convictions: Vec<Conviction>,
    /// Who decides now. With these, later proofs can be checked when the first members have gone.
    pub validators: Vec<Member>,
}

/// Why a proof is not believed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LightProofError {
    /// Its parts belong to different ledgers.
    #[error("its parts are inconsistent")]
    Inconsistent,
    /// Its block was not decided.
    #[error("its block was not committed: {0}")]
    Certificate(#[from] CertificateError),
    /// Others have signed it.
    #[error(
        "its signers hold only {signed} of the {total} stake in the genesis file, a third or less; \
         provide a newer validator set"
    )]
    Unknown {
        /// Known stake that has signed.
        signed: u64,
        /// All stake that is known.
        total: u64,
    },
}

impl LightProof {
    /// Proves what `ledger` says about a key. `block` is the decided block after it.
    pub fn new(ledger: &Ledger, block: Block, certificate: Vec<u8>, key: PeerId) -> Self {
        let members = ledger.members().iter().map(|(id, member)| (*id, member.clone())).collect();
        let convictions = ledger.convictions().to_vec();
        Self { block, certificate, members, convictions, key, account: ledger.prove_account(&key) }
    }

    /// Checks everything. `trusted`: the members in the genesis file, or the validators of an earlier proof.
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
