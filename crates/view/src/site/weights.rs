//! The weights on a public site.
//!
//! Each version has a directory with its own list of links, which appears complete and never
//! changes. So a reader cannot get files of two versions, even through a cache. The previous
//! version stays for those who are still downloading it.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_bytes;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_federation::{make_public, retain};
use neuroshard_node::{NodeStatus, RoundWait, shown_name};
use neuroshard_protocol::ModelHistory;
use neuroshard_run::job::{AgreedModel, Error, ModelWork, last_clean_snapshot, newest_mixture};
use neuroshard_train::StopSignal;
use neuroshard_train::provenance::ChainSummary;

use super::content::{PAGE_FILE, weights_page};

/// A version of the weights that is on the site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PublishedWeights {
    /// The name of its directory.
    pub name: String,
    /// The number of rounds that it includes.
    pub rounds: u64,
    /// The size of all its files.
    pub bytes: u64,
    /// How long ago it was written.
    pub age: Duration,
}

/// The writing of a new version, which takes minutes for a large model.
pub(super) struct WeightsExport {
    pub genesis: Genesis,
    pub history: History,
    /// The member's directory.
    pub member: PathBuf,
    /// The site's directory for all versions.
    pub dir: PathBuf,
    /// The rounds from a snapshot up to the weights.
    pub rounds: Range<u64>,
    pub known: ModelHistory,
    /// The directory of the version that the page links to.
    pub current: Option<String>,
}

impl PublishedWeights {
    /// The newest version of the weights of the federation of `genesis` in `dir`.
    pub fn newest(dir: &Path, genesis: &Genesis) -> Result<Option<Self>, files::Error> {
        let suffix = version_suffix(genesis);
        let versions = files::list_names(dir)?.into_iter().filter_map(|name| {
            let rounds = rounds_of(&name, &suffix)?;
            let found = fs::symlink_metadata(dir.join(&name)).ok().filter(|it| it.is_dir())?;
            Some((rounds, name, found.modified().ok()?))
        });
        let Some((rounds, name, written)) = versions.max() else { return Ok(None) };
        let bytes = list_files(&dir.join(&name))?.iter().map(|(_, bytes)| bytes).sum();
        // A time in the future must not keep this version for good.
        let age = written.elapsed().unwrap_or_else(|early| early.duration());
        Ok(Some(Self { name, rounds, bytes, age }))
    }
}

/// Removes the versions in `dir` that have turned out not to be clean.
pub(super) fn withdraw_false_work(
    dir: &Path,
    genesis: &Genesis,
    known: &ModelHistory,
) -> Result<(), Error> {
    let suffix = version_suffix(genesis);
    let is_clean = |rounds| known.is_clean(rounds);
    Ok(retain(dir, |name| rounds_of(name, &suffix).is_none_or(is_clean))?)
}

/// [`History::newest_rounds`] if their weights are clean, and else the last snapshot that is.
pub(super) fn clean_rounds(history: &History, known: &ModelHistory) -> Result<Range<u64>, Error> {
    let newest = history.newest_rounds()?;
    if known.is_clean(newest.end) {
        return Ok(newest);
    }
    let snapshot = last_clean_snapshot(known, newest.end, &history.snapshots()?);
    Ok(snapshot..snapshot)
}

/// The name and the bytes of each file in `dir`, by name.
fn list_files(dir: &Path) -> Result<Vec<(String, u64)>, files::Error> {
    let mut names = files::list_names(dir)?;
    let subdirectory = neuroshard_data::NAMED_TEMPLATES;
    let templates = files::list_names(&dir.join(subdirectory))?;
    names.extend(templates.iter().map(|name| format!("{subdirectory}/{name}")));
    let sizes = names.into_iter().filter_map(|name| {
        let found = fs::symlink_metadata(dir.join(&name)).ok()?;
        found.is_file().then_some((name, found.len()))
    });
    let mut sizes: Vec<_> = sizes.collect();
    sizes.sort();
    Ok(sizes)
}

/// The rounds whose weights should replace the `current` version now, if any should. `available`
/// is [`clean_rounds`].
///
/// During a run, only snapshots are published, which merely have to be copied. The final weights
/// are worth applying the updates since the last one.
pub(super) fn due_rounds(
    status: &NodeStatus,
    available: Range<u64>,
    current: Option<&PublishedWeights>,
) -> Option<Range<u64>> {
    let published = current.map_or(0, |current| current.rounds);
    let known = status.model_history();
    let is_new = |rounds| rounds > published && !known.is_untrained(rounds);
    if status.wait == RoundWait::Nothing {
        let is_final = available.end == status.round || !known.is_clean(status.round);
        return (is_final && is_new(available.end)).then_some(available);
    }
    let snapshot = available.start;
    // Weights from before a rollback may be the reason for it.
    let is_superseded = (published + 1..=snapshot).contains(&status.losses.since);
    let is_old = current.is_none_or(|current| current.age >= lifetime(current.bytes));
    (is_new(snapshot) && (is_old || is_superseded)).then_some(snapshot..snapshot)
}

