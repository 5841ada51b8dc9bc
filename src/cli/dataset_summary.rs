//! `neuroshard status` of a dataset.

use std::path::Path;

use neuroshard_data::{HubSource, InputEntry, InputList, Manifest, Report, ReportedInput};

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
    crate::cli::prepare::show_heldout(manifest, out)?;
    let report = Report::load(dir, manifest);
    super::dataset_report::print(&report, out)?;
    let recipe = &manifest.recipe;
    if manifest.has_recipe() {
        out.line(format_args!("recipe       {}", recipe.hash()))?;
    }
    if let Some(HubSource { repository, commit, subset, split, .. }) = &recipe.options.hub {
        let text = format!("{repository}@{commit}, subset {subset}, split {split}");
        out.line(format_args!("from         {}", text.escape_debug()))?;
    }
    let list = InputList::load(dir, recipe)?;
    let (shown, others) = list.entries().split_at(Report::MAX_INPUTS.min(list.entries().len()));
    for (index, input) in shown.iter().enumerate() {
        show_input(input, report.inputs.get(index), out)?;
    }
    if !others.is_empty() {
        let file = if recipe.has_names() { Manifest::FILE } else { InputList::FILE };
        out.line(format_args!("inputs       {} more, which {file} lists", others.len()))?;
    }
    for stated in &recipe.attributions {
        out.line(format_args!("stated for   {} of the inputs", stated.files))?;
        for (name, text) in [("licence", &stated.licence), ("source", &stated.source)] {
            if !text.is_empty() {
                out.line(format_args!("  {name:8}   {}", text.escape_debug()))?;
            }
        }
    }
    Ok(())
}

/// Only the report has its name and its documents, and a federation's copy lacks that.
fn show_input(
    input: &InputEntry,
    reported: Option<&ReportedInput>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let name = reported.map(|it| format!("{:?} ", it.name)).unwrap_or_default();
    out.line(format_args!("input        {name}{} bytes", input.file.bytes))?;
    out.line(format_args!("  hash       {}", input.file.hash))?;
    let format = input.file.format.escape_debug();
    let columns = input.columns.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
    let documents = reported.and_then(|it| it.documents).map(|it| format!("; {it} documents"));
    out.line(format_args!("  read as    {format}{columns}{}", documents.unwrap_or_default()))
}
