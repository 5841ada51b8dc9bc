//! Downloads the datasets that a vote is about, and checks that the federation can train on them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_diloco::history::BundleState;
use neuroshard_node as node;
use neuroshard_protocol::{BlobRef, DataChange};
use neuroshard_run::job::{Error, FederationError, node_history};
use neuroshard_train::StopSignal;

use super::agenda::LedgerView;
use crate::agreed::check_mixture;
use crate::corpora::{CorpusFacts, DatasetEvent, DatasetObserver};
use crate::node_dir::NodeDir;

/// Gets datasets into a node's directory.
pub(super) struct Downloads<'a> {
    pub dir: &'a NodeDir,
    pub stop: &'a StopSignal,
    pub observer: DatasetObserver<'a>,
}

impl Downloads<'_> {
    /// Has the node fetch and verify the datasets that `change` brings, and waits for that.
    pub fn verify(&self, change: &DataChange) -> Result<(), Error> {
        let genesis = self.dir.genesis()?;
        let history = node_history(self.dir.path());
        let mut mixture = change.bundles();
        self.fetch_all(&mixture)?;
        if let DataChange::Offer(corpus) = change {
            if !CorpusFacts::read(&history.bundle_dir(corpus.bundle))?.has_size(corpus.size) {
                return Err(unusable(corpus.bundle, "it has another size than its offer states"));
            }
            mixture.splice(..0, self.companions(corpus.bundle)?);
        }
        check_mixture(&genesis, &history, &mixture)
    }

    /// Fetches the datasets that `offered` may be trained with: those of the mixture, and of the
    /// other offers that this member backs. Any two accepted offers share an honest voter, who has
    /// thus checked them together.
    fn companions(&self, offered: BlobRef) -> Result<Vec<BlobRef>, Error> {
        let view = LedgerView::open(self.dir)?;
        let backed = view.ledger.proposals().backed_by(view.own_seat()?);
        let current = view.ledger.sources().into_iter().map(|source| source.bundle);
        let mut bundles = Vec::new();
        for bundle in current.chain(backed.flat_map(|amendment| amendment.data.bundles())) {
            if bundle != offered && !bundles.contains(&bundle) {
                bundles.push(bundle);
            }
        }
        self.fetch_all(&bundles)?;
        Ok(bundles)
    }

    pub fn fetch_all(&self, bundles: &[BlobRef]) -> Result<(), Error> {
        let federation = self.dir.genesis()?.federation;
        for &bundle in bundles {
            federation.data_bundle.ok_or(FederationError::NoSharedDataset)?;
            // The node has these without having checked them as datasets.
            if [federation.initial_weights, federation.model_files].contains(&Some(bundle)) {
                return Err(unusable(bundle, "the proposal names the initial model as a dataset"));
            }
            self.fetch(bundle)?;
        }
        Ok(())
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
