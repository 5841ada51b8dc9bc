//! Why a model or a dataset cannot be downloaded, and what to do about it.

use std::io::Read;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use reqwest::blocking::Response;
use reqwest::{StatusCode, Url};

use super::HubName;
use super::environment::{Environment, Token};

/// Why a repository cannot be downloaded from the Hugging Face Hub.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum HubError {
    /// A request has not brought what it asked for. The cache may serve instead.
    Lookup(Box<FailedLookup>),
    Other(#[from] Diagnostic),
}

/// What is known of a failed request. Nothing here is inferred: the Hub answers 401 for a
/// misspelled name, a private repository and an expired token alike.
#[derive(Clone, Debug)]
pub struct FailedLookup {
    name: String,
    /// `None` if no answer has come.
    pub(super) status: Option<StatusCode>,
    /// The host, the status and the reason.
    cause: String,
    remedy: String,
}

impl HubError {
    fn lookup(name: &HubName, status: Option<StatusCode>, cause: String, remedy: &str) -> Self {
        let name = name.to_string();
        Self::Lookup(Box::new(FailedLookup { name, status, cause, remedy: remedy.to_owned() }))
    }

    /// The user allows only the cache, with this `variable`.
    pub(super) fn offline(name: &HubName, environment: &Environment, variable: &str) -> Self {
        let cache = environment.cache.display();
        let cause = format!("{variable} forbids it, and it is not completely in the cache {cache}");
        Self::lookup(name, None, cause, &format!("{NO_PATH} unset that variable"))
    }

    /// The connection to the host of `url` has failed.
    pub(super) fn no_answer(name: &HubName, url: &Url, reason: &str) -> Self {
        let remedy = format!(
            "{NO_PATH} check the network, or set HTTPS_PROXY for a proxy or HF_ENDPOINT for a \
             mirror. A download continues where it stopped. If this machine has no internet, \
             download it on one that has, and shares its cache: `neuroshard launch` does that"
        );
        let cause = format!("the connection to {} failed: {}", host(url), as_text(reason));
        Self::lookup(name, None, cause, &remedy)
    }

    /// The host of `url` has answered with something else than the Hub would.
    pub(super) fn not_understood(name: &HubName, url: &Url, status: StatusCode) -> Self {
        let cause = format!("{} answers {status}, but not as the Hub does", host(url));
        let remedy = "set HF_ENDPOINT to another server, or download the files and name them";
        Self::lookup(name, Some(status), cause, remedy)
    }

    /// `response` has the status of an error.
    pub(super) fn refusal(name: &HubName, environment: &Environment, response: Response) -> Self {
        let status = response.status();
        let url = response.url().clone();
        let answer = format!("{} answers {status}", host(&url));
        let cause = match reason(response) {
            Some(reason) => format!("{answer}: {}", as_text(&reason).trim_end_matches('.')),
            None => answer,
        };
        let remedy = match &environment.token {
            _ if is_transient(status) => {
                "try again later; a download continues where it stopped".to_owned()
            }
            _ if !environment.is_endpoint(&url) => {
                "the Hub keeps the file on that host, so a firewall or a proxy must admit it too"
                    .to_owned()
            }
            Token::Sent { source, .. } => {
                format!("{NO_PATH} check the name, and the token in {source}, which was sent")
            }
            Token::Withheld { variable } => {
                format!("{NO_PATH} check the name. No token was sent, because of {variable}")
            }
            Token::Missing => format!(
                "{NO_PATH} check the name. No token was sent; if it needs one, set HF_TOKEN"
            ),
        };
        Self::lookup(name, Some(status), cause, &remedy)
    }

    /// What has failed, without the name of the repository and the remedy.
    pub(super) fn cause(&self) -> &str {
        match self {
            Self::Lookup(failed) => &failed.cause,
            Self::Other(diagnostic) => diagnostic.message(),
        }
    }

    /// Whether a server has answered, and would answer the same again.
    pub(super) fn is_final_answer(&self) -> bool {
        matches!(self, Self::Lookup(failed) if failed.status.is_some_and(|it| !is_transient(it)))
    }
}

impl Diagnose for HubError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Lookup(failed) => {
                let FailedLookup { name, cause, remedy, .. } = &**failed;
                Diagnostic::new(format!("cannot download {name}: {cause}")).with_remedy(remedy)
            }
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

/// Whether a request with this answer is worth repeating.
pub(super) fn is_transient(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
}

/// The scheme, host and port. The rest of a URL may hold a password or a signature.
fn host(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// The server's own words. The Hub has them in a header, and its API also in the body.
fn reason(response: Response) -> Option<String> {
    let header = |name| {
        let text = String::from_utf8_lossy(response.headers().get(name)?.as_bytes());
        (!text.is_empty()).then(|| text.into_owned())
    };
    let code = header("x-error-code");
    let in_header = header("x-error-message");
    let in_body = || {
        let body = response.take(MAX_BODY_BYTES);
        let body: serde_json::Value = serde_json::from_reader(body).ok()?;
        Some(body["error"].as_str()?.to_owned())
    };
    in_header.or_else(in_body).or(code)
}

/// A stranger's words as one short line, in which nothing acts on a terminal.
pub(super) fn as_text(words: &str) -> String {
    let is_unsafe =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    abbreviate(words.replace(is_unsafe, " ").trim(), MAX_REASON_CHARS)
}

const NO_PATH: &str = "if you meant a path, it does not exist. Otherwise";
const MAX_BODY_BYTES: u64 = 16 << 10;
const MAX_REASON_CHARS: usize = 500;
