//! Who has trained, audited, supplied and earned how much. No rule reads these totals.
//!
//! They are in the ledger so that a member has them without the blocks: after state sync, pruning
//! or the loss of its logs. Audits and pay go on while the weights stand still, so the totals of
//! some weights are those of the moment at which their last round closed. Only those of the final
//! weights grow on, until the last span has settled.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;

use crate::economy::share;
use crate::{BlobRef, ClosedRound, CodeKind, CorpusEntry, DataSource, Members, Seat, SpanId};

/// What has gone into some weights, and what was audited and paid until then.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Totals {
    /// Every invited member so far, including those that have left.
    pub members: BTreeMap<Seat, MemberTotals>,
    /// The shared datasets, in the order of their first use.
    pub datasets: Vec<DatasetTotals>,
    /// The tokens in the weights that another member has replayed and attested.
    pub replayed_tokens: u64,
    pub volunteer_tokens: u64,
    /// Those of them from volunteers with a public code.
    pub anonymous_tokens: u64,
    /// What hosts have received for the volunteers' updates, in atoms.
    pub volunteer_pay: u64,
}

/// The totals of an invited member, under all of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MemberTotals {
    /// Its last key.
    pub key: PeerId,
    /// The tokens of its updates in the weights.
    pub trained_tokens: u64,
    /// Those of them from its private text.
    pub private_tokens: u64,
    /// The tokens of the spans that it has attested or rightly challenged. Like its pay, they stay
    /// after a rollback.
    pub audited_tokens: u64,
    /// Its pay and rewards less its forfeited deposits, in atoms. Transfers do not count.
    pub earned: u64,
}

/// The part of a shared dataset in the weights.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DatasetTotals {
    /// The charter forgets the name of a corpus that was removed.
    pub name: String,
    /// `None` for a genesis dataset that nodes do not share.
    pub bundle: Option<BlobRef>,
    pub contributor: Seat,
    /// The tokens of each round, divided by the weights of that round's mixture.
    pub tokens: u64,
}

/// The running totals, and those of the weights that nodes can still have.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Credits {
    running: Totals,
    /// Those of the weights before each of these rounds.
    stated: BTreeMap<u64, Totals>,
    /// Whether the newest of them are final, although the run has finished.
    is_settled: bool,
    /// The round after the last rollback.
    since: u64,
}

impl Credits {
    pub(crate) fn new(founders: &Members) -> Self {
        let mut credits = Self::default();
        credits.follow(founders);
        credits.state(0);
        credits
    }

    /// The totals of the weights before `round`. The ledger has them for the open round and the one
    /// before it, for its snapshots and for the restore points.
    pub fn before_round(&self, round: u64) -> Option<&Totals> {
        self.stated.get(&round)
    }

    /// Whether the run has finished, and its totals no longer change.
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// The round after the last rollback, or 0.
    pub fn since(&self) -> u64 {
        self.since
    }

    /// Adds new members, and follows replaced keys.
    pub(crate) fn follow(&mut self, members: &Members) {
        for member in members.invited() {
            let key = member.key;
            let new = MemberTotals {
                key,
                trained_tokens: 0,
                private_tokens: 0,
                audited_tokens: 0,
                earned: 0,
            };
            self.running.members.entry(member.seat).or_insert(new).key = key;
        }
    }

