//! Why a model cannot be downloaded, and what to do about it.

use std::path::PathBuf;

use neuroshard_base::files;

/// Why a model cannot be downloaded from the Hugging Face Hub. `name` is the model's name.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants and their fields")]
#[non_exhaustive]
pub enum HubError {
    #[error(
        "{name} is neither a directory here nor a model at {endpoint}. Check the spelling. For a \
         private model, set HF_TOKEN to a token that may read it"
    )]
    NoSuchModel { name: String, endpoint: String },
    #[error("{name}: the model has no such revision; see {page} for its branches and commits")]
    NoSuchRevision { name: String, page: String },
    #[error(
        "{name} is a gated model. Accept its terms at {page}, and set HF_TOKEN to a token of the \
         same account, or run `hf auth login`"
    )]
    Gated { name: String, page: String },
    #[error("{name} has no {file}; name a model in the format of transformers, with safetensors")]
    NoSuchFile { name: String, file: String },
    #[error(
        "cannot download {name} from {endpoint}: {reason}. Check the network, or set HTTPS_PROXY \
         for a proxy or HF_ENDPOINT for a mirror. A download continues where it stopped. If this \
         machine has no internet, run `neuroshard chat {quoted} Hello` once on one that has, and \
         shares its cache",
        quoted = neuroshard_base::shell::quote(.name)
    )]
    Unreachable { name: String, endpoint: String, reason: String },
    #[error(
        "{name} is not completely in the cache {cache}, and HF_HUB_OFFLINE forbids downloading \
         it; unset that variable"
    )]
    Offline { name: String, cache: PathBuf },
    #[error("{name}: {file} {problem}; try again, or set HF_ENDPOINT to another server")]
    InvalidResponse { name: String, file: String, problem: String },
    #[error(
        "{name} needs another {needed_bytes} bytes in {cache}, but only {free_bytes} are free; \
         set HF_HOME to a directory on a larger disk"
    )]
    DiskFull { name: String, cache: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error("HOME is not set, so there is no place for downloads; set HF_HOME to a directory")]
    NoCache,
    #[error("cannot use the cache of models; HF_HOME chooses another directory")]
    Cache(#[from] files::Error),
}
