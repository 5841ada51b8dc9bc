//! The part of [`verify`](crate::verify) that is about a federation's files.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::files::ScratchDir;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterSource};
use neuroshard_federation::NodeDir;
use neuroshard_node as node;
use neuroshard_node::ChainFile;
use neuroshard_protocol::Amount;
use neuroshard_run::config::{GenesisFile, load_genesis};
use neuroshard_run::job::{
    CHAIN_FILE, ChainError, Error, GENESIS_FILE, PathKind, check_bundle, check_file, command_line,
    node_history, read_genesis, verify_chain,
};

use super::archive::{Archive, check_regular_files};
use super::fraud_proof::verify_proof_file;
use super::invitation::InvitationSummary;
use super::slashings::{SlashingError, Slashings};
use crate::VerifyOutcome::{Inconclusive, Invalid, NotCovered, Verified};
use crate::{TrustAnchor, Verification};

/// Verifies a member's directory, an archive, a chain, a fraud proof, a genesis file or an
/// invitation, according to `found.kind`.
pub fn verify_record(
    path: &Path,
    trust: Option<&TrustAnchor>,
    found: &mut Verification,
) -> Result<(), Error> {
    let trusted = TrustedFederation::new(trust)?;
    match found.kind {
        PathKind::FraudProof => verify_fraud_proof(path, &trusted, found)?,
        PathKind::Chain => match ChainFile::open(path) {
            Ok(chain) => {
                let own = GenesisFile::from_text(&path.display().to_string(), &chain.genesis);
                let genesis = trusted.genesis_or(|| Ok(load_genesis(&own, &[])?))?;
                trusted.compare_genesis(&genesis, found);
                verify_blocks(path, &genesis, found);
            }
            Err(error) => found.add_damage(path, error),
        },
        PathKind::Genesis => match read_genesis(path) {
            Ok(genesis) => {
                found.add(Verified, "its settings are valid");
                trusted.compare_genesis(&genesis, found);
            }
            Err(error) => found.add_damage(path, error),
        },
        PathKind::Invitation => verify_invitation(path, &trusted, found),
        _ => verify_history(path, &trusted, found)?,
    }
    Ok(())
}

/// The federation that a [`TrustAnchor`] names.
pub struct TrustedFederation {
    /// Its hash, if there is an anchor.
    pub hash: Option<Hash>,
    /// Its genesis file, if the anchor is one. Only that vouches for the founders' names.
    pub genesis: Option<Genesis>,
}

impl TrustedFederation {
    /// Reads the genesis file, if `trust` is one.
    pub fn new(trust: Option<&TrustAnchor>) -> Result<Self, Error> {
        Ok(match trust {
            None => Self { hash: None, genesis: None },
            Some(TrustAnchor::Hash(hash)) => Self { hash: Some(*hash), genesis: None },
            Some(TrustAnchor::Genesis(file)) => {
                let genesis = read_genesis(file)?;
                Self { hash: Some(genesis.hash()), genesis: Some(genesis) }
            }
        })
    }

    /// The trusted genesis file, or else that of the member or the archive in `dir`.
    pub fn genesis_for(&self, dir: &Path, kind: PathKind) -> Result<Genesis, Error> {
        let node = NodeDir::new(dir);
        self.genesis_or(|| match kind {
            PathKind::Archive if !node.has_genesis() => {
                let reason = format!("{} has no {GENESIS_FILE}; name one", dir.display());
                Err(Error::invalid(&named("trust"), reason))
            }
            _ => node.genesis(),
        })
    }

    /// The founders' keys, unless their names are trusted. Whoever supplies a genesis file can swap
    /// the names without changing the federation's hash.
    pub fn unverified_names(&self, genesis: &Genesis) -> Option<String> {
        let founders = genesis.members.iter();
        let founders = founders.map(|it| format!("{} {:.8}", it.name, it.key.to_string()));
        let founders = Vec::from_iter(founders).join(", ");
        self.genesis.is_none().then(|| {
            format!(
                "{founders}; only the keys are verified without {} GENESIS_FILE",
                named("trust")
            )
        })
    }

    fn genesis_or(&self, own: impl FnOnce() -> Result<Genesis, Error>) -> Result<Genesis, Error> {
        self.genesis.clone().map_or_else(own, Ok)
    }

    fn compare_genesis(&self, genesis: &Genesis, found: &mut Verification) {
        self.compare(genesis.hash(), found);
        if let Some(names) = self.unverified_names(genesis) {
            found.add(NotCovered, format!("the founders' names: {names}"));
        }
    }

    fn compare(&self, federation: Hash, found: &mut Verification) {
        found.add_fact("federation", federation);
        match self.hash {
            Some(hash) if hash != federation => {
                found.add(Invalid, format!("it is about federation {federation}, not {hash}"));
            }
            Some(_) => {}
            None => found.add(
                NotCovered,
                format!("that this is the federation you mean: pass {}", named("trust")),
            ),
        }
    }
}

