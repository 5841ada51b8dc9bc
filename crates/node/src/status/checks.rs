//! Volunteers in the status: their part in the model, and a host's record, checks and debts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::units::format_si;
use neuroshard_protocol::participant::{CheckCounts, Checks, VolunteerRecord};
use neuroshard_protocol::{Amount, Ledger, VolunteerTotals};
use serde::{Deserialize, Serialize};

use crate::address_book::volunteer_name;
use crate::{Fact, NodeStatus, Severity, Topic, round_amount};

/// A host's checks of its volunteers, and their pay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChecksStatus {
    /// How its checks have ended.
    pub counts: CheckCounts,
    /// Whether a check waits for its trainer, or is running.
    pub needs_trainer: bool,
    /// The counted updates among which it has yet to check one of each kind of code.
    pub updates_in_lots: u64,
    /// The pay that public codes can still win with those.
    pub pay_in_lots: Amount,
    /// What it has not paid yet of the personal codes' pay and of the lots that were won.
    pub owed: Amount,
    /// The balance of its node key's account, from which it pays.
    pub balance: Amount,
    /// Whether a payment is on its way into a block.
    pub is_paying: bool,
    /// Every personal code, and then the other keys with the most passed checks.
    pub record: Vec<VolunteerEntry>,
    /// How many other keys `record` leaves out.
    pub unlisted: usize,
}

/// What a host has recorded about a volunteer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VolunteerEntry {
    pub id: PeerId,
    /// The name that the host has given it, or one that follows from its key.
    pub name: String,
    /// The tokens in its counted updates. `None` without a personal code.
    pub tokens: Option<u64>,
    pub passed_checks: u64,
    pub failed_checks: u64,
    /// Whether a check has failed, and the host has not readmitted it.
    pub is_barred: bool,
    /// Including the transfer fees.
    pub paid: Amount,
    /// For a personal code that is barred, this is withheld.
    pub owed: Amount,
}

impl ChecksStatus {
    /// What follows from the policy's state alone.
    pub(crate) fn new(
        checks: &Checks,
        ledger: &Ledger,
        host: &PeerId,
        names: &BTreeMap<PeerId, String>,
    ) -> Self {
        let (personal, mut public): (Vec<_>, Vec<_>) =
            checks.records().partition(|(_, record)| record.is_personal());
        public.sort_by_key(|(_, record)| Reverse(record.passed_checks));
        let entry = |(id, record): &(&PeerId, &VolunteerRecord)| VolunteerEntry {
            id: **id,
            name: record_name(id, names),
            tokens: record
                .is_personal()
                .then(|| record.batches.saturating_mul(ledger.rules().batch_tokens)),
            passed_checks: record.passed_checks,
            failed_checks: record.failed_checks,
            is_barred: record.is_barred,
            paid: record.paid,
            owed: record.unpaid(),
        };
        let mut record = Vec::from_iter(personal.iter().map(entry));
        record.sort_by_key(|it| (!it.is_barred, Reverse(it.tokens)));
        record.extend(public.iter().take(LISTED_PUBLIC_KEYS).map(entry));
        let payable = checks.records().filter(|(_, record)| !record.is_withheld());
        let owed = payable.map(|(_, record)| record.unpaid().0);
        Self {
            counts: checks.counts(),
            updates_in_lots: checks.updates_in_lots(),
            pay_in_lots: checks.pay_in_lots(),
            owed: Amount(owed.fold(0, u64::saturating_add)),
            balance: Amount(ledger.accounts().balance(host)),
            record,
            unlisted: public.len().saturating_sub(LISTED_PUBLIC_KEYS),
            ..Self::default()
        }
    }

    /// Whether no lot is left to check, and no payment is on its way.
    pub fn is_settled(&self) -> bool {
        self.updates_in_lots == 0 && !self.is_paying
    }

    fn facts(&self) -> Vec<Fact> {
        let CheckCounts { passed, failed, void } = self.counts;
        let checks = Fact::new("checks", format!("{passed} passed, {failed} failed"));
        let mut facts =
            vec![checks.detail(if self.needs_trainer { "the next one is due" } else { "" })];
        if void > 0 {
            let detail = "this host could not replay these updates; its log says why";
            facts.push(Fact::new("void checks", void).detail(detail));
        }
        let lots =
            format!("public codes can win {} NEURO with them", round_amount(self.pay_in_lots));
        facts.push(Fact::new("updates in lots", self.updates_in_lots).detail(lots));
        let owed = Fact::new("owed", format!("{} NEURO", round_amount(self.owed)));
        facts.push(match self.owed > self.balance {
            true => Fact::new("owed", format!("{} cannot be paid yet", owed.value))
                .with_severity(Severity::Warning)
                .detail(format!(
                    "the account of the node's key has only {}, so payments wait for more",
                    round_amount(self.balance)
                )),
            false => owed,
        });
        facts.extend(self.record.iter().take(SHOWN_VOLUNTEERS).map(VolunteerEntry::fact));
        let more = self.record.len().saturating_sub(SHOWN_VOLUNTEERS) + self.unlisted;
        if more > 0 {
            facts.push(Fact::new("other volunteers", more).detail("`--json` lists more"));
        }
        facts
    }
}

impl VolunteerEntry {
    fn fact(&self) -> Fact {
        let Self { passed_checks, failed_checks, .. } = self;
        let checks = format!("checks: {passed_checks} passed, {failed_checks} failed");
        let work = match self.tokens {
            Some(tokens) => format!("{} tokens; {checks}", format_si(tokens as f64, "")),
            None => checks,
        };
        let [paid, owed] = [self.paid, self.owed].map(round_amount);
        let fact = Fact::new(&self.name, work);
        if self.is_barred && self.tokens.is_some() {
            let detail = format!("{}; paid {paid} NEURO, and {owed} withheld", fact.value);
            let fact = Fact::new(&self.name, "dismissed until you invite it again");
            return fact.detail(detail).with_severity(Severity::Waiting);
        }
        fact.detail(format!("paid {paid} NEURO, owed {owed}"))
    }
}

impl NodeStatus {
    /// Has no facts if no volunteer's update has counted, and this member has never had places.
    #[doc(hidden)]
    pub fn volunteer_topic(&self) -> Topic {
        let VolunteerTotals { updates, public_updates } = self.volunteer_totals;
        let mut facts = Vec::new();
        if updates > 0 {
            let public = Fact::new("with public codes", public_updates);
            facts.push(
                Fact::new("volunteers' updates", updates).detail("no check protects the model"),
            );
            facts.push(public.detail("this number is the hosts' word"));
        }
        facts.extend(self.checks.iter().flat_map(ChecksStatus::facts));
        Topic { title: "Volunteers", facts }
    }
}

/// The name of a key in a host's record.
pub(crate) fn record_name(key: &PeerId, names: &BTreeMap<PeerId, String>) -> String {
    names.get(key).cloned().unwrap_or_else(|| volunteer_name(key))
}

/// The status is written twice a second, so it does not list every key that was ever checked.
const LISTED_PUBLIC_KEYS: usize = 64;
const SHOWN_VOLUNTEERS: usize = 16;
