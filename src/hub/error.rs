//! Why a model cannot be downloaded, and what to do about it.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::shell::quote;

/// Why the model `name` cannot be downloaded from the Hugging Face Hub.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum HubError {
    /// The server does not answer, so the cache may serve instead.
    Unreachable {
        name: String,
        endpoint: String,
        reason: String,
    },
    /// The user allows only the cache.
    Offline {
        name: String,
        cache: PathBuf,
    },
    Other(#[from] Diagnostic),
}

impl Diagnose for HubError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Unreachable { name, endpoint, reason } => {
                Diagnostic::new(format!("cannot download {name} from {endpoint}: {reason}"))
                    .with_remedy(format!(
                        "check the network, or set HTTPS_PROXY for a proxy or HF_ENDPOINT for a \
                         mirror. A download continues where it stopped. If this machine has no \
                         internet, run `neuroshard chat {} Hello` once on one that has, and \
                         shares its cache",
                        quote(name)
                    ))
            }
            Self::Offline { name, cache } => Diagnostic::new(format!(
                "{name} is not completely in the cache {}, and HF_HUB_OFFLINE forbids downloading \
                 it",
                cache.display()
            ))
            .with_remedy("unset that variable"),
            Self::Other(diagnostic) => diagnostic.clone(),
        }
    }
}

impl From<files::Error> for HubError {
    fn from(error: files::Error) -> Self {
        let failure = error.diagnose().context("cannot use the cache of models");
        failure.with_remedy("HF_HOME chooses another directory").into()
    }
}
