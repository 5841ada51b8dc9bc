//! `neuroshard checkpoint show|hash|verify`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::files::Storage;
use neuroshard_train::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_train::train::{BaseModel, Parent, PrivacyStatement, saved_dims};
use neuroshard_train::{checkpoint, collective};
use serde_json::json;

use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};
use crate::job::{checkpoints_of, find_checkpoint};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print a summary of a checkpoint.
    Show {
        /// A checkpoint, or a run directory for its latest complete checkpoint.
        dir: PathBuf,
        /// Print the manifest as JSON, with the shape and hash of every tensor.
        #[arg(long)]
        json: bool,
    },
    /// Hash the training state from the bytes on disk: weights, optimizer moments, data position,
    /// step and RNG state.
    Hash {
        /// A checkpoint, or a run directory for its latest complete checkpoint.
        dir: PathBuf,
    },
    /// Verify every byte of a checkpoint, or of all checkpoints of a run.
    Verify {
        /// A checkpoint or a run directory.
        dir: PathBuf,
    },
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show { dir, json: true } => {
            let saved = find_checkpoint(dir)?;
            out.json(&serde_json::to_value(saved.manifest())?)?;
        }
        Command::Show { dir, json: false } => show(&find_checkpoint(dir)?, out)?,
        Command::Hash { dir } => {
            out.line(find_checkpoint(dir)?.verify(collective::single_rank().as_ref())?)?
        }
        Command::Verify { dir } => verify(dir, out)?,
    }
    Ok(CommandStatus::Done)
}

fn show(saved: &SavedCheckpoint, out: &mut Stdout) -> Result<(), Failure> {
    let manifest = saved.manifest();
    let progress = &manifest.progress;
    let weights: u64 = manifest
        .tensors
        .iter()
        .filter(|t| t.group == TensorGroup::Weights)
        .filter_map(|t| t.size_bytes())
        .map(|bytes| bytes / 4)
        .sum();
    let size_bytes: u64 = manifest.files.iter().map(|f| f.size_bytes).sum();
    out.line(format_args!("checkpoint      {}", saved.path().display()))?;
    out.line(format_args!(
        "format          version {}, arithmetic {}",
        manifest.version, manifest.arithmetic
    ))?;
    out.line(format_args!("step            {}", progress.step))?;
    out.line(format_args!("next sequence   {}", progress.next_sequence))?;
    out.line(format_args!("random numbers  seed {}, step {}", progress.seed, progress.step))?;
    out.line(format_args!(
        "weights         {weights} parameters in {} tensors",
        manifest.tensors.len() / 3
    ))?;
    out.line(format_args!("size            {:.1} MB", size_bytes as f64 / 1e6))?;
    out.line(format_args!("state hash      {}", manifest.state_hash))?;
    out.line(format_args!("plan hash       {}", manifest.plan_hash))?;
    if let Some(parent) = Parent::from_settings(&manifest.plan) {
        let Parent { step, state, plan, .. } = parent;
        out.line(format_args!("began from      step {step}, state {state}, of plan {plan}"))?;
    }
    if let Some(PrivacyStatement { epsilon, delta }) = PrivacyStatement::from_checkpoint(saved)? {
        let epsilon = epsilon.map_or_else(|| "unbounded".to_owned(), |x| format!("{x:.3}"));
        out.line(format_args!("privacy         epsilon {epsilon}, delta {delta:.1e}"))?;
    }
    out.line(format_args!("model           {}", json!(manifest.model)))?;
    Ok(())
}

fn verify(dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let paths = match checkpoints_of(dir) {
        None => vec![dir.to_owned()],
        Some(checkpoints) => checkpoint::list_steps(&checkpoints)?
            .into_iter()
            .map(|step| checkpoint::path_for_step(&checkpoints, step))
            .collect(),
    };
    let mut first = None;
    let alone = collective::single_rank();
    for path in &paths {
        match SavedCheckpoint::open(path).and_then(|saved| saved.verify(alone.as_ref())) {
            Ok(hash) => out.line(format_args!("{}: whole, state {hash}", path.display()))?,
            Err(error) => {
                out.line(format_args!("{}: DAMAGED", path.display()))?;
                match first {
                    None => first = Some(error),
                    Some(_) => print_to_stderr(format_args!("error: {error}\n")),
                }
            }
        }
    }
    match (first, paths.last()) {
        (Some(error), _) => Err(error.into()),
        (None, Some(path)) => verify_base_model(path, out),
        (None, None) => Ok(()),
    }
}

/// Verifies the frozen weights of `checkpoint`, if it is a LoRA adapter.
fn verify_base_model(checkpoint: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let path = BaseModel::path_for(checkpoint);
    if let Ok(dims) = saved_dims(&SavedCheckpoint::open(checkpoint)?)
        && let Some(base) = BaseModel::open(&Storage::Shared, &path, &dims)?
    {
        base.verify()?;
        out.line(format_args!("{}: whole", path.display()))?;
    }
    Ok(())
}
