//! The directory with a federation's closed rounds, their updates or coded steps, and snapshots.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files::{self, Storage};
use neuroshard_base::format::{self, Format};
use neuroshard_protocol::{AcceptedUpdate, BlobRef, ClosedRound, VolunteerTotals};

use super::replay::{Replay, ReplayInputs};
use super::round::Locator;
use super::{Error, OuterModel, OuterSetup, OuterSource};
use crate::outer::RankPlace;

/// A directory with `rounds/N`, `updates/HASH` and `snapshots/N`. One node writes it, while any
/// number of processes read it. A round's record exists only while all its updates do.
///
/// A volunteer's history has `steps/N` instead of updates; see [`Self::set_source`].
#[derive(Clone, Debug)]
pub struct History {
    dir: PathBuf,
    storage: Storage,
    /// Whether the coded steps are ignored, whatever the directory says.
    is_only_updates: bool,
    signed: Option<Arc<SignedRounds>>,
}

/// What a chain has in place of a directory's records, which nobody has signed.
#[derive(Debug)]
pub struct SignedRounds {
    pub closed: BTreeMap<u64, ClosedRound>,
    pub volunteer_totals: VolunteerTotals,
}

impl History {
    /// The history in `dir`, for reading. This touches no file.
    pub fn new(dir: &Path) -> Self {
        Self::in_storage(Storage::Shared, dir)
    }

    /// The history in the directory `dir` of `storage`. If that is remote, only
    /// [`Self::closed`] and [`Self::catch_up`] reach it.
    pub fn in_storage(storage: Storage, dir: &Path) -> Self {
        Self { dir: dir.to_owned(), storage, is_only_updates: false, signed: None }
    }

    /// The same history for an auditor, who must never read coded steps: nobody signs those.
    #[must_use]
    pub fn only_updates(self) -> Self {
        Self { is_only_updates: true, ..self }
    }

    /// The same files with these records. Those in the directory are not read.
    #[must_use]
    pub fn with_rounds(self, signed: SignedRounds) -> Self {
        Self { signed: Some(Arc::new(signed)), ..self }
    }

    /// Opens or creates the history in `dir`.
    pub fn create(dir: &Path) -> Result<Self, Error> {
        let history = Self::new(dir);
        for part in history.parts().iter() {
            files::create_dir(part, 0o755)?;
        }
        Ok(history)
    }

