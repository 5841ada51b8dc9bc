//! Verifies checkpoints, and compares those of a run with its receipts.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files::{ScratchDir, Storage};
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_page::count;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{
    Error, checkpoints_directory, command_line, newest_checkpoint, read_stored_config,
    restore_stories,
};
use neuroshard_train::run_audit::Mismatch;
use neuroshard_train::{BaseModel, SegmentReceiptLog, saved_dims};

use super::VerifyOutcome::{Inconclusive, Invalid, NotCovered, Verified};
use super::{Verification, VerifyOutcome};
use crate::claimed_job::{ClaimedJob, steps_before_receipts};

pub(super) fn verify_checkpoint(
    path: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    if let Some(run) = path
        .parent()
        .filter(|run| !run.as_os_str().is_empty() && RunDir::new(run).lora_base() == path)
    {
        let verify = command_line(["verify", &run.to_string_lossy()]);
        found.add(Inconclusive, format!("an adapter's base is checked with its run: {verify}"));
        return Ok(());
    }
    let Some(saved) = read_whole(path, found) else { return Ok(()) };
    let state = saved.manifest().state_hash;
    found.add_fact("state_hash", state);
    found.add(Verified, format!("{}: every byte matches its hash", path.display()));
    verify_base_model(&saved, found);
    match trusted {
        Some(trusted) if trusted == state => found.add(Verified, "it has the trusted state hash"),
        Some(trusted) => found.add(Invalid, format!("its state hash is not {trusted}")),
        None => found.add(
            NotCovered,
            format!("who made it; compare its state hash with {} HASH", named("trust")),
        ),
    }
    found.add(NotCovered, OUTSIDE_OF_STATE);
    Ok(())
}

pub(super) fn verify_receipt_log(
    path: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    if let Some(receipts) = read_receipts(path, None, None, found) {
        found.add_fact("chain", receipts.chain());
        compare_chain(&receipts, trusted, found);
        found.add(NotCovered, "the checkpoints; name the run's directory to include them");
    }
    Ok(())
}

pub(super) fn verify_run(
    dir: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    let run = RunDir::new(dir);
    let checkpoints = checkpoints_directory(dir)?;
    // A running run writes a receipt before the checkpoint of its step, so list those first.
    let steps = checkpoint::list_steps(&checkpoints)?;
    let has_receipts = run.receipts().exists();
    let config = usable_config(&run)?;
    let parent = config.as_ref().and_then(|config| config.run.parent.as_deref());
    let due = config.as_ref().zip(steps.last().copied());
    let receipts = has_receipts.then(|| read_receipts(&run.receipts(), parent, due, found));
    let receipts = receipts.flatten();
    let is_chain_trusted = receipts.as_ref().is_some_and(|it| Some(it.chain()) == trusted);
    let dataset = receipts.as_ref().and(config.as_ref()).and_then(open_dataset);
    let job = receipts.as_ref().map(|receipts| ClaimedJob::new(receipts, dataset.as_ref()));
    let mut newest = None;
    for &step in steps.iter().rev() {
        let path = checkpoint::path_for_step(&checkpoints, step);
        let Some(saved) = read_whole(&path, found) else { continue };
        let (outcome, text) = match receipts.as_ref().zip(job.as_ref()) {
            Some((receipts, job)) => compare_checkpoint(&saved, step, receipts, job, &run)?,
            None => (Verified, "every byte matches its hash".to_owned()),
        };
        // The newest intact one is the model that is used, so the trusted hash must cover it.
        let is_required = is_chain_trusted && newest.is_none();
        let outcome = if outcome == NotCovered && is_required { Inconclusive } else { outcome };
        found.add(outcome, format!("{}: {text}", path.display()));
        newest.get_or_insert(saved);
    }
    match &newest {
        Some(saved) => {
            found.add_fact("state_hash", saved.manifest().state_hash);
            verify_base_model(saved, found);
            // Receipts that end in a trusted state may still be forged.
            let parts = match job.filter(|_| trusted != Some(saved.manifest().state_hash)) {
                Some(job) => job.unchecked_parts(),
                None => vec![OUTSIDE_OF_STATE.to_owned()],
            };
            parts.into_iter().for_each(|part| found.add(NotCovered, part));
        }
        None if steps.is_empty() => found.add(Inconclusive, "the run has no checkpoint yet"),
        None => {}
    }
    if let Some(receipts) = &receipts {
        found.add_fact("chain", receipts.chain());
    }
    let state = newest.map(|saved| saved.manifest().state_hash);
    compare_trusted(state, receipts.as_ref(), trusted, found);
    let audit = command_line(["audit", &dir.to_string_lossy()]);
    match has_receipts {
        true => found.add(NotCovered, format!("that training leads to these states: {audit}")),
        false => found.add(NotCovered, "how it was trained: the run has no receipts to replay"),
    }
    Ok(())
}

/// Compares the `trusted` hash with the `state` of the newest checkpoint, or else with the chain.
fn compare_trusted(
    state: Option<Hash>,
    receipts: Option<&SegmentReceiptLog>,
    trusted: Option<Hash>,
    found: &mut Verification,
) {
    match (trusted, receipts) {
        (Some(_), _) if trusted == state => {
            found.add(Verified, "the newest checkpoint has the trusted state hash");
        }
        (_, Some(receipts)) => compare_chain(receipts, trusted, found),
        (Some(trusted), None) => found.add(Invalid, format!("its state hash is not {trusted}")),
        (None, None) => {}
    }
}

