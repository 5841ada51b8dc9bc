//! Reads a history only through its verified chain, so that what is verified is what is used.
//!
//! The chain has the records of the rounds, and the hash of every update and agreed snapshot. No
//! file that it does not name is read, and none is used before it has matched its hash.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::files::ScratchDir;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history;
use neuroshard_diloco::history::{
    History, OuterReader, OuterSetup, OuterSource, SignedRounds, verify_blob,
};
use neuroshard_node as node;
use neuroshard_node::{ChainFile, ChainFileError, NodeStatus, SPOOL, model_history_in};
use neuroshard_protocol::{BlobRef, ClosedRound, Ledger, ModelHistory, SnapshotRef};

use super::chain::verify_chain;
use super::clean::{check_trained, describe_doubt, last_clean_rounds, rounds_up_to};
use crate::job::{ChainError, Error, FederationError, MemberWeights};

/// The name of the chain in an archive.
pub const CHAIN_FILE: &str = "chain";

/// What the members have signed about their history.
pub struct SignedHistory {
    /// The height of the chain's first ledger, and the round that was open then.
    pub base_height: u64,
    pub first_round: u64,
    /// Its last ledger.
    pub ledger: Ledger,
    /// These include the earlier rounds that the first ledger knows.
    pub closed: BTreeMap<u64, ClosedRound>,
    /// The rounds that rollbacks have cancelled.
    pub cancelled: BTreeSet<u64>,
    snapshots: BTreeMap<u64, SnapshotRef>,
}

/// Whether `dir` is a copy of a history, and not a member's directory.
pub(crate) fn is_archive(dir: &Path) -> bool {
    History::is_in(dir) && !dir.join(SPOOL).exists()
}

/// An outer state, and how it has come about.
pub(super) struct LoadedModel {
    /// The view of the history that leads to it.
    pub history: History,
    pub outer: OuterReader,
    pub known: ModelHistory,
    /// Whether an update of a private member has counted, even if it was rolled back.
    pub has_private_work: bool,
}

/// Loads an outer state of the archive or the member in `dir`.
pub(super) struct ModelLoader<'a> {
    pub dir: &'a Path,
    pub genesis: &'a Genesis,
    pub setup: &'a OuterSetup,
    pub weights: MemberWeights,
}

impl ModelLoader<'_> {
    pub fn load(&self, history: History) -> Result<LoadedModel, Error> {
        let mut model = self.load_weights(history)?;
        // A member's chain may have been pruned, or be locked by its node.
        let status = read_status(self.dir, self.genesis);
        model.has_private_work |= status.is_some_and(|status| status.has_private_work());
        Ok(model)
    }

    fn load_weights(&self, history: History) -> Result<LoadedModel, Error> {
        let Self { dir, genesis, setup, weights } = *self;
        if is_archive(dir) {
            let chain = dir.join(CHAIN_FILE);
            if !chain.is_file() {
                let text =
                    format!("{} is missing, so nothing vouches for this archive", chain.display());
                let remedy = "write it with `neuroshard ledger export MEMBER FILE`";
                return Err(Diagnostic::new(text).with_remedy(remedy).into());
            }
            let signed = SignedHistory::read(&chain, genesis)?;
            let known = model_history_in(dir, &signed.ledger);
            return signed.load(history.only_updates(), known, self);
        }
        let signed = SignedHistory::read_from_member(dir, genesis, weights)?;
        let Range { start, end } = history.newest_rounds()?;
        let known = match &signed {
            Some(signed) => model_history_in(dir, &signed.ledger),
            None => self.history_without_chain(end)?,
        };
        let has_private_work = signed.as_ref().is_some_and(SignedHistory::has_private_work);
        let has_updates = history.source()? == OuterSource::Updates;
        let signed = match signed {
            // After a state sync, the files may be older than all that the chain tells.
            Some(signed) if has_updates && signed.reaches(start) => {
                return signed.load(history, known, self);
            }
            signed => signed.filter(|_| !has_updates),
        };
        // Of a volunteer's earlier states, its node has compared only the snapshots.
        let rounds = history.rounds()?;
        let has_round = |round| has_updates && rounds.binary_search(&round).is_ok();
        let mut outer = match self.choose(&known, end, &history.snapshots()?, has_round)? {
            Some(clean) => OuterReader::new(setup, &history, clean.start, clean.end)?,
            None => history.open_newest(setup)?,
        };
        signed.map_or(Ok(()), |signed| signed.check_state(&mut outer, weights))?;
        Ok(LoadedModel { history, outer, known, has_private_work })
    }

    fn history_without_chain(&self, end: u64) -> Result<ModelHistory, Error> {
        let known = read_model_history(self.dir, self.genesis, end);
        if known.is_none() && end > 0 && self.weights != MemberWeights::Newest {
            let problem = "neither a chain nor a status tells whether these weights are clean";
            self.weights.tolerate(problem.to_owned(), "use another member's directory")?;
        }
        Ok(known.unwrap_or(ModelHistory { seen_from: end, ..ModelHistory::default() }))
    }

    /// The rounds to load instead of those up to `end`, if there are such.
    fn choose(
        &self,
        known: &ModelHistory,
        end: u64,
        snapshots: &[u64],
        has_round: impl Fn(u64) -> bool,
    ) -> Result<Option<Range<u64>>, Error> {
        match self.weights {
            MemberWeights::LastClean => {
                check_trained(known, end, self.genesis)?;
                last_clean_rounds(known, end, snapshots, has_round)
            }
            MemberWeights::AfterRounds(rounds) => {
                rounds_up_to(rounds.unwrap_or(end), end, snapshots, has_round)
            }
            MemberWeights::Newest => {
                if let Some(work) = known.doubted_work(end).first() {
                    tracing::warn!(
                        "{}; an export does not get these weights",
                        describe_doubt(work)
                    );
                }
                Ok(None)
            }
            MemberWeights::Unchecked => Ok(None),
        }
    }
}

