//! Files that are carried from checkpoint to checkpoint, including those of an imported model.

use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use neuroshard_formats::export::{
    BaseModelName, CONFIG_FILE, KeptFile, TOKENIZER_FILE, side_files, trained_context,
};

use crate::Error;
use crate::provenance::{StageRecord, TrainingTexts};

/// Adds the files of `saved`, the checkpoint that a run of `seq_len` starts from, to its `own`; see
/// [`merge`]. If only one side has a tokenizer, they describe other tokens, and the files about
/// those are dropped.
pub fn inherit(
    own: &mut Vec<Attachment>,
    saved: &SavedCheckpoint,
    seq_len: usize,
) -> Result<(), Error> {
    let mut inherited = saved.attachments()?;
    // Training changes the weights that the first names. The others are about the parent's stage.
    let outdated = [BaseModelName::FILE, StageRecord::FILE, StageRecord::SIZES_FILE];
    inherited.retain(|file| !outdated.contains(&&*file.name));
    // Only that rank writes attachments, and the parent may have read a million files.
    if collective::is_rank_zero() {
        TrainingTexts::from_checkpoint(saved)?.attach(&mut inherited);
    }
    if find(own, TOKENIZER_FILE).is_some() != find(&inherited, TOKENIZER_FILE).is_some() {
        edit(&mut inherited, side_files::forget_tokens);
    }
    merge(own, inherited);
    keep_context(own, context_length(saved)?, seq_len);
    Ok(())
}

/// The longest sequence that the weights of `saved` or their ancestors were trained on, in tokens.
pub fn context_length(saved: &SavedCheckpoint) -> Result<usize, Error> {
    let own = saved.manifest().plan.get("train.seq_len").and_then(|text| text.parse().ok());
    let earlier = saved.attachment(CONFIG_FILE)?.and_then(|config| trained_context(&config));
    Ok(own.max(earlier).unwrap_or(0))
}

/// Records an ancestor's `context` length in the `config.json` of a run, as an import has it,
/// unless that file or the run's `seq_len` covers it. A longer `seq_len` raises the limits in the
/// other files.
pub fn keep_context(files: &mut Vec<Attachment>, context: usize, seq_len: usize) {
    if context > find(files, CONFIG_FILE).and_then(trained_context).unwrap_or(0).max(seq_len) {
        edit(files, |files| {
            side_files::edit(files, CONFIG_FILE, |config| {
                config.insert("max_position_embeddings".into(), context.into());
            });
        });
    } else if seq_len > context {
        edit(files, |files| side_files::raise_length_limits(files, context, seq_len));
    }
}

/// Adds the files of a model to those of the dataset that it is trained on. The model's win, except
/// for what it learns from the dataset: the tokenizer, the chat template and its stop token.
pub fn merge(own: &mut Vec<Attachment>, mut inherited: Vec<Attachment>) {
    adapt(&mut inherited, own);
    own.retain(|file| find(&inherited, &file.name).is_none());
    own.extend(inherited);
}

fn find<'a>(files: &'a [Attachment], name: &str) -> Option<&'a [u8]> {
    files.iter().find(|file| file.name == name).map(|file| &file.bytes[..])
}

/// Changes the files of a `model` as training on a `dataset` does, and warns of what that replaces.
pub fn adapt(model: &mut Vec<Attachment>, dataset: &[Attachment]) {
    let dataset = to_kept(dataset.to_vec());
    let replaced = edit(model, |model| side_files::adapt_to_dataset(model, &dataset));
    if !replaced.is_empty() && collective::is_rank_zero() {
        tracing::warn!(
            "the dataset replaces these parts of the model: {}. Exports will have the new ones",
            replaced.join(", ")
        );
    }
}

/// Warns if an adapter has a longer context than its base model. Both are in tokens.
pub fn warn_of_adapter_context(base: usize, adapter: usize) {
    if (1..adapter).contains(&base) {
        tracing::warn!(
            "the adapter is trained on {adapter} tokens, but PEFT takes the context length of \
             {base} from the base model; export with {} to keep the longer one",
            named("ExportFormat::HuggingFace")
        );
    }
}

/// Warns if the files of an `adapter` have a stop token that those of its `base` model lack.
pub fn warn_of_adapter_stop_tokens(base: Vec<Attachment>, adapter: Vec<Attachment>) {
    let known = side_files::stop_tokens(&to_kept(base));
    let stops = side_files::stop_tokens(&to_kept(adapter));
    if !known.is_empty() && stops.iter().any(|token| !known.contains(token)) {
        tracing::warn!(
            "PEFT takes the stop tokens from the base model, but the adapter is taught \
             another; pass eos_token_id={stops:?} to generate(), or export with {}",
            named("ExportFormat::HuggingFace")
        );
    }
}

/// The same files, under the names that they have in a checkpoint.
fn to_kept(files: Vec<Attachment>) -> Vec<KeptFile> {
    files.into_iter().map(|Attachment { name, bytes }| KeptFile { name, bytes }).collect()
}

fn edit<T>(files: &mut Vec<Attachment>, change: impl FnOnce(&mut Vec<KeptFile>) -> T) -> T {
    let mut kept = to_kept(std::mem::take(files));
    let result = change(&mut kept);
    files.extend(kept.into_iter().map(|KeptFile { name, bytes }| Attachment { name, bytes }));
    result
}
