//! What an applicant for a place and its host tell each other.

use std::fmt;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_page::count;
use neuroshard_protocol::{Amount, CodeKind, PlaceApplication};

/// The request of a watch on a host. Each reply is a `Result<HostReply, CodeRefusal>`.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HostRequest {
    /// The hash of the code in the join address.
    pub code: Hash,
    pub purpose: HostPurpose,
}

/// What a key wants from a host.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum HostPurpose {
    /// One reply, and no change.
    Ask,
    /// A place. The key is present in the line while the watch lasts.
    Apply(PlaceApplication),
    /// To give up its position in the line.
    Leave,
    /// The ledger and the blobs of a finished run, while the watch lasts.
    Download,
}

/// What a host tells a key. It displays as a sentence that says what the key waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HostReply {
    /// The hash of the genesis file of the host's present run.
    pub federation: Hash,
    /// How often the model has grown.
    pub model_size: u8,
    /// How many volunteers the host may seat.
    pub places: u16,
    /// Personal if the host has named the key, whichever code it has shown.
    pub kind: CodeKind,
    /// The key's spendable balance.
    pub balance: Amount,
    /// Why no round closes, if none does.
    pub pause: Option<Pause>,
    pub progress: LineProgress,
    /// For how many seconds the key can stay away without missing its turn.
    pub return_after_s: u16,
    /// Whether the host serves the key's [download](HostPurpose::Download) now.
    pub is_served: bool,
}

/// Where a key stands with a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum LineProgress {
    /// It has not applied for this run.
    Outside,
    /// It waits for a place.
    Waiting {
        /// From 1.
        position: u16,
        /// The expected wait in seconds, without pauses. `None` if no place will pass to it as
        /// things are: the host has none, or personal codes hold them all.
        expected_s: Option<u64>,
    },
    /// The line has no room. The key may apply again.
    Full,
    /// It is seated when the open round closes.
    Next,
    /// It has a seat.
    Seated,
    /// The run has finished.
    Finished,
    /// The host has replayed one of its updates with another result, and has not readmitted it.
    FailedCheck,
    /// Its code is revoked. It has volunteered, so it can still download the final model.
    Revoked,
}

/// Why a run is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Pause {
    /// Too few trainers run, and the host's is among the missing ones.
    HostTrainer,
    /// The host trains, but too few others do.
    OtherTrainers,
    /// The host reaches too few validators for a block.
    Validators,
}

/// Why a host rejects a code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum CodeRefusal {
    #[error("the host has revoked this address, or does not know it; ask for a new address")]
    Unknown,
    #[error(
        "this personal address belongs to another key. If that key is yours, use its directory; \
         otherwise ask the host for a new address"
    )]
    Used,
}

/// The longest that a host lets an applicant stay away.
pub(crate) const MAX_ABSENCE: Duration = Duration::from_secs(10 * 60);

impl fmt::Display for HostReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use LineProgress::{FailedCheck, Finished, Full, Next, Outside, Revoked, Seated, Waiting};

        let is_affected = !matches!(self.progress, Finished | FailedCheck | Revoked);
        let pause = self.pause.filter(|_| is_affected);
        if let Some(pause) = pause {
            write!(f, "{pause}; ")?;
        }
        let places = self.places;
        match self.progress {
            Waiting { position, .. } if places == 0 => {
                write!(f, "number {position} in line, until the host opens places")
            }
            Waiting { position, expected_s } => {
                write!(f, "number {position} in line for {}", count(places.into(), "place"))?;
                match expected_s {
                    None => f.write_str(", until a volunteer with a personal address leaves"),
                    Some(_) if pause.is_some() => Ok(()),
                    Some(seconds) => write!(f, "; expect about {}", roughly(seconds)),
                }
            }
            Outside => f.write_str("not in line"),
            Full => f.write_str("the line is full; this volunteer will try again"),
            Next => f.write_str("admitted; waiting for the open round to close"),
            Seated => f.write_str("this volunteer has a place"),
            Finished => f.write_str("the run has finished"),
            FailedCheck => f.write_str(
                "an update of this machine has failed the host's check; test its hardware, and \
                 ask the host to readmit it",
            ),
            Revoked => CodeRefusal::Unknown.fmt(f),
        }
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HostTrainer => "the run is paused until the host trains again",
            Self::OtherTrainers => "the run is paused until more members train again",
            Self::Validators => "the run is paused until the host reaches more validators",
        })
    }
}

/// A duration in one unit, because it is an estimate.
fn roughly(seconds: u64) -> String {
    match seconds {
        0..90 => format!("{} s", seconds.max(1)),
        90..5400 => format!("{} min", seconds.div_ceil(60)),
        5400..172_800 => format!("{} h", seconds.div_ceil(3600)),
        _ => format!("{} days", seconds.div_ceil(86_400)),
    }
}
