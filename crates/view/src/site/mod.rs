//! A host's public site: static files for any web server, which its node keeps up to date.
//!
//! ```text
//! index.html              the page (`content`, `datasets`)
//! proofs/                 the fraud proofs of its banners
//! weights/round-N-ID/     the newest weights and the previous ones (`weights`)
//! ```
//!
//! The `Publisher` runs on threads of its own and only reads the member's directory, so it can
//! neither delay the node nor stop it.

mod attach;
mod content;
mod datasets;
mod weights;

use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub use attach::NODE_VIEWS;
use content::{PAGE_FILE, PublicPage};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_federation::{NodeDir, SiteDir, SiteSettings, replace_public};
use neuroshard_node::{NodeStatus, PROOFS};
use neuroshard_page::Table;
use neuroshard_protocol::DataSource;
use neuroshard_run::job::{Error, newest_sources, node_history};
use neuroshard_train::StopSignal;
use weights::{
    PublishedWeights, WEIGHTS_DIR, WeightsExport, clean_rounds, due_rounds, withdraw_false_work,
};

use crate::dashboard::FederationRecord;

/// Keeps a member's site up to date. When it is dropped, it writes the page a last time.
#[derive(Debug)]
pub(crate) struct Publisher {
    stop: StopSignal,
    thread: Option<JoinHandle<()>>,
}

/// The state of a [`Publisher`]'s thread.
struct SiteWriter {
    dir: NodeDir,
    genesis: Genesis,
    history: History,
    stop: StopSignal,
    site: Option<SiteDir>,
    record: Option<FederationRecord>,
    /// The table for a mixture. Its manifests can be large, so they are read only once.
    datasets: Option<(Vec<DataSource>, Table)>,
    /// The running export of the weights, and when it began.
    export: Option<(Instant, JoinHandle<Result<(), Error>>)>,
    /// No export begins before this.
    next_export: Instant,
    /// Whether the last export has failed.
    has_failed: bool,
    page_warning: RepeatedWarning,
    weights_warning: RepeatedWarning,
}

/// Warns of a failure, but not again while it lasts.
#[derive(Default)]
struct RepeatedWarning(Option<String>);

impl Publisher {
    /// Starts publishing for the member in `dir`, unless it has no site.
    pub fn start(dir: &NodeDir, genesis: &Genesis) -> Option<Self> {
        // The thread reports settings that cannot be read, and waits for their repair.
        if SiteSettings::read(dir.path()).is_ok_and(|settings| settings.dir.is_empty()) {
            return None;
        }
        let stop = StopSignal::new();
        let writer = SiteWriter {
            dir: dir.clone(),
            genesis: genesis.clone(),
            history: node_history(dir.path()),
            stop: stop.clone(),
            site: None,
            record: None,
            datasets: None,
            export: None,
            next_export: Instant::now(),
            has_failed: false,
            page_warning: RepeatedWarning::default(),
            weights_warning: RepeatedWarning::default(),
        };
        let thread = thread::Builder::new().name("site".into()).spawn(|| writer.run());
        let thread = thread.inspect_err(|error| tracing::warn!("cannot publish the site: {error}"));
        Some(Self { stop, thread: Some(thread.ok()?) })
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.stop.request();
        // A panic has been printed, and is no reason to fail the node.
        _ = self.thread.take().map(JoinHandle::join);
    }
}

impl SiteWriter {
    fn run(mut self) {
        let mut next_page = Instant::now();
        while !self.stop.is_requested() {
            let has_exported = self.export.as_ref().is_some_and(|(_, it)| it.is_finished());
            if has_exported {
                self.finish_export();
            }
            let begun = Instant::now();
            if has_exported || begun >= next_page {
                self.update_or_warn();
                next_page = Instant::now() + (begun.elapsed() * PAUSE_FACTOR).max(PAGE_INTERVAL);
            }
            thread::sleep(STOP_PERIOD);
        }
        self.finish_export();
        self.update_or_warn();
    }

    fn update_or_warn(&mut self) {
        // The next update is the retry, and waiting for a disk would delay the node's exit.
        let outcome = files::without_retries(|| self.update());
        self.page_warning.note("the public page is not updated", outcome);
    }

