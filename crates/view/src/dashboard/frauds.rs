//! The banners for convictions, and the files of their proofs.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_base::shell::quote;
use neuroshard_base::units::format_si;
use neuroshard_node::{ConvictionStatus, PROOFS, Standing, describe_narrowing};
use neuroshard_page::{FraudBanner, PageLink};

use super::FederationRecord;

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
                let command = format!("neuroshard verify {}", quote(&file.path));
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
        let mut notice = self.status.conviction_notice(conviction);
        if conviction.proof_hash.is_some() && file.is_none() {
            notice = notice.detail("this node has no copy of the proof");
        }
        let narrowing = conviction.proof.as_ref().map(|proof| describe_narrowing(&proof.narrowing));
        FraudBanner {
            headline: format!("{}{}.", notice.text, self.consequence(conviction)),
            detail: format!("{}.", notice.details.join("; ")),
            narrowing: narrowing.unwrap_or_default(),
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

/// A saved page contains at most this many bytes of proofs.
const MAX_EMBEDDED_BYTES: u64 = 1_000_000;
