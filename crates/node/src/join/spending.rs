//! Lets a key without a seat, and so without a ledger, spend its pay through a host.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::{Amount, Ledger, Payload, Recipient, Transaction};

use super::{Invitee, JoinError};
use crate::Error;
use crate::local_request::SubmitResponse;
use crate::request::NodeRequest;

/// What a host says about the recipient of a transfer. The payer has to trust it, as with its pay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Payee {
    /// An invited member's seat, or else the key's account.
    pub recipient: Recipient,
    /// Whether the ledger has the key. If not, it may be mistyped.
    pub is_known: bool,
    /// The height for which to sign.
    next_height: u64,
}

impl Payee {
    pub(crate) fn find(ledger: &Ledger, key: PeerId) -> Self {
        let member = ledger.members().by_key(&key);
        let seat = member.filter(|member| member.place.is_none()).map(|member| member.seat);
        Self {
            recipient: seat.map_or(Recipient::Account(key), Recipient::Member),
            is_known: member.is_some() || ledger.accounts().get(&key).is_some(),
            next_height: ledger.next_height(),
        }
    }
}

impl Invitee {
    pub(super) fn find_payee(&self, key: PeerId) -> Result<Payee, JoinError> {
        let payee: Payee = self.ask(&NodeRequest::Payee(key))?;
        // Only a seat has to be taken on trust.
        let recipient = match payee.recipient {
            Recipient::Account(_) => Recipient::Account(key),
            seat @ Recipient::Member(_) => seat,
        };
        Ok(Payee { recipient, ..payee })
    }

    pub(super) fn transfer(
        &self,
        federation: Hash,
        payee: Payee,
        amount: Amount,
    ) -> Result<u64, JoinError> {
        let payload = Payload::Transfer { to: payee.recipient, amount, height: payee.next_height };
        let transaction = Box::new(Transaction::new(&self.key, federation, payload));
        let reason = match self.ask(&NodeRequest::Transfer(transaction)) {
            Ok(SubmitResponse::Done(height)) => return Ok(height),
            Ok(SubmitResponse::Busy) => "another payment came first; try again".into(),
            Ok(SubmitResponse::Refused(reason)) => reason,
            Err(JoinError::Unreachable { .. }) => return Err(JoinError::Unconfirmed),
            Err(error) => return Err(error),
        };
        Err(Error::Refused { reason }.into())
    }
}
