//! Counts the work that is in a federation's model, from the chain. An export states the result,
//! and its audit counts again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files::ScratchDir;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::node::{self, ChainFile};
use neuroshard_protocol::{
    CodeKind, Conviction, DataSource, Ledger, LedgerEvent, SpanId, VolunteerTotals,
};
use neuroshard_train::train::provenance::{AgreedSnapshot, ChainSummary, FalseUpdate};

use super::model::RoundMixture;
use crate::job::Error;
use crate::job::federation::error::{ChainError, FederationError};

/// The name of the chain in an archive.
pub const CHAIN_FILE: &str = "chain";

/// What a chain says about the rounds before `end`.
#[derive(Default)]
pub(crate) struct ModelWork {
    end: u64,
    tokens_per_batch: u64,
    /// The first round that closes in the chain.
    first_round: u64,
    /// The last block that has anything about these rounds.
    height: u64,
    updates: Vec<CountedUpdate>,
    /// The height of each span's first attestation.
    attested: BTreeMap<SpanId, u64>,
    /// By round, each with the height at which it was agreed.
    snapshots: BTreeMap<u64, (u64, AgreedSnapshot)>,
    /// Each mixture of datasets, by the first round that has it. These go on after `end`.
    mixtures: BTreeMap<u64, Vec<DataSource>>,
    /// From the round that each rollback has restored to the one that it has cancelled.
    rollbacks: Vec<Range<u64>>,
    /// Each with the height of its conviction, or else of the chain's first ledger.
    false_updates: Vec<(u64, FalseUpdate)>,
}

/// An update of a closed round.
pub(crate) struct CountedUpdate {
    pub round: u64,
    pub span: SpanId,
    pub batches: u64,
    is_private: bool,
    code: Option<CodeKind>,
}

impl ModelWork {
    /// Applies the blocks of the member or the archive in `dir`. It checks no certificates.
    pub fn read(dir: &Path, genesis: &Genesis, end: u64) -> Result<Self, Error> {
        let scratch = ScratchDir::create()?;
        let mut path = dir.join(CHAIN_FILE);
        if !path.is_file() {
            path = scratch.path().join(CHAIN_FILE);
            node::export_chain(dir, &genesis.to_toml(), &path)?;
        }
        let mut work =
            Self { end, tokens_per_batch: genesis.tokens_per_batch(), ..Self::default() };
        if work.follow(&path).map_err(FederationError::from)? < end {
            let reason = format!("it ends before round {end}; export a longer one");
            return Err(Error::invalid("the chain", reason));
        }
        Ok(work)
    }

    /// What a manifest says about the model after `rounds`. A damaged chain must not keep anybody
    /// from rescuing the weights, so a failure is only a warning.
    pub fn summarize_for_export(
        dir: &Path,
        genesis: &Genesis,
        rounds: u64,
    ) -> Option<ChainSummary> {
        let warn = |error| tracing::warn!("the manifest counts no tokens: {}", one_line(&error));
        let work = Self::read(dir, genesis, rounds).map_err(warn).ok()?;
        Some(work.summarize(work.first_round, work.height))
    }

    /// Returns the open round at the end of the chain.
    fn follow(&mut self, path: &Path) -> Result<u64, ChainError> {
        let mut chain = ChainFile::open(path)?;
        let mut ledger = chain.base.clone();
        self.first_round = ledger.open_round();
        self.height = ledger.height();
        for conviction in ledger.convictions().recent() {
            self.add_conviction(conviction, ledger.height());
        }
        while let Some((block, _)) = chain.next_block()? {
            let (next, events) = ledger.apply(&block)?;
            ledger = next;
            self.add_block(&events, &ledger);
        }
        Ok(ledger.open_round())
    }

