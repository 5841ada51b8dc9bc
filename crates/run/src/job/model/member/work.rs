//! Counts the work that is in a federation's model, from the chain. An export states the result,
//! and its audit counts again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files::ScratchDir;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node as node;
use neuroshard_node::ChainFile;
use neuroshard_protocol::{
    Amendment, BlobRef, Block, CodeKind, Conviction, DataSource, Ledger, LedgerEvent, ModelHistory,
    Payload, Seat, SpanId, UpdateScale, VolunteerTotals, rounds_in_model,
};
use neuroshard_train::provenance::{
    AgreedSnapshot, ChainSummary, ConvictedWork, DatasetShare, Statement,
};

use super::history::RoundMixture;
use super::signed::CHAIN_FILE;
use super::statement::{names_in, stated_in};
use crate::job::{ChainError, Error, FederationError};

/// What a chain says about the rounds before `end`.
#[derive(Default)]
pub struct ModelWork {
    end: u64,
    tokens_per_batch: u64,
    /// The bundle of the genesis file's dataset, and the hash of its tokens.
    first_bundle: Option<BlobRef>,
    first_dataset: Option<Hash>,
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
    /// Each with its height, or else that of the chain's first ledger. These go on after `end`,
    /// because a later conviction casts doubt on a member's earlier work.
    convictions: Vec<(u64, Conviction)>,
    /// The last ledger in which the round `end` is open, or else the first one.
    stating: Option<Ledger>,
    /// That of the chain's last ledger, if it keeps one.
    pub history: ModelHistory,
    /// What each amendment has changed, with the first round that follows it.
    pub amendments: Vec<(u64, String)>,
}

