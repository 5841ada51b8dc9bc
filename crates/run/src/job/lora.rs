//! What a run with a LoRA adapter may start from, and what merging the adapter loses.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::naming::named;
use neuroshard_formats::checkpoint::{Manifest, SavedCheckpoint, TensorGroup};
use neuroshard_formats::export::ExportDtype;
use neuroshard_model::{Dims, MergeLoss};

use super::Error;
use crate::config::Settings;

/// `model.lora_base` of a run with the model `now`, which starts from the checkpoint in `parent`
/// with `manifest` and the model `then`.
pub(super) fn base_hash(
    parent: &Path,
    manifest: &Manifest,
    then: &Dims,
    now: &Dims,
) -> Result<Option<Hash>, Error> {
    match (then.lora, now.lora) {
        (None, None) => Ok(None),
        (_, Some(_)) if !now.has_shape_of(then) => Err(Error::invalid("model.lora_rank", FROZEN)),
        // A Hugging Face model gets its hash when it is converted.
        (None, Some(_)) if manifest.tensors.is_empty() => Ok(None),
        (None, Some(_)) => {
            let saved = SavedCheckpoint::open_groups(parent, &[TensorGroup::Weights])?;
            Ok(Some(saved.state_roots().weights))
        }
        (Some(then), Some(now)) if then == now => Ok(then.base),
        (Some(then), _) => {
            let reason = format!(
                "{} is an adapter of rank {} with alpha {}; keep these and its tokens, or merge \
                 it with `neuroshard export` and start from the result",
                parent.display(),
                then.rank,
                then.alpha
            );
            Err(Error::invalid("model.lora_rank", reason))
        }
    }
}

/// Checks that a run with random weights has no adapter.
pub(super) fn check_from_scratch(settings: &Settings) -> Result<(), Error> {
    let (settings, key) = (settings.merged(), "model.lora_rank");
    if settings.get::<usize>(key).unwrap_or(0) == 0 {
        return Ok(());
    }
    let place = settings.argument_of(key).unwrap_or(key);
    Err(Error::invalid(
        place,
        format!("LoRA adapts a trained model; name it with {} MODEL", named("from")),
    ))
}

/// Warns if an export in `dtype` loses a part of the adapter that is merged into it.
pub(super) fn warn_of_rounded_export(loss: &MergeLoss, dtype: ExportDtype) {
    let (lost, format) = match dtype {
        ExportDtype::F32 | ExportDtype::Bf16 => (loss.percent_in_bf16(), "bf16"),
        ExportDtype::F16 => (loss.percent_in_f16(), "f16"),
        // The base model's weights do not lie on its grid, so they attract no sum.
        ExportDtype::Q8_0 => return,
    };
    match lost {
        Some(lost) if dtype == ExportDtype::F32 => tracing::warn!(
            "the merged weights have the whole adapter, but rounding them to bf16, as most other \
             programs do when they load a model, loses {lost:.0}% of it; export with \
             {}, or compute in f32",
            named("ExportFormat::Adapter")
        ),
        Some(lost) => tracing::warn!(
            "rounding the merged weights to {format} loses {lost:.0}% of the adapter; export with \
             {adapter}, or with {full} and compute in f32",
            adapter = named("ExportFormat::Adapter"),
            full = named("ExportDtype::F32")
        ),
        None => {}
    }
}

const FROZEN: &str = "a model with LoRA is frozen, and cannot change its size";
