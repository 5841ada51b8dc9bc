//! Why a model or a dataset cannot be downloaded, and what to do about it.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;

/// Why the repository `name` cannot be downloaded from the Hugging Face Hub.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum HubError {
    /// The server does not answer, so the cache may serve instead.
    Unreachable {
        name: String,
        endpoint: String,
        reason: String,
    },
    /// The server has asked for patience too often, or for too long. The cache may serve instead.
    Busy {
        name: String,
        endpoint: String,
        status: String,
    },
    /// The user allows only the cache.
    Offline {
        name: String,
        cache: PathBuf,
    },
    Other(#[from] Diagnostic),
}

impl HubError {
    /// Whether the server has said nothing about the repository, so that the cache may serve.
    pub(super) fn is_disconnection(&self) -> bool {
        !matches!(self, Self::Other(_))
    }
}

impl Diagnose for HubError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Unreachable { name, endpoint, reason } => {
                Diagnostic::new(format!("cannot download {name} from {endpoint}: {reason}"))
                    .with_remedy(
                        "if you meant a path, it does not exist. Otherwise check the network, or \
                         set HTTPS_PROXY for a proxy or HF_ENDPOINT for a mirror. A download \
                         continues where it stopped. If this machine has no internet, download it \
                         on one that has, and shares its cache: `neuroshard launch` does that",
                    )
            }
            Self::Busy { name, endpoint, status } => {
                Diagnostic::new(format!("cannot download {name}: {endpoint} answers {status}"))
                    .with_remedy(
                        "try again later; a download continues where it stopped. With a token in \
                         HF_TOKEN, the Hub allows more requests",
                    )
            }
            Self::Offline { name, cache } => Diagnostic::new(format!(
                "{name} is neither a path here nor completely in the cache {}, and HF_HUB_OFFLINE \
                 forbids downloading it",
                cache.display()
            ))
            .with_remedy("unset that variable"),
            Self::Other(diagnostic) => diagnostic.clone(),
        }
    }
}

impl From<files::Error> for HubError {
    fn from(error: files::Error) -> Self {
        let failure = error.diagnose().context("cannot use the cache of downloads");
        failure.with_remedy("set HF_HOME to a directory that you can write to").into()
    }
}