/// How long a version stays the newest, and then the previous one: long enough for a slow download.
fn lifetime(bytes: u64) -> Duration {
    Duration::from_secs(bytes / SLOW_BYTES_PER_SECOND).max(MIN_LIFETIME)
}

impl WeightsExport {
    /// Replaces the previous version with a new one.
    pub fn run(&self, stop: &StopSignal) -> Result<(), Error> {
        let mixture = newest_mixture(&self.history)?;
        let rounds = self.rounds.clone();
        let Self { genesis, history, known, .. } = self;
        let model = AgreedModel::after_rounds(genesis, history, rounds, mixture.as_ref(), known)?;
        let suffix = version_suffix(&self.genesis);
        files::remove_unfinished(&self.dir, "")?;
        retain(&self.dir, |name| !is_obsolete(name, &suffix, self.current.as_deref()))?;
        self.check_disk(&model)?;
        let draft = self.dir.join(DRAFT);
        let manifest = model.site_manifest(self.summarize_chain(stop), stop)?;
        model.export_for_site(&draft, manifest, stop)?;
        let page = weights_page(
            shown_name(&self.genesis.federation.name),
            self.rounds.end,
            &list_files(&draft)?,
        );
        files::write_new(&draft.join(PAGE_FILE), &[page.render().as_bytes()])?;
        make_public(&draft)?;
        let name = format!("{PREFIX}{}{suffix}", self.rounds.end);
        Ok(files::publish_dir(&draft, &self.dir.join(name))?)
    }

    /// Gives up on a `stop`, which also ends the export: a stopping node no longer answers the
    /// request for its chain, and must not wait for that to time out.
    fn summarize_chain(&self, stop: &StopSignal) -> Option<ChainSummary> {
        let member = self.member.clone();
        let genesis = self.genesis.clone();
        let rounds = self.rounds.end;
        let summarize = move || ModelWork::summarize_for_export(&member, &genesis, rounds);
        let counting = thread::Builder::new().name("site-chain".into()).spawn(summarize).ok()?;
        while !counting.is_finished() {
            if stop.is_requested() {
                return None;
            }
            thread::sleep(super::STOP_PERIOD);
        }
        counting.join().ok()?
    }

    /// The site must not take the space that the node needs for its next snapshots.
    fn check_disk(&self, model: &AgreedModel) -> Result<(), Error> {
        let disk = |dir: &Path| files::metadata(dir).ok().map(|found| found.dev());
        let weight_bytes = model.plan().dims.without_lora().parameters().saturating_mul(4);
        let mut needed = weight_bytes.saturating_add(SPARE_BYTES);
        if disk(&self.dir) == disk(self.history.dir()) {
            needed = needed.saturating_add(model.snapshot_bytes().saturating_mul(2));
        }
        if files::free_bytes(&self.dir).map_err(files::Error::new("inspect", &self.dir))? < needed {
            let reason = format!(
                "new weights need {} of free space in {}; free some, or publish on another disk",
                format_bytes(needed),
                self.dir.display()
            );
            return Err(Error::invalid(&named("publish"), reason));
        }
        Ok(())
    }
}

/// The rounds of a version, if `name` is that of one with this `suffix`.
fn rounds_of(name: &str, suffix: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.strip_suffix(suffix)?.parse().ok()
}

/// Whether `name` is an earlier version of this run's weights, or a draft that a crash has left.
/// The weights of other runs and the host's own files are never removed.
fn is_obsolete(name: &str, suffix: &str, current: Option<&str>) -> bool {
    name == DRAFT || (rounds_of(name, suffix).is_some() && Some(name) != current)
}

/// A host's next run may use the same site, and counts its rounds from 0 again.
fn version_suffix(genesis: &Genesis) -> String {
    format!("-{:.8}", genesis.hash().to_string())
}

/// The name of the directory with all versions.
pub(super) const WEIGHTS_DIR: &str = "weights";
const PREFIX: &str = "round-";
const DRAFT: &str = ".new";
/// 10 Mbit/s.
const SLOW_BYTES_PER_SECOND: u64 = 1_250_000;
const MIN_LIFETIME: Duration = Duration::from_secs(60);
/// For the tokenizer, the page and everything else on the disk.
const SPARE_BYTES: u64 = 128 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_runs_earlier_weights_are_removed() {
        let names = ["round-4-aa", DRAFT, "round-8-aa", "round-4-bb", "my-best", "new", ".git"];
        let obsolete = names.map(|name| is_obsolete(name, "-aa", Some("round-8-aa")));
        assert_eq!(obsolete, [true, true, false, false, false, false, false]);
    }
}
