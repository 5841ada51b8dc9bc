//! The environment variables of Hugging Face's own clients, with the same meanings
//! (<https://huggingface.co/docs/huggingface_hub/package_reference/environment_variables>).

use std::path::PathBuf;
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;

use super::HubError;

/// Where models and datasets come from, and where they are kept.
#[derive(Clone)]
pub(super) struct Environment {
    /// The server's URL, without a final slash.
    pub endpoint: String,
    pub cache: PathBuf,
    pub token: Option<String>,
    pub is_offline: bool,
    /// How long a download may receive nothing.
    pub stall_timeout: Duration,
}

impl Environment {
    /// Reads the variables through `variable`.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Self, HubError> {
        let text = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let path = |name: &str| {
            let path = PathBuf::from(text(name)?);
            match (path.strip_prefix("~"), text("HOME")) {
                (Ok(rest), Some(home)) => Some(PathBuf::from(home).join(rest)),
                _ => Some(path),
            }
        };
        let user_cache = path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache")));
        let home = path("HF_HOME").or_else(|| Some(user_cache?.join("huggingface")));
        let in_home = |name: &str| Some(home.as_ref()?.join(name));
        let stored_token = || {
            let file = path("HF_TOKEN_PATH").or_else(|| in_home("token"))?;
            String::from_utf8(files::read_regular(&file, MAX_TOKEN_BYTES).ok()?).ok()
        };
        let token = text("HF_TOKEN").or_else(stored_token).map(|token| token.trim().to_owned());
        let endpoint = text("HF_ENDPOINT").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
        let seconds = text("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|value| value.parse::<u32>().ok());
        let is_on = |value: String| ["1", "on", "yes", "true"].contains(&&*value.to_lowercase());
        Ok(Self {
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            cache: path("HF_HUB_CACHE").or_else(|| in_home("hub")).ok_or_else(|| {
                Diagnostic::new("HOME is not set, so there is no place for downloads")
                    .with_remedy("set HF_HOME to a directory")
            })?,
            token: token.filter(|token| !token.is_empty()),
            is_offline: text("HF_HUB_OFFLINE").is_some_and(is_on),
            stall_timeout: Duration::from_secs(seconds.unwrap_or(STALL_TIMEOUT_S).into()),
        })
    }
}

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const MAX_TOKEN_BYTES: u64 = 4096;
const STALL_TIMEOUT_S: u32 = 30;
