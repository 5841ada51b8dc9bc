//! Reads the receipts of a run, and chooses the segments to replay and the state to start from.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;

use super::Error;
use crate::{Parent, SegmentReceiptLog};

/// Which segments of a run an audit replays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Segments {
    /// A random one among those that are less than a checkpoint interval past a checkpoint.
    Random,
    /// The one that contains this step, from the nearest checkpoint before it.
    Step(u64),
    /// All of them, from the earliest state that is still available.
    #[default]
    All,
}

/// The segments `start.segment..=last`, chosen for replay.
#[derive(Clone, Debug)]
pub struct ChosenSegments {
    pub start: ReplayStart,
    pub last: usize,
    /// The number of segments that `last` was sampled from, if it is random.
    pub candidates: Option<usize>,
}

/// A state from which segments can be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayStart {
    /// The first segment to replay.
    pub segment: usize,
    /// The checkpoint, or `None` for the initial weights, which follow from the seed.
    pub checkpoint: Option<PathBuf>,
}

impl Segments {
    /// Chooses among the segments of `receipts`, of a run with the settings `train`.
    pub fn choose(
        self,
        receipts: &SegmentReceiptLog,
        checkpoints: &Path,
        train: &crate::Config,
        random: u64,
    ) -> Result<ChosenSegments, Error> {
        let mut starts = ReplayStart::of_segments(receipts, checkpoints)?;
        let count = starts.len();
        let steps_before = |segment| receipts.before(segment).0;
        if let Self::Step(step) = self {
            let last = receipts.segments.iter().position(|segment| step <= segment.step);
            let outside = Error::StepNotCovered(step, receipts.head.step + 1, steps_before(count));
            let last = last.filter(|_| step > receipts.head.step).ok_or(outside)?;
            let start = starts.swap_remove(last).ok_or(Error::NoStartState)?;
            return Ok(ChosenSegments { start, last, candidates: None });
        }
        let reach = match train.checkpoint_every {
            0 => u64::MAX,
            steps => steps,
        };
        let near = |(last, start): (usize, Option<ReplayStart>)| {
            let start = start.filter(|at| steps_before(last) - steps_before(at.segment) < reach)?;
            Some(ChosenSegments { start, last, candidates: None })
        };
        let mut all: Vec<_> = starts.into_iter().enumerate().filter_map(near).collect();
        match (self, all.len()) {
            (_, 0) => Err(Error::NoStartState),
            (Self::All, _) => Ok(ChosenSegments { last: count - 1, ..all.swap_remove(0) }),
            (_, candidates) => {
                let chosen = all.swap_remove((random % candidates as u64) as usize);
                Ok(ChosenSegments { candidates: Some(candidates), ..chosen })
            }
        }
    }
}

impl ReplayStart {
    /// For each segment, the nearest earlier state whose hash is in the receipts: a checkpoint in
    /// the directory `checkpoints`, or the initial weights. `None` if no such state is left.
    pub fn of_segments(
        receipts: &SegmentReceiptLog,
        checkpoints: &Path,
    ) -> Result<Vec<Option<Self>>, crate::Error> {
        let steps =
            if checkpoints.is_dir() { checkpoint::list_steps(checkpoints)? } else { Vec::new() };
        let head = &receipts.head;
        let is_beginning = head.step == 0 && Parent::from_settings(&head.plan).is_none();
        let mut nearest = is_beginning.then_some(Self { segment: 0, checkpoint: None });
        let start = |segment| {
            let (step, _) = receipts.before(segment);
            if steps.contains(&step) {
                let checkpoint = Some(checkpoint::path_for_step(checkpoints, step));
                nearest = Some(Self { segment, checkpoint });
            }
            nearest.clone()
        };
        Ok((0..receipts.segments.len()).map(start).collect())
    }
}

/// The receipt log of the run directory `path`, or `path` itself if it is a file.
pub fn segment_receipts_file(path: &Path) -> PathBuf {
    if path.is_dir() { RunDir::new(path).receipts() } else { path.to_owned() }
}

/// Reads the receipts of a run. Their last hash must be `published`, if that is given.
pub fn read_segment_receipts(
    run: &Path,
    published: Option<Hash>,
) -> Result<SegmentReceiptLog, Error> {
    let path = segment_receipts_file(run);
    if !neuroshard_base::files::exists(&path) {
        return Err(Error::NoReceipts(path));
    }
    let receipts = SegmentReceiptLog::read(&path)?;
    if published.is_some_and(|published| published != receipts.chain()) {
        return Err(Error::NotPublished(path, receipts.chain()));
    }
    Ok(receipts)
}
