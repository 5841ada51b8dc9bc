//! The index of a federation's archive: its spans, and how far a chain vouches for its files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_node as node;
use neuroshard_node::NodeStatus;
use neuroshard_protocol::{BlobRef, Seat, SnapshotRef, SpanId};
use neuroshard_run::job::{
    CHAIN_FILE, Error, FederationError, SignedHistory, check_bundle, check_file, node_history,
    seat_name,
};
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

/// What a history directory holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Archive {
    /// The number of rounds that have a record here.
    pub rounds: u64,
    /// The rounds that have closed, but have no record here.
    pub gaps: Vec<Range<u64>>,
    /// Their spans, oldest first. A span that is still running ends at the last record.
    pub spans: Vec<ArchivedSpan>,
    /// The snapshots that may be read, by round, with their agreed files. Without a chain, these
    /// are all that are here.
    pub snapshots: BTreeMap<u64, Option<BlobRef>>,
    /// The rounds of the agreed snapshots that are not here.
    pub absent_snapshots: Vec<u64>,
    /// `None` without a chain: the records are then taken on trust.
    pub chain: Option<ChainCoverage>,
}

/// A span in an archive.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ArchivedSpan {
    pub id: SpanId,
    /// Its author, whose key may differ from span to span.
    pub seat: Seat,
    /// The round after its last.
    pub end: u64,
    /// How often the model had grown.
    pub size: u8,
    /// Whether its author trained on private text, so that nobody can replay it.
    pub is_private: bool,
    /// The batches that a replay trains on.
    pub batches: u64,
    /// The snapshot from which its start can be reached; 0: the initial state. `None` if the
    /// archive lacks a part of that history.
    pub snapshot: Option<u64>,
    /// That snapshot's file, if the chain names it.
    pub snapshot_blob: Option<BlobRef>,
}

/// What a verified chain covers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ChainCoverage {
    /// The height of its first ledger.
    pub base: u64,
    /// The height of its last block.
    pub height: u64,
    /// The root of its last ledger.
    pub root: Hash,
    /// The archive's round records that equal the chain's. The others are ignored.
    pub confirmed: u64,
    /// The first round that has closed in it.
    pub first: u64,
    /// The round after the last one that has.
    pub closed: u64,
    /// The archive's records after that, which a shortened chain would hide.
    pub later_records: u64,
}

const ARCHIVING_TIMEOUT: Duration = Duration::from_secs(60);

impl Archive {
    /// Whether it has every closed round, and its chain covers them. Otherwise a replay of all its
    /// spans clears nobody, because its keeper could have left out exactly the false rounds.
    pub fn is_complete(&self) -> bool {
        self.gaps.is_empty() && self.chain.is_none_or(|chain| chain.later_records == 0)
    }

    /// Exports the chain of the node in `dir` to the file `chain`, and compares that node's history
    /// with it.
    pub fn read_from_node(dir: &Path, genesis: &Genesis, chain: &Path) -> Result<Self, Error> {
        let history = &node_history(dir);
        // A running node closes further rounds after the export, which hide nothing.
        let earlier = history.rounds()?;
        node::export_chain(dir, &genesis.to_toml(), chain).map_err(|error| {
            let reason = format!(
                "the node's own cannot be read ({error}); copy another member's export to {}",
                dir.join(CHAIN_FILE).display()
            );
            Error::invalid("the chain", reason)
        })?;
        Self::await_last_round(dir, history);
        let mut archive = Self::read(history, genesis, Some(chain))?;
        if let Some(chain) = &mut archive.chain {
            chain.later_records = earlier.iter().filter(|n| **n >= chain.closed).count() as u64;
        }
        Ok(archive)
    }

