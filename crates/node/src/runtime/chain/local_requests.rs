//! Serves the file-based requests of local commands, and the transfers of keys without a seat.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_protocol::{Block, Ledger, Payload, RefusalReason, Transaction};
use tokio::sync::oneshot;

use super::Chain;
use crate::Error;
use crate::chain_file::write_chain;
use crate::local_request::{LocalRequest, SubmitResponse, request_dir, response_path};
use crate::request::encode;
use crate::runtime::take_turn;
use crate::status::reporter::Reporter;

#[derive(Debug)]
pub(crate) struct LocalRequests {
    dir: PathBuf,
    /// The genesis file for exported chains, without paths of this machine.
    genesis: String,
    next_look: Duration,
}

/// Pending transactions, and who waits for each.
#[derive(Debug, Default)]
pub(super) struct Submissions(Vec<(Transaction, Submitter)>);

#[derive(Debug)]
pub(crate) enum Submitter {
    /// A local command, with its request file.
    Command(PathBuf),
    /// Another node, with the channel for its response.
    Remote(oneshot::Sender<Vec<u8>>),
}

impl LocalRequests {
    pub fn new(node_dir: &Path, genesis: String) -> Self {
        Self { dir: request_dir(node_dir), genesis, next_look: LOOK_INTERVAL }
    }

    /// The files that may be requests. Looks at most four times a second.
    pub fn poll(&mut self, now: Duration) -> Vec<PathBuf> {
        if !take_turn(&mut self.next_look, now, LOOK_INTERVAL) {
            return Vec::new();
        }
        // The directory is missing until the first request is made.
        let names = files::list_names(&self.dir).unwrap_or_default();
        let names = names.iter().filter(|name| name.parse::<Hash>().is_ok());
        names.map(|name| self.dir.join(name)).collect()
    }

    /// Answers a request, unless it has a transaction that the caller must submit.
    pub fn serve(&self, path: &Path, chain: &Chain) -> Result<Option<Transaction>, Error> {
        // Commands write small files. Anything else could stop the node.
        let is_request = fs::symlink_metadata(path)
            .is_ok_and(|file| file.is_file() && file.len() <= MAX_REQUEST_BYTES);
        if !is_request || chain.submitted.has_file(path) {
            return Ok(None);
        }
        let bytes = files::read(path)?.unwrap_or_default();
        match borsh::from_slice(&bytes) {
            Ok(LocalRequest::Ledger) => {
                let ledger = chain.ledger();
                respond(path, &encode(&(ledger.root(), ledger.to_snapshot())))?;
            }
            Ok(LocalRequest::Chain) => {
                _ = fs::remove_file(path);
                let stored = chain.store.chain()?;
                let genesis = self.genesis.clone();
                let path = response_path(path);
                // It needs many blocks, so it is written in the background.
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = write_chain(&stored, &genesis, &path) {
                        tracing::warn!("cannot answer a command: {error}");
                    }
                });
            }
            Ok(LocalRequest::Submit(transaction)) => match refuse(&transaction, chain) {
                Some(refused) => respond(path, &encode(&refused))?,
                None => return Ok(Some(*transaction)),
            },
            // Left by a crash, or written by another version.
            Err(_) => _ = fs::remove_file(path),
        }
        Ok(None)
    }
}

impl Submissions {
    pub fn add(&mut self, transaction: Transaction, submitter: Submitter) {
        self.0.push((transaction, submitter));
    }

    fn has_file(&self, path: &Path) -> bool {
        self.0.iter().any(|(_, by)| matches!(by, Submitter::Command(file) if file == path))
    }

    /// Responds to the commands whose transactions `block` has committed or made invalid.
    pub fn confirm(&mut self, block: &Block, ledger: &Ledger) -> Result<(), Error> {
        for (transaction, submitter) in std::mem::take(&mut self.0) {
            let is_done = block.transactions.contains(&transaction);
            let outcome = match ledger.check_content(&transaction) {
                _ if is_done => SubmitResponse::Done(block.height),
                Err(refusal) if !refusal.is_early() => SubmitResponse::from_refusal(refusal),
                _ => {
                    // Its command may have given up.
                    if submitter.is_waiting() {
                        self.add(transaction, submitter);
                    }
                    continue;
                }
            };
            submitter.respond(&outcome)?;
        }
        Ok(())
    }
}

impl Submitter {
    fn is_waiting(&self) -> bool {
        match self {
            Self::Command(path) => files::exists(path),
            Self::Remote(response) => !response.is_closed(),
        }
    }

    fn respond(self, outcome: &SubmitResponse) -> Result<(), Error> {
        match self {
            Self::Command(path) => respond(&path, &encode(outcome))?,
            Self::Remote(response) => _ = response.send(encode(&Ok::<_, ()>(outcome))),
        }
        Ok(())
    }
}

impl Chain {
    /// Submits a transfer that the key `from` has signed and sent. Only a key that can pay the fee
    /// gets one into the mempool, and only one at a time.
    pub fn submit_transfer(
        &mut self,
        from: PeerId,
        transaction: Transaction,
        submitter: Submitter,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        if transaction.member() != from || !matches!(transaction.payload, Payload::Transfer { .. })
        {
            return Ok(());
        }
        let is_busy = self.submitted.0.iter().any(|(other, _)| other.member() == from);
        match is_busy.then_some(SubmitResponse::Busy).or_else(|| refuse(&transaction, self)) {
            Some(refused) => submitter.respond(&refused),
            None => self.submit(transaction, submitter, reporter),
        }
    }
}

/// Why a transaction cannot be submitted now.
fn refuse(transaction: &Transaction, chain: &Chain) -> Option<SubmitResponse> {
    if !transaction.verify(chain.ledger().rules().federation) {
        return Some(SubmitResponse::Refused(RefusalReason::Signature.to_string()));
    }
    // Identical payments would collapse into one, so the second needs a later block.
    if chain.submitted.0.iter().any(|(other, _)| other == transaction) {
        return Some(SubmitResponse::Busy);
    }
    match chain.ledger().check_content(transaction) {
        Err(refusal) => Some(SubmitResponse::from_refusal(refusal)),
        Ok(()) if !chain.replica.has_room(transaction) => {
            Some(SubmitResponse::Refused(FULL.into()))
        }
        Ok(()) => None,
    }
}

/// Writes a response and removes the request.
fn respond(request: &Path, bytes: &[u8]) -> Result<(), Error> {
    files::replace_private(&response_path(request), bytes)?;
    _ = fs::remove_file(request);
    Ok(())
}

/// An upper bound on a transaction.
const MAX_REQUEST_BYTES: u64 = 1 << 16;
const FULL: &str = "the mempool is full; try again in a moment";
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
