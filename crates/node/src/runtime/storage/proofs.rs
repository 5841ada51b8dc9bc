//! Fraud proofs: checks those that await a verdict, and keeps those that have convicted a member.
//!
//! Each has a task among the `downloads`, which fetches it and then checks it. All proofs that the
//! node has are in the blob store, and so are served to the other members.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_diloco::dispute::{self, Fraud, FraudProof};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::participant::{Inventory, Orders, ProofOrder};
use neuroshard_protocol::{Action, BlobRef, DisputeId, Ledger, Member, Seat, Transcript};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::sleep;

use super::StorageDone;
use super::downloads::{Download, MAX_SNAPSHOT_PAUSE, MAX_UPDATE_PAUSE, fetch};
use crate::p2p::{BlobStore, Network};
use crate::runtime::tasks::{Done, Tasks};
use crate::runtime::{NodeSetup, Report};
use crate::{Error, KeptProof, LocalEvent, PROOFS};

pub(crate) struct Proofs {
    verifier: Arc<Verifier>,
    /// The proofs that have been written to [`PROOFS`] since the start.
    pub kept: BTreeMap<BlobRef, KeptProof>,
    seat: Seat,
    dir: PathBuf,
    network: Arc<Network>,
    report: Report,
}

struct Verifier {
    genesis: Genesis,
    cpu: Arc<dyn Kernels>,
    /// One check at a time, because each takes a core and holds its proof in memory.
    turn: Arc<Semaphore>,
}

/// Why a proof does not convict anybody.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("it is larger than any valid proof")]
    TooLarge,
    #[error("it is about another federation or another dispute")]
    OtherDispute,
    #[error(transparent)]
    Invalid(#[from] dispute::Error),
}

impl Proofs {
    pub fn new(setup: &NodeSetup, seat: Seat, network: Arc<Network>) -> Self {
        let turn = Arc::new(Semaphore::new(1));
        let verifier =
            Arc::new(Verifier { genesis: setup.genesis.clone(), cpu: setup.cpu.clone(), turn });
        let report = setup.report.clone();
        Self { verifier, kept: BTreeMap::new(), seat, dir: setup.dir.clone(), network, report }
    }

    /// The proofs to check, and those of convictions that are not kept yet.
    pub(super) fn wanted(
        &self,
        ledger: &Ledger,
        orders: &Orders,
        inventory: &Inventory,
    ) -> impl Iterator<Item = Download> {
        let ordered = orders.proofs.iter().map(|it| (it.transcript.id, it.proof));
        let unchecked = ordered.filter(|key| !inventory.verdicts.contains_key(key));
        let is_volunteer = ledger.members().get(self.seat).is_some_and(Member::is_volunteer);
        let convictions = if is_volunteer { &[] } else { ledger.convictions().recent() };
        let convicting = convictions.iter().filter_map(|it| it.proof);
        let missing = convicting.filter(|proof| !self.kept.contains_key(proof));
        let unchecked = unchecked.map(|(dispute, proof)| Download::Proof(dispute, proof));
        unchecked.chain(missing.map(Download::ConvictingProof))
    }

    /// The proofs that the blob store must hold, besides those that are being downloaded.
    pub(super) fn served(&self, inventory: &Inventory) -> impl Iterator<Item = BlobRef> {
        let own = inventory.moves.values().filter_map(|played| match played.action {
            Action::Prove(proof) => Some(proof),
            _ => None,
        });
        let checked = inventory.verdicts.keys().map(|(_, proof)| *proof);
        own.chain(checked).chain(self.kept.keys().copied())
    }

    /// Starts the task for an order among `Orders::proofs`.
    pub(super) fn check(
        &self,
        dispute: DisputeId,
        proof: BlobRef,
        orders: &Orders,
        tasks: &mut Tasks,
    ) -> AbortHandle {
        let is_meant = |order: &&ProofOrder| order.transcript.id == dispute;
        let order = orders.proofs.iter().find(is_meant).expect("it was just ordered");
        let network = self.network.clone();
        let verifier = self.verifier.clone();
        let transcript = Some(order.transcript.clone());
        tasks.spawn(async move {
            let verdict = verifier.fetch_and_check(&network, proof, transcript).await;
            Ok(StorageDone::Verdict(dispute, proof, verdict).into())
        })
    }

    pub(super) fn report_verdict(&self, challenger: String, verdict: Result<Fraud, Rejection>) {
        let holds = verdict.is_ok();
        let finding = verdict.map_or_else(|why| one_line(&why), |fraud| fraud.to_string());
        (self.report)(LocalEvent::ProofChecked { challenger, holds, finding }.into());
    }

