//! `neuroshard status` of a dataset.

use std::path::Path;

use neuroshard_data::{HubSource, InputEntry, Manifest, Report};

use super::Failure;
use super::output::Stdout;

pub fn print(manifest: &Manifest, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("version      {}", manifest.version))?;
    out.line(format_args!("root         {}", manifest.root))?;
    if let Some(signed) = &manifest.signed {
        out.line(format_args!("signed by    {}", signed.signer))?;
    }
    out.line(format_args!("dataset      {}", manifest.dataset_hash()))?;
    out.line(format_args!("tokenizer    {}", manifest.tokenizer))?;
    out.line(format_args!(
        "vocabulary   {} ({} bytes per token)",
        manifest.vocab_size, manifest.token_bytes
    ))?;
    out.line(format_args!(
        "tokens       {} in {} documents and {} shards",
        manifest.tokens,
        manifest.documents,
        manifest.shards.len()
    ))?;
    crate::cli::prepare::show_mask(manifest, dir, out)?;
    let split = manifest.split;
    if split.validation_tokens == 0 {
        out.line(format_args!(
            "held out     one of {} blocks of {} tokens, seed {}",
            split.heldout_one_in, split.block_tokens, split.seed
        ))?;
    }
    super::dataset_report::print(&Report::load(dir, manifest), out)?;
    let recipe = &manifest.recipe;
    if manifest.has_recipe() {
        out.line(format_args!("recipe       {}", recipe.hash()))?;
    }
    if let Some(HubSource { repository, commit, subset, split, .. }) = &recipe.options.hub {
        let text = format!("{repository}@{commit}, subset {subset}, split {split}");
        out.line(format_args!("from         {}", text.escape_debug()))?;
    }
    let mut inputs = recipe.inputs.iter().zip(&manifest.documents_by_input);
    inputs.try_for_each(|(input, documents)| show_input(input, *documents, out))
}

fn show_input(input: &InputEntry, documents: u64, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("input        {:?} {} bytes", input.name, input.file.bytes))?;
    out.line(format_args!("  hash       {}", input.file.hash))?;
    let format = input.file.format.escape_debug();
    let columns = input.columns.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
    out.line(format_args!("  read as    {format}{columns}; {documents} documents"))?;
    for (name, text) in [("licence", &input.licence), ("source", &input.source)] {
        if !text.is_empty() {
            out.line(format_args!("  {name:8}   {}", text.escape_debug()))?;
        }
    }
    Ok(())
}
