//! Errors that only the jobs of a federation have.

use std::path::PathBuf;

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::{diloco, history, member, spool};
use neuroshard_node::pool;
use neuroshard_train::export;

use super::ChainError;
use crate::job::Error;

/// Why a member cannot train, or the agreed model cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FederationError {
    /// The local dataset is not the federation's.
    #[error(
        "the local dataset has the hash {found}, but the federation trains on {expected}; leave \
         out --data or data.dir, and the node fetches that from the other members"
    )]
    OtherDataset {
        /// Hash of the local dataset.
        found: Hash,
        /// The hash in the genesis file.
        expected: Hash,
    },
    /// The member has overridden settings that affect results.
    #[error(
        "the federation decides all settings that change results, except [numerics]: {}; leave \
         them out",
        .0.join("; ")
    )]
    OtherSettings(Vec<String>),
    /// A pool cannot be led or joined.
    #[error(transparent)]
    Pool(#[from] pool::Error),
    /// A private dataset was not prepared with the federation's tokenizer file.
    #[error(
        "{}: prepared with another tokenizer than the federation's; prepare it again with \
         --tokenizer {}",
        .0.display(), .1.display()
    )]
    OtherTokenizer(PathBuf, PathBuf),
    /// A federation on synthetic data has a private member.
    #[error(
        "this federation trains on synthetic data, whose tokens no other text shares; private \
         members need a federation with a dataset (data.dir)"
    )]
    SyntheticData,
    /// A private member was not given its own dataset.
    #[error("{0} is a private member; pass its dataset with --private-text {0}=DIR")]
    NoPrivateText(String),
    /// An auditor lacks a file of the private member with this name.
    #[error(
        "{}: missing; copy all files privacy-* from the trainer directory of {}, which has them \
         once it has started",
        .0.display(), .1
    )]
    MissingCopy(PathBuf, String),
    /// A private member that has published updates has lost its secret.
    #[error(
        "{file} is lost; restore it from a backup or from an auditor, but no other file privacy-*, \
         since those copies are outdated. If nobody has it, first stop the trainers of all \
         auditors, which would report the next updates as fraud. Then create a new secret \
         (head -c 32 /dev/urandom > {file}), start this trainer, and give its files privacy-* to \
         the auditors",
        file = .0.display()
    )]
    LostSecret(PathBuf),
    /// The model has grown to this many parameters and no longer fits.
    #[error(
        "the model of the federation has grown to {0} parameters, and these ranks cannot hold it: \
         {1}\nStart the trainer on more ranks. Without a trainer, the node still takes part in \
         consensus and serves data."
    )]
    Outgrown(u64, Box<Error>),
    /// The device cannot compute in the member's arithmetic.
    #[error(
        "{device} cannot compute in the arithmetic `{arithmetic}`; choose this device's own with \
         --set numerics.profile=tc --set numerics.tensor_core=hopper (or ampere), or use --set \
         numerics.profile=bf16"
    )]
    Unsupported {
        /// The description of the device.
        device: String,
        /// The name of the arithmetic.
        arithmetic: &'static str,
    },
    /// The chain of an archive is not valid.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// A file of an archive differs from what the members have committed.
    #[error(
        "{} contradicts the chain, so this archive is damaged or forged; use another member's",
        .0.display()
    )]
    ForgedArchive(PathBuf),
    /// The history cannot be read, or its outer steps cannot be replayed.
    #[error(transparent)]
    History(#[from] history::Error),
    /// A rank does not see the node's files.
    #[error(
        "{} is not the node's directory on this host; every rank reads from it, so put it on a \
         shared file system",
        .0.display()
    )]
    NotShared(PathBuf),
    /// The agreed model cannot be written.
    #[error(transparent)]
    Export(#[from] export::Error),
    /// The spool cannot be used.
    #[error(transparent)]
    Spool(#[from] spool::Error),
    /// The trainer failed.
    #[error(transparent)]
    Member(#[from] member::Error),
}

impl From<spool::Error> for Error {
    fn from(error: spool::Error) -> Self {
        Self::Federation(error.into())
    }
}

impl From<history::Error> for Error {
    fn from(error: history::Error) -> Self {
        Self::Federation(error.into())
    }
}

/// Unwraps failures of ranks and of the inner training, from which the ranks decide who reports
/// them.
impl From<member::Error> for Error {
    fn from(error: member::Error) -> Self {
        match error {
            member::Error::Outer(diloco::Error::Train(error)) => error.into(),
            member::Error::Collective(error) => error.into(),
            member::Error::Rank(failure) => failure.into(),
            member::Error::Job(error) => match error.downcast() {
                Ok(error) => *error,
                Err(error) => Self::Federation(member::Error::Job(error).into()),
            },
            other => Self::Federation(other.into()),
        }
    }
}