/// What the member in `dir` knows of the weights before round `end`. Its node may be running. A
/// long chain takes minutes to read, so a status is enough if it has the last word.
pub fn read_model_history(dir: &Path, genesis: &Genesis, end: u64) -> Option<ModelHistory> {
    let status = read_status(dir, genesis);
    let is_current = status.as_ref().is_some_and(|status| status.round >= end);
    let is_final = |stated: &ModelHistory| {
        is_current && genesis.federation.model_history == Some(true)
            || stated.is_clean(end) && !stated.is_untrained(end)
    };
    let read_chain = || {
        let scratch = ScratchDir::create().ok()?;
        let path = scratch.path().join(CHAIN_FILE);
        node::export_chain(dir, &genesis.to_toml(), &path).ok()?;
        Some(model_history_in(dir, &SignedHistory::read(&path, genesis).ok()?.ledger))
    };
    match status.as_ref().map(NodeStatus::model_history) {
        Some(stated) if is_final(&stated) => Some(stated),
        stated => read_chain().or(stated),
    }
}

pub(super) fn read_status(dir: &Path, genesis: &Genesis) -> Option<NodeStatus> {
    NodeStatus::read(dir).filter(|status| status.federation == genesis.hash())
}

impl SignedHistory {
    /// Verifies the chain in the file `path`.
    pub fn read(path: &Path, genesis: &Genesis) -> Result<Self, FederationError> {
        let mut chain = ChainFile::open(path).map_err(|error| match error {
            ChainFileError::Ledger(_) if !error.diagnose().is_from_other_release() => {
                FederationError::InvalidChain(path.to_owned(), Box::new(error.into()))
            }
            _ => FederationError::Chain(error.into()),
        })?;
        let base = chain.base.clone();
        let mut signed = Self {
            base_height: base.height(),
            first_round: base.open_round(),
            ledger: base.clone(),
            closed: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            snapshots: base.restore_points().iter().map(|(n, it)| (*n, it.snapshot)).collect(),
        };
        signed.add(&base);
        let verified = verify_chain(&mut chain, genesis, |_, _, ledger| {
            signed.add(ledger);
            Ok(())
        });
        signed.ledger = verified.map_err(|error| match error {
            ChainError::File(_) => FederationError::Chain(error),
            _ => FederationError::InvalidChain(path.to_owned(), Box::new(error)),
        })?;
        Ok(signed)
    }

