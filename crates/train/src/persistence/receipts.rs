//! `receipts.jsonl`, the receipt log: what a run claims to have computed. Anyone can replay part of
//! it and compare (`run_audit`).
//!
//! The first line describes the job and the starting state. Each further line is the receipt of a
//! *segment*: some steps, and the state at their end. Its `chain` field hashes the line and the
//! previous `chain`, so the last one commits to the whole file.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::files::{self, AppendFile};
use neuroshard_base::format::{self, Evidence};
use neuroshard_base::json_lines::JsonLines;
use neuroshard_base::metrics::StepLog;
use neuroshard_collective::agree;
use neuroshard_formats::checkpoint::StateRoots;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::observer::{Observer, TrainEvent};
use crate::settings::identity::{arithmetic_of, hash_settings};
use crate::{Disclosure, Error, Plan, RunSetup, Trainer};

/// The first line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentReceiptHead {
    /// `neuroshard receipts`.
    pub format: String,
    /// Version of the file: 1.
    pub version: u32,
    /// Version of docs/internals/arithmetic.md.
    pub arithmetic: u32,
    /// Steps done before the first segment.
    pub step: u64,
    /// The state then.
    pub state: StateRoots,
    /// Hash of the plan.
    pub plan_hash: Hash,
    /// What the plan hash covers, by key.
    pub plan: BTreeMap<String, String>,
    /// Hash of the step, the state and the plan.
    pub chain: Hash,
}

/// The receipt of a segment: the steps since the previous line.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentReceipt {
    /// Steps done at its end.
    pub step: u64,
    /// Tokens trained on until then.
    pub tokens: u64,
    /// Mean loss of its last step, in nats per token.
    pub loss: f64,
    /// The state at its end.
    pub state: StateRoots,
    /// Hash of these fields and of the previous line's `chain`.
    pub chain: Hash,
}

/// The receipt log of a run. Its readers verify its hash links.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentReceiptLog {
    /// The job and its beginning.
    pub head: SegmentReceiptHead,
    /// In the order of their steps.
    pub segments: Vec<SegmentReceipt>,
}

/// The lines of a file before the first damaged one.
struct IntactLines {
    log: SegmentReceiptLog,
    size_bytes: u64,
    /// What is wrong with that one.
    damage: Option<Error>,
}

/// The value of the `format` field.
const FORMAT: &str = "neuroshard receipts";
/// The version that is written.
const VERSION: u32 = 1;
const HEAD: Evidence<SegmentReceiptHead> =
    Evidence(&[(VERSION as u64, |bytes| serde_json::from_slice(bytes))]);

impl SegmentReceiptHead {
    /// The head of receipts for the settings `plan`, which begin after `step` steps with `state`.
    pub fn new(plan: &BTreeMap<String, String>, step: u64, state: StateRoots) -> Self {
        let plan_hash = hash_settings(plan);
        let mut head = Self {
            format: FORMAT.to_owned(),
            version: VERSION,
            arithmetic: arithmetic_of(plan),
            step,
            state,
            plan_hash,
            plan: plan.clone(),
            chain: plan_hash,
        };
        head.chain = head.expected_chain();
        head
    }

    /// The value of [`Self::chain`] that matches the other fields.
    pub fn expected_chain(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::SegmentReceipt);
        hasher.update(&self.arithmetic.to_le_bytes()).update(&self.step.to_le_bytes());
        hasher.update(self.state.root().as_bytes()).update(self.plan_hash.as_bytes());
        hasher.finish()
    }
}

impl SegmentReceipt {
    /// This receipt, linked to the hash `previous`.
    pub fn chained(mut self, previous: Hash) -> Self {
        let mut hasher = Hasher::new(Domain::SegmentReceipt);
        hasher.update(previous.as_bytes());
        hasher.update(&self.step.to_le_bytes()).update(&self.tokens.to_le_bytes());
        hasher.update(&self.loss.to_bits().to_le_bytes());
        hasher.update(self.state.root().as_bytes());
        self.chain = hasher.finish();
        self
    }
}

impl SegmentReceiptLog {
    /// Reads the file at `path`, and checks everything that needs no replay.
    pub fn read(path: &Path) -> Result<Self, Error> {
        Self::read_until(path, u64::MAX)
    }

    /// Like [`Self::read`], without the segments that end after `step`.
    pub(crate) fn read_until(path: &Path, step: u64) -> Result<Self, Error> {
        let IntactLines { log, damage, .. } = Self::read_intact(path, step)?;
        damage.map_or(Ok(log), Err)
    }