fn verify_fraud_proof(
    path: &Path,
    trusted: &TrustedFederation,
    found: &mut Verification,
) -> Result<(), Error> {
    let (proof, fraud) = match verify_proof_file(path, trusted.genesis.as_ref()) {
        Ok(verified) => verified,
        Err(error) if error.is_verdict() => {
            found.add(Invalid, one_line(&error));
            return Ok(());
        }
        Err(error) => {
            found.add_failure(Inconclusive, path.display().to_string(), error);
            return Ok(());
        }
    };
    let genesis = trusted.genesis.as_ref().unwrap_or(&proof.genesis);
    // The federation's hash covers the keys of its founders.
    let is_founder = genesis.members.iter().any(|member| member.key == fraud.signer);
    found.add_fact("fraud", fraud.to_string());
    found.add_fact("member", genesis.member_name(&fraud.signer));
    found.add_fact("key", fraud.signer);
    found.add_fact("founder", is_founder);
    found.add_fact("span_start", proof.transcript.id.span.first);
    found.add(Verified, "this key has signed a result that is provably wrong");
    trusted.compare_genesis(&proof.genesis, found);
    found.add_fact("federation_name", &proof.genesis.federation.name);
    if !is_founder {
        found.add(NotCovered, "that the key was a member's: verify the chain to see that");
    }
    Ok(())
}

fn verify_invitation(path: &Path, trusted: &TrustedFederation, found: &mut Verification) {
    let read = InvitationSummary::read(path).map_err(|error| found.add_damage(path, error));
    let Ok(invitation) = read else { return };
    found.add_fact("inviter", invitation.inviter);
    found.add(Verified, "the invitation is complete");
    if invitation.expires.is_some_and(|expires| expires < node::unix_time()) {
        found.add(Invalid, "it has expired; ask for a new one");
    }
    match invitation.federation {
        Some(federation) => trusted.compare(federation, found),
        None if trusted.hash.is_some() => {
            found.add(
                Inconclusive,
                format!("{}: a pool's invitation names no federation", named("trust")),
            );
        }
        None => {}
    }
    found.add(NotCovered, "that it is still valid: only the inviter knows that");
}

/// Verifies every block of the chain in `path`, and the fraud proofs that follow them. Returns
/// whether the blocks are valid.
fn verify_blocks(path: &Path, genesis: &Genesis, found: &mut Verification) -> bool {
    let Ok(mut chain) = ChainFile::open(path).map_err(|error| found.add_damage(path, error)) else {
        return false;
    };
    let base = chain.base.height();
    let mut transactions = 0;
    let mut slashings = Slashings::new(&chain.base);
    let verified = verify_chain(&mut chain, genesis, |block, events, ledger| {
        slashings.follow(events, ledger);
        transactions += block.transactions.len();
        Ok::<_, ChainError>(())
    });
    let ledger = match verified {
        Ok(ledger) => ledger,
        Err(error) => {
            let is_unknown = matches!(error, ChainError::UnknownStart(_));
            found.add_failure(if is_unknown { Inconclusive } else { Invalid }, "the chain", error);
            return false;
        }
    };
    found.add_fact("ledger", ledger.root());
    let blocks = format!("blocks {} to {}", base + 1, ledger.height());
    found.add(Verified, format!("{blocks}, with {transactions} transactions"));
    if base > 0 {
        let reason = "founders with over a third of the votes have signed their result";
        found.add(NotCovered, format!("blocks 1 to {base}; {reason}"));
    }
    found.add(
        Verified,
        format!("{} NEURO minted, all accounted for", Amount(ledger.supply().minted)),
    );
    match slashings.verify(&mut chain, genesis) {
        Ok(findings) => {
            for finding in findings {
                found.add(Verified, format!("the slashing of {finding}"));
            }
        }
        Err(error) => {
            let is_unknown = matches!(error, SlashingError::MissingProof(..))
                || error.diagnose().is_from_other_release();
            found.add_failure(if is_unknown { Inconclusive } else { Invalid }, "a slashing", error);
        }
    }
    true
}

