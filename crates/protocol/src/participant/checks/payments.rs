//! Pays a host's debts exactly once, whenever its node crashes.
//!
//! A signed transfer never expires. Only a transfer from the same account, in a block at or after
//! its height, makes it invalid. So the host uses one height until the ledger shows such a block,
//! and then looks up which transfer that was: its operator may have spent from the account too.

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use super::record::{Record, has_left};
use crate::{Amount, Ledger, Payload, Recipient};

/// The transfers that may have been signed, but are not known to be in a block or invalid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Payments(Option<InFlight>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct InFlight {
    payer: PeerId,
    height: u64,
    /// At most one of them gets into a block. There are several only if the ledger has begun to
    /// refuse the first, for example because the fee has risen.
    transfers: Vec<Transfer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Transfer {
    to: PeerId,
    amount: Amount,
    /// The debt that it pays: the amount and the fee.
    debt: Amount,
}

impl Payments {
    /// Enters the transfer in flight in the `record`, or forgets it, once the ledger has decided.
    pub fn resolve(
        &mut self,
        ledger: &Ledger,
        payer: PeerId,
        record: &mut Record,
        first_transfer: impl FnOnce(u64) -> Option<Payload>,
    ) {
        // Only a transfer can empty an account, which deletes it. A replaced key signs no more.
        let is_decided = |it: &mut InFlight| {
            let account = ledger.accounts().get(&it.payer);
            let is_used = account.is_none_or(|account| account.used_height >= it.height);
            ledger.height() >= it.height && (is_used || it.payer != payer)
        };
        let Some(InFlight { payer: signer, height, transfers }) = self.0.take_if(is_decided) else {
            return;
        };
        let included = match (signer == payer).then(|| first_transfer(height)).flatten() {
            Some(payload) => transfers.iter().find(|it| it.payload(height) == payload),
            None => transfers.last(),
        };
        if let Some(transfer) = included {
            record.add_payment(&transfer.to, transfer.debt);
        }
    }

    /// Decides the transfer in flight for a `ledger` that has ended. If that is unknown, the
    /// transfer counts as paid, so that no debt is paid twice.
    pub fn close(&mut self, ledger: Option<&Ledger>, record: &mut Record) {
        let Some(sent) = &self.0 else { return };
        match (ledger, sent.transfers.last()) {
            (Some(ledger), _) => self.resolve(ledger, sent.payer, record, |_| None),
            (None, Some(transfer)) => record.add_payment(&transfer.to, transfer.debt),
            (None, None) => {}
        }
        self.0 = None;
    }

    /// The transfer to send now. A debt that cannot be paid does not hold up the others.
    pub fn next(&mut self, ledger: &Ledger, payer: PeerId, record: &Record) -> Option<Payload> {
        let height = self.0.as_ref().map_or(ledger.next_height(), |sent| sent.height);
        let is_valid = |it: &Transfer| ledger.examine(&payer, &it.payload(height)).is_ok();
        if let Some(sent) = &self.0 {
            if sent.payer != payer {
                return None;
            }
            if let Some(transfer) = sent.transfers.iter().copied().find(is_valid) {
                return Some(transfer.payload(height));
            }
        }
        let fee = ledger.charter().economy.transfer_fee.0;
        let balance = ledger.accounts().balance(&payer);
        let mut debts = Vec::from_iter(record.iter().filter(|(key, it)| {
            let is_worth_fee = it.owed.0 >= fee.saturating_mul(MIN_FEES) || has_left(ledger, key);
            it.owed.0 > fee && it.owed.0 <= balance && is_worth_fee && !it.is_withheld()
        }));
        debts.sort_by_key(|(_, it)| !it.is_personal());
        let mut transfers = debts.into_iter().map(|(key, it)| Transfer {
            to: *key,
            amount: Amount(it.owed.0 - fee),
            debt: it.owed,
        });
        let transfer = transfers.find(is_valid)?;
        let sent = self.0.get_or_insert(InFlight { payer, height, transfers: Vec::new() });
        sent.transfers.push(transfer);
        Some(transfer.payload(height))
    }
}

impl Transfer {
    fn payload(&self, height: u64) -> Payload {
        Payload::Transfer { to: Recipient::Account(self.to), amount: self.amount, height }
    }
}

/// While a volunteer is seated, a debt is paid only once it is worth this many transfer fees.
const MIN_FEES: u64 = 10;