    /// Like [`Self::read_until`], but a damaged segment only ends what is read.
    fn read_intact(path: &Path, step: u64) -> Result<IntactLines, Error> {
        let mut reader = JsonLines::open(path, 0).map_err(Error::file("open", path))?;
        let wrong = |line, why: String| Error::Receipts { path: path.to_owned(), line, why };
        let head: serde_json::Value = read_line(&mut reader, path, 1)?
            .ok_or_else(|| wrong(1, "it is missing; the run has written no receipts".into()))?;
        if let Some(format) = head["format"].as_str().filter(|format| *format != FORMAT) {
            return Err(wrong(1, format!("format is {format:?}, not {FORMAT:?}")));
        }
        let head = HEAD.parse(head.to_string().as_bytes()).map_err(|error| match error {
            format::Error::Version(versions) => Error::Version { path: path.to_owned(), versions },
            format::Error::Damaged(why) => wrong(1, format!("not a segment receipt: {why}")),
        })?;
        let mut log = Self { head, segments: Vec::new() };
        let mut ends = vec![reader.offset()];
        let mut damage = None;
        while log.last_step() < step {
            match read_line::<SegmentReceipt>(&mut reader, path, log.segments.len() + 2) {
                Ok(Some(segment)) if segment.step <= step => log.segments.push(segment),
                Err(error @ Error::File { .. }) => return Err(error),
                ended => {
                    damage = ended.err();
                    break;
                }
            }
            ends.push(reader.offset());
        }
        match log.find_break() {
            Some((1, why)) => return Err(wrong(1, why.into())),
            Some((line, why)) => {
                log.segments.truncate(line - 2);
                damage = Some(wrong(line, why.into()));
            }
            None => {}
        }
        Ok(IntactLines { size_bytes: ends[log.segments.len()], log, damage })
    }

    /// The steps done at the end of the last segment.
    pub fn last_step(&self) -> u64 {
        self.before(self.segments.len()).0
    }

    /// The first line that does not follow from those before it, counted from 1, and why.
    pub(crate) fn find_break(&self) -> Option<(usize, &'static str)> {
        let head = &self.head;
        if head.plan_hash != hash_settings(&head.plan) {
            return Some((1, "the plan's hash differs from its text"));
        }
        if head.arithmetic != arithmetic_of(&head.plan) {
            return Some((1, BROKEN));
        }
        if head.format != FORMAT || head.version != VERSION || head.chain != head.expected_chain() {
            return Some((1, BROKEN));
        }
        let mut last = (head.step, 0, head.chain);
        for (line, segment) in (2..).zip(&self.segments) {
            if segment.step <= last.0 || segment.tokens <= last.1 {
                return Some((line, "its steps do not follow the previous line's"));
            }
            if segment.chain != segment.chained(last.2).chain {
                return Some((line, BROKEN));
            }
            last = (segment.step, segment.tokens, segment.chain);
        }
        None
    }

    /// The last hash of the log, which commits to the whole file.
    pub fn chain(&self) -> Hash {
        self.segments.last().map_or(self.head.chain, |segment| segment.chain)
    }

    /// The steps done, and the state, before segment `i`.
    pub fn before(&self, i: usize) -> (u64, StateRoots) {
        match i.checked_sub(1).and_then(|i| self.segments.get(i)) {
            Some(segment) => (segment.step, segment.state),
            None => (self.head.step, self.head.state),
        }
    }
}

/// Reads a line. `None` at the end of the file.
fn read_line<T: DeserializeOwned>(
    reader: &mut JsonLines,
    path: &Path,
    line: usize,
) -> Result<Option<T>, Error> {
    let why = match reader.read() {
        Ok(Some(Ok(receipt))) => return Ok(Some(receipt)),
        Ok(None) if !reader.is_torn() => return Ok(None),
        Ok(None) => "the file was truncated".to_owned(),
        Ok(Some(Err(error))) => error.to_string(),
        Err(error) => return Err(Error::file("read", path)(error)),
    };
    let why = format!("not a segment receipt: {why}");
    Err(Error::Receipts { path: path.to_owned(), line, why })
}

/// Appends the receipts of a run. Rank 0 has the file; hashing a state needs all ranks.
#[derive(Debug)]
pub(crate) struct SegmentReceiptWriter {
    log: Option<StepLog>,
    chain: Hash,
    /// Steps up to the last line.
    written: u64,
}

impl SegmentReceiptWriter {
    /// Continues the file of the run. `None` if the run is private: nobody could replay it without
    /// its noise, and its losses have none. Collective.
    pub fn open(
        setup: &RunSetup<'_>,
        trainer: &Trainer,
        observer: &mut dyn Observer,
    ) -> Result<Option<Self>, Error> {
        let plan = setup.plan;
        let world = setup.mesh.world().as_ref();
        if !plan.privacy.may_depend_on_text(Disclosure::Provenance) {
            return Ok(None);
        }
        let path = setup.dir.receipts();
        let done = trainer.steps_done();
        let state = trainer.state_roots()?;
        let open = || files::retry(&path, || continue_file(&path, plan, done, state));
        let opened = agree(world, setup.mesh.is_rank_zero().then(open).transpose())?;
        let (log, last) = opened.map_or((None, None), |(log, last)| (Some(log), last));
        let (written, chain) = last.unwrap_or((done, plan.hash));
        let mut shared = [written, u64::from(log.is_some() && last.is_none())];
        world.broadcast(0, bytemuck::cast_slice_mut(&mut shared))?;
        let [written, is_new] = shared;
        let mut writer = Self { log, chain, written };
        if is_new == 1 {
            if done > plan.parent.map_or(0, |parent| parent.step) {
                let why = format!(
                    "{}: the receipts begin here; nobody can check that steps 1 to {done} were \
                     computed",
                    path.display()
                );
                observer.observe(&TrainEvent::Warning(&why));
            }
            let head = SegmentReceiptHead::new(&plan.hashed_settings, done, state);
            writer.append(&head, head.chain);
        }
        Ok(Some(writer))
    }

