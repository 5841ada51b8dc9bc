//! The status of a checkpoint, and of a model in the Hugging Face format.

use std::fmt::Display;
use std::path::Path;

use neuroshard_audit::HuggingFaceSummary;
use neuroshard_base::units::{format_quantity, format_si};
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_model::Dims;
use neuroshard_train::{Parent, PrivacyStatement, saved_dims};
use serde_json::json;

use super::StatusView;
use crate::cli::Failure;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;

/// Its JSON is the manifest, with the shape and hash of every tensor.
pub fn checkpoint_view(path: &Path) -> Result<StatusView, Failure> {
    // The base model of an adapter has no optimizer state.
    let saved = SavedCheckpoint::open_groups(path, &[TensorGroup::Weights])?;
    Ok(StatusView::new(serde_json::to_value(saved.manifest())?, move |out| {
        let manifest = saved.manifest();
        let size_bytes: u64 = manifest.files.iter().map(|file| file.size_bytes).sum();
        row(out, "checkpoint", saved.path().display())?;
        // A checkpoint of an unsupported model can still be described.
        let model = saved_dims(&saved).map(|dims| describe_dims(&dims));
        row(out, "model", model.unwrap_or_else(|_| manifest.model.to_string()))?;
        row(out, "step", manifest.progress.step)?;
        row(out, "next sequence", manifest.progress.next_sequence)?;
        row(out, "seed", manifest.progress.seed)?;
        row(out, "size", format_si(size_bytes as f64, "B"))?;
        let format = format!("version {}, arithmetic {}", manifest.version, manifest.arithmetic);
        row(out, "format", format)?;
        row(out, "plan hash", manifest.plan_hash)?;
        print_provenance(&saved, out)
    }))
}

pub fn hugging_face_view(name: &Path) -> Result<StatusView, Failure> {
    let HuggingFaceSummary { origin, dims, context, local_bytes, tokenizer_problem } =
        HuggingFaceSummary::read(name)?;
    let json = json!({
        "origin": origin, "model": dims, "parameters": dims.parameters(), "context": context,
        "local_bytes": local_bytes, "has_tokenizer": tokenizer_problem.is_none(),
    });
    let name = name.to_string_lossy().into_owned();
    Ok(StatusView::new(json, move |out| {
        row(out, "Hugging Face", origin)?;
        row(out, "model", describe_dims(&dims))?;
        row(out, "context", format_args!("{context} tokens"))?;
        match local_bytes {
            0 => row(out, "weights", "not on this machine")?,
            bytes => row(out, "weights", format_si(bytes as f64, "B") + " on this machine")?,
        }
        if let Some(problem) = tokenizer_problem {
            return row(out, "tokenizer", problem);
        }
        let tune = command_line(["train", "FILE", "--from", &name]);
        next_commands(out, &[("try it", command_line(["chat", &name])), ("fine-tune it", tune)])
    }))
}

/// Prints the state hash, the state that the run began from, and the privacy that it has spent.
pub fn print_provenance(saved: &SavedCheckpoint, out: &mut Stdout) -> Result<(), Failure> {
    row(out, "state hash", saved.manifest().state_hash)?;
    let parent = Parent::from_settings(&saved.manifest().plan);
    if let Some(Parent { step, state, plan, model, .. }) = parent {
        row(out, "began from", format_args!("step {step}, state {state}, of plan {plan}"))?;
        model.map(|smaller| row(out, "grew from", describe_dims(&smaller))).transpose()?;
    }
    if let Some(PrivacyStatement { epsilon, delta, .. }) = PrivacyStatement::from_checkpoint(saved)?
    {
        let epsilon = epsilon.map_or_else(|| "unbounded".to_owned(), |x| format!("{x:.3}"));
        row(out, "privacy", format_args!("epsilon {epsilon}, delta {delta:.1e}"))?;
    }
    Ok(())
}

/// The size and shape of a model.
pub fn describe_dims(dims: &Dims) -> String {
    let count = |parameters: u64| format_quantity(parameters as f64);
    let Dims { layers, width, vocab, .. } = dims;
    let size = count(dims.parameters());
    let adapter = dims.lora.map_or(String::new(), |lora| {
        let trained = count(dims.trainable_parameters());
        format!("; a LoRA adapter of rank {} with {trained} parameters", lora.rank)
    });
    let layers = neuroshard_page::count(*layers as u64, "layer");
    format!("{size} parameters, {layers} of width {width}, vocabulary {vocab}{adapter}")
}

/// Prints a value after its label.
pub fn row(out: &mut Stdout, label: &str, value: impl Display) -> Result<(), Failure> {
    out.line(format_args!("{label:15} {value}"))
}
