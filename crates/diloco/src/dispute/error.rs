//! Dispute errors.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::DataError;
use neuroshard_kernels::ops::OpError;

use crate::history;

/// Why a fraud proof does not hold, or a move cannot be computed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is not a fraud proof.
    #[error("it is not a fraud proof")]
    NotAProof,
    /// Only another release can judge the proof.
    #[error(transparent)]
    OtherRelease(Diagnostic),
    /// The proof does not convict the author, for this reason.
    #[error("the proof does not hold: {0}")]
    Invalid(&'static str),
    /// The proof's federation cannot exist.
    #[error("the proof does not hold: its genesis file is invalid")]
    Genesis(#[from] ValidationErrors),
    /// A party's replay differs from the one behind its earlier moves.
    #[error("the replay contradicts this member's earlier moves; check this machine's memory")]
    Inconsistent,
    /// The challenger's replay reproduces the answer that it should dispute.
    #[error("the replay agrees with the author's answer")]
    NoDifference,
    /// The caller has cancelled the computation.
    #[error("cancelled")]
    Cancelled,
    #[error(transparent)]
    Op(#[from] OpError),
    /// The outer weights cannot be derived.
    #[error(transparent)]
    History(#[from] history::Error),
    /// The dataset cannot be read.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The scratch directory cannot be used.
    #[error(transparent)]
    File(#[from] files::Error),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::OtherRelease(why) => why.clone(),
            Self::Op(error) => error.diagnose(),
            Self::History(error) => error.diagnose(),
            Self::Data(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl Error {
    pub(super) const TRUNCATED: Self = Self::Invalid("an opening is missing or incomplete");
    pub(super) const TRAILING: Self = Self::Invalid("it has data that the judge does not need");

    /// Whether every node would reject the proof. If not, the failure is local to this machine.
    pub fn is_verdict(&self) -> bool {
        matches!(
            self,
            Self::NotAProof | Self::Invalid(_) | Self::Genesis(_) | Self::Op(OpError::Token { .. })
        )
    }
}
