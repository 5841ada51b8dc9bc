//! Serves the file-based requests of local commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_protocol::{Block, Payload, RefusalReason, Transaction};

use super::Node;
use crate::node::Error;
use crate::node::chain_file::write_chain;
use crate::node::local_request::{LocalRequest, SubmitResponse, request_dir, response_path};
use crate::node::request::encode;

#[derive(Debug, Default)]
pub(super) struct LocalRequests {
    looked: Duration,
    /// Pending transactions, with their request files.
    submitted: Vec<(Transaction, PathBuf)>,
}

impl Node {
    /// Polls for requests, at most four times a second.
    pub(super) fn serve_commands(&mut self) -> Result<(), Error> {
        let now = self.now();
        if now < self.local.looked + LOOK_INTERVAL {
            return Ok(());
        }
        self.local.looked = now;
        let dir = request_dir(&self.dir);
        // No request has been made yet.
        let Ok(names) = files::list_names(&dir) else { return Ok(()) };
        for name in names.iter().filter(|name| name.parse::<Hash>().is_ok()) {
            let path = dir.join(name);
            // Commands write small files. Anything else could stop the node.
            let is_request = fs::symlink_metadata(&path)
                .is_ok_and(|file| file.is_file() && file.len() <= MAX_REQUEST_BYTES);
            if is_request && !self.local.submitted.iter().any(|(_, known)| *known == path) {
                self.serve_command(&path)?;
            }
        }
        Ok(())
    }

    fn serve_command(&mut self, path: &Path) -> Result<(), Error> {
        let bytes = files::read(path)?.unwrap_or_default();
        match borsh::from_slice(&bytes) {
            Ok(LocalRequest::Ledger) => {
                let ledger = self.replica.ledger();
                respond(path, &encode(&(ledger.root(), ledger.to_snapshot())))
            }
            Ok(LocalRequest::Chain) => {
                _ = fs::remove_file(path);
                let chain = self.store.chain()?;
                let genesis = self.membership.genesis.clone();
                let path = response_path(path);
                // It needs many blocks, so it is written in the background.
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = write_chain(&chain, &genesis, &path) {
                        tracing::warn!("cannot answer a command: {error}");
                    }
                });
                Ok(())
            }
            Ok(LocalRequest::Submit(transaction)) => {
                if let Some(refused) = self.refuse(&transaction) {
                    return respond(path, &encode(&refused));
                }
                if let Payload::Back { amendment, is_backed: false, .. } = &transaction.payload
                    && transaction.member() == self.replica.id()
                {
                    self.cancel_invitation(amendment)?;
                }
                self.local.submitted.push((*transaction.clone(), path.to_owned()));
                let effects = self.replica.submit(self.now(), *transaction)?;
                self.perform(effects)
            }
            // Left by a crash, or written by another version.
            Err(_) => Ok(_ = fs::remove_file(path)),
        }
    }

    /// Why a transaction cannot be submitted now.
    fn refuse(&self, transaction: &Transaction) -> Option<SubmitResponse> {
        if !transaction.verify(self.replica.ledger().rules().federation) {
            return Some(SubmitResponse::Refused(RefusalReason::Signature.to_string()));
        }
        // Identical payments would collapse into one, so the second needs a later block.
        if self.local.submitted.iter().any(|(other, _)| other == transaction) {
            return Some(SubmitResponse::Busy);
        }
        match self.replica.ledger().check_content(transaction) {
            Err(refusal) => Some(SubmitResponse::from_refusal(refusal)),
            Ok(()) if !self.replica.has_room(transaction) => {
                Some(SubmitResponse::Refused(FULL.into()))
            }
            Ok(()) => None,
        }
    }

    /// Responds to the commands whose transactions were committed.
    pub(super) fn confirm_submitted(&mut self, block: &Block) -> Result<(), Error> {
        for (transaction, path) in std::mem::take(&mut self.local.submitted) {
            let is_done = block.transactions.contains(&transaction);
            let outcome = match self.replica.ledger().check_content(&transaction) {
                _ if is_done => SubmitResponse::Done(block.height),
                Err(refusal) if !refusal.is_early() => SubmitResponse::from_refusal(refusal),
                _ => {
                    // Its command may have given up.
                    if files::exists(&path) {
                        self.local.submitted.push((transaction, path));
                    }
                    continue;
                }
            };
            respond(&path, &encode(&outcome))?;
        }
        Ok(())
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
