//! `receipts.jsonl`, the receipt log: what a run claims to have computed. Anyone can replay part of
//! it and compare (`run_audit`).
//!
//! The first line describes the job and the starting state. Each further line is the receipt of a
//! *segment*: some steps, and the state at their end. Its `chain` field hashes the line and the
//! previous `chain`, so the last one commits to the whole file.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_base::files;
use neuroshard_base::json_lines::JsonLines;
use neuroshard_base::metrics::StepLog;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{ARITHMETIC, StateRoots};
use crate::collective::agree;
use crate::train::observer::{Observer, TrainEvent};
use crate::train::settings::identity::hash_settings;
use crate::train::{Error, Plan, RunSetup, Trainer};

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

/// The value of the `format` field.
const FORMAT: &str = "neuroshard receipts";
/// The version that is written.
const VERSION: u32 = 1;

impl SegmentReceiptHead {
    /// The head of receipts for the settings `plan`, which begin after `step` steps with `state`.
    pub fn new(plan: &BTreeMap<String, String>, step: u64, state: StateRoots) -> Self {
        let plan_hash = hash_settings(plan);
        let mut head = Self {
            format: FORMAT.to_owned(),
            version: VERSION,
            arithmetic: ARITHMETIC,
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
        let mut reader = JsonLines::open(path, 0).map_err(Error::file("open", path))?;
        let wrong = |line, why: String| Error::Receipts { path: path.to_owned(), line, why };
        let head: SegmentReceiptHead = read_line(&mut reader, path, 1)?
            .ok_or_else(|| wrong(1, "it is missing; the run has written no receipts".into()))?;
        if head.format != FORMAT {
            return Err(wrong(1, format!("format is {:?}, not {FORMAT:?}", head.format)));
        }
        OtherVersion::check(head.version, VERSION)
            .and(OtherVersion::check(head.arithmetic, ARITHMETIC))
            .map_err(|versions| Error::Version { path: path.to_owned(), versions })?;
        let mut log = Self { head, segments: Vec::new() };
        while log.before(log.segments.len()).0 < step
            && let Some(segment) =
                read_line::<SegmentReceipt>(&mut reader, path, log.segments.len() + 2)?
            && segment.step <= step
        {
            log.segments.push(segment);
        }
        match log.find_break() {
            Some((line, why)) => Err(wrong(line, why.into())),
            None => Ok(log),
        }
    }

    /// The first line that does not follow from those before it, counted from 1, and why.
    pub(crate) fn find_break(&self) -> Option<(usize, &'static str)> {
        let head = &self.head;
        if head.plan_hash != hash_settings(&head.plan) {
            return Some((1, "the plan's hash differs from its text"));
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
        Err(error) => error.to_string(),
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
        if plan.privacy.is_on() {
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
                    "the receipts begin here; nobody can check that steps 1 to {done} were computed"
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
    let open = |step| StepLog::resume(path, step).map_err(Error::file("open", path));
    let read = || match path.metadata().map_err(Error::file("open", path))?.len() {
        0 => Ok(None),
        _ => SegmentReceiptLog::read(path).map(Some),
    };
    drop(open(done)?);
    let mut first = 0;
    if let Some(receipts) = read()? {
        first = receipts.head.step;
        let line = receipts.segments.len() + 1;
        let (step, claimed) = receipts.before(receipts.segments.len());
        if receipts.head.plan_hash != plan.hash || step == done && claimed != state {
            let why = "it belongs to another run, not the checkpoint's; move the file away, and \
                       new receipts begin here"
                .into();
            return Err(Error::Receipts { path: path.to_owned(), line, why });
        }
    }
    let is_regular = done == plan.train.steps || done.is_multiple_of(plan.train.segment_steps());
    let log = open(if is_regular { done } else { first.max(done - 1) })?;
    let last =
        read()?.map(|receipts| (receipts.before(receipts.segments.len()).0, receipts.chain()));
    Ok((log, last))
}

const BROKEN: &str = "its hash does not match the lines up to it; the file was changed";