    /// A running node archives a round shortly after its block. Until then the round would look
    /// withheld, as it does if this wait times out.
    fn await_last_round(dir: &Path, history: &History) {
        let is_running = || NodeStatus::read(dir).is_some_and(|it| it.is_alive(node::unix_time()));
        let Ok(ledger) = node::read_ledger(dir) else { return };
        let last = ledger.rounds().iter().rfind(|(_, record)| record.closed.is_some());
        let deadline = Instant::now() + ARCHIVING_TIMEOUT;
        while last.is_some_and(|(round, _)| !history.round_path(round).exists())
            && is_running()
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Reads the records of the rounds, and compares them with `chain`. This reads no update.
    pub fn read(history: &History, genesis: &Genesis, chain: Option<&Path>) -> Result<Self, Error> {
        let rounds = &history.rounds()?;
        let signed = chain.map(|path| SignedHistory::read(path, genesis)).transpose()?;
        let (snapshots, absent_snapshots) = match &signed {
            // A forged snapshot could cover for a member that names the same forged state.
            Some(signed) => {
                let (here, absent) = signed.find_snapshots(history)?;
                (here.into_iter().map(|(n, blob)| (n, Some(blob))).collect(), absent)
            }
            None => {
                let listed = history.snapshots()?.into_iter().map(|n| (n, None));
                (BTreeMap::from_iter(listed), Vec::new())
            }
        };
        let mut spans = BTreeMap::new();
        let mut present = BTreeSet::new();
        // Nobody has signed a record outside of the chain, or one of a cancelled round. A forged
        // one could frame a member, or extend a false span so that it cannot be replayed.
        let is_signed = |round: &&u64| signed.as_ref().is_none_or(|it| it.has_closed(**round));
        for &round in rounds.iter().filter(is_signed) {
            // A running node may have pruned it since.
            let Some(closed) = history.closed(round)? else { continue };
            if signed.as_ref().is_some_and(|it| it.closed.get(&round) != Some(&closed)) {
                return Err(FederationError::ForgedArchive(history.round_path(round)).into());
            }
            present.insert(round);
            for update in &closed.updates {
                let id = SpanId { first: update.receipt.span_start, author: update.member };
                let span = spans.entry(id).or_insert(ArchivedSpan {
                    id,
                    seat: update.seat,
                    end: 0,
                    size: closed.plan.size,
                    is_private: update.receipt.result.execution_key.is_none(),
                    batches: 0,
                    snapshot: None,
                    snapshot_blob: None,
                });
                let batches = closed.plan.steps.saturating_mul(update.receipt.batches.into());
                span.end = round.saturating_add(1);
                span.batches = span.batches.saturating_add(batches);
            }
        }
        let chain = signed.as_ref().map(|signed| ChainCoverage::new(signed, rounds, &present));
        let gaps = gaps(&present, chain.map_or(0, |chain| chain.closed));
        for span in spans.values_mut() {
            let newest = snapshots.range(..=span.id.first).next_back().or(Some((&0, &None)));
            let is_reachable =
                |n: u64| gaps.iter().all(|gap| gap.end <= n || gap.start >= span.end);
            if let Some((&snapshot, &blob)) = newest.filter(|(n, _)| is_reachable(**n)) {
                span.snapshot = Some(snapshot);
                span.snapshot_blob = blob;
            }
        }
        // No replay crosses a cancelled round, but nothing is missing there.
        let cancelled = signed.map(|signed| signed.cancelled).unwrap_or_default();
        let gaps = self::gaps(&(&present | &cancelled), chain.map_or(0, |chain| chain.closed));
        let spans = spans.into_values().collect();
        Ok(Self { rounds: present.len() as u64, gaps, spans, snapshots, absent_snapshots, chain })
    }

    /// Whether the chain shows that the span's author has signed all its receipts.
    pub fn confirms(&self, span: &ArchivedSpan) -> bool {
        self.chain.is_some_and(|chain| chain.first <= span.id.first && span.end <= chain.closed)
    }
}

impl ChainCoverage {
    /// For an archive that has records of the `listed` rounds, of which those `confirmed` match.
    fn new(signed: &SignedHistory, listed: &[u64], confirmed: &BTreeSet<u64>) -> Self {
        let closed = signed.ledger.open_round();
        Self {
            base: signed.base_height,
            height: signed.ledger.height(),
            root: signed.ledger.root(),
            confirmed: confirmed.len() as u64,
            first: signed.first_round,
            closed,
            later_records: listed.iter().filter(|round| **round >= closed).count() as u64,
        }
    }
}

impl ArchivedSpan {
    /// The name of its author: a founder's, or else the first digits of its key.
    pub fn author_name(&self, genesis: &Genesis) -> String {
        seat_name(genesis, self.seat, &self.id.author)
    }

    /// Checks that the span's snapshot, if the chain names it, and any frozen weights are genuine.
    pub(super) fn check_snapshot(&self, genesis: &Genesis, history: &History) -> Result<(), Error> {
        let is_initial =
            self.snapshot == Some(0) || self.snapshot_blob == Some(SnapshotRef::initial_blob());
        let initial = genesis.federation.initial_weights.filter(|_| is_initial);
        if let Some(id) = initial.or(genesis.frozen_weights()) {
            check_bundle(history, id)?;
        }
        match self.snapshot.zip(self.snapshot_blob) {
            Some((snapshot, blob)) => check_file(&history.snapshot_path(snapshot), blob),
            None => Ok(()),
        }
    }
}

/// A third party's tar file can contain a FIFO, which would block its reader for good.
pub fn check_regular_files(history: &Path) -> Result<(), Error> {
    // The files of a bundle are the deepest. A running node may remove any entry meanwhile.
    for entry in WalkDir::new(history).follow_links(true).max_depth(3).into_iter().flatten() {
        if !entry.file_type().is_file() && !entry.file_type().is_dir() {
            let reason = format!("{} is not a regular file; remove it", entry.path().display());
            return Err(Error::invalid("the archive", reason));
        }
    }
    Ok(())
}

/// The rounds that are absent, below `end` or below one that is present.
fn gaps(present: &BTreeSet<u64>, end: u64) -> Vec<Range<u64>> {
    let starts = std::iter::once(0).chain(present.iter().map(|n| n.saturating_add(1)));
    let ends = present.iter().copied().chain([end]);
    starts.zip(ends).map(|(start, end)| start..end).filter(|gap| !gap.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_include_a_withheld_end() {
        assert_eq!(gaps(&[2, 3, 5].into(), 8), [0..2, 4..5, 6..8]);
        assert!(gaps(&[0, 1].into(), 0).is_empty());
    }
}
