//! File-based RPC from commands to a running node, which has exclusive access to its database.
//!
//! A command writes `requests/NUMBER` and waits for `requests/NUMBER.answer`. The node polls four
//! times a second.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, random_bytes};
use neuroshard_base::files::{self, DirLock};
use neuroshard_protocol::{Ledger, Refusal, RefusalReason, Transaction};

use super::chain_file::write_chain;
use super::request::encode;
use super::runtime::database;
use super::store::Store;
use super::{Error, NodePhase, NodeStatus, StartCommands};

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum LocalRequest {
    /// The current ledger: its root and snapshot.
    Ledger,
    /// All blocks, as a [`ChainFile`](super::ChainFile).
    Chain,
    /// Submits a transaction. The response is a [`SubmitResponse`].
    Submit(Box<Transaction>),
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum SubmitResponse {
    /// It is in the block with this height.
    Done(u64),
    /// Another transaction of the same key took its block. It can be signed again.
    Busy,
    /// It was rejected for this reason.
    Refused(String),
}

impl SubmitResponse {
    pub fn from_refusal(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Transaction { reason: RefusalReason::TooLate { .. }, .. } => Self::Busy,
            Refusal::Transaction { reason, .. } => Self::Refused(reason.to_string()),
            other => Self::Refused(other.to_string()),
        }
    }
}

/// The ledger of the node in `dir`.
pub fn read_ledger(dir: &Path) -> Result<Ledger, Error> {
    match read_store(dir, Store::restore)? {
        Some(restored) => Ok(restored.ledger),
        None => {
            let (root, snapshot): (Hash, Vec<u8>) = ask(dir, &LocalRequest::Ledger)?.decode()?;
            Ok(Ledger::from_snapshot(&snapshot, root)?)
        }
    }
}

/// Checks that the node in `dir` is running.
pub fn require_running(dir: &Path) -> Result<(), Error> {
    read_store(dir, |_| Ok(()))?.map_or(Ok(()), |()| Err(Error::NotRunning))
}

/// Exports the blocks of the node in `dir` to `out`. `genesis` is the text of its genesis file.
pub fn export_chain(dir: &Path, genesis: &str, out: &Path) -> Result<(), Error> {
    if export_stored_chain(dir, genesis, out)? {
        return Ok(());
    }
    let response = ask(dir, &LocalRequest::Chain)?;
    // `out` may be on another file system.
    let mut draft = files::create_draft(out)?;
    let copied =
        fs::File::open(&response.0).and_then(|mut chain| std::io::copy(&mut chain, &mut draft));
    copied.map_err(files::Error::new("write", out))?;
    Ok(files::publish_file(&draft, &files::draft_path(out), out)?)
}

/// Like [`export_chain`], but returns `false` instead of asking a node that is running.
pub fn export_stored_chain(dir: &Path, genesis: &str, out: &Path) -> Result<bool, Error> {
    Ok(read_store(dir, |store| write_chain(&store.chain()?, genesis, out))?.is_some())
}

/// Submits a transaction to the node in `dir` and waits for its block. Returns the height, or
/// `None` if another transaction of the same key took that block.
pub fn submit_transaction(dir: &Path, transaction: &Transaction) -> Result<Option<u64>, Error> {
    require_running(dir)?;
    if let Some(status) = NodeStatus::read(dir).filter(|it| it.phase == NodePhase::TooFewMembers) {
        let state = status.state(&StartCommands::default(), status.time);
        tracing::warn!("waiting for a block: {}", state.text());
    }
    match ask(dir, &LocalRequest::Submit(Box::new(transaction.clone())))?.decode()? {
        SubmitResponse::Done(height) => Ok(Some(height)),
        SubmitResponse::Busy => Ok(None),
        SubmitResponse::Refused(reason) => Err(Error::Refused { reason }),
    }
}

/// What `read` finds in the database, or `None` if the node is running. It writes nothing to `dir`,
/// and so cannot keep a node from starting meanwhile. The result is then discarded.
fn read_store<T>(
    dir: &Path,
    read: impl FnOnce(&Store) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let path = database(dir);
    if !files::metadata(&path).is_ok_and(|file| file.len() > 0)
        && NodeStatus::read(dir).is_some_and(|status| status.height > 0)
    {
        return Err(Error::DamagedDatabase { path, why: "it is empty or missing".into() });
    }
    if !files::exists(&path) {
        return Err(Error::NotStarted);
    }
    if DirLock::peek(dir).is_some() {
        return Ok(None);
    }
    // An archive may link to the database of the auditor's own node.
    files::reject_link(&path).map_err(files::Error::new("open", &path))?;
    let version = || files::metadata(&path).ok().map(|file| (file.len(), file.modified().ok()));
    let before = version();
    let found = Store::open_view(&path).and_then(|store| read(&store));
    if version() == before { found.map(Some) } else { Ok(None) }
}

pub(crate) fn request_dir(dir: &Path) -> PathBuf {
    dir.join("requests")
}

pub(crate) fn response_path(request: &Path) -> PathBuf {
    request.with_extension("answer")
}

/// A file that is removed on drop.
struct ResponseFile(PathBuf);

impl ResponseFile {
    fn decode<T: BorshDeserialize>(self) -> Result<T, Error> {
        let bytes = files::read(&self.0)?.unwrap_or_default();
        borsh::from_slice(&bytes).map_err(|source| Error::Damaged { source })
    }
}

impl Drop for ResponseFile {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

fn ask(dir: &Path, request: &LocalRequest) -> Result<ResponseFile, Error> {
    let dir = request_dir(dir);
    files::reject_link(&dir).map_err(files::Error::new("use", &dir))?;
    files::create_dir(&dir, 0o700)?;
    let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
    let path = dir.join(Hash(random).to_string());
    files::replace_private(&path, &encode(request))?;
    let response = ResponseFile(response_path(&path));
    let begun = Instant::now();
    let mut has_warned = false;
    while files::metadata(&response.0).is_err() {
        if !has_warned && begun.elapsed() > USUAL_WAIT {
            has_warned = true;
            tracing::warn!(
                "no block has this transaction yet; `neuroshard status DIR` shows whether the \
                 chain has a quorum. Interrupting this command does not take the transaction back"
            );
        }
        if begun.elapsed() > LONGEST_WAIT {
            _ = fs::remove_file(&path);
            return Err(Error::NoResponse { seconds: LONGEST_WAIT.as_secs() });
        }
        sleep(LOOK_INTERVAL);
    }
    Ok(response)
}

const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Blocks commit within seconds if a quorum is online.
const USUAL_WAIT: Duration = Duration::from_secs(8);
const LONGEST_WAIT: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinked_database_is_not_opened() {
        let temp = tempfile::tempdir().unwrap();
        let target = temp.path().join("target");
        std::fs::write(&target, "").unwrap();
        std::os::unix::fs::symlink(&target, database(temp.path())).unwrap();
        assert!(read_store(temp.path(), |_| Ok(())).is_err());
        assert_eq!(target.metadata().unwrap().len(), 0);
    }
}
