//! What a preparation did to its inputs, in words.
//!
//! It is kept beside the manifest, so that every run on the dataset can show it. It may quote the
//! text and name other files of its author, so neither the root nor a bundle includes it.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use serde::{Deserialize, Serialize};

use super::shard::read_bounded;
use crate::{Columns, DataError, FilterEntry, Manifest, NamedSplit, list_names};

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

    /// The report of the dataset in `dir`. If that has none, as a federation's copy, it is the part
    /// that follows from the `manifest`.
    pub fn load(dir: &Path, manifest: &Manifest) -> Self {
        let path = dir.join(Self::FILE);
        if !files::exists(&path) {
            return Self::from_manifest(manifest);
        }
        let parse = |bytes: Vec<u8>| {
            // The parser's message could quote the text.
            let reason = "not a report".to_owned();
            FORMAT.parse(&bytes).or(Err(DataError::Input { path: path.clone(), reason }))
        };
        read_bounded(&path, MAX_FILE_BYTES).and_then(parse).unwrap_or_else(|error| {
            let warning = format!("the preparation's warnings are lost: {}", one_line(&error));
            Self { warnings: vec![warning], ..Self::from_manifest(manifest) }
        })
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

    /// Everything that the `manifest` can tell.
    pub(crate) fn from_manifest(manifest: &Manifest) -> Self {
        let mut report = Self::default();
        let recipe = &manifest.recipe;
        let pair = recipe.inputs.iter().find_map(|input| match &input.columns {
            Some(pair @ Columns::QuestionAndAnswer(..)) => Some(pair),
            _ => None,
        });
        if let Some(pair) = pair {
            report.add("read as", pair.to_string());
        }
        if let Some(rows) = recipe.options.rows {
            report.add("sample", format!("at most the first {rows} rows of the training files"));
        }
        report.add_held_out_files(manifest);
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

    fn add_held_out_files(&mut self, manifest: &Manifest) {
        let splits = [
            (NamedSplit::Validation, manifest.split.validation_tokens, "the held-out set"),
            (NamedSplit::Test, manifest.split.test_tokens, "only for `eval --split test`"),
        ];
        let remarks = self.remarks.len();
        for (split, tokens, purpose) in splits.into_iter().filter(|(_, tokens, _)| *tokens > 0) {
            let own = manifest.recipe.inputs.iter().filter(|input| input.split == split);
            let names = list_names(own.map(|input| &input.name));
            self.add(&split.to_string(), format!("{tokens} tokens, {purpose}: {names}"));
        }
        if self.remarks.len() > remarks {
            let how = "(recognized by their names; `prepare --ignore-splits` trains on them)";
            self.add("", how.into());
        }
    }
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
            format!("{dropped} duplicate {unit}{s}; --keep-duplicates keeps repeated {unit}s")
        }
        FilterEntry::UNREADABLE => format!("{dropped} record{s} that cannot be read"),
        FilterEntry::TRUNCATED => format!(
            "the end{s} of {dropped} chat{s} of more than {} tokens; --seq-len keeps more",
            manifest.split.block_tokens - 1
        ),
        _ => format!("{dropped} ({name})"),
    }
}

/// The label of what is not in the dataset.
pub(crate) const LEFT_OUT: &str = "left out";
const FORMAT: Format = Format::json(1, &[]);
/// Every list in a report is bounded.
const MAX_FILE_BYTES: u64 = 4 << 20;
