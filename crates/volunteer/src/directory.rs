//! A volunteer's directory.
//!
//! [`OWN`] has the lock, the last address and limits, the status and the month's traffic. The files
//! of its node are replaceable ([`DirectoryKind::Volunteer`]), because the host can give them back.
//! Nothing else in it is ever changed or deleted.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{KeyError, SigningKey};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::DirLock;
use neuroshard_base::naming::named;
use neuroshard_diloco::history::OuterSource;
use neuroshard_federation::NodeDir;
use neuroshard_node as node;
use neuroshard_node::{JoinAddress, KEY_FILE, NodeStatus, SPOOL, WORK_FILE};
use neuroshard_protocol::Amount;
use neuroshard_run::job::{DirectoryKind, Error, GENESIS_FILE, node_history};
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;
use walkdir::os::unix::MetadataExt;

use super::limits::{Traffic, VolunteerLimits};
use super::own_files;
use super::own_files::{REPORT_FORMAT, SETTINGS_FORMAT, TRAFFIC_FORMAT};

/// The owner's handle on a volunteer, which may be running in another process.
#[derive(Clone, Debug)]
pub struct VolunteerDir {
    node: NodeDir,
}

/// What a volunteer last reported. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LastReport {
    /// What it does or waits for.
    pub activity: String,
    /// Whether that needs its owner or its host.
    #[serde(default)]
    pub is_blocked: bool,
    /// Whether it has the public code.
    #[serde(default)]
    pub is_paid_by_lot: bool,
    /// The error with which it has ended.
    pub failure: Option<String>,
    /// The name of the federation, once the host has answered.
    pub run: Option<String>,
    pub page: Option<SocketAddr>,
    /// Its balance, and when it learned it.
    pub balance: Option<(Amount, u64)>,
    /// Its traffic in this calendar month.
    pub month_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct Settings {
    address: String,
    limits: VolunteerLimits,
}

