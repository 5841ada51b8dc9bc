//! The admission handshake: an invitee's requests and its inviter's responses.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Amendment, Amount, ByzantineFraction, Grant, MemberChange, Validator};

use crate::address_book::SignedContact;

/// What an invitee needs before it joins. Only the genesis file is verifiable: the rest is the
/// inviter's word.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Welcome {
    /// The text of the genesis file.
    pub genesis: String,
    /// The current validators.
    pub validators: Vec<Validator>,
    /// Those that have decided the last block.
    pub last_validators: Vec<Validator>,
    /// Names and addresses of the members.
    pub contacts: Vec<SignedContact>,
    /// The member's Unix time.
    pub time: u64,
    /// How often the model has grown.
    pub model_size: u32,
    /// What the invitation grants. `None` if the invitee needs no new seat, because its key has one
    /// or the inviter backs it as the replacement of a member's key.
    pub grant: Option<Grant>,
    /// The work of a volunteer, in response to a join address.
    pub offer: Option<VolunteerOffer>,
}

/// What a host tells an applicant about the run, before anything is downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct VolunteerOffer {
    /// Inner steps of a round (H).
    pub inner_steps: u64,
    /// The recent duration of a round in milliseconds; 0 if unknown.
    pub round_ms: u64,
    /// The updates per round if all places are taken.
    pub updates: u16,
    /// The size of the datasets in use.
    pub dataset_bytes: u64,
    /// The pay for one counted update.
    pub pay: Amount,
    /// The applicant's spendable balance.
    pub balance: Amount,
}

/// The state of an admission.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AdmissionProgress {
    /// The invitee is a member now.
    Member,
    /// The admission has enough votes, and awaits a block.
    Joining,
    /// More than two thirds of the votes must back this amendment. Another one takes its place if
    /// the federation changes meanwhile.
    Waiting {
        amendment: Box<Amendment>,
        /// The votes that back it.
        votes: u64,
        total_votes: u64,
    },
}

/// Whether `amendment` does nothing but give `key` a new seat, with the f that this may imply, or
/// an existing one.
pub(super) fn only_seats(amendment: &Amendment, key: PeerId) -> bool {
    if let Some(grant) = amendment.join.get(&key) {
        let join = [(key, *grant)].into();
        let byzantine_fraction = amendment.byzantine_fraction.map(|_| ByzantineFraction::THIRD);
        return *amendment == Amendment { join, byzantine_fraction, ..Amendment::default() };
    }
    let change = MemberChange { key: Some(key), ..MemberChange::default() };
    amendment.members.keys().next().is_some_and(|seat| {
        *amendment == Amendment { members: [(*seat, change)].into(), ..Amendment::default() }
    })
}

/// Why an inviter rejects an invitee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum AdmissionRefusal {
    #[error("the member does not know this invitation, or has revoked it; ask for a new one")]
    Unknown,
    #[error("the invitation expired or was withdrawn {} min ago; ask for a new one", .seconds / 60)]
    Expired {
        /// Seconds since it expired.
        seconds: u64,
    },
    /// Another node has used the invitation.
    #[error(
        "another node has used this invitation; each needs its own, so ask for a new one. If that \
         node was yours, use its directory"
    )]
    Used,
    /// The inviter has lost its votes since it created the invitation.
    #[error("the inviting member no longer has votes; ask a validator for a new invitation")]
    NotValidator,
    /// The ledger would refuse the invitation's grant.
    #[error("the federation cannot grant what this invitation offers; ask for a new one")]
    InvalidGrant,
    /// The federation is full.
    #[error("the federation has {members} members, its maximum; try again when one has left")]
    Full {
        /// The number of members.
        members: u64,
    },

    /// The invitation names another key.
    #[error(
        "this invitation is for another key; use the directory in which `neuroshard key` \
         printed that key, or ask for a new one"
    )]
    OtherKey,
}

#[cfg(test)]
mod tests {
    use neuroshard_protocol::Seat;

    use super::*;
    use crate::test_ledger::{founded, key};

    #[test]
    fn an_invitee_names_no_amendment_that_does_more_than_seat_it() {
        let admission = founded(&[(1, 1); 3]).invitation(key(9), Grant::TRAINER);
        let change = MemberChange { key: Some(key(9)), ..MemberChange::default() };
        let replacement = Amendment { members: [(Seat(1), change)].into(), ..Amendment::default() };
        for amendment in [admission, replacement] {
            assert!(only_seats(&amendment, key(9)));
            assert!(!only_seats(&amendment, key(8)));
            let byzantine_fraction = Some(ByzantineFraction::ZERO);
            assert!(!only_seats(&Amendment { byzantine_fraction, ..amendment.clone() }, key(9)));
            assert!(!only_seats(&Amendment { audit_percent: Some(0), ..amendment }, key(9)));
        }
    }
}