    fn add_block(&mut self, events: &[LedgerEvent], ledger: &Ledger) {
        let height = ledger.height();
        for event in events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    let Some(closed) = ledger.rounds().closed(round) else { continue };
                    if self.mixtures.values().next_back() != Some(&closed.plan.sources) {
                        self.mixtures.insert(round, closed.plan.sources.clone());
                    }
                    if round >= self.end {
                        continue;
                    }
                    self.updates.extend(closed.updates.iter().map(|update| CountedUpdate {
                        round,
                        span: SpanId { first: update.receipt.span_start, author: update.member },
                        batches: closed.plan.steps.saturating_mul(update.receipt.batches.into()),
                        is_private: update.receipt.result.execution_key.is_none(),
                        code: update.code,
                    }));
                }
                LedgerEvent::SpanAttested { span, .. } if span.first < self.end => {
                    self.attested.entry(span).or_insert(height);
                }
                LedgerEvent::RolledBack { cancelled, to } if cancelled < self.end => {
                    self.rollbacks.push(to..cancelled);
                }
                LedgerEvent::Convicted(conviction) if conviction.round < self.end => {
                    self.add_conviction(&conviction, height);
                }
                _ => continue,
            }
            self.height = height;
        }
        for (round, record) in ledger.rounds().iter().filter(|(round, _)| *round <= self.end) {
            if let Some(agreed) = record.snapshot.filter(|_| !self.snapshots.contains_key(&round)) {
                self.snapshots
                    .insert(round, (height, AgreedSnapshot { round, state: agreed.state }));
                self.height = height;
            }
        }
    }

    fn add_conviction(&mut self, conviction: &Conviction, height: u64) {
        if conviction.offence.proves_update_false() {
            let update = FalseUpdate {
                author: conviction.member,
                round: conviction.round,
                rounds_in_model: Vec::new(),
            };
            self.false_updates.push((height, update));
        }
    }

    /// The rounds that lead to the model, in order. Each range starts from the state in which the
    /// one before it ends.
    pub fn rounds(&self) -> Vec<Range<u64>> {
        self.rounds_known_from(0)
    }

    /// The same for a reader whose chain begins in `first_round`, and lacks earlier rollbacks.
    fn rounds_known_from(&self, first_round: u64) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        let mut end = self.end;
        for undone in self.rollbacks.iter().rev() {
            if (first_round..end).contains(&undone.end) {
                ranges.push(undone.end + 1..end);
                end = undone.start;
            }
        }
        ranges.push(0..end);
        ranges.reverse();
        ranges
    }

    /// The mixture of datasets in `round`, if it has one.
    pub fn mixture_in(&self, round: u64) -> Option<RoundMixture> {
        let (_, sources) = self.mixtures.range(..=round).next_back()?;
        (!sources.is_empty()).then(|| RoundMixture { round, sources: sources.clone() })
    }

    /// The updates that are in the model, oldest first.
    pub fn updates(&self) -> impl Iterator<Item = &CountedUpdate> {
        let rounds = self.rounds();
        self.updates.iter().filter(move |it| rounds.iter().any(|range| range.contains(&it.round)))
    }

    /// Those of volunteers among them.
    pub fn volunteer_totals(&self) -> VolunteerTotals {
        let codes = || self.updates().filter_map(|update| update.code);
        let public_updates = codes().filter(|code| *code == CodeKind::Public).count() as u64;
        VolunteerTotals { updates: codes().count() as u64, public_updates }
    }

    /// Counts from `first_round` on, with what the blocks up to `height` say.
    pub fn summarize(&self, first_round: u64, height: u64) -> ChainSummary {
        let attested = self.attested.iter().filter(|(_, at)| **at <= height);
        let attested = BTreeSet::from_iter(attested.map(|(span, _)| span));
        let mut summary = ChainSummary { height, first_round, ..ChainSummary::default() };
        let counts = &mut summary.tokens;
        for update in self.updates().filter(|update| update.round >= first_round) {
            let tokens = update.batches.saturating_mul(self.tokens_per_batch);
            for (count, applies) in [
                (&mut counts.total, true),
                (&mut counts.replayed, attested.contains(&update.span)),
                (&mut counts.private, update.is_private),
                (&mut counts.volunteers, update.code.is_some()),
                (&mut counts.anonymous, update.code == Some(CodeKind::Public)),
            ] {
                *count = count.saturating_add(if applies { tokens } else { 0 });
            }
        }
        let mut snapshots = self.snapshots.range(first_round..).map(|(_, agreed)| *agreed);
        summary.snapshot = snapshots.rfind(|(at, _)| *at <= height).map(|(_, snapshot)| snapshot);
        let rounds = self.rounds_known_from(first_round);
        for (at, update) in &self.false_updates {
            if *at <= height && rounds.iter().any(|range| range.contains(&update.round)) {
                summary.false_updates.push(update.clone());
            }
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_may_undo_an_earlier_one_or_restore_what_that_has_undone() {
        let rounds = |rollbacks| ModelWork { end: 20, rollbacks, ..ModelWork::default() }.rounds();
        assert_eq!(rounds(vec![4..9, 12..15]), [0..4, 10..12, 16..20]);
        assert_eq!(rounds(vec![4..9, 2..15]), [0..2, 16..20]);
        assert_eq!(rounds(vec![4..9, 8..19]), [0..8, 20..20]);
    }

    #[test]
    fn a_conviction_is_named_until_a_rollback_undoes_its_round() {
        let named = |rollbacks, first_round, height| {
            let author = neuroshard_base::crypto::PeerId::from_index(1);
            let false_updates =
                vec![(50, FalseUpdate { author, round: 5, rounds_in_model: vec![] })];
            let work = ModelWork { end: 20, rollbacks, false_updates, ..ModelWork::default() };
            work.summarize(first_round, height).false_updates.len()
        };
        assert_eq!(named(vec![6..9, 12..15], 0, 50), 1);
        assert_eq!(named(vec![6..9, 12..15], 0, 49), 0);
        assert_eq!(named(vec![0..9, 12..15], 0, 50), 0);
        // The audit must agree with an exporter whose chain begins after the rollback.
        assert_eq!(named(vec![0..9, 12..15], 10, 50), 1);
    }
}