    /// Starts the task for the proof of a conviction, which this node may not have seen before.
    /// After a restart it runs again, which repairs a damaged file.
    pub(super) fn keep(&self, proof: BlobRef, tasks: &mut Tasks) -> AbortHandle {
        let network = self.network.clone();
        let verifier = self.verifier.clone();
        let dir = std::path::absolute(&self.dir).unwrap_or_else(|_| self.dir.clone());
        tasks.spawn(async move {
            let (finding, narrowing) = match verifier.fetch_and_check(&network, proof, None).await {
                Ok(fraud) => (fraud.to_string(), fraud.narrowing),
                Err(why) => (format!("{INVALID_PROOF}: {}", one_line(&why)), Vec::new()),
            };
            let write = move || -> Result<Done, Error> {
                let path = dir.join(PROOFS).join(format!("{}.proof", proof.hash));
                files::create_dir(&dir.join(PROOFS), 0o755)?;
                if let Some(bytes) = network.blobs().read(proof.hash)? {
                    files::replace(&path, &bytes)?;
                }
                let kept = KeptProof { path: path.display().to_string(), finding, narrowing };
                Ok(StorageDone::ProofKept(proof, kept).into())
            };
            spawn_blocking(write).await?
        })
    }
}

impl Verifier {
    /// The verdict on a proof, however long that takes. It must be about `transcript`, if one is
    /// given. A failure of this machine is no verdict, so the check is then repeated.
    async fn fetch_and_check(
        self: Arc<Self>,
        network: &Network,
        proof: BlobRef,
        transcript: Option<Transcript>,
    ) -> Result<Fraud, Rejection> {
        if proof.size_bytes > FraudProof::max_bytes(&self.genesis) {
            return Err(Rejection::TooLarge);
        }
        let (challenger, max_pause) = match &transcript {
            Some(transcript) => (Some(transcript.id.challenger), MAX_UPDATE_PAUSE),
            None => (None, MAX_SNAPSHOT_PAUSE),
        };
        loop {
            fetch(network, proof, challenger, None, max_pause).await;
            let turn = self.turn.clone().acquire_owned().await;
            let this = self.clone();
            let blobs = network.blobs().clone();
            let transcript = transcript.clone();
            let check = move || {
                let _turn = turn;
                let bytes = read_intact(&blobs, proof)?;
                Ok::<_, files::Error>(bytes.map(|bytes| this.check(&bytes, transcript.as_ref())))
            };
            let why = match spawn_blocking(check).await {
                Ok(Ok(Some(Err(Rejection::Invalid(why))))) if !why.is_verdict() => one_line(&why),
                Ok(Ok(Some(verdict))) => return verdict,
                Ok(Ok(None)) => "it is damaged on disk".to_owned(),
                Ok(Err(error)) => one_line(&error),
                // Otherwise one proof that triggers a bug would stop every node, at every start.
                Err(panic) => one_line(&panic),
            };
            tracing::warn!("cannot check the fraud proof {}: {why}; will try again", proof.hash);
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn check(&self, bytes: &[u8], transcript: Option<&Transcript>) -> Result<Fraud, Rejection> {
        // A federation keeps its formats, and an undecided proof would stall its dispute.
        let decide = |error| match error {
            dispute::Error::OtherRelease(_) => dispute::Error::NotAProof,
            error => error,
        };
        let proof = FraudProof::from_bytes(bytes).map_err(decide)?;
        let is_other = transcript.is_some_and(|transcript| *transcript != proof.transcript);
        if is_other || proof.genesis.hash() != self.genesis.hash() {
            return Err(Rejection::OtherDispute);
        }
        Ok(proof.verify(self.cpu.clone()).map_err(decide)?.with_name_from(&self.genesis))
    }
}

/// The bytes of a blob. `None` if it is damaged; it is then removed, so that it is fetched again.
fn read_intact(blobs: &BlobStore, blob: BlobRef) -> Result<Option<Vec<u8>>, files::Error> {
    let bytes = files::read(&blobs.path_of(blob.hash))?;
    let bytes = bytes.filter(|bytes| blake3::hash(bytes) == blob.hash.0);
    if bytes.is_none() {
        blobs.remove(blob.hash)?;
    }
    Ok(bytes)
}

/// How a finding begins if this node disagrees with the validators.
const INVALID_PROOF: &str = "THIS NODE FINDS THE PROOF INVALID";
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
