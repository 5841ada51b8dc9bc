//! Transactions: the signed statements of members and accounts.

use std::collections::BTreeMap;
use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey, VrfProof};

use super::consensus::convict;
use super::{
    Amendment, Amount, BlobRef, CodeKind, DisputeId, Move, PlaceApplication, Seat, Seats,
    SnapshotRef, SpanId, Testimony, UpdateReceipt, UpdateScale, Window, signature_cache,
};

/// The content of a transaction. The last two are payments, which any account can sign. The others
/// are statements of a member.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Payload {
    /// Announces that the member's trainer has started or stopped, and so whether to wait for it.
    /// A volunteer can only announce a start.
    Trainer {
        /// The next number in the trainer's record, for replay protection.
        sequence: u64,
        /// Whether it is training.
        is_running: bool,
    },
    /// Publishes the member's update for the open round, or a late one for the previous round.
    Receipt(UpdateReceipt),
    /// The validator has the bytes of these updates, and they are well-formed.
    Held {
        round: u64,
        /// IDs of the transactions with their receipts, ascending.
        receipts: Vec<Hash>,
        /// Its votes for those of `receipts` that should not count in full, ascending.
        scales: Vec<(Hash, UpdateScale)>,
    },
    /// The validator sees no straggler that is worth waiting for.
    Late { round: u64 },
    /// The validator has written a snapshot of the outer state.
    Snapshot {
        /// The round before which it was taken.
        round: u64,
        snapshot: SnapshotRef,
    },
    /// A full tick of a window's clock has passed since the validator saw it reach `ticks`.
    Tick {
        window: Window,
        /// Its current value.
        ticks: u64,
    },
    /// The member will audit a span.
    Draw {
        span: SpanId,
        /// Proof that the lottery chose the member.
        proof: VrfProof,
    },
    /// The result of a replay: an attestation or a challenge.
    Audited(Testimony),
    /// Evidence that a validator signed two conflicting consensus votes; see [`convict`].
    DoubleVote {
        offender: PeerId,
        /// The height of the two votes.
        height: u64,
        /// The two votes.
        evidence: Vec<u8>,
    },
    /// Proposes or backs an amendment, or withdraws that backing.
    Back {
        amendment: Box<Amendment>,
        /// `false` for a withdrawal.
        is_backed: bool,
        /// The next height as the signer knows it, for replay protection.
        height: u64,
    },
    /// A party's move in a dispute.
    Move(Move),
    /// The validator has checked the fraud proof of a dispute.
    Verdict {
        dispute: DisputeId,
        proof: BlobRef,
        /// Whether it convicts the author.
        is_fraud: bool,
    },
    /// Transfers NEURO from the signer's account.
    Transfer {
        to: Recipient,
        amount: Amount,
        /// The next height, for replay protection.
        height: u64,
    },
    /// Assigns the deposit and the future pay of a seat that the signer owns to another key.
    SetOwner {
        seat: Seat,
        /// The key that owns it from now on.
        owner: PeerId,
        /// The next height, for replay protection.
        height: u64,
    },
    /// A host's changes to its places, which take effect when `round` closes with updates.
    Host {
        round: u64,
        /// The applicants to seat and the kinds of their codes, by the index of their place.
        /// Each replaces whoever holds that place.
        admit: BTreeMap<u16, (PlaceApplication, CodeKind)>,
        /// Its volunteers to remove. Those that have already left are ignored.
        dismiss: Seats,
    },
}

/// Who receives a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Recipient {
    /// The account of this public key.
    Account(PeerId),
    /// The owner of a member. The ledger sums these transfers by payer, so that the member can sell
    /// its services, and refuses them once it is removed.
    Member(Seat),
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Transaction {
    pub payload: Payload,
    /// The signature of a member, or of the owner of an account.
    pub signature: PeerSignature,
}

impl Payload {
    /// Whether the signatures inside the payload are valid for this `signer`.
    pub fn verify_proofs(&self, federation: Hash, signer: PeerId) -> bool {
        match self {
            Self::Audited(testimony) => testimony.verify(federation, signer),
            Self::DoubleVote { offender, height, evidence } => {
                convict(federation, evidence) == Some((*offender, *height))
            }
            Self::Host { admit, .. } => admit.values().all(|(it, _)| it.verify(federation, signer)),
            _ => true,
        }
    }

    /// Whether it is signed by an account, which need not be a member.
    pub fn is_payment(&self) -> bool {
        matches!(self, Self::Transfer { .. } | Self::SetOwner { .. })
    }
}

impl Transaction {
    /// Signs `payload` for a federation.
    pub fn new(key: &SigningKey, federation: Hash, payload: Payload) -> Self {
        let signature = PeerSignature::new(key, Domain::Transaction, &signed(federation, &payload));
        Self { payload, signature }
    }

    pub fn member(&self) -> PeerId {
        self.signature.signer
    }

    /// Whether the signature, and any proof or evidence that needs no ledger, is valid in this
    /// federation.
    pub fn verify(&self, federation: Hash) -> bool {
        let signed = signed(federation, &self.payload);
        signature_cache::verify(&self.signature, Domain::Transaction, &signed)
            && self.payload.verify_proofs(federation, self.member())
    }

    /// Identity: hash of payload and signer. The signature is not part of it.
    pub fn id(&self) -> Hash {
        transaction_id(&self.signature.signer, &self.payload)
    }
}

pub(super) fn transaction_id(signer: &PeerId, payload: &Payload) -> Hash {
    Hash::digest(Domain::Transaction, &encode(&(payload, signer)))
}

/// The bytes that a signature covers.
fn signed(federation: Hash, payload: &Payload) -> Vec<u8> {
    encode(&(federation, payload))
}

/// The canonical bytes of a value.
pub(super) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    borsh::to_vec(value).unwrap_or_default()
}

/// Up to seven flags in one byte. If all but the first are off, that is the encoding of a `bool`.
pub(super) fn pack_flags<const N: usize>(flags: [bool; N]) -> u8 {
    flags.into_iter().rev().fold(0, |byte, flag| byte << 1 | u8::from(flag))
}

/// Reads the byte of [`pack_flags`].
pub(super) fn read_flags<const N: usize>(reader: &mut impl io::Read) -> io::Result<[bool; N]> {
    let byte = u8::deserialize_reader(reader)?;
    if byte >> N != 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a flag is unknown"));
    }
    Ok(std::array::from_fn(|bit| byte >> bit & 1 == 1))
}
