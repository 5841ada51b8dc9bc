//! Finds the text that a user names, on this machine or on the Hub. This is the cheap step before a
//! preparation: it tokenizes nothing, and so is fit for a login node.

use std::path::{Path, PathBuf};

use neuroshard_data as data;
use neuroshard_data::{Options, TextOptions};

use super::hub::{HubSample, HubSelection, download_evaluation_sample, download_sample};
use super::name::{HubText, at_commit, prepared_dir};
use crate::job::Error;

/// Text that is on this machine.
#[derive(Clone, Debug)]
pub struct LocatedText {
    /// Files and directories, or one prepared dataset. Empty if no text is named.
    pub paths: Vec<PathBuf>,
    /// How its records are read.
    pub text: TextOptions,
    /// Where the files came from, if from the Hub.
    pub sample: Option<HubSample>,
}

impl LocatedText {
    /// Finds paths, or one dataset on the Hub, which a budget of `tokens` samples.
    pub fn find(
        names: &[PathBuf],
        selection: &HubSelection,
        text: &TextOptions,
        tokens: Option<u64>,
    ) -> Result<Self, Error> {
        let Some(on_hub) = HubText::find(names, selection)? else {
            selection.check_is_unused()?;
            return Ok(Self::from_paths(names.to_vec(), text));
        };
        let (sample, paths) = download_sample(&on_hub, text, tokens)?;
        Ok(Self { sample: Some(sample), ..Self::from_paths(paths, text) })
    }

    /// The same for one of several corpora, which need not have use for the `selection`. It also
    /// checks the format of raw files.
    pub(super) fn find_checked(
        names: &[PathBuf],
        selection: &HubSelection,
        text: &TextOptions,
        tokens: Option<u64>,
    ) -> Result<Self, Error> {
        if HubText::find(names, selection)?.is_some() {
            return Self::find(names, selection, text, tokens);
        }
        if prepared_dir(names).is_none() {
            data::check_inputs(names, text)?;
        }
        Ok(Self::from_paths(names.to_vec(), text))
    }

    /// Finds the evaluation text `name`, whatever its records hold. Of a dataset on the Hub, it
    /// downloads the first files of the split in its name, or else of `split`, or else of the first
    /// of `validation`, `test` and `train` that it has.
    pub fn find_for_evaluation(name: &Path, split: Option<&str>) -> Result<Self, Error> {
        let default = HubSelection { subset: None, split: split.map(str::to_owned) };
        let text = &TextOptions::default();
        let Some(on_hub) = HubText::parse(name, &default) else {
            return Ok(Self::from_paths(vec![name.to_owned()], text));
        };
        let (sample, paths) = download_evaluation_sample(&on_hub, EVALUATION_TOKENS)?;
        Ok(Self { sample: Some(sample), ..Self::from_paths(paths, text) })
    }

    /// Checks that such a text is plain text or chats, with the columns of `named` if it has those.
    /// It keeps its duplicates, as for `eval`.
    pub(super) fn for_evaluation(mut self, named: &TextOptions) -> Result<Self, Error> {
        let check = |text: &TextOptions| Ok(data::check_inputs(&self.paths, text)?);
        let ((), text) = with_named_or_usual_columns(named, check)?;
        self.text = TextOptions { keep_duplicates: true, ..text };
        if let Some(sample) = &mut self.sample {
            sample.limit_rows(&self.paths, &self.text, EVALUATION_TOKENS)?;
        }
        Ok(self)
    }

    pub(in crate::job) fn from_paths(paths: Vec<PathBuf>, text: &TextOptions) -> Self {
        Self { paths, text: text.clone(), sample: None }
    }

    /// The `argument` that named it, in a form that does not depend on what happens on the Hub
    /// later. That needs neither a network nor write access to the cache.
    pub fn pin(&self, argument: &Path) -> PathBuf {
        let commit = self.sample.as_ref().map(|sample| &sample.source.commit);
        commit.map_or_else(|| argument.to_owned(), |commit| at_commit(argument, commit))
    }

    /// `options`, with what this text and its origin add to them.
    pub fn options(&self, options: Options) -> Options {
        let options = Options { text: self.text.clone(), ..options };
        let Some(HubSample { source, rows, .. }) = self.sample.clone() else { return options };
        // The split has been chosen, whatever its files are called.
        Options { hub: Some(source), rows, ignore_splits: true, ..options }
    }

    /// Its dataset, if it is prepared already.
    pub(super) fn prepared_dir(&self) -> Option<&Path> {
        prepared_dir(&self.paths)
    }

    /// Whether its raw files hold chats.
    pub(super) fn has_chats(&self) -> Result<bool, Error> {
        Ok(data::first_columns(&self.paths, &self.text)?.is_some_and(|it| it.are_chats()))
    }

    /// Which part of a dataset on the Hub its files are. Empty for other text.
    pub fn describe_sample(&self) -> String {
        let Some(HubSample { source, has_more_files, .. }) = &self.sample else {
            return String::new();
        };
        let subset = (source.subset != "default").then(|| format!(":{}", source.subset));
        let split = format!("the {} split of {}", source.split, source.repository);
        let first = has_more_files.then(|| format!("the first {} files of ", self.paths.len()));
        first.unwrap_or_default() + &split + &subset.unwrap_or_default()
    }

    /// What the user calls it.
    pub(super) fn name(&self) -> String {
        super::names(&super::shown_names(&self.paths, &self.options(Options::default())))
    }
}

/// What `read` gives with the `named` options, or else with the usual columns, and those options.
/// One command may name the columns of only some of its texts.
pub(super) fn with_named_or_usual_columns<T>(
    named: &TextOptions,
    read: impl Fn(&TextOptions) -> Result<T, Error>,
) -> Result<(T, TextOptions), Error> {
    match read(named) {
        Err(error @ Error::Data(_)) if named.columns.is_some() => {
            let usual = TextOptions { columns: None, ..named.clone() };
            read(&usual).map(|found| (found, usual)).map_err(|_| error)
        }
        found => Ok((found?, named.clone())),
    }
}

/// How much is taken of a large split. A run scores far less.
const EVALUATION_TOKENS: u64 = 10_000_000;
