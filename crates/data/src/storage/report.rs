//! What a preparation did to its inputs, in words.
//!
//! It is kept beside the manifest, so that every run on the dataset can show it. It may quote the
//! text, and it names files, so neither the root nor a bundle includes it.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_base::naming::named;
use serde::{Deserialize, Serialize};

use super::shard::read_bounded;
use crate::{
    Columns, DataError, FilterEntry, InputEntry, InputList, Manifest, NamedSplit, list_names,
};

/// The report of a preparation. Anybody may have written its strings, so they must be escaped.
///
/// In a warning or a remark, only the lines after the first may quote the text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// What may make a model learn something other than what the text's author meant.
    pub warnings: Vec<String>,
    /// How the inputs were read, and what was left out.
    pub remarks: Vec<Remark>,
    /// The fields that had no effect on the dataset.
    pub unused_fields: BTreeSet<String>,
    /// The first example of a chat, in shortened pieces, each with whether it counts in the loss.
    pub first_chat: Vec<(String, bool)>,
    /// The first inputs of the recipe. No other file of a dataset has their names.
    #[serde(default)]
    pub inputs: Vec<ReportedInput>,
}

/// An input in a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportedInput {
    /// The file's name. For a file in a directory: the directory's name and the path within it.
    pub name: String,
    /// The documents that were kept of it. `None` for a dataset before version 4.
    pub documents: Option<u64>,
}

/// A row of a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remark {
    /// A word or two, such as `left out`.
    pub label: String,
    pub text: String,
}

impl Report {
    /// The name of the report in its dataset's directory.
    pub const FILE: &str = "report.json";

    /// The most [`Self::inputs`] that it has.
    pub const MAX_INPUTS: usize = 20;

    /// The report of the dataset in `dir`. If that has none, as a federation's copy, it is the part
    /// that follows from the `manifest`.
    pub fn load(dir: &Path, manifest: &Manifest) -> Self {
        let path = dir.join(Self::FILE);
        let names = Vec::from_iter(manifest.recipe.input_names());
        let derive = || {
            let mut report = Self::from_manifest(manifest);
            if let Ok(list) = InputList::load(dir, &manifest.recipe) {
                report.describe_inputs(manifest, list.entries(), &names);
            }
            report
        };
        let parse = |bytes: Vec<u8>| {
            // The parser's message could quote the text.
            let reason = "not a report".to_owned();
            FORMAT.parse(&bytes).or(Err(DataError::Input { path: path.clone(), reason }))
        };
        let mut report = match read_bounded(&path, MAX_FILE_BYTES).and_then(parse) {
            Ok(report) => report,
            Err(_) if !files::exists(&path) => derive(),
            Err(error) => {
                let warning = format!("the preparation's warnings are lost: {}", one_line(&error));
                Self { warnings: vec![warning], ..derive() }
            }
        };
        if report.inputs.is_empty() {
            let input = |name: &&str| ReportedInput { name: (*name).to_owned(), documents: None };
            report.inputs = names.iter().take(Self::MAX_INPUTS).map(input).collect();
        }
        report
    }

    /// The first few inputs of the dataset with this `manifest` by name, or else their number.
    pub fn input_names(&self, manifest: &Manifest) -> String {
        let files = manifest.recipe.inputs.files as usize;
        if self.inputs.is_empty() {
            return count_files(files);
        }
        list_names((0..files).map(|index| self.inputs.get(index).map_or("", |it| &it.name)))
    }

    /// The report without any quotation from the text, for the log of a private run.
    #[must_use]
    pub fn without_text(mut self) -> Self {
        self.first_chat.clear();
        for text in self.warnings.iter_mut().chain(self.remarks.iter_mut().map(|it| &mut it.text)) {
            *text = text.lines().next().unwrap_or_default().trim_end_matches(':').to_owned();
        }
        self
    }