    /// The chain in a member's database. `None` while its node runs, which has compared its files
    /// with that chain itself. Also `None` if the node's status stands in for a damaged database,
    /// or if the chain is of no use and the owner rescues the weights unchecked.
    fn read_from_member(
        dir: &Path,
        genesis: &Genesis,
        weights: MemberWeights,
    ) -> Result<Option<Self>, Error> {
        let scratch = ScratchDir::create().or_else(|_| ScratchDir::create_in(dir))?;
        let path = scratch.path().join(CHAIN_FILE);
        let why = match node::export_stored_chain(dir, &genesis.to_toml(), &path) {
            Ok(false) | Err(node::Error::NotStarted) => return Ok(None),
            Ok(true) => match Self::read(&path, genesis) {
                Ok(signed) => return Ok(Some(signed)),
                // It has joined after most founders had gone.
                Err(FederationError::InvalidChain(_, why))
                    if matches!(*why, ChainError::UnknownStart(_)) =>
                {
                    return Ok(None);
                }
                Err(error) => error.diagnose(),
            },
            // Its node has compared these files with the chain, and noted any false work.
            Err(error @ node::Error::DamagedDatabase { .. })
                if read_status(dir, genesis).is_some() =>
            {
                let damage = error.diagnose().summary();
                tracing::warn!("{damage}; reading the weights as its node has left them");
                return Ok(None);
            }
            Err(error) => error.diagnose(),
        };
        if why.is_from_other_release() {
            return Err(why.into());
        }
        let problem = format!("the weights cannot be compared with the chain: {}", why.summary());
        weights.tolerate(problem, "use another member's directory").map(|()| None)
    }

    fn add(&mut self, ledger: &Ledger) {
        for (round, record) in ledger.rounds().iter() {
            if let Some(closed) = &record.closed {
                self.closed.entry(round).or_insert_with(|| closed.clone());
            }
            self.cancelled.extend(record.is_cancelled.then_some(round));
            self.snapshots.extend(record.snapshot.map(|snapshot| (round, snapshot)));
        }
    }

    fn has_private_work(&self) -> bool {
        let mut updates = self.closed.values().flat_map(|closed| &closed.updates);
        let totals = self.ledger.credits().and_then(|it| it.before_round(self.ledger.open_round()));
        updates.any(|update| update.receipt.result.execution_key.is_none())
            || totals.is_some_and(|it| it.members.values().any(|member| member.private_tokens > 0))
    }

    /// Whether a block of the chain has closed `round`.
    pub fn has_closed(&self, round: u64) -> bool {
        round >= self.first_round && self.closed.contains_key(&round)
    }

    /// Whether the chain goes back to a state from which the one before `round` follows.
    fn reaches(&self, round: u64) -> bool {
        self.base_height == 0
            || self.snapshots.range(..=round).any(|(n, _)| self.closed.contains_key(n))
    }

    /// The agreed snapshots that have a file in `history`, and the rounds of the others.
    pub fn find_snapshots(
        &self,
        history: &History,
    ) -> Result<(BTreeMap<u64, BlobRef>, Vec<u64>), Error> {
        let listed = history.snapshots()?;
        let agreed = self.snapshots.iter().map(|(round, snapshot)| (*round, snapshot.blob));
        let (here, absent): (BTreeMap<_, _>, _) =
            agreed.partition(|(round, _)| listed.binary_search(round).is_ok());
        Ok((here, absent.into_keys().collect()))
    }