fn open_dataset(config: &RunConfig) -> Option<Dataset> {
    let RunConfig { mut data, model, train, .. } = config.clone();
    // A verification leaves no files behind.
    let scratch = ScratchDir::create();
    if let Ok(scratch) = &scratch {
        restore_stories(&mut data, &model, &train, &scratch.path().join("run")).ok()?;
    }
    Dataset::open(&data).ok()
}

/// Hashes every byte of a checkpoint. Returns `None` if it is not intact.
fn read_whole(path: &Path, found: &mut Verification) -> Option<SavedCheckpoint> {
    let alone = collective::single_rank();
    let read = SavedCheckpoint::open(path).and_then(|it| it.verify(alone.as_ref()).map(|_| it));
    match read {
        Ok(saved) => return Some(saved),
        Err(_) if matches!(path.try_exists(), Ok(false)) => {
            found.add(NotCovered, format!("{}: removed in the meantime", path.display()));
        }
        Err(error @ checkpoint::Error::Version { .. }) => {
            found.add_failure(Inconclusive, format!("{}: another format", path.display()), error);
        }
        Err(error) => found.add_damage(path, error),
    }
    None
}

/// Verifies the frozen weights of `adapter`, if it is a LoRA adapter.
fn verify_base_model(adapter: &SavedCheckpoint, found: &mut Verification) {
    let Ok(dims) = saved_dims(adapter) else { return };
    let path = BaseModel::path_for(adapter.path());
    let base = BaseModel::open(&Storage::Shared, &path, &dims);
    match base.and_then(|base| base.map(|base| base.verify()).transpose()) {
        Ok(Some(())) => {
            found.add(Verified, format!("{}: the adapter's base model", path.display()))
        }
        Ok(None) => {}
        Err(error) => found.add_damage(&path, error),
    }
}

/// The checkpoints and the receipts can be verified without it.
fn usable_config(run: &RunDir) -> Result<Option<RunConfig>, Error> {
    match read_config(run) {
        Err(error) if error.diagnose().is_from_other_release() => Err(error),
        read => Ok(read.ok()),
    }
}

fn read_config(run: &RunDir) -> Result<RunConfig, Error> {
    let newest = newest_checkpoint(run.path())?.map(|(_, manifest)| manifest);
    let mut config = read_stored_config(run, newest.as_ref())?;
    config.find_inputs(run.path());
    Ok(config)
}

/// Whether a run with a checkpoint of `step` must have a receipt after step `last`. One that is
/// training, or was killed, has none for its current segment yet.
fn is_due(config: &RunConfig, step: u64, last: u64) -> bool {
    let every = config.train.segment_steps();
    step > last && (step >= config.train.steps || step / every > last / every)
}

/// `due` has the settings of their run and the step of its newest checkpoint.
fn read_receipts(
    path: &Path,
    parent: Option<&str>,
    due: Option<(&RunConfig, u64)>,
    found: &mut Verification,
) -> Option<SegmentReceiptLog> {
    let read = SegmentReceiptLog::read(path);
    let receipts = read.map_err(|error| found.add_damage(path, error)).ok()?;
    let segments = receipts.segments.len();
    let first = receipts.head.step + 1;
    let last = receipts.before(segments).0;
    let all = receipts.head.plan.get("train.steps").map_or("?", String::as_str);
    let extent = match segments {
        0 => "no segment is complete yet".to_owned(),
        _ => format!("{}, steps {first} to {last} of {all}", count(segments as u64, "segment")),
    };
    match due.is_some_and(|(config, step)| is_due(config, step, last)) {
        true => found.add(NotCovered, format!("{} ends too early: {extent}", path.display())),
        false => found.add(Verified, format!("the receipts are intact: {extent}")),
    }
    if let Some(before) = steps_before_receipts(&receipts, parent) {
        found.add(NotCovered, format!("what came before: {before}"));
    }
    Some(receipts)
}

fn compare_chain(receipts: &SegmentReceiptLog, trusted: Option<Hash>, found: &mut Verification) {
    match trusted {
        Some(trusted) if trusted == receipts.chain() => {
            found.add(Verified, "the receipts end with the trusted hash");
        }
        Some(trusted) => {
            found.add(Invalid, format!("not the published receipts: they do not end in {trusted}"));
        }
        None => found.add(
            NotCovered,
            format!("that this is the published run: pass {} HASH", named("trust")),
        ),
    }
}

/// Compares the intact checkpoint that is named after `step` with the receipt of that step.
fn compare_checkpoint(
    saved: &SavedCheckpoint,
    step: u64,
    receipts: &SegmentReceiptLog,
    job: &ClaimedJob<'_>,
    run: &RunDir,
) -> Result<(VerifyOutcome, String), Error> {
    let parts = job.compare(saved, step);
    if !parts.is_empty() {
        return Ok((Invalid, format!("does NOT match the receipts: {}", Mismatch::list(&parts))));
    } else if job.has_receipt(step) {
        return Ok((Verified, "its state and its settings match the receipts".to_owned()));
    }
    let last = receipts.before(receipts.segments.len()).0;
    if step < last {
        let text = format!("intact, but between two receipts; an audit of step {step} checks it");
        return Ok((NotCovered, text));
    }
    Ok(match is_due(&read_config(run)?, step, last) {
        true => (Invalid, "NOT in the receipts".to_owned()),
        false => (NotCovered, "intact, but later than the last receipt".to_owned()),
    })
}

/// What affects a model's output, and is not in its state hash.
const OUTSIDE_OF_STATE: &str = "the model's settings, tokenizer and chat template, and which base \
                                an adapter has: a state hash covers only the trained tensors";
