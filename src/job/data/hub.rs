//! Chooses what a run takes of a dataset on the Hub: a split, its first files, and their first rows.
//!
//! The choice depends only on the commit and on the budget, so every machine makes the same.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::units::format_si;
use neuroshard_data::Options;

use super::locate::LocatedText;
use crate::hub::{DataFile, DatasetSplit, HubDataset, HubName};
use crate::job::Error;

/// Which part of a dataset on the Hugging Face Hub is meant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HubSelection {
    /// The subset, which the library `datasets` calls a config. Default: the dataset's own.
    pub subset: Option<String>,
    /// The split. Default: `train`.
    pub split: Option<String>,
}

impl HubSelection {
    /// Refuses a subset or a split for text that is not on the Hub.
    pub(super) fn check_is_unused(&self) -> Result<(), Error> {
        let flag = match self {
            Self { subset: Some(_), .. } => "--subset",
            Self { split: Some(_), .. } => "--split",
            _ => return Ok(()),
        };
        Err(Error::invalid(flag, "applies only to a dataset on the Hub, named as OWNER/DATASET"))
    }
}

/// What was taken of a dataset on the Hub.
#[derive(Clone, Debug)]
pub(super) struct HubSample {
    name: HubName,
}

impl HubSample {
    /// Downloads the split, or with a budget of `tokens` as much of it as that needs.
    pub fn choose(
        name: &HubName,
        selection: &HubSelection,
        tokens: Option<u64>,
    ) -> Result<LocatedText, Error> {
        let dataset = HubDataset::open(name)?;
        let mut split = dataset.split(selection.subset.as_deref(), selection.split.as_deref())?;
        match tokens {
            Some(tokens) => split.files.truncate(files_for(&split.files, tokens.max(MIN_TOKENS))),
            None => check_is_small(name, &split)?,
        }
        let paths = dataset.download(&split.files)?;
        Ok(LocatedText { paths, sample: Some(Self { name: dataset.pinned_name() }) })
    }

    pub fn pinned_name(&self) -> String {
        self.name.to_string()
    }

    pub fn options(&self, options: Options) -> Options {
        // The split has been chosen, whatever its files are called.
        Options { ignore_splits: true, ..options }
    }
}

/// How many of the first `files` have at least this many `tokens`, judging by their sizes.
fn files_for(files: &[DataFile], tokens: u64) -> usize {
    let mut missing = tokens;
    let is_enough = |file: &DataFile| {
        missing = missing.saturating_sub(file.size_bytes / bytes_per_token(file));
        missing == 0
    };
    files.iter().position(is_enough).map_or(files.len(), |last| last + 1)
}

/// A generous estimate, with other columns and markup. FineWeb-Edu's Parquet files have 2.9.
fn bytes_per_token(file: &DataFile) -> u64 {
    if file.is_compressed() { 4 } else { 8 }
}

/// Nobody gets a download of days for leaving out a flag.
fn check_is_small(name: &HubName, split: &DatasetSplit) -> Result<(), Diagnostic> {
    let total_bytes = DataFile::total_bytes(&split.files);
    if total_bytes <= MAX_BYTES_WITHOUT_BUDGET {
        return Ok(());
    }
    let size = format_si(total_bytes as f64, "B");
    let what = format!("{name} (subset {}, split {})", split.subset, split.name);
    // No real text has less than a byte per token, even when it is compressed.
    let billions = total_bytes.div_ceil(1_000_000_000);
    Err(Diagnostic::new(format!("{what} has {size} in {} files", split.files.len())).with_remedy(
        format!(
            "say how much to download: --tokens 100M for a sample, or --tokens {billions}B for all"
        ),
    ))
}

const MAX_BYTES_WITHOUT_BUDGET: u64 = 10_000_000_000;
/// A smaller sample might not fill a sequence to train on and another to hold out.
const MIN_TOKENS: u64 = 20_000;
