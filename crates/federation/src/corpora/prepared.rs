//! Tokenizes the text of a federation.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{Manifest, Options, PrepareProgress, Report};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_run::job::{Error, LocatedText, prepare_cached, prepare_corpora};

/// Progress in preparing or downloading a dataset. Either can take hours.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DatasetEvent<'a> {
    /// The tokenization of a text begins.
    Preparing,
    /// How far the tokenization is. Reported from any thread.
    PrepareProgress(PrepareProgress),
    /// The tokenization has ended, successfully or not.
    Prepared,
    /// What was done to the text of a dataset, now or when it was prepared earlier.
    Report(&'a Report),
    /// The node begins to download the dataset with this hash. It continues after a stop request,
    /// until [`crate::NodeDir::withdraw_vote`].
    Fetching(Hash),
    /// How far the download is, in words. Reported every ten seconds.
    FetchProgress(&'a str),
    /// The node has verified the dataset with this hash, which is in this directory.
    Fetched(Hash, &'a Path),
}

pub(crate) type DatasetObserver<'a> = &'a (dyn Fn(DatasetEvent<'_>) + Sync);

/// Prepared datasets. Those that were prepared here are removed on drop.
pub struct PreparedText {
    /// One for each corpus.
    pub dirs: Vec<PathBuf>,
    temporary: Option<PathBuf>,
}

impl PreparedText {
    /// Takes prepared datasets as they are, and prepares the other `texts` in the directory of
    /// `node`, all with one tokenizer. The same call resumes an interrupted preparation. All
    /// commands use the same folder, so the caller holds a lock until it drops the result.
    pub fn new(
        texts: &[LocatedText],
        node: Option<&Path>,
        options: Options,
        observer: DatasetObserver<'_>,
    ) -> Result<Self, Error> {
        let options = Options { hides_file_name: true, ..options };
        let prepared = match texts {
            [text] => Self::prepare_one(&text.paths, node, &text.options(options), observer)?,
            _ => Self::prepare_several(texts, node, options)?,
        };
        for dir in &prepared.dirs {
            observer(DatasetEvent::Report(&Report::load(dir, &Manifest::load(dir)?)));
        }
        Ok(prepared)
    }

    fn prepare_one(
        inputs: &[PathBuf],
        node: Option<&Path>,
        options: &Options,
        observer: DatasetObserver<'_>,
    ) -> Result<Self, Error> {
        if let [text] = inputs
            && text.join(Manifest::FILE).exists()
            && text.join(Manifest::TOKENIZER_FILE).exists()
        {
            return Ok(Self { dirs: vec![text.to_owned()], temporary: None });
        }
        let Some(node) = node else {
            let reason = format!(
                "not a prepared dataset; to prepare text, add {} with the directory of your node",
                named("dir")
            );
            return Err(Error::invalid("DATA", reason));
        };
        let dir = node.join(PREPARING);
        files::remove_dir(&dir)?;
        observer(DatasetEvent::Preparing);
        let report = |progress| observer(DatasetEvent::PrepareProgress(progress));
        let prepared = data::prepare(inputs, &dir, options, &report);
        observer(DatasetEvent::Prepared);
        prepared?;
        Ok(Self { dirs: vec![dir.clone()], temporary: Some(dir) })
    }

    fn prepare_several(
        texts: &[LocatedText],
        node: Option<&Path>,
        options: Options,
    ) -> Result<Self, Error> {
        let Some(node) = node else {
            let reason = format!(
                "several corpora need a member here, whose node serves them; add {}",
                named("dir")
            );
            return Err(Error::invalid("DATA", reason));
        };
        let dir = node.join(PREPARING);
        let beside = dir.join("corpora");
        let mut prepared = Self { dirs: Vec::new(), temporary: Some(dir) };
        prepared.dirs = prepare_corpora(texts, options, &beside)?;
        Ok(prepared)
    }
}

impl Drop for PreparedText {
    fn drop(&mut self) {
        if let Some(dir) = &self.temporary {
            _ = files::remove_dir(dir);
        }
    }
}

/// The dataset of a private member's `text`. Raw text gets the tokenizer of the `public` dataset,
/// and is prepared once, in the cache beside the directory `beside`.
///
/// # Errors
/// If the text cannot be read or tokenized.
pub fn prepare_private_text(
    genesis: &Genesis,
    text: &Path,
    public: &Path,
    beside: &Path,
) -> Result<PathBuf, Error> {
    if data::is_prepared(text) {
        return Ok(text.to_owned());
    }
    let usual = Options {
        tokenizer: Some(public.join(Manifest::TOKENIZER_FILE)),
        seq_len: genesis.train.seq_len as u64,
        ..Options::default()
    };
    let mut options = usual.clone().for_private_text();
    // With noise, what is held out must not depend on the other documents.
    if !genesis.privacy.is_on() {
        options.heldout_one_in = usual.heldout_one_in;
    }
    prepare_cached(&[text.to_owned()], &options, beside)
}

const PREPARING: &str = "preparing";