    /// The chosen state, from an agreed snapshot in `history` and the rounds since.
    fn load(
        mut self,
        history: History,
        known: ModelHistory,
        loader: &ModelLoader<'_>,
    ) -> Result<LoadedModel, Error> {
        let ModelLoader { genesis, setup, .. } = *loader;
        let (snapshots, _) = self.find_snapshots(&history)?;
        let listed = history.rounds()?;
        // A record shows that the updates have been here, so a missing one is then an error.
        let is_here = |closed: &ClosedRound| {
            let mut updates = closed.updates.iter().map(|it| it.receipt.result.update.hash);
            listed.binary_search(&closed.plan.round).is_ok()
                || updates.all(|hash| files::exists(&history.update_path(hash)))
        };
        let mut end = snapshots.keys().next_back().copied().unwrap_or(0);
        while self.closed.get(&end).is_some_and(is_here) {
            end += 1;
        }
        // The members have given up these weights, or a gap hides the rounds that follow them.
        if let Some(cancelled) = self.cancelled.range(end..).next_back() {
            return Err(
                history::Error::Missing { path: history.snapshot_path(cancelled + 1) }.into()
            );
        }
        if self.closed.range(end..).any(|(round, _)| listed.binary_search(round).is_ok()) {
            return Err(history::Error::Missing { path: history.round_path(end) }.into());
        }
        let rounds = Vec::from_iter(snapshots.keys().copied());
        let has_round = |round| self.closed.get(&round).is_some_and(is_here);
        let open = self.ledger.open_round();
        match loader.choose(&known, end, &rounds, has_round)? {
            Some(clean) => end = clean.end,
            None if end < open && is_archive(loader.dir) => {
                let problem = format!(
                    "{} is missing, so these weights have only {end} of the chain's {open} rounds",
                    history.round_path(end).display()
                );
                loader.weights.tolerate(problem, "copy the member's history again")?;
            }
            None => {}
        }
        self.closed.split_off(&end);
        let has_private_work = self.has_private_work();
        let volunteer_totals = self.ledger.volunteer_totals();
        let history = history.with_rounds(SignedRounds { closed: self.closed, volunteer_totals });
        check_inputs(&history, genesis)?;
        let check = |round| {
            let blob = snapshots.get(&round).copied();
            blob.map_or(Ok(()), |blob| verify_blob(&history.snapshot_path(round), blob))?;
            let is_initial = blob.is_none_or(|blob| blob == SnapshotRef::initial_blob());
            let weights = genesis.federation.initial_weights.filter(|_| is_initial);
            weights.or(genesis.frozen_weights()).map_or(Ok(()), |id| history.verify_bundle(id))
        };
        let outer = history.open_from_any(setup, &rounds, end, check)?;
        Ok(LoadedModel { history, outer, known, has_private_work })
    }

    /// Compares a volunteer's weights with the agreed ones. Nobody signs its files.
    fn check_state(&self, model: &mut OuterReader, weights: MemberWeights) -> Result<(), Error> {
        let round = model.next();
        let named = || self.closed.get(&round)?.outer_state();
        let in_snapshot = || Some(self.snapshots.get(&round)?.state);
        let agreed: Option<Hash> =
            self.ledger.agreed_state(round).or_else(named).or_else(in_snapshot);
        match agreed {
            Some(agreed) if agreed != model.hash()? => {
                Err(history::Error::NotAgreed { round }.into())
            }
            None if round > 0 => {
                let problem = format!("the chain names no weights before round {round}");
                weights.tolerate(problem, "run the volunteer until it has caught up")
            }
            _ => Ok(()),
        }
    }
}

/// Checks the files from which a model gets its tokenizer and its chat template.
fn check_inputs(history: &History, genesis: &Genesis) -> Result<(), Error> {
    let last = history.rounds()?.pop().map(|last| history.require_closed(last)).transpose()?;
    let sources = last.iter().flat_map(|closed| &closed.plan.sources).map(|it| it.bundle);
    for id in sources.chain(genesis.federation.data_bundle).filter(|id| history.has_bundle(*id)) {
        check_names(history, id)?;
    }
    Ok(())
}

/// Checks every byte of a bundle, and that its directory has nothing else. Returns that directory.
pub fn check_bundle(history: &History, id: BlobRef) -> Result<PathBuf, Error> {
    history.verify_bundle(id).map_err(|error| match error {
        history::Error::Damaged { path, .. } => FederationError::ForgedArchive(path),
        other => other.into(),
    })?;
    check_names(history, id)?;
    Ok(history.bundle_dir(id))
}

/// Checks the small files of a bundle, and that it has no file that its index does not list.
fn check_names(history: &History, id: BlobRef) -> Result<(), Error> {
    let bundle = history.open_bundle(id)?;
    let dir = history.bundle_dir(id);
    let is_known =
        |name: &str| name.starts_with('.') || bundle.files().iter().any(|it| it.name == name);
    match files::list_names(&dir)?.iter().find(|name| !is_known(name)) {
        Some(name) => Err(FederationError::ForgedArchive(dir.join(name)).into()),
        None => Ok(()),
    }
}

/// Checks that the file at `path` is the one that the chain names.
pub fn check_file(path: &Path, blob: BlobRef) -> Result<(), Error> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_mmap_rayon(path).map_err(files::Error::new("read", path))?;
    if hasher.finalize() != blob.hash.0 {
        return Err(FederationError::ForgedArchive(path.to_owned()).into());
    }
    Ok(())
}