impl VolunteerDir {
    /// Names the directory, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { node: NodeDir::new(path) }
    }

    /// The directory at `path`, if a volunteer has run there.
    pub fn open(path: &Path) -> Option<Self> {
        path.join(OWN).is_dir().then(|| Self::new(path))
    }

    pub fn path(&self) -> &Path {
        self.node.path()
    }

    pub fn node(&self) -> &NodeDir {
        &self.node
    }

    /// Locks the directory, and creates it and its key if they are missing.
    ///
    /// # Errors
    /// If it has other contents, is in use, has a damaged key, or is from another release.
    pub fn claim(&self) -> Result<DirLock, Error> {
        if Self::open(self.path()).is_none() && !self.can_adopt()? {
            return Err(Diagnostic::new(format!(
                "{} has files that are not a volunteer's",
                self.path().display()
            ))
            .with_remedy(format!(
                "name a new or an empty {}. To restore a volunteer, put only the backup of its \
                 `key` into an empty one",
                named("dir")
            ))
            .into());
        }
        let own = self.path().join(OWN);
        make_writable(self.path(), 0);
        make_writable(&own, usize::MAX);
        self.node.open_for_writing()?;
        files::create_dir(&own, 0o700)?;
        let lock = DirLock::take(&own)?.map_err(|held| {
            Diagnostic::new(format!(
                "a volunteer already runs in {}, as {}",
                self.path().display(),
                held.owner
            ))
            .with_remedy(format!(
                "`neuroshard status {0}` shows it, and `neuroshard federation leave {0}` stops \
                 it. A second one needs another {dir}",
                neuroshard_base::shell::quote(self.path()),
                dir = named("dir")
            ))
        })?;
        files::remove_file(&self.own_file(LEAVE))?;
        own_files::check::<Settings>(SETTINGS_FORMAT, &self.own_file(SETTINGS))?;
        own_files::check::<Traffic>(TRAFFIC_FORMAT, &self.traffic_file())?;
        own_files::check::<LastReport>(REPORT_FORMAT, &self.own_file(STATUS))?;
        self.prepare_key()?;
        self.cached().for_each(|path| make_writable(&path, usize::MAX));
        Ok(lock)
    }

    /// Whether nothing is lost if a volunteer takes over this directory.
    fn can_adopt(&self) -> Result<bool, Error> {
        if !self.path().join(KEY_FILE).exists() {
            return Ok(!files::is_occupied(self.path())?);
        }
        // `neuroshard key` also creates a database.
        let database = node::database(self.path());
        if self.cached().all(|path| path == database || !path.exists()) {
            return Ok(true);
        }
        // Only a volunteer's node follows the outer steps.
        Ok(matches!(node_history(self.path()).source(), Ok(OuterSource::Steps)))
    }

    fn prepare_key(&self) -> Result<(), Error> {
        let path = self.path().join(KEY_FILE);
        if !path.exists() && !path.is_symlink() {
            // A new key would silently abandon the pay of the lost one.
            node::check_directory(self.path(), None)?;
            SigningKey::create(&path).map_err(node::Error::Key)?;
        }
        match SigningKey::load(&path) {
            // A backup often comes back with the default mode, and nobody may be there to fix it.
            Err(KeyError::Exposed { .. }) => {
                tracing::warn!("other users could read {}; now they cannot", path.display());
                fs::set_permissions(&path, Permissions::from_mode(0o600))
                    .map_err(files::Error::new("protect", &path))?;
                SigningKey::load(&path).map_err(|_| damaged_key(&path))?;
            }
            Err(KeyError::Invalid { .. }) => return Err(damaged_key(&path).into()),
            loaded => _ = loaded.map_err(node::Error::Key)?,
        }
        Ok(())
    }

    /// Whether it has downloaded weights, which `chat` and `export` read.
    pub fn has_model(&self) -> bool {
        let history = node_history(self.path());
        let has_any = |found: Result<Vec<u64>, _>| found.is_ok_and(|all| !all.is_empty());
        self.node.has_genesis() && (has_any(history.snapshots()) || has_any(history.rounds()))
    }

    pub fn is_running(&self) -> bool {
        DirLock::peek(&self.path().join(OWN)).is_some()
    }

    /// Whether its node is running, and so has the current ledger.
    pub fn is_seated(&self) -> bool {
        self.node.live_status().is_some()
    }

    /// The address and the limits with which it last ran.
    ///
    /// # Errors
    /// If their file is damaged, or from another release.
    pub fn settings(&self) -> Result<Option<(JoinAddress, VolunteerLimits)>, Error> {
        let path = self.own_file(SETTINGS);
        let settings = own_files::read::<Settings>(SETTINGS_FORMAT, &path);
        let remedy = "pass the host's address and your limits to `neuroshard join` again";
        let settings = settings.map_err(|error| error.in_file_with_remedy(&path, remedy))?;
        Ok(settings.and_then(|it| Some((it.address.parse().ok()?, it.limits))))
    }

    /// Whether it is known to have run with another address last.
    pub fn has_other_address(&self, address: &JoinAddress) -> bool {
        self.settings().ok().flatten().is_some_and(|(known, _)| known != *address)
    }

    pub fn save_settings(
        &self,
        address: &JoinAddress,
        limits: &VolunteerLimits,
    ) -> Result<(), Error> {
        let settings = Settings { address: address.to_string(), limits: limits.clone() };
        Ok(SETTINGS_FORMAT.write(&self.own_file(SETTINGS), &settings)?)
    }

    pub fn status(&self) -> Option<LastReport> {
        own_files::read(REPORT_FORMAT, &self.own_file(STATUS)).ok()?
    }

    /// Overwrites the file in place if the disk has no room for a second one, to say just that.
    pub(super) fn write_status(&self, status: &LastReport) {
        let text = REPORT_FORMAT.to_text(status).unwrap_or_default().into_bytes();
        let path = self.own_file(STATUS);
        if files::replace(&path, &text).is_err() {
            _ = fs::write(&path, &text);
        }
    }

    /// Pauses it until [`Self::resume`], also across restarts.
    pub fn pause(&self) -> Result<(), Error> {
        self.touch(PAUSED)
    }

    pub fn resume(&self) -> Result<(), Error> {
        self.node.open_for_writing()?;
        Ok(files::remove_file(&self.own_file(PAUSED))?)
    }

    pub fn is_paused(&self) -> bool {
        self.own_file(PAUSED).exists()
    }

    /// Asks a running volunteer to give up its place and to exit, and waits for that.
    ///
    /// # Errors
    /// If it is still busy after a minute.
    pub fn stop(&self) -> Result<(), Error> {
        let begun = Instant::now();
        while self.is_running() {
            if begun.elapsed() > STOP_TIMEOUT {
                return Err(Diagnostic::new(format!(
                    "the volunteer in {} is still busy, and stops as soon as it can",
                    self.path().display()
                ))
                .with_remedy("try again")
                .into());
            }
            self.touch(LEAVE)?;
            sleep(STOP_PERIOD);
        }
        Ok(())
    }

    pub(super) fn is_asked_to_stop(&self) -> bool {
        self.own_file(LEAVE).exists()
    }

    /// Notes that work begins, and returns how often it has begun since [`Self::forget_crashes`].
    pub(super) fn count_crashes(&self) -> u32 {
        let path = self.own_file(CRASHES);
        let digits = files::read_regular(&path, MAX_COUNT_BYTES).unwrap_or_default();
        let crashes: u32 = String::from_utf8_lossy(&digits).parse().unwrap_or(0);
        _ = files::replace(&path, crashes.saturating_add(1).to_string().as_bytes());
        crashes
    }

    pub(super) fn forget_crashes(&self) {
        _ = files::remove_file(&self.own_file(CRASHES));
    }

    /// Deletes the files of the node, which must not be running.
    pub(super) fn clear_cache(&self) -> Result<(), Error> {
        self.cached().try_for_each(|path| remove(&path))
    }

    /// Makes room for another run, and keeps what `chat` and `export` need of this one in place of
    /// the run before it. Returns that directory, unless there is no model to keep.
    pub(super) fn retire_run(&self) -> Result<Option<PathBuf>, Error> {
        let has_model = self.has_model();
        let previous = self.path().join(PREVIOUS_RUN);
        if has_model {
            remove(&previous)?;
            files::create_dir(&previous, 0o755)?;
            for name in [SPOOL, GENESIS_FILE] {
                let from = self.path().join(name);
                files::rename(&from, &previous.join(name))
                    .map_err(files::Error::new("move", &from))?;
            }
            // Only the status tells which of those weights are clean.
            NodeStatus::read(self.path()).map_or(Ok(()), |status| status.write(&previous))?;
        }
        self.clear_cache()?;
        Ok(has_model.then_some(previous))
    }

    /// Deletes a request to leave that its last node has not served, and the node's charts, which
    /// would grow for ever.
    pub(super) fn tidy(&self) {
        _ = remove(&self.path().join(REQUESTS));
        self.event_files().for_each(|path| _ = remove(&path));
        for path in [METRICS, WORK_FILE].map(|name| self.path().join(name)) {
            if path.metadata().is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
                _ = fs::remove_file(path);
            }
        }
    }

    /// The disk space of the volunteer's own files, many of which have several hard links.
    pub(super) fn used_bytes(&self) -> u64 {
        let roots = self.cached().chain([self.path().join(PREVIOUS_RUN)]);
        let files = roots.flat_map(WalkDir::new).filter_map(|entry| entry.ok()?.metadata().ok());
        BTreeMap::from_iter(files.map(|file| (file.ino(), 512 * file.blocks()))).values().sum()
    }

    pub(super) fn traffic_file(&self) -> PathBuf {
        self.own_file("traffic.json")
    }

    /// The genesis file comes first: the rest is not used without it, so a deletion that a power
    /// cut interrupts begins again.
    fn cached(&self) -> impl Iterator<Item = PathBuf> {
        let mut names = files::list_names(self.path()).unwrap_or_default();
        names.retain(|name| DirectoryKind::Volunteer.is_replaceable(name));
        names.sort_by_key(|name| name != GENESIS_FILE);
        names.into_iter().map(|name| self.path().join(name))
    }

    /// Every start of a node begins another file for TensorBoard.
    fn event_files(&self) -> impl Iterator<Item = PathBuf> {
        let names = files::list_names(self.path()).unwrap_or_default().into_iter();
        names.filter(|name| name.starts_with(EVENTS_PREFIX)).map(|name| self.path().join(name))
    }

    fn own_file(&self, name: &str) -> PathBuf {
        self.path().join(OWN).join(name)
    }

    /// An empty file can be created even on a full disk.
    fn touch(&self, name: &str) -> Result<(), Error> {
        self.node.open_for_writing()?;
        let path = self.own_file(name);
        File::create(&path).map_err(files::Error::new("write", &path))?;
        Ok(())
    }
}

