//! Whether an adapter is known to belong to another base model than the one that it is given.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::Tokenizer;
use neuroshard_formats::export::{BASE_HASH, PeftAdapter, TOKENIZER_FILE};
use neuroshard_train::provenance::{ExportLocation, ModelOrigin};

use super::HfFiles;

/// Checks the `adapter` of `files` against their base model, whose weights have the hash `found`.
pub(super) fn check_base(
    files: &HfFiles,
    adapter: &PeftAdapter,
    found: Hash,
) -> Result<(), Diagnostic> {
    let Some(location) = &files.adapter else { return Ok(()) };
    let [own, base] = [location.dir(), files.base.dir()];
    let (problem, otherwise) = match adapter.lora.base {
        Some(hash) if hash == found || is_export_of(base, hash) => return Ok(()),
        Some(_) => ("was trained on other weights", own.join(BASE_HASH)),
        // With an embedding of its own, it may have learned any tokens.
        None if adapter.saved_modules().has_embedding() || !has_other_tokens(own, base) => {
            return Ok(());
        }
        None => ("has another tokenizer", own.join(TOKENIZER_FILE)),
    };
    let [own, base, otherwise] = [own, base, &otherwise].map(Path::display);
    Err(Diagnostic::new(format!("the adapter {own} {problem} than the model {base}")).with_remedy(
        format!(
            "name its own base model, as in BASE+ADAPTER. To apply it to this one on purpose, \
             delete {otherwise}"
        ),
    ))
}

/// Whether `dir` is an intact export of the checkpoint whose weights have `hash`. Its own weights
/// are then only rounded.
fn is_export_of(dir: &Path, hash: Hash) -> bool {
    let export = ExportLocation::new(dir);
    export.read_manifest().is_ok_and(|manifest| {
        matches!(&manifest.origin, ModelOrigin::Run(run) if run.state.weights == hash)
            && export.compare_files(&manifest).is_ok_and(|differences| differences.is_empty())
    })
}

/// Whether the token IDs of the `adapter` mean something else to the `base` model.
fn has_other_tokens(adapter: &Path, base: &Path) -> bool {
    let load = |dir: &Path| Tokenizer::load_pretrained(&dir.join(TOKENIZER_FILE), None);
    let Ok(own) = load(adapter) else { return false };
    match load(base) {
        Ok(of_base) => {
            // Tokens that it only appends leave the others their meaning.
            let mut shared = 0..own.text_vocab_size().min(of_base.text_vocab_size()) as u32;
            !own.extends(&of_base) && shared.any(|id| own.token_text(id) != of_base.token_text(id))
        }
        Err(_) => [TOKENIZER_FILE, "tokenizer.model"].iter().any(|name| base.join(name).exists()),
    }
}