/// Verifies the chain of a member or an archive, and then its files against that chain.
fn verify_history(
    dir: &Path,
    trusted: &TrustedFederation,
    found: &mut Verification,
) -> Result<(), Error> {
    let is_member = found.kind == PathKind::Member;
    let history = if is_member { node_history(dir) } else { History::new(dir) };
    check_regular_files(history.dir())?;
    let genesis = trusted.genesis_for(dir, found.kind)?;
    trusted.compare_genesis(&genesis, found);
    // Next to the node's chain, where there is room for a copy.
    let scratch = is_member.then(|| ScratchDir::create_in(dir).or_else(|_| ScratchDir::create()));
    let scratch = scratch.transpose()?;
    let chain = scratch.as_ref().map_or(dir, ScratchDir::path).join(CHAIN_FILE);
    if is_member {
        node::export_chain(dir, &genesis.to_toml(), &chain)?;
        node::append_proofs(dir, &chain)?;
    }
    if !chain.is_file() {
        let reason = "so nothing shows that the members signed these records";
        found.add(Inconclusive, format!("{} does not exist, {reason}", chain.display()));
    } else if verify_blocks(&chain, &genesis, found) {
        let archive = Archive::read(&history, &genesis, Some(&chain));
        if let Err(error) = archive.and_then(|it| verify_files(&it, &history, found)) {
            found.add_damage(history.dir(), error);
        }
    }
    verify_bundles(&history, &genesis, found)?;
    let audit = command_line(["audit", &dir.to_string_lossy()]);
    found.add(NotCovered, format!("that the members computed their updates: {audit}"));
    Ok(())
}

/// Hashes every file of the datasets and of the initial model.
fn verify_bundles(
    history: &History,
    genesis: &Genesis,
    found: &mut Verification,
) -> Result<(), Error> {
    let bundles = history.bundles()?;
    if genesis.federation.data_bundle.is_some_and(|id| !bundles.contains(&id)) {
        found.add(NotCovered, "the dataset: not kept here");
    }
    if genesis.federation.initial_weights.is_some_and(|id| !bundles.contains(&id)) {
        let outcome = if found.kind == PathKind::Member { NotCovered } else { Inconclusive };
        found.add(outcome, "the initial weights: not kept here");
    }
    for id in bundles {
        let dir = history.bundle_dir(id);
        let check = || -> Result<_, Error> {
            check_bundle(history, id)?;
            let bundle = history.open_bundle(id)?;
            Ok(bundle.files().iter().any(|file| file.name.ends_with(".tokens")))
        };
        match check() {
            Ok(is_dataset) => {
                let what = if is_dataset { "dataset" } else { "model" };
                let name = format!("{:.8}", id.hash.to_string());
                found.add(Verified, format!("the {what} {name}: every byte matches its hash"));
            }
            Err(error) => found.add_damage(&dir, error),
        }
    }
    Ok(())
}

/// Hashes the updates of the confirmed rounds, and every snapshot that the chain names.
fn verify_files(
    archive: &Archive,
    history: &History,
    found: &mut Verification,
) -> Result<(), Error> {
    history.volunteer_totals()?;
    let mut hashed = 0;
    let mut missing = Vec::new();
    let rounds = BTreeSet::from_iter(archive.spans.iter().flat_map(|it| it.id.first..it.end));
    for round in rounds {
        for update in history.closed(round)?.into_iter().flat_map(|closed| closed.updates) {
            let blob = update.receipt.result.update;
            let path = history.update_path(blob.hash);
            match check_file(&path, blob) {
                Ok(()) => hashed += 1,
                // A running node may have pruned it since.
                Err(_) if !files::exists(&path) => missing.push(path),
                Err(error) => return Err(error),
            }
        }
    }
    let is_member = found.kind == PathKind::Member;
    if is_member && history.source()? == OuterSource::Steps {
        found.add(Verified, format!("{} rounds match the chain", archive.rounds));
        // They lack the outer momentum, so they are not the files that the chain names.
        found.add(NotCovered, "a volunteer's snapshots, which `export` compares with the chain");
    } else {
        for (round, blob) in archive.snapshots.iter().filter_map(|(n, it)| Some((*n, (*it)?))) {
            let path = history.snapshot_path(round);
            check_file(&path, blob)
                .or_else(|it| if files::exists(&path) { Err(it) } else { Ok(()) })?;
        }
        let files = format!("{} rounds, with {hashed} updates and their snapshots", archive.rounds);
        found.add(Verified, format!("{files}, match the chain"));
    }
    // A node may keep only recent rounds, and goes on closing new ones.
    let incomplete = if is_member { NotCovered } else { Inconclusive };
    for gap in &archive.gaps {
        found.add(incomplete, format!("rounds {} to {}: not kept here", gap.start, gap.end - 1));
    }
    if let Some(first) = missing.first() {
        let updates = format!("{} updates, such as {}", missing.len(), first.display());
        found.add(incomplete, format!("{updates}: not kept here"));
    }
    if let Some(first) = archive.absent_snapshots.first().filter(|_| !is_member) {
        let first = history.snapshot_path(*first);
        let count = archive.absent_snapshots.len();
        found.add(NotCovered, format!("{count} snapshots, such as {}: not here", first.display()));
    }
    if let Some(later) = archive.chain.map(|it| it.later_records).filter(|later| *later > 0) {
        found.add(incomplete, format!("{later} rounds that are later than the chain"));
    }
    Ok(())
}