    /// Adds the updates of a round whose mixture is `sources`, which are among the `corpora`.
    pub(crate) fn add_round(
        &mut self,
        closed: &ClosedRound,
        sources: &[DataSource],
        corpora: &[CorpusEntry],
        batch_tokens: u64,
    ) {
        let totals = &mut self.running;
        let mut shared = 0;
        for update in &closed.updates {
            let batches = closed.plan.steps.saturating_mul(update.receipt.batches.into());
            let tokens = batches.saturating_mul(batch_tokens);
            let is_private = update.receipt.result.execution_key.is_none();
            add(&mut shared, if is_private { 0 } else { tokens });
            if let Some(member) = totals.members.get_mut(&update.seat) {
                add(&mut member.trained_tokens, tokens);
                add(&mut member.private_tokens, if is_private { tokens } else { 0 });
            } else {
                let is_anonymous = update.code == Some(CodeKind::Public);
                add(&mut totals.volunteer_tokens, tokens);
                add(&mut totals.anonymous_tokens, if is_anonymous { tokens } else { 0 });
                add(&mut totals.volunteer_pay, update.pay.0);
            }
        }
        if sources.is_empty() {
            totals.add_to_dataset(UNNAMED, None, Seat(0), shared);
        }
        let all = sources.iter().map(|source| u64::from(source.weight)).sum();
        // Rounding the running sum makes the parts add up to the whole.
        let mut weights = 0;
        let mut credited = 0;
        for source in sources {
            add(&mut weights, source.weight.into());
            let tokens = share(shared, weights, all).saturating_sub(credited);
            add(&mut credited, tokens);
            let entry = corpora.iter().find(|corpus| corpus.bundle == Some(source.bundle));
            let name = entry.map_or(UNNAMED, |corpus| &corpus.name);
            totals.add_to_dataset(name, Some(source.bundle), source.contributor, tokens);
        }
    }

    pub(crate) fn add_audit(&mut self, auditor: Seat, tokens: u64) {
        if let Some(member) = self.running.members.get_mut(&auditor) {
            add(&mut member.audited_tokens, tokens);
        }
    }

    /// Notes the first attestation of a span, unless a rollback may have undone that.
    pub(crate) fn add_replay(&mut self, span: &SpanId, tokens: u64) {
        if span.first >= self.since {
            add(&mut self.running.replayed_tokens, tokens);
        }
    }

    pub(crate) fn add_pay(&mut self, seat: Seat, atoms: u64) {
        if let Some(member) = self.running.members.get_mut(&seat) {
            add(&mut member.earned, atoms);
        }
    }

    pub(crate) fn forfeit(&mut self, seat: Seat, atoms: u64) {
        if let Some(member) = self.running.members.get_mut(&seat) {
            member.earned = member.earned.saturating_sub(atoms);
        }
    }

    /// Returns to the work in the weights before round `to`, with which round `open` begins.
    pub(crate) fn roll_back(&mut self, to: u64, open: u64) {
        let restored = self.stated.get(&to).cloned().unwrap_or_default();
        let mut members = std::mem::take(&mut self.running.members);
        for (seat, member) in &mut members {
            let then = restored.members.get(seat);
            member.trained_tokens = then.map_or(0, |then| then.trained_tokens);
            member.private_tokens = then.map_or(0, |then| then.private_tokens);
        }
        self.running = Totals { members, volunteer_pay: self.running.volunteer_pay, ..restored };
        self.since = open;
    }

    /// Fixes the totals of the weights before the round `open`, which has just opened.
    pub(crate) fn state(&mut self, open: u64) {
        self.stated.insert(open, self.running.clone());
        self.is_settled = false;
    }

    /// Brings the totals of the final weights up to date, for the last time once no span is left.
    pub(crate) fn state_final(&mut self, open: u64, unsettled_spans: usize) {
        if !self.is_settled {
            self.state(open);
            self.is_settled = unsettled_spans == 0;
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.stated.retain(|round, _| is_kept(*round));
    }
}

impl Totals {
    fn add_to_dataset(
        &mut self,
        name: &str,
        bundle: Option<BlobRef>,
        contributor: Seat,
        tokens: u64,
    ) {
        let is_same =
            |it: &&mut DatasetTotals| (it.bundle, it.contributor) == (bundle, contributor);
        match self.datasets.iter_mut().find(is_same) {
            Some(known) => {
                name.clone_into(&mut known.name);
                add(&mut known.tokens, tokens);
            }
            None => self.datasets.push(DatasetTotals {
                name: name.to_owned(),
                bundle,
                contributor,
                tokens,
            }),
        }
    }
}

fn add(sum: &mut u64, amount: u64) {
    *sum = sum.saturating_add(amount);
}

const UNNAMED: &str = "dataset";
