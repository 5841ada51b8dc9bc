//! Finds the text that a user names, on this machine or on the Hub. This is the cheap step before a
//! preparation: it tokenizes nothing, and so is fit for a login node.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data::{self as data, Options, TextOptions};

use super::check_text_options;
use super::hub::{HubSample, HubSelection, download_sample, find_split, pinned_name};
use crate::hub::{self, HubName};
use crate::job::request::Length;
use crate::job::{Error, Request};

/// Text that is on this machine.
#[derive(Clone, Debug)]
pub(crate) struct LocatedText {
    /// Files and directories, or one prepared dataset. Empty if no text is named.
    pub paths: Vec<PathBuf>,
    /// Where the files came from, if from the Hub.
    sample: Option<HubSample>,
}

impl Request {
    /// Finds `data`, checks its format, and downloads what it needs from the Hub. After that,
    /// its [`LocatedText::pinned_names`] need neither a network nor write access to the cache.
    pub(crate) fn locate_text(&self) -> Result<LocatedText, Error> {
        if !self.data.is_empty() {
            self.check_data_is_named_once()?;
        }
        if self.data.is_empty() || self.prepared_dataset().is_some() {
            check_text_options(&self.text, self.prepared_dataset())?;
        }
        let found = LocatedText::find(&self.data, &self.hub, &self.text, self.token_budget())?;
        if found.sample.is_none() && !self.data.is_empty() && self.prepared_dataset().is_none() {
            data::check_inputs(&found.paths, &self.text)?;
        }
        Ok(found)
    }

    /// The pinned name of `data`, if that is a dataset on the Hub. It checks the subset and the
    /// split, and downloads only the list of files.
    pub(crate) fn pin_hub_dataset(&self) -> Result<Option<PathBuf>, Error> {
        let Some(name) = only_hub_dataset(&self.data)? else { return Ok(None) };
        let (dataset, _) = find_split(&name, &self.hub, self.token_budget())?;
        Ok(Some(name.at_commit(dataset.commit()).to_string().into()))
    }

    /// The tokens that a run or a federation is asked to train on, if that is known.
    fn token_budget(&self) -> Option<u64> {
        let settings = self.settings.merged();
        let set = settings.get::<f64>("train.tokens").or(settings.get("federation.tokens"));
        match self.length {
            Some(Length::Tokens(tokens)) => Some(tokens),
            Some(Length::Steps(_)) => None,
            Some(Length::Epochs(_)) | None => set.map(|tokens| tokens as u64),
        }
    }
}

impl LocatedText {
    /// Finds paths, or one `OWNER/DATASET[@REVISION]`, which a budget of `tokens` samples.
    pub fn find(
        names: &[PathBuf],
        selection: &HubSelection,
        text: &TextOptions,
        tokens: Option<u64>,
    ) -> Result<Self, Error> {
        if let Some(name) = only_hub_dataset(names)? {
            let (sample, paths) = download_sample(&name, selection, text, tokens)?;
            return Ok(Self { paths, sample: Some(sample) });
        }
        selection.check_is_unused()?;
        Ok(Self { paths: names.to_vec(), sample: None })
    }

    /// Names for the same text that do not depend on what happens on the Hub later.
    pub fn pinned_names(&self) -> Vec<PathBuf> {
        match &self.sample {
            Some(sample) => vec![pinned_name(&sample.source).into()],
            None => self.paths.clone(),
        }
    }

    /// `options`, with what the origin of the text adds to them.
    pub fn options(&self, options: Options) -> Options {
        let Some(HubSample { source, rows }) = self.sample.clone() else { return options };
        // The split has been chosen, whatever its files are called.
        Options { hub: Some(source), rows, ignore_splits: true, ..options }
    }
}

/// `path` as the name of a dataset on the Hub. An existing path wins.
pub(crate) fn hub_dataset(path: &Path) -> Option<HubName> {
    let is_path = hub::is_like_path(path.to_str()?) || files::exists(path);
    HubName::from_path(path).filter(|_| !is_path)
}

/// The dataset on the Hub that `names` consist of, if they have one.
pub(super) fn only_hub_dataset(names: &[PathBuf]) -> Result<Option<HubName>, Error> {
    match names.iter().find_map(|name| hub_dataset(name)) {
        Some(name) if names.len() > 1 => {
            let reason = format!(
                "{name} is not a path here, and a dataset on the Hub cannot be combined with other \
                 text; prepare each on its own, and set data.mixture"
            );
            Err(Error::invalid("DATA", reason))
        }
        name => Ok(name),
    }
}
