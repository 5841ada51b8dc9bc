//! Transactions: the signed statements of members and accounts.

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::{Amount, AuditFinding, Economy, RulesUpgrade};
use crate::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};

/// The most segments that a receipt may divide its inner steps into.
pub const MAX_SEGMENTS: usize = 8;

/// The bytes of an update, which travel apart from blocks.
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
    /// Plain BLAKE3 of the bytes: their name in the store of blobs.
    pub hash: Hash,
    /// How many bytes.
    pub size_bytes: u64,
}

/// A member's claim: "this update comes from training as it was assigned".
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Receipt {
    /// The exchange.
    pub exchange: u64,
    /// Identity of the transaction with the member's receipt before this one.
    pub previous: Option<Hash>,
    /// The update.
    pub update: UpdateBlob,
    /// Inner steps.
    pub steps: u64,
    /// Tokens that these steps read.
    pub tokens: u64,
    /// Mean training loss, in millionths of a nat. Sometimes it is one too high, to see whether auditors work.
    pub loss_micronats: u64,
    /// For a private member: what its training has revealed about a sequence until now, in millionths. L40
    pub epsilon_millionths: Option<u64>,
    /// How many batches the member wants to read in an inner step, from the next round on that opens.
    pub requested_batches: u8,
    /// The largest size of the model for which its trainer has memory; the first one is 0. L38
    pub largest_size: u8,
    /// Root of the training state at the end of every segment of the steps.
    pub states: Vec<Hash>,
    /// Hash of what the member takes along to its next round, beside the agreed weights. The audit of its next
    /// update begins there. `None` where nothing is audited.
    pub state: Option<Hash>,
    /// Whether the steps began with the agreed weights alone: without moments, and without a residual.
    pub is_fresh: bool,
    /// Hash of the secret from which the member's next audits follow; see [`AuditSampler`](super::AuditSampler).
    pub audit_secret: Hash,
}

/// What a transaction says.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Payload {
    /// The member has trained, and this is its update.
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
    /// The member has waited long enough for the updates of an exchange.
    Late {
        /// The exchange.
        exchange: u64,
    },
    /// The outer state after an exchange has this hash.
    OuterState {
        /// The exchange.
        exchange: u64,
        /// Hash of the outer state. It does not cover the number of the exchange, so that an
        /// exchange that passes leaves it as it is.
        hash: Hash,
    },
    /// The member has computed an update again. About its own update, it says what others must have found.
    Audited {
        /// The exchange.
        exchange: u64,
        /// Identity of the transaction with the receipt.
        receipt: Hash,
        /// What it has found.
        finding: AuditFinding,
        /// The secret which shows that it was the member's turn. Then the audit is paid. L31
        secret: Option<Hash>,
    },
    /// Another node may become a member.
    Invite {
        /// Its key.
        member: PeerId,
        /// Height of the next block, as the inviting member knows it. With it, the transaction is
        /// valid only once.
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
    /// The member's node follows the chain, and decides with the others again. A new member says
    /// this when it has the state, and any other when it was away and has nothing else to say.
    Present {
        /// As for `Invite`.
        height: u64,
    },
    /// The member wants that these amounts are paid from now on. L30
    Propose {
        /// All of them.
        economy: Economy,
        /// As for `Invite`.
        height: u64,
    },
    /// The member wants that the ledger follows newer rules from a block on. L37
    Upgrade {
        /// Which ones, and from which block on.
        upgrade: RulesUpgrade,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer gives NEURO to an account. L26
    Transfer {
        /// Whose account: a public key.
        to: PeerId,
        /// How much.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer adds NEURO to the stake of its member. L28
    Stake {
        /// The member.
        member: PeerId,
        /// How much.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer takes back NEURO from the stake of its member. L28
    Unstake {
        /// The member.
        member: PeerId,
        /// How much.
        amount: Amount,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer gives its member, with all that it will earn, to another key. L28
    SetOwner {
        /// The member.
        member: PeerId,
        /// The key that owns it from now on.
        owner: PeerId,
        /// As for `Invite`.
        height: u64,
    },
    /// The signer gives its member another key, because the node has lost the old one, or somebody has stolen it. L28
    ReplaceKey {
        /// The member.
        member: PeerId,
        /// The key of its new node.
        key: PeerId,
        /// As for `Invite`.
        height: u64,
    },
}

/// A payload, and who says it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Transaction {
    /// What is said.
    pub payload: Payload,
    /// The signature of a member, or of the owner of an account.
    pub signature: PeerSignature,
}

impl Payload {
    /// Whether the owner of an account says it, who need not be a member.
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

    /// Who says it.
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
