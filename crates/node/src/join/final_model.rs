//! Downloads the result of a finished run from a host, without a seat.

use std::time::Duration;

use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{self, Bundle, BundleFile, History};
use neuroshard_diloco::spool::Spool;
use neuroshard_protocol::{BlobRef, Ledger, Rules};
use tokio::time::sleep;

use super::admission::Welcome;
use super::{Invitee, JoinError};
use crate::Error;
use crate::p2p::FetchError;
use crate::runtime::{SPOOL, SyncedLedger, database, fetch_ledger};
use crate::store::Store;

/// Stores the ledger, and adds the final snapshot and the model's bundles to the history. The host
/// must have granted a turn.
pub(super) fn fetch(
    port: &Invitee,
    genesis: &Genesis,
    rules: &Rules,
    welcome: &Welcome,
    progress: &dyn Fn(u64, u64),
) -> Result<Ledger, JoinError> {
    let host = std::slice::from_ref(&port.inviter);
    let synced = fetch_ledger(&port.network, host, rules, &welcome.last_validators, 0);
    let SyncedLedger { ledger, certified } =
        port.unless_stopped(synced)?.map_err(|_| JoinError::Busy)?;
    let round = ledger.open_round();
    let snapshot = ledger.rounds().agreed_snapshot(round).filter(|_| ledger.is_finished());
    let snapshot = snapshot.ok_or(JoinError::Busy)?.blob;

    port.network.set_members(host);
    let history = Spool::open(&port.dir.join(SPOOL)).map_err(Error::from)?.history().clone();
    let federation = &genesis.federation;
    let weights = match ledger.starts_from_initial_state(round) {
        true => federation.initial_weights,
        false => genesis.frozen_weights(),
    };
    let wanted = [federation.data_bundle, federation.model_files, weights];
    let missing = wanted.into_iter().flatten().filter(|id| !history.has_bundle(*id));
    let bundles = missing.map(|id| fetch_index(port, id)).collect::<Result<Vec<_>, _>>()?;
    let files = bundles.iter().flat_map(Bundle::files).map(|file| file.blob);
    // A volunteer that has stayed until the end has saved the final weights itself.
    let has_weights = history.snapshots().map_err(Error::from)?.contains(&round);
    let snapshot = (!has_weights).then_some(snapshot);
    fetch_blobs(port, &Vec::from_iter(files.chain(snapshot)), progress)?;
    history.write_volunteer_totals(ledger.volunteer_totals()).map_err(Error::from)?;
    add_to_history(port, &history, &bundles, round, snapshot).map_err(Error::from)?;

    let (mut store, known) = Store::load(&database(&port.dir), &Ledger::new(rules))?;
    if ledger.height() > known.ledger.height() {
        port.adopt(&mut store, &certified, ledger.last_validators())?;
    }
    Ok(ledger)
}

fn fetch_index(port: &Invitee, id: BlobRef) -> Result<Bundle, JoinError> {
    if id.size_bytes > Bundle::MAX_INDEX_BYTES {
        return Err(Error::from(history::Error::InvalidIndex).into());
    }
    fetch_blobs(port, &[id], &|_, _| ())?;
    let index = port.network.blobs().read(id.hash).map_err(Error::from)?;
    Ok(Bundle::parse(&index.unwrap_or_default()).map_err(Error::from)?)
}

fn fetch_blobs(
    port: &Invitee,
    blobs: &[BlobRef],
    progress: &dyn Fn(u64, u64),
) -> Result<(), JoinError> {
    let network = &port.network;
    let total = blobs.iter().fold(0, |sum: u64, blob| sum.saturating_add(blob.size_bytes));
    let mut done: u64 = 0;
    for blob in blobs {
        let report = async {
            loop {
                let missing = network.blobs().missing_bytes(blob.hash).unwrap_or(blob.size_bytes);
                progress(done.saturating_add(blob.size_bytes.saturating_sub(missing)), total);
                sleep(PROGRESS_INTERVAL).await;
            }
        };
        let holders = [port.inviter.peer];
        let fetch = async {
            tokio::select! {
                fetched = network.fetch(blob.hash, blob.size_bytes, &holders) => fetched,
                never = report => never,
            }
        };
        match port.unless_stopped(fetch)? {
            Ok(_) => done = done.saturating_add(blob.size_bytes),
            // The turn has ended, or the host has not written the snapshot yet.
            Err(FetchError::Unavailable { .. }) => return Err(JoinError::Busy),
            Err(error) => return Err(error.into()),
        }
    }
    progress(total, total);
    Ok(())
}

fn add_to_history(
    port: &Invitee,
    history: &History,
    bundles: &[Bundle],
    round: u64,
    snapshot: Option<BlobRef>,
) -> Result<(), history::Error> {
    let blobs = port.network.blobs();
    for bundle in bundles {
        let locate = |file: &BundleFile| blobs.path_of(file.blob.hash);
        // The genesis file names it, and its readers check its contents.
        history.add_bundle(bundle, locate, |_| Ok::<_, history::Error>(()))?;
    }
    snapshot.map_or(Ok(()), |blob| history.add_snapshot(round, &blobs.path_of(blob.hash)))
}

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
