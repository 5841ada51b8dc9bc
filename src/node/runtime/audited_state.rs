//! Fetches the starting state of an audited update, from its author or from other auditors.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::duties::DownloadError;
use super::shared_states::StateFiles;
use super::state_sync::address;
use crate::crypto::{Hash, PeerId};
use crate::node::request::NodeRequest;
use crate::p2p::{BlobStore, Network};
use crate::{diloco, files};

/// The starting state of an audited update.
pub(super) struct WantedState {
    pub member: PeerId,
    /// The exchange of the previous update.
    pub exchange: u64,
    pub hash: Hash,
    /// Determines the state's files.
    pub outer: diloco::Settings,
    pub files: Vec<PathBuf>,
    /// Possible holders, best first.
    pub holders: Vec<PeerId>,
}

/// Fetches a state into `dir`. New blobs are added to `fetched` and kept, because only the caller
/// knows whether they have other uses.
pub(super) async fn fetch_state(
    network: &Arc<Network>,
    wanted: &WantedState,
    dir: &Path,
    max_bytes: u64,
    fetched: &mut BTreeSet<Hash>,
) -> Result<(), DownloadError> {
    let mut outcome = Err(DownloadError::NoHolder);
    for &holder in &wanted.holders {
        outcome = fetch_from(holder, network, wanted, dir, max_bytes, fetched).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// As [`fetch_state`], from one holder.
async fn fetch_from(
    holder: PeerId,
    network: &Arc<Network>,
    wanted: &WantedState,
    dir: &Path,
    max_bytes: u64,
    fetched: &mut BTreeSet<Hash>,
) -> Result<(), DownloadError> {
    let request = NodeRequest::TrainerState { member: wanted.member, exchange: wanted.exchange };
    let response = network.ask(&address(holder), &request.encode(), MAX_RESPONSE_BYTES).await?;
    let files: StateFiles = borsh::from_slice(&response).unwrap_or_default();
    let size = files.iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes));
    let blobs = network.blobs();
    let has_other =
        |(blob, bytes): &(Hash, u64)| blobs.size_bytes(*blob).is_some_and(|own| own != *bytes);
    if files.len() != wanted.files.len() || size > max_bytes || files.iter().any(has_other) {
        return Err(DownloadError::InvalidResponse);
    }
    for (blob, bytes) in &files {
        if blobs.size_bytes(*blob).is_none() {
            fetched.insert(*blob);
            network.fetch(*blob, *bytes, &[holder]).await?;
        }
    }
    let (blobs, dir) = (blobs.clone(), dir.to_owned());
    let (names, outer, hash) = (wanted.files.clone(), wanted.outer.clone(), wanted.hash);
    let unpacked = move || -> Result<(), DownloadError> {
        unpack(&blobs, files.iter().zip(&names), &dir)?;
        // Another auditor's copy may be corrupt. Then the next holder is asked; nobody is accused.
        Ok(diloco::verify_own_state(&outer, &dir, hash)?)
    };
    tokio::task::spawn_blocking(unpacked).await?
}

/// Writes fetched blobs as the files of a saved state.
fn unpack<'a>(
    blobs: &BlobStore,
    files: impl Iterator<Item = (&'a (Hash, u64), &'a PathBuf)>,
    dir: &Path,
) -> Result<(), DownloadError> {
    for ((blob, _), name) in files {
        let path = dir.join(name);
        if let Some(parent) = path.parent() {
            files::create_dir(parent, 0o700)?;
        }
        let from = blobs.path(*blob).ok_or(DownloadError::Removed)?;
        fs::copy(&from, &path).map_err(files::Error::new("write", &path))?;
    }
    Ok(())
}

/// An upper bound on the hashes and sizes of a state's files.
const MAX_RESPONSE_BYTES: usize = 1024;

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::crypto::SigningKey;
    use crate::genesis::Genesis;
    use crate::p2p::{Config, IncomingRequest};

    async fn node(number: u8, dir: &Path, asked: mpsc::Sender<IncomingRequest>) -> Arc<Network> {
        let mut config = Config::new(Hash([7; 32]), "127.0.0.1:0".parse().unwrap());
        config.requests = Some(asked);
        let store = Arc::new(BlobStore::open(&dir.join(number.to_string())).unwrap());
        let key = SigningKey::from_secret(&[number; 32]);
        Arc::new(Network::start(config, &key, store).await.unwrap().0)
    }

    /// A member lists another's update as part of its state. Its auditors must not delete that
    /// update.
    #[test]
    fn a_member_that_is_audited_does_not_take_away_blobs() {
        let temp = tempfile::tempdir().unwrap();
        let runtime = super::super::new_runtime().unwrap();
        let wanted = |holder| WantedState {
            member: holder,
            exchange: 1,
            hash: Hash([2; 32]),
            outer: Genesis::default().outer_settings().unwrap(),
            files: ["a", "b/c"].map(PathBuf::from).into(),
            holders: vec![holder],
        };
        runtime.block_on(async {
            let (ask, mut asked) = mpsc::channel(1);
            let auditor = node(1, temp.path(), ask.clone()).await;
            let attacker = node(2, temp.path(), ask).await;
            let members = [auditor.address(), attacker.address()];
            [&auditor, &attacker].iter().for_each(|network| network.set_members(&members));
            let update = auditor.blobs().add_bytes(b"an update").unwrap();
            let own = attacker.blobs().add_bytes(b"no state").unwrap();
            let mut fetch = async |files: StateFiles| {
                let (mut fetched, dir) = (BTreeSet::new(), temp.path().join("state"));
                let wanted = wanted(attacker.address().peer);
                let fetching = fetch_state(&auditor, &wanted, &dir, 100, &mut fetched);
                let serving = async {
                    asked.recv().await.unwrap().response.send(borsh::to_vec(&files).unwrap())
                };
                let (outcome, _) = tokio::join!(fetching, serving);
                (outcome.unwrap_err(), fetched)
            };
            let (why, fetched) = fetch(vec![(update, 9), (own, 8)]).await;
            assert_eq!(fetched, [own].into(), "{why}");
            assert_eq!(auditor.blobs().read(update).unwrap().unwrap(), b"an update");
            for files in [vec![(update, 1), (own, 8)], vec![(own, 8)], vec![(own, 8), (own, 93)]] {
                let (why, fetched) = fetch(files).await;
                assert!(
                    matches!(why, DownloadError::InvalidResponse) && fetched.is_empty(),
                    "{why}"
                );
            }
        });
    }
}
