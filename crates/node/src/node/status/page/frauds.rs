//! The banners for convictions, and the files of their proofs.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_base::plot::format_si;
use neuroshard_base::shell::quote;
use neuroshard_page::{FraudBanner, PageLink};
use neuroshard_protocol::Offence;

use super::FederationRecord;
use crate::node::status::audits::INVALID_PROOF;
use crate::node::{ConvictionStatus, Standing, round_amount, short_id};

/// The directory with the proofs of all convictions: in a node's directory, and beside its page.
pub(crate) const PROOFS: &str = "proofs";

/// The fraud proof of a conviction, which this node has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofFile {
    /// The path to which the page links, such as `proofs/round-2-1a2b3c4d.proof`.
    pub link: String,
    /// Where it is on this machine.
    pub path: PathBuf,
    /// Its size.
    pub size_bytes: u64,
}

impl ProofFile {
    fn file_name(&self) -> &str {
        self.link.rsplit('/').next().unwrap_or_default()
    }

    fn link_text(&self) -> String {
        format!("Download the proof ({})", format_si(self.size_bytes as f64, "B"))
    }
}

impl FederationRecord {
    /// A banner for every conviction, oldest first. They link to the [`Self::proof_files`], and
    /// their commands check a proof that has been downloaded.
    pub fn frauds(&self) -> Vec<FraudBanner> {
        let convictions = self.status.convictions.iter();
        convictions.map(|conviction| self.fraud(conviction)).collect()
    }

    /// The proofs that must be served or copied beside a page with the [`Self::frauds`].
    pub fn proof_files(&self) -> Vec<ProofFile> {
        self.status.convictions.iter().filter_map(|it| self.proof_file(it)).collect()
    }

    /// The banners for a page that is saved as one file, which contains the proofs that are small.
    pub(super) fn self_contained_frauds(&self) -> Vec<FraudBanner> {
        let mut room = MAX_EMBEDDED_BYTES;
        let convictions = self.status.convictions.iter();
        let frauds = convictions.map(|conviction| {
            let fraud = self.fraud(conviction);
            let Some(file) = self.proof_file(conviction) else { return fraud };
            let Ok(bytes) = files::read_regular(&file.path, room) else {
                let path = std::path::absolute(&file.path).unwrap_or(file.path);
                let command = format!("neuroshard verify {}", quote(path));
                return FraudBanner { proof: None, command: Some(command), ..fraud };
            };
            room -= bytes.len() as u64;
            let file_name = file.file_name().to_owned();
            FraudBanner {
                proof: Some(PageLink::Embedded { text: file.link_text(), file_name, bytes }),
                ..fraud
            }
        });
        frauds.collect()
    }

    fn proof_file(&self, conviction: &ConvictionStatus) -> Option<ProofFile> {
        let hash = conviction.proof_hash?.to_string();
        let path = self.dir.join(PROOFS).join(format!("{hash}.proof"));
        let size_bytes = path.metadata().ok()?.len();
        let link = format!("{PROOFS}/round-{}-{hash:.8}.proof", conviction.round);
        Some(ProofFile { link, path, size_bytes })
    }

    fn fraud(&self, conviction: &ConvictionStatus) -> FraudBanner {
        let file = self.proof_file(conviction);
        let mut detail = explain(conviction);
        // Most members choose their own names, so only the key says who it was.
        let ConvictionStatus { name, lost, .. } = conviction;
        let key = short_id(&conviction.id);
        detail.push_str(&match lost.0 {
            0 => format!(" {name} has the key {key}."),
            _ => format!(" {name} (key {key}) lost {} NEURO.", round_amount(*lost)),
        });
        if conviction.proof.as_ref().is_some_and(|proof| proof.finding.contains(INVALID_PROOF)) {
            detail.push_str(" The validators accepted the proof, but this node finds it invalid.");
        } else if conviction.proof_hash.is_some() && file.is_none() {
            detail.push_str(" This node has no copy of the proof.");
        }
        FraudBanner {
            headline: format!("{}{}.", describe(conviction), self.consequence(conviction)),
            detail,
            command: file.as_ref().map(|file| format!("neuroshard verify {}", file.file_name())),
            proof: file.map(|file| PageLink::Relative { text: file.link_text(), path: file.link }),
        }
    }

    /// What has become of a convicted member, unless a later banner says so.
    fn consequence(&self, conviction: &ConvictionStatus) -> &'static str {
        let last = self.status.convictions.iter().rfind(|other| other.seat == conviction.seat);
        match self.status.standing(conviction.seat) {
            _ if last != Some(conviction) => "",
            Standing::Active => ", and has since been reinstated",
            Standing::Suspended => ", and is suspended",
            Standing::Removed => ", and has been removed",
        }
    }
}

fn describe(conviction: &ConvictionStatus) -> String {
    let ConvictionStatus { name, round, .. } = conviction;
    match conviction.offence {
        Offence::FalseTraining | Offence::FalseUpdate => {
            format!("{name} was caught cheating in round {round}")
        }
        Offence::Conceded => format!("{name} admitted a wrong result in round {round}"),
        Offence::FalseChallenge => {
            format!("{name} made an accusation about round {round} that it could not prove")
        }
        Offence::TimedOut => format!("{name} ran out of time in a dispute about round {round}"),
        Offence::DoubleVote => format!("{name} signed two conflicting votes during round {round}"),
    }
}

fn explain(conviction: &ConvictionStatus) -> String {
    let name = &conviction.name;
    let other = conviction.caught_by.as_deref();
    let auditor = other.unwrap_or("Another member");
    let other = other.unwrap_or("another member");
    match conviction.offence {
        Offence::FalseTraining | Offence::FalseUpdate => {
            format!("{auditor} replayed that work, got a different result, and proved it false.")
        }
        Offence::Conceded => format!(
            "{auditor} replayed that work and got a different result, and {name} conceded. Faulty \
             hardware can cause this."
        ),
        Offence::FalseChallenge => {
            format!("It had challenged the work of {other}, and lost the dispute.")
        }
        Offence::TimedOut => format!(
            "It did not make its move against {other} in time. That does not show who was right: a \
             trainer that is offline misses its moves too."
        ),
        Offence::DoubleVote => "This is about the ledger, and shows nothing about its training. \
            Running two nodes with one key can cause it."
            .into(),
    }
}

/// A saved page contains at most this many bytes of proofs.
const MAX_EMBEDDED_BYTES: u64 = 1_000_000;