    /// Writes the page after the files that it links to, and starts an export if one is due.
    fn update(&mut self) -> Result<(), Error> {
        let settings = SiteSettings::read(self.dir.path())?;
        let path = Path::new(&settings.dir);
        self.site.take_if(|site| site.path() != path || !site.is_intact());
        if settings.dir.is_empty() || NodeStatus::read(self.dir.path()).is_none() {
            return Ok(());
        }
        let record = match self.record.take() {
            Some(mut record) => record.refresh().map(|()| record)?,
            None => FederationRecord::read(self.dir.path())?,
        };
        let datasets = self.datasets(&record.status)?;
        let site = match &mut self.site {
            Some(site) => site,
            empty => empty.insert(SiteDir::reopen(path, self.dir.path())?),
        };
        let weights_dir = site.subdirectory(WEIGHTS_DIR)?;
        withdraw_false_work(&weights_dir, &self.genesis, &record.status.model_history())?;
        let weights = PublishedWeights::newest(&weights_dir, &self.genesis)?;
        let page = PublicPage {
            record: &record,
            settings: &settings,
            datasets,
            join_address: self.dir.public_join_address()?,
            weights: weights.as_ref(),
        };
        // The node may get a proof at any time, and the page must not link to a missing one.
        let html = page.page().render();
        copy_proofs(&record, site)?;
        replace_public(&site.path().join(PAGE_FILE), html.as_bytes())?;
        let started = self.start_export_if_due(&record.status, &weights_dir, weights);
        self.record = Some(record);
        started
    }

    fn datasets(&mut self, status: &NodeStatus) -> Result<Table, Error> {
        let known = self.datasets.take();
        let sources = match newest_sources(&self.history)? {
            Some(sources) => sources,
            // The node prunes its rounds after a snapshot.
            None => known.as_ref().map(|(sources, _)| sources.clone()).unwrap_or_default(),
        };
        let is_complete =
            |table: &Table| table.rows.concat().iter().all(|it| it != datasets::UNKNOWN);
        let table = match known {
            Some((described, table)) if described == sources && is_complete(&table) => table,
            _ => datasets::dataset_table(&self.genesis, &self.history, status, &sources),
        };
        self.datasets = Some((sources, table.clone()));
        Ok(table)
    }

    fn start_export_if_due(
        &mut self,
        status: &NodeStatus,
        dir: &Path,
        current: Option<PublishedWeights>,
    ) -> Result<(), Error> {
        // The final weights do not wait for their turn, unless the last attempt has failed.
        let may_hurry = content::is_over(status) && !self.has_failed;
        let is_early = Instant::now() < self.next_export && !may_hurry;
        if is_early || self.export.is_some() || self.stop.is_requested() {
            return Ok(());
        }
        let known = status.model_history();
        let available = clean_rounds(&self.history, &known)?;
        let Some(rounds) = due_rounds(status, available, current.as_ref()) else { return Ok(()) };
        let export = WeightsExport {
            genesis: self.genesis.clone(),
            history: self.history.clone(),
            member: self.dir.path().to_owned(),
            dir: dir.to_owned(),
            rounds,
            known,
            current: current.map(|current| current.name),
        };
        let stop = self.stop.clone();
        let run = move || files::without_retries(|| export.run(&stop));
        let thread = thread::Builder::new().name("site-weights".into()).spawn(run);
        let thread = thread.map_err(files::Error::new("start a thread for", dir))?;
        self.export = Some((Instant::now(), thread));
        Ok(())
    }

    /// Waits for the running export, if there is one.
    fn finish_export(&mut self) {
        let Some((begun, thread)) = self.export.take() else { return };
        let outcome = thread.join();
        self.has_failed = !matches!(outcome, Ok(Ok(())));
        let least_pause = if self.has_failed { RETRY_INTERVAL } else { Duration::ZERO };
        self.next_export = Instant::now() + (begun.elapsed() * PAUSE_FACTOR).max(least_pause);
        if let Ok(outcome) = outcome
            && !self.stop.is_requested()
        {
            self.weights_warning.note("the public weights are not updated", outcome);
        }
    }
}

impl RepeatedWarning {
    fn note(&mut self, what: &str, outcome: Result<(), Error>) {
        let cause = outcome.err().map(|error| one_line(&error));
        if let Some(cause) = cause.as_ref().filter(|_| cause != self.0) {
            tracing::warn!("{what}: {cause}");
        }
        self.0 = cause;
    }
}

/// Copies the fraud proofs that the site lacks.
fn copy_proofs(record: &FederationRecord, site: &SiteDir) -> Result<(), files::Error> {
    site.subdirectory(PROOFS)?;
    for proof in &record.proof_files() {
        let copy = site.path().join(&proof.link);
        let is_there =
            copy.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() == proof.size_bytes);
        if !is_there && let Some(file) = files::open(&proof.path)? {
            replace_public(&copy, file)?;
        }
    }
    Ok(())
}

/// The least time between two versions of the page.
const PAGE_INTERVAL: Duration = Duration::from_secs(3);
/// The page and the weights each take at most about 5% of one thread's time.
const PAUSE_FACTOR: u32 = 20;
/// The least time between a failed export and the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const STOP_PERIOD: Duration = Duration::from_millis(100);
