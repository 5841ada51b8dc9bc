//! Volunteers: members that a host seats without an amendment.
//!
//! A volunteer has no vote, no deposit and no part in a quorum or an audit, and its data slot
//! belongs to its place. So it changes no threshold and nobody else's work, and can come and go at
//! any close. The ledger only counts its updates; its host checks it and pays it.
//! Keys are free: every rule must hold if an attacker has all places.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use serde::{Deserialize, Serialize};

use super::transaction::encode;
use super::{Seat, signature_cache};

/// The default of [`Charter::volunteer_percent`](super::Charter::volunteer_percent). Up to this
/// share, aggregation tolerates the volunteers even if all of them are Byzantine.
pub const DEFAULT_VOLUNTEER_PERCENT: u8 = 25;

/// The most applicants in one `Host` statement. Each costs every node a signature check.
pub const MAX_ADMISSIONS: usize = 4;

/// Room for one volunteer, which an amendment has granted to a validator.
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
pub struct PlaceId {
    pub host: Seat,
    /// From 0, below the host's [`Grant::places`](super::Grant::places).
    pub index: u16,
}

/// The kind of code with which a volunteer has applied. The ledger takes its host's word for it.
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
#[serde(rename_all = "snake_case")]
pub enum CodeKind {
    /// A code that admits one key, whose holder the host knows by name.
    Personal,
    /// A code that admits anybody.
    Public,
}

/// How many updates of volunteers have gone into a model. Neither a rollback nor a successor
/// federation resets these numbers.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(deny_unknown_fields)]
pub struct VolunteerTotals {
    /// The counted updates of all volunteers.
    pub updates: u64,
    /// Those among them whose authors had a public code, according to their hosts.
    pub public_updates: u64,
}

impl VolunteerTotals {
    pub(crate) fn count(&mut self, code: CodeKind) {
        self.updates = self.updates.saturating_add(1);
        if code == CodeKind::Public {
            self.public_updates = self.public_updates.saturating_add(1);
        }
    }
}

/// A key's consent to being seated by one host. Without it, a host could seat the key of a pending
/// invitation or key replacement, and so invalidate that amendment.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PlaceApplication(PeerSignature);

impl PlaceApplication {
    /// Applies to the host with the node key `host`.
    pub fn new(key: &SigningKey, federation: Hash, host: PeerId) -> Self {
        Self(PeerSignature::new(key, Domain::Application, &encode(&(federation, host))))
    }

    pub fn applicant(&self) -> PeerId {
        self.0.signer
    }

    /// Whether the applicant has signed it for this federation and host.
    pub fn verify(&self, federation: Hash, host: PeerId) -> bool {
        signature_cache::verify(&self.0, Domain::Application, &encode(&(federation, host)))
    }
}
