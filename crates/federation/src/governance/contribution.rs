//! Text that a member contributes to its federation, and the download of other members' datasets.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{Manifest, Options, PrepareProgress, Report};
use neuroshard_diloco::history::BundleState;
use neuroshard_node::node;
use neuroshard_protocol::{BlobRef, DataSource, Seat};
use neuroshard_run::job::{Error, FederationError, node_history, readers_of_inputs};
use neuroshard_train::train::StopSignal;

use crate::agreed::{add_dataset, check_mixture};
use crate::node_dir::NodeDir;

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
    /// until [`NodeDir::withdraw_vote`].
    Fetching(Hash),
    /// How far the download is, in words. Reported every ten seconds.
    FetchProgress(&'a str),
    /// The node has verified the dataset with this hash, which is in this directory.
    Fetched(Hash, &'a Path),
}

pub(crate) type DatasetObserver<'a> = &'a (dyn Fn(DatasetEvent<'_>) + Sync);

/// A prepared dataset. If it was prepared here, it is removed on drop.
pub struct PreparedText {
    pub dir: PathBuf,
    is_temporary: bool,
}

impl PreparedText {
    /// Takes a prepared dataset as it is, and prepares other `inputs` in the directory of `node`.
    /// The same call resumes an interrupted preparation.
    pub fn new(
        inputs: &[PathBuf],
        node: Option<&Path>,
        options: &Options,
        observer: DatasetObserver<'_>,
    ) -> Result<Self, Error> {
        if let [text] = inputs
            && text.join(Manifest::FILE).exists()
            && text.join(Manifest::TOKENIZER_FILE).exists()
        {
            observer(DatasetEvent::Report(&Report::load(text, &Manifest::load(text)?)));
            return Ok(Self { dir: text.to_owned(), is_temporary: false });
        }
        let Some(node) = node else {
            let reason = format!(
                "not a prepared dataset; to prepare text, add {} with the directory of your node",
                named("dir")
            );
            return Err(Error::invalid("DATA", reason));
        };
        let dir = node.join("preparing");
        files::remove_dir(&dir)?;
        observer(DatasetEvent::Preparing);
        let report = |progress| observer(DatasetEvent::PrepareProgress(progress));
        let prepared = data::prepare(inputs, &dir, options, &report);
        observer(DatasetEvent::Prepared);
        observer(DatasetEvent::Report(&Report::load(&dir, &prepared?)));
        Ok(Self { dir, is_temporary: true })
    }
}

impl Drop for PreparedText {
    fn drop(&mut self) {
        if self.is_temporary {
            _ = files::remove_dir(&self.dir);
        }
    }
}

/// Gets the datasets of a proposed mixture into a node's directory.
pub(super) struct MixtureFiles<'a> {
    pub dir: &'a NodeDir,
    pub stop: &'a StopSignal,
    pub observer: DatasetObserver<'a>,
}

impl MixtureFiles<'_> {
    /// The mixture `sources` with `text` at this `weight`. A new text is added to the node.
    pub fn with_text(
        &self,
        sources: &[DataSource],
        text: &Path,
        weight: u32,
        contributor: Seat,
    ) -> Result<Vec<DataSource>, Error> {
        let genesis = self.dir.genesis()?;
        let history = node_history(self.dir.path());
        let first = genesis.federation.data_bundle.ok_or(FederationError::NoSharedDataset)?;
        self.fetch(first)?;
        self.fetch_all(sources)?;
        let original = history.bundle_dir(first);
        let options = Options {
            tokenizer: Some(original.join(Manifest::TOKENIZER_FILE)),
            seq_len: genesis.train.seq_len as u64,
            ..Options::default()
        };
        let prepared =
            PreparedText::new(&[text.into()], Some(self.dir.path()), &options, self.observer)?;
        // Unlike a bundle, this hash does not depend on the names of the input files.
        let hash = |dir: &Path| Manifest::load(dir).map(|manifest| manifest.dataset_hash());
        let own = hash(&prepared.dir)?;
        let is_same = |source: &DataSource| {
            hash(&history.bundle_dir(source.bundle)).is_ok_and(|hash| hash == own)
        };
        let mut sources = sources.to_vec();
        match (sources.iter().position(is_same), weight) {
            (None, 0) => {
                let reason = format!("{} is not in the mixture", text.display());
                return Err(Error::invalid(&named("data"), reason));
            }
            (None, _) => {
                readers_of_inputs([&prepared.dir]).restrict(self.dir.path())?;
                let bundle = add_dataset(&genesis, &history, &prepared.dir, Some(&original))?;
                sources.push(DataSource { bundle, weight, contributor });
            }
            (Some(index), 0) => _ = sources.remove(index),
            (Some(index), _) => sources[index].weight = weight,
        }
        check_mixture(&genesis, &history, &sources)?;
        Ok(sources)
    }

    /// Has the node fetch and verify the datasets of a mixture, and waits for that.
    pub fn fetch_all(&self, sources: &[DataSource]) -> Result<(), Error> {
        let genesis = self.dir.genesis()?;
        let federation = &genesis.federation;
        for &DataSource { bundle, .. } in sources {
            federation.data_bundle.ok_or(FederationError::NoSharedDataset)?;
            // The node has these without having checked them as datasets.
            if [federation.initial_weights, federation.model_files].contains(&Some(bundle)) {
                return Err(unusable(bundle, "the proposal names the initial model as a dataset"));
            }
            self.fetch(bundle)?;
        }
        check_mixture(&genesis, &node_history(self.dir.path()), sources)
    }

    fn fetch(&self, bundle: BlobRef) -> Result<(), Error> {
        let history = node_history(self.dir.path());
        if history.has_bundle(bundle) {
            return Ok(());
        }
        history.request_bundle(bundle)?;
        (self.observer)(DatasetEvent::Fetching(bundle.hash));
        let mut reported = Instant::now();
        while !history.has_bundle(bundle) {
            let state = history.bundle_state(bundle);
            if let BundleState::Failed(reason) = state {
                return Err(unusable(bundle, &reason));
            }
            if self.stop.is_requested() {
                return Err(FederationError::Stopped.into());
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                if self.dir.live_status().is_none() {
                    return Err(node::Error::NotRunning.into());
                }
                (self.observer)(DatasetEvent::FetchProgress(&state.to_string()));
                reported = Instant::now();
            }
            sleep(POLL_PERIOD);
        }
        (self.observer)(DatasetEvent::Fetched(bundle.hash, &history.bundle_dir(bundle)));
        Ok(())
    }
}

fn unusable(dataset: BlobRef, reason: &str) -> Error {
    let hash = dataset.hash.to_string();
    Diagnostic::new(format!("this member cannot use dataset {hash:.16}: {reason}")).into()
}

const POLL_PERIOD: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
