//! Transactions: the signed statements of members and accounts.

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::{Amount, AuditFinding, Economy, RulesUpgrade};
use crate::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};

/// The maximum number of segments that a receipt may divide its inner steps into.
pub const MAX_SEGMENTS: usize = 8;

/// A reference to an update, whose bytes travel outside of blocks.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct UpdateBlob {
    /// Plain BLAKE3 of the bytes: their key in the blob store.
    pub hash: Hash,
    /// Their size.
    pub size_bytes: u64,
}

/// An update receipt: a member's claim that its update results from the assigned training.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Receipt {
    /// The exchange.
    pub exchange: u64,
    /// ID of the transaction with the member's previous receipt.
    pub previous: Option<Hash>,
    /// The update.
    pub update: UpdateBlob,
    /// Inner steps.
    pub steps: u64,
    /// Tokens that these steps read.
    pub tokens: u64,
    /// Mean training loss, in millionths of a nat. A forced error makes it one too high.
    pub loss_micronats: u64,
    /// For a private member: the privacy budget spent so far, in millionths. L40
    pub epsilon_millionths: Option<u64>,
    /// The requested batches per inner step, from the next round that opens.
    pub requested_batches: u8,
    /// The largest size of the model for which its trainer has memory; the first one is 0. L38
    pub largest_size: u8,
    /// Root of the training state at the end of every segment of the steps.
    pub states: Vec<Hash>,
    /// Hash of the member's own state, from which the audit of its next update starts. `None`
    /// without audits.
    pub state: Option<Hash>,
    /// Whether the steps started from the agreed weights alone, without moments or residual.
    pub is_fresh: bool,
    /// Commitment to the secret for the next audits; see [`AuditSampler`](super::AuditSampler).
    pub audit_secret: Hash,
}

/// The content of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Payload {
    /// Publishes the member's update.
    Receipt(Receipt),
    /// The member has the bytes of these members' updates, and they decode.
    Held {
        /// The exchange.
        exchange: u64,
        /// Whose updates: identities of the transactions with their receipts, ascending.
        receipts: Vec<Hash>,
        /// How many of these bytes came from each member, in the order of the keys. L32
        received: Vec<(PeerId, u64)>,
    },
    /// The member's round timeout for an exchange has elapsed.
    Late {
        /// The exchange.
        exchange: u64,
    },
    /// The outer state after an exchange has this hash.
    OuterState {
        /// The exchange.
        exchange: u64,
        /// Hash of the outer state. It excludes the exchange number, so a passed exchange keeps it.
        hash: Hash,
    },
    /// The finding of a replay. For the member's own update, what its auditors must have found.
    Audited {
        /// The exchange.
        exchange: u64,
        /// ID of the receipt's transaction.
        receipt: Hash,
        /// What it has found.
        finding: AuditFinding,
        /// The secret that proves the update was sampled, which earns the audit reward. L31
        secret: Option<Hash>,
    },
    /// Invites another node.
    Invite {
        /// Its key.
        member: PeerId,
        /// The next height as the signer knows it, for replay protection.
        height: u64,
    },
    /// The member leaves.
    Leave {
        /// As for `Invite`.
        height: u64,
    },
    /// The signer wants to become a member without an invitation. L34
    Join {
        /// As for `Invite`.
        height: u64,
    },
    /// The member's node follows the chain and votes again. Sent by a new member once it has the
    /// state, and by a returning one that has no other statement.
    Present {
        /// As for `Invite`.
        height: u64,
    },
    /// Proposes new rewards and fees. L30
    Propose {
        /// All of them.
        economy: Economy,
        /// As for `Invite`.
        height: u64,
    },
    /// Proposes a rules upgrade. L37
    Upgrade {
        /// The version and its activation block.
        upgrade: RulesUpgrade,
        /// As for `Invite`.
        height: u64,
    },
    /// Transfers NEURO to an account. L26
    Transfer {
        /// The recipient's public key.
        to: PeerId,
        /// The amount.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer adds NEURO to the stake of its member. L28
    Stake {
        /// The member.
        member: PeerId,
        /// The amount.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// Withdraws NEURO from the stake of the signer's member. L28
    Unstake {
        /// The member.
        member: PeerId,
        /// The amount.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// Assigns the signer's member and its future rewards to another key. L28
    SetOwner {
        /// The member.
        member: PeerId,
        /// The key that owns it from now on.
        owner: PeerId,
        /// As for `Invite`.
        height: u64,
    },
    /// Replaces the lost or stolen node key of the signer's member. L28
    ReplaceKey {
        /// The member.
        member: PeerId,
        /// The key of its new node.
        key: PeerId,
        /// As for `Invite`.
        height: u64,
    },
}

/// A signed payload.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Transaction {
    /// The payload.
    pub payload: Payload,
    /// The signature of a member, or of the owner of an account.
    pub signature: PeerSignature,
}

impl Payload {
    /// Whether it is signed by an account, which need not be a member.
    pub fn is_payment(&self) -> bool {
        matches!(
            self,
            Self::Transfer { .. }
                | Self::Stake { .. }
                | Self::Unstake { .. }
                | Self::SetOwner { .. }
                | Self::ReplaceKey { .. }
        )
    }
}

impl Transaction {
    /// Signs `payload` for a federation.
    pub fn new(key: &SigningKey, federation: Hash, payload: Payload) -> Self {
        let signature = PeerSignature::new(key, Domain::Transaction, &signed(federation, &payload));
        Self { payload, signature }
    }

    /// The signer.
    pub fn member(&self) -> PeerId {
        self.signature.signer
    }

    /// Whether the signature is valid in this federation.
    pub fn verify(&self, federation: Hash) -> bool {
        self.signature.verify(Domain::Transaction, &signed(federation, &self.payload))
    }

    /// Identity: hash of payload and signer. The signature is not part of it.
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Transaction, &encode(&(&self.payload, &self.signature.signer)))
    }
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
