//! `neuroshard status` of a dataset.

use std::path::Path;

use neuroshard_data::{InputEntry, Manifest};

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
    crate::cli::prepare::print_splits(manifest, out)?;
    for filter in &manifest.filters {
        out.line(format_args!(
            "left out     {} ({}, version {})",
            filter.dropped, filter.name, filter.version
        ))?;
    }
    manifest.inputs.iter().try_for_each(|input| show_input(input, out))
}

fn show_input(input: &InputEntry, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("input        {:?} {} bytes", input.name, input.bytes))?;
    out.line(format_args!("  hash       {}", input.hash))?;
    let origin = &input.origin;
    let field =
        if origin.field.is_empty() { String::new() } else { format!(" {:?}", origin.field) };
    out.line(format_args!("  read as    {}{field}, {} documents", origin.kind, origin.documents))?;
    for (name, text) in [("licence", &origin.licence), ("source", &origin.source)] {
        if !text.is_empty() {
            out.line(format_args!("  {name:8}   {}", text.escape_debug()))?;
        }
    }
    Ok(())
}
