//! Chooses what a run takes of a dataset on the Hub: a split, its first files, their first rows.
//!
//! The choice depends only on the commit, the columns and the budget, and not on the machine.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::naming::named;
use neuroshard_base::units::format_si;
use neuroshard_data as data;
use neuroshard_data::{HubFiles, HubSource, InputEntry, TextOptions};

use super::name::HubText;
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
        let option = match self {
            Self { subset: Some(_), .. } => named("subset"),
            Self { split: Some(_), .. } => named("split"),
            _ => return Ok(()),
        };
        Err(Error::invalid(&option, "applies only to a dataset on the Hub, named as OWNER/DATASET"))
    }
}

impl HubText {
    /// Whether it can mean `source`. A branch may have moved since then.
    pub(super) fn can_mean(&self, source: &HubSource) -> bool {
        let Self { name, selection } = self;
        name.repository() == source.repository
            && name.commit().is_none_or(|commit| commit.eq_ignore_ascii_case(&source.commit))
            && selection.subset.as_ref().is_none_or(|subset| *subset == source.subset)
            && selection.split.as_ref().is_none_or(|split| *split == source.split)
    }

    /// The split that it names, or else the one that suits an evaluation best.
    pub(super) fn find_evaluation_split(&self) -> Result<(HubDataset, DatasetSplit), Error> {
        let Self { name, selection } = self;
        let dataset = HubDataset::open(name)?;
        let find = |split| dataset.split(selection.subset.as_deref(), split);
        let split = match selection.split.as_deref() {
            None => {
                find(Some("validation")).or_else(|_| find(Some("test"))).or_else(|_| find(None))
            }
            named => find(named),
        };
        let how = format!("the part of an evaluation text is named as {name}:SUBSET:SPLIT");
        let split = split.map_err(|error| error.diagnose().context(how))?;
        Ok((dataset, split))
    }
}

/// What is taken of a dataset on the Hub. The recipe records it.
#[derive(Clone, Debug)]
pub struct HubSample {
    pub source: HubSource,
    /// `None` for all rows of its files.
    pub rows: Option<u64>,
    /// Whether its split has further files.
    pub has_more_files: bool,
}

impl HubSample {
    /// Takes only as many rows of its files `paths` as have this many `tokens`.
    pub(super) fn limit_rows(
        &mut self,
        paths: &[PathBuf],
        text: &TextOptions,
        tokens: u64,
    ) -> Result<(), Error> {
        self.rows = data::rows_for_text(paths, text, tokens.saturating_mul(TEXT_BYTES_PER_TOKEN))?;
        Ok(())
    }
}

/// Finds the split that a corpus means, and downloads none of its files.
pub(super) fn find_split(
    HubText { name, selection }: &HubText,
    tokens: Option<u64>,
) -> Result<(HubDataset, DatasetSplit), Error> {
    let dataset = HubDataset::open(name)?;
    let split = dataset.split(selection.subset.as_deref(), selection.split.as_deref())?;
    if tokens.is_none() {
        check_is_small(name, &split)?;
    }
    Ok((dataset, split))
}

/// Downloads a split, or with a budget of `tokens` as much of it as that needs.
pub(super) fn download_sample(
    corpus: &HubText,
    text: &TextOptions,
    tokens: Option<u64>,
) -> Result<(HubSample, Vec<PathBuf>), Error> {
    let name = &corpus.name;
    let (dataset, split) = find_split(corpus, tokens)?;
    let all_files = split.files.len();
    let tokens = tokens.map(|tokens| tokens.max(MIN_TOKENS));
    let check = |path| data::check_inputs(&[path], text).map_err(Error::from);
    let (mut sample, paths) = download_first_files(name, &dataset, split, tokens, check)?;
    if let Some(tokens) = tokens {
        sample.limit_rows(&paths, text, tokens)?;
    }
    if sample.rows.is_none() && paths.len() < all_files {
        tracing::warn!(
            "the first {} of the {all_files} files of {name} have less text than their sizes \
             suggest, so the run may repeat it; `prepare` with more {tokens} takes more files",
            paths.len(),
            tokens = named("tokens")
        );
    }
    Ok((sample, paths))
}

/// Downloads as many files of an evaluation text as have this many `tokens`, and reads none.
pub(super) fn download_evaluation_sample(
    text: &HubText,
    tokens: u64,
) -> Result<(HubSample, Vec<PathBuf>), Error> {
    let (dataset, split) = text.find_evaluation_split()?;
    download_first_files(&text.name, &dataset, split, Some(tokens), |_| Ok(()))
}

fn download_first_files(
    name: &HubName,
    dataset: &HubDataset,
    mut split: DatasetSplit,
    tokens: Option<u64>,
    check_first: impl FnOnce(PathBuf) -> Result<(), Error>,
) -> Result<(HubSample, Vec<PathBuf>), Error> {
    let all_files = split.files.len();
    if let Some(tokens) = tokens {
        split.files.truncate(files_for(&split.files, tokens));
    }
    let files = Vec::from_iter(split.files.into_iter().map(|file| file.path));
    let source = HubSource {
        repository: name.repository().to_owned(),
        commit: dataset.commit().to_owned(),
        subset: split.subset,
        split: split.name,
        files: HubFiles::new(&files),
    };
    let paths = dataset.download(&files, split.field.as_deref(), check_first)?;
    Ok((HubSample { source, rows: None, has_more_files: paths.len() < all_files }, paths))
}

/// Downloads the files that a recipe has recorded, unless the cache has them.
pub(super) fn download_recorded(
    source: &HubSource,
    inputs: &[InputEntry],
) -> Result<Vec<PathBuf>, Error> {
    let pinned = pinned_name(source);
    let name = HubName::parse(&pinned).filter(|name| name.commit().is_some());
    let name =
        name.ok_or_else(|| Diagnostic::new(format!("{pinned:?} is no commit on the Hub")))?;
    let dataset = HubDataset::open(&name)?;
    let split = dataset.recorded_split(source, inputs)?;
    let files = split.files.into_iter().take(source.files.count).map(|file| file.path);
    dataset.download(&Vec::from_iter(files), split.field.as_deref(), |_| Ok(()))
}

/// `OWNER/DATASET@COMMIT`.
fn pinned_name(source: &HubSource) -> String {
    format!("{}@{}", source.repository, source.commit)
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
    let total_bytes = split.files.iter().map(|file| file.size_bytes).fold(0, u64::saturating_add);
    if total_bytes <= MAX_BYTES_WITHOUT_BUDGET {
        return Ok(());
    }
    let size = format_si(total_bytes as f64, "B");
    let what = format!("{name} (subset {}, split {})", split.subset, split.name);
    // No real text has less than a byte per token, even when it is compressed.
    let billions = total_bytes.div_ceil(1_000_000_000);
    Err(Diagnostic::new(format!("{what} has {size} in {} files", split.files.len())).with_remedy(
        format!(
            "say how much to download: {tokens} 100M for a sample, or {tokens} {billions}B for all",
            tokens = named("tokens")
        ),
    ))
}

const MAX_BYTES_WITHOUT_BUDGET: u64 = 10_000_000_000;
/// English has 4 to 5 with a large vocabulary. The rest covers duplicates and held-out text.
const TEXT_BYTES_PER_TOKEN: u64 = 6;
/// A smaller sample might not fill a sequence to train on and another to hold out.
const MIN_TOKENS: u64 = 20_000;
