//! A host's record of its volunteers: their work, their checks, and what it owes them.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use crate::{AcceptedUpdate, Amount, Ledger};

/// The most keys without a personal code that a host remembers. Each check adds at most one.
pub const MAX_PUBLIC_RECORDS: usize = 1024;

/// What a host knows about one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolunteerRecord {
    /// The batches in the counted updates that it has made with a personal code.
    pub batches: u64,
    pub passed_checks: u64,
    pub failed_checks: u64,
    /// Whether a check has failed, and the host has not readmitted it since.
    pub is_barred: bool,
    /// What the host has paid it, including the transfer fees.
    pub paid: Amount,
    /// What is due to it.
    pub owed: Amount,
    /// Its running span, whose pay is not due yet.
    span: Option<RunningSpan>,
    /// The open round when the host last readmitted it.
    readmitted_at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RunningSpan {
    first: u64,
    /// The round after the last one that has counted an update of it.
    end: u64,
    pay: Amount,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record(BTreeMap<PeerId, VolunteerRecord>);

impl VolunteerRecord {
    /// Whether it has had a counted update with a personal code.
    pub fn is_personal(&self) -> bool {
        self.batches > 0
    }

    /// Whether the host withholds what it owes: the unchecked pay of a failed personal code.
    pub fn is_withheld(&self) -> bool {
        self.is_barred && self.is_personal()
    }

    /// What is due to it, or will be at the end of its span unless a check fails.
    pub fn unpaid(&self) -> Amount {
        Amount(self.owed.0.saturating_add(self.span.map_or(0, |span| span.pay.0)))
    }

    fn end_span(&mut self) {
        self.owed = self.unpaid();
        self.span = None;
    }
}

impl Record {
    pub fn iter(&self) -> impl Iterator<Item = (&PeerId, &VolunteerRecord)> {
        self.0.iter()
    }

    /// Enters an update of `steps` inner steps, which `round` has counted.
    pub fn add_personal_update(&mut self, round: u64, steps: u64, update: &AcceptedUpdate) {
        let record = self.0.entry(update.member).or_default();
        let batches = steps.saturating_mul(update.receipt.batches.into());
        record.batches = record.batches.saturating_add(batches);
        // A dismissal takes a round or two.
        if record.is_barred {
            return;
        }
        let first = update.receipt.span_start;
        if record.span.is_some_and(|span| span.first != first) {
            record.end_span();
        }
        let pay = record.span.map_or(0, |span| span.pay.0).saturating_add(update.pay.0);
        record.span = Some(RunningSpan { first, end: round.saturating_add(1), pay: Amount(pay) });
    }

    /// Makes the pay of the spans that cannot go on due. Returns whether there was one.
    pub fn end_spans(&mut self, ledger: &Ledger) -> bool {
        let mut has_changed = false;
        for (key, record) in &mut self.0 {
            let Some(span) = record.span else { continue };
            let goes_on = span.end == ledger.open_round()
                && span.end.saturating_sub(span.first) < ledger.rules().span_rounds
                && !has_left(ledger, key);
            if !goes_on {
                record.end_span();
                has_changed = true;
            }
        }
        has_changed
    }

    /// Ends all spans, for a federation whose rounds count from zero again.
    pub fn restart_rounds(&mut self) {
        for record in self.0.values_mut() {
            record.end_span();
            record.readmitted_at = 0;
        }
    }

    pub fn add_pass(&mut self, key: PeerId, prize: Amount) {
        let record = self.make_room_for(key);
        record.passed_checks += 1;
        record.owed.0 = record.owed.0.saturating_add(prize.0);
    }

    /// Bars the author of a false update that has counted before the round `end`. It forfeits the
    /// pay of its running span.
    pub fn add_failure(&mut self, key: PeerId, end: u64) {
        let record = self.make_room_for(key);
        record.failed_checks += 1;
        if end > record.readmitted_at {
            record.is_barred = true;
            record.span = None;
        }
    }

    /// Returns whether the key was barred.
    pub fn readmit(&mut self, key: &PeerId, open_round: u64) -> bool {
        let Some(record) = self.0.get_mut(key).filter(|it| it.is_barred) else { return false };
        record.is_barred = false;
        record.readmitted_at = open_round;
        true
    }

    pub fn add_payment(&mut self, key: &PeerId, amount: Amount) {
        if let Some(record) = self.0.get_mut(key) {
            record.owed.0 = record.owed.0.saturating_sub(amount.0);
            record.paid.0 = record.paid.0.saturating_add(amount.0);
        }
    }

    /// The record of a key. A new one may displace the public key that has the least to lose.
    fn make_room_for(&mut self, key: PeerId) -> &mut VolunteerRecord {
        let public = self.0.iter().filter(|(_, record)| !record.is_personal());
        if !self.0.contains_key(&key)
            && public.clone().count() >= MAX_PUBLIC_RECORDS
            && let Some((&least, _)) = public.min_by_key(|(_, it)| (it.owed, it.passed_checks))
        {
            self.0.remove(&least);
        }
        self.0.entry(key).or_default()
    }
}

/// Whether a key can earn nothing more for now.
pub(super) fn has_left(ledger: &Ledger, key: &PeerId) -> bool {
    ledger.is_finished() || ledger.members().by_key(key).is_none_or(|member| member.is_removed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_keys_displace_neither_creditors_nor_personal_codes() {
        let key = PeerId::from_index;
        let mut record = Record::default();
        record.0.insert(key(0), VolunteerRecord { batches: 1, ..VolunteerRecord::default() });
        record.add_pass(key(1), Amount(5));
        record.add_pass(key(2), Amount(0));
        for index in 3..2 * MAX_PUBLIC_RECORDS as u64 {
            record.add_failure(key(index), 1);
            assert!(record.0.contains_key(&key(index)));
        }
        assert_eq!(record.0.len(), MAX_PUBLIC_RECORDS + 1);
        assert!((0..3).all(|index| record.0.contains_key(&key(index))));
    }

    #[test]
    fn a_successor_keeps_debts_and_bars_and_can_bar_a_readmitted_key() {
        let [earning, barred, readmitted] = [0, 1, 2].map(PeerId::from_index);
        let mut record = Record::default();
        let span = Some(RunningSpan { first: 40, end: 42, pay: Amount(7) });
        record.0.insert(earning, VolunteerRecord { span, owed: Amount(5), ..Default::default() });
        record.add_failure(barred, 30);
        record.add_failure(readmitted, 30);
        record.readmit(&readmitted, 35);
        record.restart_rounds();
        record.add_failure(readmitted, 1);
        assert_eq!((record.0[&earning].owed, record.0[&earning].span), (Amount(12), None));
        assert!(record.0[&barred].is_barred && record.0[&readmitted].is_barred);
    }
}