    /// Whether `dir` has the layout of a history.
    pub fn is_in(dir: &Path) -> bool {
        files::is_dir(&dir.join(ROUNDS))
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn parts(&self) -> [PathBuf; 4] {
        [ROUNDS, UPDATES, STEPS, SNAPSHOTS].map(|part| self.dir.join(part))
    }

    /// What its readers compute the outer state from.
    pub fn source(&self) -> Result<OuterSource, Error> {
        if self.is_only_updates {
            return Ok(OuterSource::Updates);
        }
        let marker = read_in(&self.storage, &self.dir.join(FOLLOWS_STEPS), 0)?;
        Ok(marker.map_or(OuterSource::Updates, |_| OuterSource::Steps))
    }

    /// Declares whether rounds come with their updates or with their coded steps. A change removes
    /// all rounds and snapshots, which the node then adds again.
    pub fn set_source(&self, source: OuterSource) -> Result<(), Error> {
        if self.source()? == source {
            return Ok(());
        }
        self.rounds()?.into_iter().try_for_each(|round| self.remove_round(round))?;
        self.snapshots()?.into_iter().try_for_each(|round| self.remove_snapshot(round))?;
        let marker = self.dir.join(FOLLOWS_STEPS);
        match source {
            OuterSource::Updates => remove(&marker),
            OuterSource::Steps => Ok(files::replace(&marker, &[])?),
        }
    }

    /// The rounds that are here, ascending.
    pub fn rounds(&self) -> Result<Vec<u64>, Error> {
        match &self.signed {
            Some(signed) => Ok(signed.closed.keys().copied().collect()),
            None => self.numbers(ROUNDS),
        }
    }

    /// The rounds before which there is a snapshot, ascending.
    pub fn snapshots(&self) -> Result<Vec<u64>, Error> {
        self.numbers(SNAPSHOTS)
    }

    /// The record of a closed round, if it is here.
    pub fn closed(&self, round: u64) -> Result<Option<ClosedRound>, Error> {
        if let Some(signed) = &self.signed {
            return Ok(signed.closed.get(&round).cloned());
        }
        let path = self.round_path(round);
        let Some(file) = read_in(&self.storage, &path, MAX_RECORD_BYTES)? else { return Ok(None) };
        Error::check_version(&path, &file, &FORMAT)?;
        let record = file.strip_prefix(&FORMAT).and_then(<[u8]>::split_last_chunk::<32>);
        let record = record.filter(|(record, hash)| blake3::hash(record) == **hash);
        match record.and_then(|(record, _)| borsh::from_slice::<ClosedRound>(record).ok()) {
            Some(closed) if closed.plan.round == round => Ok(Some(closed)),
            _ => Err(Error::Damaged { path, what: "it is not the record of this round" }),
        }
    }

    /// Like [`Self::closed`], but an absent record is [`Error::Missing`].
    pub fn require_closed(&self, round: u64) -> Result<ClosedRound, Error> {
        self.closed(round)?.ok_or_else(|| Error::Missing { path: self.round_path(round) })
    }

    /// Brings a rank's slice of the outer state in `slot` to the state after `rounds`. It
    /// starts from the snapshot before them if the slot is empty or too old, or if the model grows.
    /// Returns `false` if `proceed` does. After an error the slot may be empty.
    pub fn catch_up(
        &self,
        setup: &OuterSetup,
        slot: &mut Option<OuterModel>,
        place: RankPlace,
        rounds: Range<u64>,
        proceed: &dyn Fn() -> bool,
    ) -> Result<bool, Error> {
        let snapshot = rounds.start;
        let round = rounds.end;
        let source = self.source()?;
        slot.take_if(|model| model.source() != source);
        // Only the last rounds before a snapshot are cheaper to replay than it is to load.
        let is_near =
            |next: u64| next + 2 >= snapshot && self.storage.open(&self.round_path(next)).is_ok();
        let is_usable = |next| next == round || next < round && (next >= snapshot || is_near(next));
        while let Some(next) = slot.as_ref().map(OuterModel::next).filter(|next| is_usable(*next)) {
            if next == round || !proceed() {
                return Ok(next == round);
            }
            let stepped = self.require_closed(next).and_then(|closed| {
                let model = slot.take().filter(|_| !closed.grows);
                let apply = |model: OuterModel| self.locate(source, |it| model.apply(&closed, it));
                model.map(apply).transpose()
            });
            match stepped {
                // Nothing pins the rounds before the snapshot, so the node may be pruning them.
                Err(error) if error.is_missing() && next < snapshot => break,
                stepped => *slot = stepped?,
            }
        }
        *slot = None;
        *slot = OuterModel::load(self.replay(setup, rounds, place)?, place, proceed)?;
        Ok(slot.is_some())
    }

    /// Opens `rounds` and the snapshot before them.
    pub(super) fn replay(
        &self,
        setup: &OuterSetup,
        rounds: Range<u64>,
        place: RankPlace,
    ) -> Result<Replay, Error> {
        let first = rounds.start;
        let setup = &self.locate_weights(setup);
        let snapshot = &self.snapshot_path(first);
        let rounds = &rounds.map(|n| self.require_closed(n)).collect::<Result<Vec<_>, _>>()?;
        self.locate(self.source()?, |locator| {
            Replay::new(setup, ReplayInputs { first, snapshot, rounds, locator }, place)
        })
    }

    /// Calls `read` with the way to find the files of `source`.
    fn locate<T>(&self, source: OuterSource, read: impl FnOnce(Locator<'_>) -> T) -> T {
        match source {
            OuterSource::Updates => {
                read(Locator::Updates(&|blob: BlobRef| self.update_path(blob.hash)))
            }
            OuterSource::Steps => read(Locator::Steps(&|round| self.step_path(round))),
        }
    }

    /// The update that `author` has computed for `round`, from that round's record or, if it was
    /// late, from the next. Fails if a record that it needs is missing.
    pub fn counted_update(
        &self,
        author: &PeerId,
        round: u64,
    ) -> Result<Option<AcceptedUpdate>, Error> {
        if let Some(timely) = self.require_closed(round)?.update_for(author, round) {
            return Ok(Some(timely.clone()));
        }
        Ok(self.require_closed(round.saturating_add(1))?.update_for(author, round).cloned())
    }

    /// The whole state after `rounds`, from the snapshot before them.
    pub fn load(&self, setup: &OuterSetup, rounds: Range<u64>) -> Result<OuterModel, Error> {
        let mut slot = None;
        let path = self.snapshot_path(rounds.start);
        self.catch_up(setup, &mut slot, RankPlace::SINGLE, rounds, &|| true)?;
        slot.ok_or(Error::Missing { path })
    }

    /// The round of the newest snapshot, up to the end of the rounds that follow it without a gap.
    pub fn newest_rounds(&self) -> Result<Range<u64>, Error> {
        let first = self.snapshots()?.pop().unwrap_or(0);
        let present = self.rounds()?;
        Ok(first..(first..).find(|n| present.binary_search(n).is_err()).unwrap_or(first))
    }

    /// Adds or repairs a round. `locate` gives the file of each update, which is
    /// hard-linked if possible and else copied.
    pub fn add_round(
        &self,
        closed: &ClosedRound,
        locate: impl Fn(Hash) -> Option<PathBuf>,
    ) -> Result<(), Error> {
        for hash in closed.updates.iter().map(|update| update.receipt.result.update.hash) {
            let path = self.update_path(hash);
            link(&locate(hash).ok_or_else(|| Error::Missing { path: path.clone() })?, &path)?;
        }
        files::sync_dir(&self.dir.join(UPDATES))?;
        self.write_record(closed)
    }

    /// Adds or repairs a round of a volunteer's history. `step` is its step file, which is
    /// hard-linked if possible and else copied.
    ///
    /// # Errors
    /// [`Error::Missing`] if the round has a step, but none is given.
    pub fn add_round_with_step(
        &self,
        closed: &ClosedRound,
        step: Option<&Path>,
    ) -> Result<(), Error> {
        if closed.has_step() {
            let path = self.step_path(closed.plan.round);
            link(step.ok_or_else(|| Error::Missing { path: path.clone() })?, &path)?;
            files::sync_dir(&self.dir.join(STEPS))?;
        }
        self.write_record(closed)
    }

    fn write_record(&self, closed: &ClosedRound) -> Result<(), Error> {
        if let Err(Error::Damaged { path, .. }) = self.closed(closed.plan.round) {
            files::set_aside(&path)?;
        }
        // Writing to memory cannot fail for these types.
        let record = borsh::to_vec(closed).unwrap_or_default();
        let file = [&FORMAT[..], &record, blake3::hash(&record).as_bytes()].concat();
        Ok(files::replace(&self.round_path(closed.plan.round), &file)?)
    }

    /// Removes a round with its updates or its step, if it is here.
    pub fn remove_round(&self, round: u64) -> Result<(), Error> {
        let closed = self.closed(round).ok().flatten();
        remove(&self.round_path(round))?;
        remove(&self.step_path(round))?;
        let mut updates = closed.iter().flat_map(|closed| &closed.updates);
        updates.try_for_each(|update| remove(&self.update_path(update.receipt.result.update.hash)))
    }

    /// Adds the snapshot before a round as a hard link to `file`, or else as a copy.
    pub fn add_snapshot(&self, round: u64, file: &Path) -> Result<(), Error> {
        link(file, &self.snapshot_path(round))
    }

    /// Removes a snapshot, if it is here.
    pub fn remove_snapshot(&self, round: u64) -> Result<(), Error> {
        remove(&self.snapshot_path(round))
    }

    /// Records how many updates of volunteers have counted. Must precede the rounds and snapshots
    /// that include them, so that no export of the model states too few.
    pub fn write_volunteer_totals(&self, totals: VolunteerTotals) -> Result<(), Error> {
        match self.volunteer_totals() {
            Ok(written) if written == totals => return Ok(()),
            Err(Error::Damaged { path, .. }) => _ = files::set_aside(&path)?,
            Err(error @ Error::OtherVersion { .. }) => return Err(error),
            _ => {}
        }
        // Serializing this type cannot fail.
        let text = serde_json::to_vec(&totals).unwrap_or_default();
        Ok(files::replace(&self.dir.join(VOLUNTEER_TOTALS), &text)?)
    }

    /// How many updates of volunteers the newest weights here include, at most.
    pub fn volunteer_totals(&self) -> Result<VolunteerTotals, Error> {
        if let Some(signed) = &self.signed {
            return Ok(signed.volunteer_totals);
        }
        let path = self.dir.join(VOLUNTEER_TOTALS);
        let Some(text) = read(&path, MAX_TOTALS_BYTES)? else { return Ok(Default::default()) };
        TOTALS_FORMAT.parse(&text).map_err(|error| match error {
            format::Error::Version(versions) => Error::OtherVersion { path, versions },
            format::Error::Damaged(_) => Error::Damaged { path, what: "it has no totals" },
        })
    }

    /// The path of the snapshot before a round.
    pub fn snapshot_path(&self, round: u64) -> PathBuf {
        self.dir.join(SNAPSHOTS).join(format!("{round:012}"))
    }

    /// `setup` with the path that its initial weights have here, unless they are random.
    pub fn locate_weights(&self, setup: &OuterSetup) -> OuterSetup {
        let name = super::initial_file_name(setup.format.dims(0));
        let file = setup.initial_weights.map(|id| self.bundle_dir(id).join(name));
        OuterSetup { weights_file: file.unwrap_or_default(), ..setup.clone() }
    }

    /// The path of the update with this hash.
    pub fn update_path(&self, hash: Hash) -> PathBuf {
        self.dir.join(UPDATES).join(hash.to_string())
    }

    /// The path of the coded step of a round.
    pub fn step_path(&self, round: u64) -> PathBuf {
        self.dir.join(STEPS).join(format!("{round:012}"))
    }

    /// The path of the record of a round.
    pub fn round_path(&self, round: u64) -> PathBuf {
        self.dir.join(ROUNDS).join(format!("{round:012}"))
    }

    fn numbers(&self, part: &str) -> Result<Vec<u64>, Error> {
        let names = files::list_names(&self.dir.join(part))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// Reads at most `max_bytes` of a file. `None` if it is absent, or was removed meanwhile.
pub(super) fn read(path: &Path, max_bytes: u64) -> Result<Option<Vec<u8>>, Error> {
    read_in(&Storage::Shared, path, max_bytes)
}

fn read_in(storage: &Storage, path: &Path, max_bytes: u64) -> Result<Option<Vec<u8>>, Error> {
    match storage.read(path, max_bytes).map_err(|error| (error.kind(), error)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err((io::ErrorKind::NotFound, _)) => Ok(None),
        Err((_, error)) => Err(files::Error::new("read", path)(error).into()),
    }
}

/// Atomically makes `to` a hard link to `from`, or a copy on file systems without links, and where
/// a link would hide the file from the group that shares its directory.
pub(super) fn link(from: &Path, to: &Path) -> Result<(), Error> {
    let draft = files::draft_path(to);
    files::retry(to, || {
        remove(&draft)?;
        let copy = || {
            let mut file = File::create_new(&draft)?;
            io::copy(&mut File::open(from)?, &mut file)?;
            file.sync_all()
        };
        let is_linked = !would_hide_from_group(from, to) && fs::hard_link(from, &draft).is_ok();
        let drafted = if is_linked { Ok(()) } else { copy() };
        let linked = drafted.and_then(|()| fs::rename(&draft, to));
        // Renaming onto another link to the same file does nothing.
        remove(&draft)?;
        Ok(linked.map_err(files::Error::new("write", to))?)
    })
}

/// A link keeps the permissions of `from`, while a new file in a setgid directory gets its group.
fn would_hide_from_group(from: &Path, to: &Path) -> bool {
    let (Ok(file), Some(Ok(dir))) = (fs::metadata(from), to.parent().map(fs::metadata)) else {
        return false;
    };
    let is_shared = dir.mode() & 0o2040 == 0o2040;
    let read_bit = if file.gid() == dir.gid() { 0o040 } else { 0o004 };
    is_shared && file.mode() & read_bit == 0
}

pub(super) fn remove(path: &Path) -> Result<(), Error> {
    Ok(files::remove_file(path)?)
}

const ROUNDS: &str = "rounds";
const UPDATES: &str = "updates";
const STEPS: &str = "steps";
/// An empty file that marks a volunteer's history.
const FOLLOWS_STEPS: &str = "follows-steps";
const SNAPSHOTS: &str = "snapshots";
const VOLUNTEER_TOTALS: &str = "volunteers.json";
/// Version 1 is written without its number, which the release 831b7421 would refuse.
const TOTALS_FORMAT: Format = Format::json(1, &[]);
const MAX_TOTALS_BYTES: u64 = 1024;
const FORMAT: [u8; 4] = *b"NSX6";
/// Above the losses of the longest round in the largest federation (32 MiB).
const MAX_RECORD_BYTES: u64 = 1 << 26;