    /// What the `manifest` can tell without its list of inputs.
    pub(crate) fn from_manifest(manifest: &Manifest) -> Self {
        let mut report = Self::default();
        if let Some(rows) = manifest.recipe.options.rows {
            report.add("sample", format!("at most the first {rows} rows of the training files"));
        }
        for filter in manifest.filters.iter().filter(|filter| filter.dropped > 0) {
            report.add(LEFT_OUT, describe(filter, manifest));
        }
        report
    }

    pub(crate) fn add(&mut self, label: &str, text: String) {
        self.remarks.push(Remark { label: label.into(), text });
    }

    pub(crate) fn save(&self, dir: &Path) -> Result<(), files::Error> {
        let path = dir.join(Self::FILE);
        let text = FORMAT.to_text(self).map_err(std::io::Error::other);
        files::replace(&path, text.map_err(files::Error::new("write", &path))?.as_bytes())
    }

    /// Puts what `entries` tell before all other remarks. `names` are theirs, or empty.
    pub(crate) fn describe_inputs(
        &mut self,
        manifest: &Manifest,
        entries: &[InputEntry],
        names: &[&str],
    ) {
        let later = std::mem::take(&mut self.remarks);
        let mut columns = entries.iter().filter_map(|input| input.columns.as_ref());
        if let Some(pair) = columns.find(|it| matches!(it, Columns::QuestionAndAnswer(..))) {
            self.add("read as", pair.to_string());
        }
        self.add_held_out_files(manifest, entries, names);
        self.remarks.extend(later);
    }

    fn add_held_out_files(&mut self, manifest: &Manifest, entries: &[InputEntry], names: &[&str]) {
        let splits = [
            (
                NamedSplit::Validation,
                manifest.split.validation_tokens,
                "the held-out set".to_owned(),
            ),
            (
                NamedSplit::Test,
                manifest.split.test_tokens,
                format!("only for {}", named("split").with("test").in_command("eval")),
            ),
        ];
        let remarks = self.remarks.len();
        for (split, tokens, purpose) in splits.into_iter().filter(|(_, tokens, _)| *tokens > 0) {
            let own = || entries.iter().enumerate().filter(|(_, input)| input.split == split);
            let names = match own().count() {
                0 => continue,
                count if names.is_empty() => count_files(count),
                _ => list_names(own().map(|(index, _)| names[index])),
            };
            self.add(&split.to_string(), format!("{tokens} tokens, {purpose}: {names}"));
        }
        if self.remarks.len() > remarks {
            let how = format!(
                "(recognized by their names; {} trains on them)",
                named("ignore_splits").in_command("prepare")
            );
            self.add("", how);
        }
    }
}

fn count_files(count: usize) -> String {
    format!("{count} file{}", if count == 1 { "" } else { "s" })
}

/// What a filter has removed, and how to keep it.
fn describe(FilterEntry { name, dropped, .. }: &FilterEntry, manifest: &Manifest) -> String {
    let unit = if manifest.is_masked() { "chat" } else { "document" };
    let s = if *dropped == 1 { "" } else { "s" };
    match &name[..] {
        FilterEntry::EMPTY => format!("{dropped} empty {unit}{s}"),
        FilterEntry::DUPLICATE if manifest.recipe.options.text.keep_duplicates => {
            format!("{dropped} {unit}{s} that the validation or test files also have")
        }
        FilterEntry::DUPLICATE => {
            format!(
                "{dropped} duplicate {unit}{s}; {} keeps repeated {unit}s",
                named("keep_duplicates")
            )
        }
        FilterEntry::UNREADABLE => format!("{dropped} record{s} that cannot be read"),
        FilterEntry::TRUNCATED => format!(
            "the end{s} of {dropped} chat{s} of more than {} tokens; {seq_len} keeps more",
            manifest.split.block_tokens.saturating_sub(1),
            seq_len = named("seq_len")
        ),
        _ => format!("{dropped} ({name})"),
    }
}

/// The label of what is not in the dataset.
pub(crate) const LEFT_OUT: &str = "left out";
const FORMAT: Format = Format::json(1, &[]);
/// Every list in a report is bounded.
const MAX_FILE_BYTES: u64 = 4 << 20;