/// An update of a closed round.
pub struct CountedUpdate {
    pub round: u64,
    pub span: SpanId,
    pub seat: Seat,
    pub batches: u64,
    /// Whether it has counted in the round after its own.
    pub is_late: bool,
    /// Whether the validators have voted to let it count less.
    pub is_scaled: bool,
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
        Self::read_chain(&path, genesis, end)
    }

    /// Like [`Self::read`], from the file of an exported chain.
    pub fn read_chain(path: &Path, genesis: &Genesis, end: u64) -> Result<Self, Error> {
        let federation = &genesis.federation;
        let mut work = Self {
            end,
            tokens_per_batch: genesis.tokens_per_batch(),
            first_bundle: federation.data_bundle,
            first_dataset: federation.dataset,
            ..Self::default()
        };
        if work.follow(path, genesis).map_err(FederationError::from)? < end {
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
        let statement = work.statement(dir, genesis);
        Some(ChainSummary { statement, ..work.summarize(work.first_round, work.height) })
    }

    /// With the names and the losses that the member in `dir` has for it.
    fn statement(&self, dir: &Path, genesis: &Genesis) -> Option<Statement> {
        let ledger = self.stating.as_ref()?;
        let mut statement = node::read_statement(ledger, genesis, self.end, &names_in(dir))?;
        let known = stated_in(dir).map(|stated| stated.corpora).unwrap_or_default();
        for corpus in &mut statement.corpora {
            let same = known.iter().find(|it| it.hash == corpus.hash && corpus.is_in_use);
            corpus.heldout = same.and_then(|it| it.heldout).filter(|it| it.rounds == self.end);
        }
        Some(statement)
    }

    /// Returns the open round at the end of the chain.
    fn follow(&mut self, path: &Path, genesis: &Genesis) -> Result<u64, ChainError> {
        let mut chain = ChainFile::open(path)?;
        let mut ledger = chain.base.clone();
        self.first_round = ledger.open_round();
        self.height = ledger.height();
        self.convictions.extend(ledger.convictions().recent().iter().map(|it| (self.height, *it)));
        while let Some((block, _)) = chain.next_block()? {
            let (next, events) = ledger.apply(&block)?;
            self.add_amendments(&events, &block, &ledger, genesis);
            let before = std::mem::replace(&mut ledger, next);
            if self.stating.is_none() && ledger.open_round() > self.end {
                // One block can close two rounds.
                let is_skipped = before.open_round() < self.end;
                self.stating = Some(if is_skipped { ledger.clone() } else { before });
            }
            self.add_block(&events, &ledger);
        }
        let open = ledger.open_round();
        self.history = ledger.model_history().cloned().unwrap_or_default();
        self.stating.get_or_insert(ledger);
        Ok(open)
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
                        seat: update.seat,
                        batches: closed.plan.steps.saturating_mul(update.receipt.batches.into()),
                        is_late: update.receipt.round < round,
                        is_scaled: update.scale < UpdateScale::FULL,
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
                LedgerEvent::Convicted(conviction) => self.convictions.push((height, conviction)),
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

    /// Words the amendments that `block` has brought about, against the ledger `before` it.
    fn add_amendments(
        &mut self,
        events: &[LedgerEvent],
        block: &Block,
        before: &Ledger,
        genesis: &Genesis,
    ) {
        for event in events {
            let LedgerEvent::Amended { id, from } = *event else { continue };
            if from > self.end {
                continue;
            }
            let backed = block.transactions.iter().filter_map(|it| match &it.payload {
                Payload::Back { amendment, .. } => Some(&**amendment),
                _ => None,
            });
            let mut known = before.proposals().iter().map(|it| &it.amendment).chain(backed);
            let describe = |it: &Amendment| it.describe(before, &|key| genesis.member_name(key));
            let changes = known.find(|it| it.id() == id).map(describe).unwrap_or_default();
            self.amendments.push((from, changes.join("; ")));
        }
    }

    /// The rounds that lead to the model, in order. Each range starts from the state in which the
    /// one before it ends.
    pub fn rounds(&self) -> Vec<Range<u64>> {
        rounds_in_model(&self.rollbacks, self.end)
    }

    /// The tokens that the model has read of each dataset from `first_round` on, in the order of
    /// their first use. `None` stands for a genesis dataset without a bundle.
    pub fn tokens_by_dataset(&self, first_round: u64) -> Vec<(Option<BlobRef>, u64)> {
        let mut datasets = Vec::<(Option<BlobRef>, u64)>::new();
        let mut add = |bundle, tokens: u64| match datasets.iter_mut().find(|it| it.0 == bundle) {
            Some((_, sum)) => *sum = sum.saturating_add(tokens),
            None => datasets.push((bundle, tokens)),
        };
        for update in self.updates().filter(|it| it.round >= first_round && !it.is_private) {
            let tokens = update.batches.saturating_mul(self.tokens_per_batch);
            let Some(RoundMixture { sources, .. }) = self.mixture_in(update.round) else {
                add(self.first_bundle, tokens);
                continue;
            };
            let all: u128 = sources.iter().map(|source| u128::from(source.weight)).sum();
            for source in sources {
                let share = u128::from(tokens) * u128::from(source.weight) / all.max(1);
                add(Some(source.bundle), share as u64);
            }
        }
        datasets
    }

    /// The mixture of datasets in `round`, if it has one.
    pub fn mixture_in(&self, round: u64) -> Option<RoundMixture> {
        let (_, sources) = self.mixtures.range(..=round).next_back()?;
        (!sources.is_empty()).then(|| RoundMixture { round, sources: sources.clone() })
    }

    /// Every mixture of datasets in the rounds of the model.
    pub fn mixtures(&self) -> impl Iterator<Item = &[DataSource]> {
        let of_update = |it: &CountedUpdate| self.mixtures.range(..=it.round).next_back();
        let used = BTreeMap::from_iter(self.updates().filter_map(of_update));
        used.into_values().map(Vec::as_slice)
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
        for (bundle, tokens) in self.tokens_by_dataset(first_round) {
            let hash = bundle.map(|id| id.hash).or(self.first_dataset);
            summary.datasets.extend(hash.map(|hash| DatasetShare { hash, tokens }));
        }
        let rounds = self.rounds();
        for (_, conviction) in self.convictions.iter().filter(|(at, _)| *at <= height) {
            let work = ConvictedWork {
                author: conviction.member,
                round: conviction.round,
                is_proven_false: conviction.offence.proves_update_false(),
                rounds_in_model: Vec::new(),
            };
            let own = self.updates.iter().filter(|update| update.seat == conviction.seat);
            let counted = own.map(|update| update.round).filter(|round| *round >= first_round);
            summary.convictions.push(work.with_rounds(counted, &rounds));
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;
    use neuroshard_protocol::Offence;

    use super::*;

    /// Two members train in rounds 0 to 9, and the second changes its key in round 2.
    fn work(rollbacks: Vec<Range<u64>>) -> ModelWork {
        let mut work = ModelWork { end: 10, tokens_per_batch: 8, rollbacks, ..Default::default() };
        for (round, seat) in (0..10).flat_map(|round| [(round, 0), (round, 1)]) {
            let author = PeerId::from_index(if round < 2 { seat } else { 2 * seat });
            work.updates.push(CountedUpdate {
                round,
                span: SpanId { first: round, author },
                seat: Seat(seat as u32),
                batches: 1,
                is_late: false,
                is_scaled: false,
                is_private: false,
                code: None,
            });
        }
        work
    }

    #[test]
    fn a_conviction_names_the_rounds_of_its_seat_that_no_rollback_has_undone() {
        let mut work = work(vec![4..6, 8..9]);
        let conviction = Conviction {
            seat: Seat(1),
            member: PeerId::from_index(2),
            round: 12,
            offence: Offence::TimedOut,
            proof: None,
            forfeited: 0,
        };
        work.convictions.push((50, conviction));
        assert_eq!(work.summarize(0, 49).convictions, []);
        assert_eq!(work.summarize(0, 50).convictions[0].rounds_in_model, [0..4, 7..8]);
        // The audit must agree with an exporter whose chain begins later.
        assert_eq!(work.summarize(3, 50).convictions[0].rounds_in_model, [3..4, 7..8]);
    }

    #[test]
    fn the_tokens_of_a_round_are_divided_by_its_mixture() {
        let bundle = |byte| BlobRef { hash: Hash([byte; 32]), size_bytes: 1 };
        let source =
            |byte, weight| DataSource { bundle: bundle(byte), weight, contributor: Seat(0) };
        let mut work = ModelWork { first_bundle: Some(bundle(1)), ..work(vec![4..6, 8..9]) };
        work.mixtures.insert(3, vec![source(1, 1), source(2, 3)]);
        work.mixtures.insert(8, vec![source(3, 1)]);
        let expected = [(Some(bundle(1)), 3 * 16 + 2 * 4), (Some(bundle(2)), 2 * 12)];
        assert_eq!(work.tokens_by_dataset(0), expected);
    }
}