/// Removes a file or a directory, but not the target of a link.
fn remove(path: &Path) -> Result<(), Error> {
    make_writable(path, usize::MAX);
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => Ok(files::remove_dir(path)?),
        _ => Ok(files::remove_file(path)?),
    }
}

/// Undoes a restore from read-only media, down to `depth`. Nested files stay as they are, because
/// most are only replaced. If this fails, so does the next write, with a better message.
fn make_writable(path: &Path, depth: usize) {
    let Ok(found) = path.symlink_metadata() else { return };
    let needed = if found.is_dir() { 0o700 } else { 0o600 };
    if !found.is_symlink() && found.permissions().mode() & needed != needed {
        _ = fs::set_permissions(path, Permissions::from_mode(found.permissions().mode() | needed));
    }
    if found.is_dir() && depth > 0 {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir())) {
            make_writable(&entry.path(), depth - 1);
        }
    }
}

fn damaged_key(path: &Path) -> Diagnostic {
    Diagnostic::new(format!("{} is damaged, and has been left as it is", path.display()))
        .with_remedy(format!(
            "restore it from your backup. Without one, name a new {}: that gets a new key, without \
             the old pay",
            named("dir")
        ))
}

const METRICS: &str = "metrics.jsonl";
const EVENTS_PREFIX: &str = "events.out.tfevents.";
const REQUESTS: &str = "requests";
const PREVIOUS_RUN: &str = "previous-run";
/// The subdirectory that marks a volunteer's directory, and its files. Most of its parent
/// may be deleted, so no user must have a directory of this name by chance.
const OWN: &str = ".neuroshard-volunteer";
const SETTINGS: &str = "settings.json";
const STATUS: &str = "status.json";
const PAUSED: &str = "paused";
const LEAVE: &str = "leave";
const CRASHES: &str = "crashes";
const MAX_COUNT_BYTES: u64 = 16;
const MAX_LOG_BYTES: u64 = 16 << 20;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_PERIOD: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dir: &VolunteerDir) -> String {
        dir.claim().unwrap_err().to_string()
    }

    #[test]
    fn a_key_alone_is_adopted_and_other_directories_are_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        let dir = VolunteerDir::new(temp.path());
        let path = |name| temp.path().join(name);
        fs::write(path("notes.txt"), "mine").unwrap();
        fs::create_dir(path("volunteer")).unwrap();
        assert!(refusal(&dir).contains("not a volunteer's"));
        let key = SigningKey::create(&path("key")).unwrap().public_key();
        fs::write(path("genesis.toml"), "a member's").unwrap();
        assert!(refusal(&dir).contains("not a volunteer's"));
        fs::remove_file(path("genesis.toml")).unwrap();

        fs::set_permissions(path("key"), Permissions::from_mode(0o644)).unwrap();
        let _lock = dir.claim().unwrap();
        assert_eq!(dir.node().signing_key().unwrap().public_key(), key);
        assert!(dir.is_running() && refusal(&dir).contains("already"));
    }

    #[test]
    fn old_files_are_read_damaged_ones_are_kept_and_newer_ones_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        let dir = VolunteerDir::new(temp.path());
        drop(dir.claim().unwrap());
        let address = "neuroshard4volunteeriyaaaeaaaaaoaaaaamjsg4xdalrqfyytunbzge4tybg5635fjhc5xzr2\
                       bd5e36nvqplvnuvcevcp7x3r3of5uah4a333vwlhis5ymxazrjpmse4ah3a4";
        fs::write(dir.own_file(SETTINGS), format!(r#"["{address}",{{"threads":3,"when":[]}}]"#))
            .unwrap();
        let (address, limits) = dir.settings().unwrap().unwrap();
        assert_eq!(limits.threads, Some(3));
        dir.save_settings(&address, &limits).unwrap();
        assert!(dir.settings().unwrap() == Some((address, limits)));

        for name in [SETTINGS, STATUS, "traffic.json"] {
            fs::write(dir.own_file(name), r#"{"version": 9}"#).unwrap();
            assert!(Diagnostic::from(dir.claim().unwrap_err()).is_from_other_release());
            fs::write(dir.own_file(name), "[").unwrap();
            assert_eq!(dir.settings().is_err(), name == SETTINGS);
            drop(dir.claim().unwrap());
            assert_eq!(fs::read(dir.own_file(&format!("{name}.damaged"))).unwrap(), b"[");
        }
    }

    #[test]
    fn clearing_spares_the_key_foreign_files_and_the_targets_of_links() {
        let temp = tempfile::tempdir().unwrap();
        let dir = VolunteerDir::new(temp.path().join("new"));
        let path = |name| dir.path().join(name);
        drop(dir.claim().unwrap());
        fs::create_dir_all(path("photos")).unwrap();
        fs::write(path("photos/cat"), "mine").unwrap();
        std::os::unix::fs::symlink(path("photos"), path("blobs")).unwrap();
        fs::create_dir_all(path("chain.redb/inner")).unwrap();
        fs::set_permissions(path("chain.redb"), Permissions::from_mode(0o000)).unwrap();
        fs::write(path("spool"), "garbage").unwrap();
        dir.clear_cache().unwrap();
        let mut names = files::list_names(dir.path()).unwrap();
        names.sort();
        assert_eq!(names, [OWN, "key", "photos"]);
        assert!(path("photos/cat").exists());

        fs::write(path("key"), "neuroshard k").unwrap();
        assert!(refusal(&dir).contains("backup"));
        assert_eq!(fs::read(path("key")).unwrap(), b"neuroshard k");
    }
}