    /// Appends the segment that ends with the last step of `trainer`, with mean loss `loss`, unless
    /// it is already logged. Collective.
    pub fn add(&mut self, trainer: &Trainer, loss: f64) -> Result<(), Error> {
        if self.written == trainer.steps_done() {
            return Ok(());
        }
        let step = trainer.steps_done();
        let state = trainer.state_roots()?;
        self.written = step;
        let tokens = trainer.plan().tokens(step);
        let segment = SegmentReceipt { step, tokens, loss, state, chain: self.chain };
        let segment = segment.chained(self.chain);
        self.append(&segment, segment.chain);
        Ok(())
    }

    /// Flushes every line to disk.
    pub fn sync(&mut self) -> Result<(), Error> {
        let Some(log) = &mut self.log else { return Ok(()) };
        log.sync().map_err(Error::file("write", log.path()))
    }

    fn append(&mut self, line: &impl Serialize, chain: Hash) {
        self.chain = chain;
        if let Some(log) = &mut self.log {
            log.append(line);
        }
    }
}

/// Opens the log of a run that has done `done` steps and has this state. Returns the step and hash
/// of its last line, if there is one.
///
/// A stopped run has ended a segment early. That line is dropped, so that the file ends up the same
/// as without the interruption.
fn continue_file(
    path: &Path,
    plan: &Plan,
    done: u64,
    state: StateRoots,
) -> Result<(StepLog, Option<(u64, Hash)>), Error> {
    files::reject_link(path).map_err(Error::file("open", path))?;
    let first = check_file(path, plan, done, state).map_err(|error| match error {
        Error::Receipts { path, line, why } => {
            Error::Receipts { path, line, why: format!("{why}. {RESTORE}") }
        }
        other => other,
    })?;
    let is_regular = done == plan.train.steps || done.is_multiple_of(plan.train.segment_steps());
    let kept = if is_regular || first >= done { done } else { done - 1 };
    let log = StepLog::resume(path, kept).map_err(Error::file("open", path))?;
    let receipts = log.resumed_step().map(|_| SegmentReceiptLog::read(path)).transpose()?;
    Ok((log, receipts.map(|receipts| (receipts.last_step(), receipts.chain()))))
}

/// Checks that the file leads to the checkpoint with `state`, before anything is removed from it.
/// Only damage after that checkpoint can be repaired, since those steps are computed again. Returns
/// the step at which the receipts begin.
fn check_file(path: &Path, plan: &Plan, done: u64, state: StateRoots) -> Result<u64, Error> {
    let is_start = done == plan.parent.map_or(0, |parent| parent.step);
    let IntactLines { log, size_bytes, damage } = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(done),
        _ => match SegmentReceiptLog::read_intact(path, u64::MAX) {
            // No step has a receipt yet, so the first line is all that is lost.
            Err(Error::Receipts { .. }) if is_start => {
                match path.metadata().is_ok_and(|file| file.len() == 0) {
                    true => files::remove_file(path)?,
                    false => drop(files::set_aside(path)?),
                }
                return Ok(done);
            }
            read => read?,
        },
    };
    let until_done = log.segments.partition_point(|segment| segment.step <= done);
    let (step, claimed) = log.before(until_done);
    if step <= done && log.head.plan_hash != plan.hash || step == done && claimed != state {
        let why = "it belongs to another run, not the checkpoint's".into();
        return Err(Error::Receipts { path: path.to_owned(), line: until_done + 1, why });
    }
    let due =
        if done == plan.train.steps { done } else { done - done % plan.train.segment_steps() };
    let last = log.last_step();
    match damage {
        Some(error) if last < due => return Err(error),
        Some(_) => {
            files::copy_aside(path)?;
            AppendFile::open(path, size_bytes).map_err(Error::file("open", path))?;
        }
        // Another train.checkpoint_every explains this too.
        None if last < due => tracing::warn!(
            "{} has no receipt after step {last}; the next one covers those steps too",
            path.display()
        ),
        None => {}
    }
    Ok(log.head.step)
}

const RESTORE: &str =
    "Restore the file from a backup; or move it away, and new receipts begin here";
const BROKEN: &str = "its hash does not match the lines up to it; the file was changed";
