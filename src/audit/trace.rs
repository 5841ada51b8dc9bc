//! Trace files: a hash of every operation's results over some steps. Two machines that disagree on
//! a state use them to find the first operation that differs.
//!
//! The first line describes the job. Each further line is one operation.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Error, TracedCall};
use crate::crypto::{Domain, Hash, Hasher};
use crate::files;
use crate::metrics::{StepLog, read_json_line};
use crate::parallel::Zero;
use crate::train::Plan;

/// The header of a trace. Traces of the same job are comparable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceHead {
    /// `neuroshard trace`.
    format: String,
    version: u32,
    /// Hash of the plan.
    plan_hash: Hash,
    /// Sequences per micro-batch. This and the next two determine the list of operations.
    micro_batch_sequences: usize,
    recompute: bool,
    zero: Zero,
    /// Steps done before the first operation.
    pub from: u64,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TraceLine {
    /// The optimizer step, from 1.
    pub step: u64,
    /// Number of the operation in the step, from 0.
    pub call: usize,
    /// Its name.
    pub operation: String,
    /// The hash of each result.
    pub results: Vec<Hash>,
}

/// Reads the operations of a trace file in order.
#[derive(Debug)]
pub struct TraceReader {
    path: PathBuf,
    file: BufReader<File>,
    /// Hash of the whole file.
    pub(super) hash: Hash,
    /// Steps done before the first operation.
    pub(super) from: u64,
}

/// The first operation that differs from another machine's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TraceDifference {
    /// The optimizer step, from 1.
    pub step: u64,
    /// Number of the operation in the step, from 0.
    pub call: usize,
    /// The operation here.
    pub operation: String,
    /// The operation there. `None` if its step has fewer.
    pub other: Option<String>,
}

/// A trace that is written, or compared with.
#[derive(Debug)]
pub enum TraceFile {
    /// Each step is appended.
    Written(StepLog),
    /// Each step is compared with the next lines.
    Compared(TraceReader),
}

const FORMAT: &str = "neuroshard trace";
const VERSION: u32 = 3;
/// A line has some hundred bytes.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// The first line of evidence has a hundred bytes for each result.
pub(super) const MAX_HEAD_BYTES: u64 = 64 << 20;

impl TraceHead {
    /// The header for a trace of `plan` that starts after `from` steps.
    pub fn new(plan: &Plan, from: u64) -> Self {
        Self {
            format: FORMAT.to_owned(),
            version: VERSION,
            plan_hash: plan.hash,
            micro_batch_sequences: plan.train.micro_batch_sequences,
            recompute: plan.recompute,
            zero: plan.parallel.zero,
            from,
        }
    }

    /// Why a trace with this header is not comparable with `mine`.
    fn difference(&self, mine: &Self) -> Option<String> {
        if (&self.format, self.version) != (&mine.format, mine.version) {
            return Some("it is not a trace of this version of neuroshard".to_owned());
        }
        if self.plan_hash != mine.plan_hash {
            return Some("it belongs to another job".to_owned());
        }
        if self.from != mine.from {
            let (theirs, mine) = (self.from, mine.from);
            return Some(format!(
                "it starts after step {theirs}, not {mine}; both machines need the same --step and \
                 the same checkpoints"
            ));
        }
        let settings = |head: &Self| {
            [
                ("train.micro_batch_sequences", head.micro_batch_sequences.to_string()),
                ("model.recompute", head.recompute.to_string()),
                ("parallel.zero", u8::from(head.zero).to_string()),
            ]
        };
        let mut both = settings(self).into_iter().zip(settings(mine));
        let ((key, value), _) = both.find(|(theirs, mine)| theirs != mine)?;
        Some(format!("it was computed with --set {key}={value}; pass the same"))
    }
}

impl TraceReader {
    /// Opens another machine's trace, which must cover the same steps.
    pub fn open(path: &Path, head: &TraceHead) -> Result<Self, Error> {
        let cannot = || files::Error::new("read", path);
        let mut file = BufReader::new(File::open(path).map_err(cannot())?);
        let theirs: Option<TraceHead> =
            read_json_line(&mut file, MAX_LINE_BYTES).map_err(cannot())?;
        let why =
            theirs.map_or_else(|| Some("it is empty".into()), |theirs| theirs.difference(head));
        if let Some(why) = why {
            return Err(Error::UnusableFile(path.to_owned(), why));
        }
        let hash = hash_file(path).map_err(cannot())?;
        Ok(Self { path: path.to_owned(), file, hash, from: head.from })
    }

    /// The next operation, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<TraceLine>, Error> {
        let line = read_json_line(&mut self.file, MAX_LINE_BYTES);
        Ok(line.map_err(files::Error::new("read", &self.path))?)
    }
}

impl TraceFile {
    /// Creates a trace file. It replaces an older trace, but no other file.
    pub fn create(path: &Path, head: &TraceHead) -> Result<Self, Error> {
        remove_old::<TraceHead>(path, "a trace")?;
        let mut file = StepLog::create(path).map_err(files::Error::new("write", path))?;
        file.append(head).map_err(files::Error::new("write", path))?;
        Ok(Self::Written(file))
    }

    /// Writes or compares the operations of `step`.
    pub fn add(
        &mut self,
        step: u64,
        calls: &[TracedCall],
    ) -> Result<Option<TraceDifference>, Error> {
        let lines = calls.iter().enumerate().map(|(call, traced)| TraceLine {
            step,
            call,
            operation: traced.operation.to_owned(),
            results: traced.results.clone(),
        });
        match self {
            Self::Written(file) => {
                for line in lines {
                    file.append(&line).map_err(files::Error::new("write", file.path()))?;
                }
            }
            Self::Compared(reader) => {
                for mine in lines {
                    let Some(theirs) = reader.next()? else {
                        return Err(Error::TraceEnds(reader.path.clone(), step, mine.call));
                    };
                    if theirs != mine {
                        let other = (theirs.step == step).then_some(theirs.operation);
                        let TraceLine { call, operation, .. } = mine;
                        return Ok(Some(TraceDifference { step, call, operation, other }));
                    }
                }
            }
        }
        Ok(None)
    }
}

/// Removes an older file at `path` whose first line is a `T`. Any other file is rejected as not
/// being a `what`.
pub(super) fn remove_old<T: DeserializeOwned>(
    path: &Path,
    what: &'static str,
) -> Result<(), Error> {
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
    let read = |file| read_json_line::<T>(&mut BufReader::new(file), MAX_HEAD_BYTES);
    let is_own = found.is_file() && matches!(File::open(path).and_then(read), Ok(Some(_)));
    if !is_own {
        return Err(Error::Occupied(path.to_owned(), what));
    }
    Ok(fs::remove_file(path).map_err(files::Error::new("remove", path))?)
}

fn hash_file(path: &Path) -> io::Result<Hash> {
    let (mut file, mut hasher) = (File::open(path)?, Hasher::new(Domain::Bench));
    let mut part = vec![0; 1 << 20];
    loop {
        match file.read(&mut part)? {
            0 => return Ok(hasher.finish()),
            read => _ = hasher.update_rayon(&part[..read]),
        }
    }
}
