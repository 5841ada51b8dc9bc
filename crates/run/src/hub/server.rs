//! The requests to a Hub or a mirror (<https://huggingface.co/docs/hub/api>).
//!
//! A model needs only `HEAD` and `GET` of `OWNER/NAME/resolve/REVISION/FILE`. A dataset also needs
//! `api/datasets/OWNER/NAME/revision/REVISION` and `api/datasets/OWNER/NAME/tree/COMMIT`.
//! An audit may also ask for `refs` and `commits/COMMIT` there, or under `api/models`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Read;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain;
use neuroshard_formats::export::HfListing;
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::header::{CONTENT_LENGTH, ETAG, LINK, LOCATION, RANGE, RETRY_AFTER};
use reqwest::{Method, StatusCode, Url, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::environment::{Environment, Token};
use super::error::is_transient;
use super::name::{RepositoryKind, is_commit, to_safe_path};
use super::{HubError, HubName};
use crate::progress;

/// What the server says about a file.
pub(super) struct RemoteFile {
    pub commit: String,
    /// A hash in hex digits: the SHA-256 of a large file, or git's hash of a small one.
    pub etag: String,
    pub size_bytes: u64,
}

/// What the server says about a revision.
#[derive(Deserialize)]
pub(super) struct RevisionInfo {
    #[serde(rename = "sha")]
    pub commit: String,
    /// The YAML at the top of `README.md`, which the server has parsed.
    #[serde(default, rename = "cardData")]
    pub card: serde_json::Value,
    #[serde(default)]
    private: serde_json::Value,
    /// `false`, or the way in which access is granted.
    #[serde(default)]
    gated: serde_json::Value,
}

/// The server, for requests about one repository.
pub(super) struct HubServer {
    pub environment: Environment,
    pub kind: RepositoryKind,
    pub name: HubName,
    /// Why no further request is tried.
    pub failure: Option<HubError>,
    /// Built on first use, since that reads the system's certificates.
    client: OnceLock<reqwest::Result<Client>>,
}

impl HubServer {
    pub fn new(environment: Environment, kind: RepositoryKind, name: HubName) -> Self {
        let failure = environment.offline.map(|it| HubError::offline(&name, &environment, it));
        Self { environment, kind, name, failure, client: OnceLock::new() }
    }

    /// Looks up a file. `None` if the revision has none of this name.
    pub fn describe(&self, revision: &str, file: &str) -> Result<Option<RemoteFile>, HubError> {
        let url = self.file_url(revision, file);
        let mut commit = None;
        // A large file redirects to a storage server, which knows neither its hash nor its commit.
        let response = self.request(Method::HEAD, url, 0, |response| {
            commit = commit.take().or(header(response, "x-repo-commit").map(str::to_owned));
            header(response, "x-linked-size").is_some()
        })?;
        let code = header(&response, "x-error-code");
        if response.status() == StatusCode::NOT_FOUND
            && matches!(code, None | Some("EntryNotFound"))
        {
            return Ok(None);
        }
        let response = self.check_status(response)?;
        let either = |linked, own| header(&response, linked).or(header(&response, own));
        let etag = either("x-linked-etag", ETAG.as_str())
            .map(|etag| etag.trim_start_matches("W/").trim_matches('"'))
            .filter(|etag| (32..=64).contains(&etag.len()))
            .filter(|etag| etag.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let size = either("x-linked-size", CONTENT_LENGTH.as_str()).and_then(|it| it.parse().ok());
        match (commit.filter(|commit| is_commit(commit)), etag, size) {
            (Some(commit), ..) if is_commit(revision) && !commit.eq_ignore_ascii_case(revision) => {
                Err(self.invalid(file, "belongs to another commit"))
            }
            (Some(commit), Some(etag), Some(size_bytes)) => {
                Ok(Some(RemoteFile { commit, etag: etag.to_owned(), size_bytes }))
            }
            _ => Err(self.invalid(file, "came without a valid commit, hash and size")),
        }
    }

    /// Requests a file from byte `offset` on. The status tells whether it starts there.
    pub fn get(&self, commit: &str, file: &str, offset: u64) -> Result<Response, HubError> {
        self.get_url(self.file_url(commit, file), offset)
    }

    /// The commit that the name stands for. For a model it asks for a file instead of the revision,
    /// since not every mirror has the Hub's API.
    pub fn find_commit(&self) -> Result<String, HubError> {
        let revision = self.name.revision();
        if self.kind == RepositoryKind::Dataset {
            return Ok(self.info(revision)?.commit);
        }
        for file in HfListing::CONFIG_FILES {
            if let Some(remote) = self.describe(revision, file)? {
                return Ok(remote.commit);
            }
        }
        // The list of its files may show what it has instead.
        Ok(self.info(revision)?.commit)
    }

    /// Looks up a revision.
    pub fn info(&self, revision: &str) -> Result<RevisionInfo, HubError> {
        let response = self.get_url(self.api_url(&["revision", revision]), 0)?;
        let info: RevisionInfo = self.parse(response)?;
        if !is_commit(&info.commit) {
            return Err(self.invalid(revision, "came without a valid commit"));
        }
        Ok(info)
    }

    /// Whether the files of `commit` may be available only with the token.
    pub fn may_need_token(&self, commit: &str) -> bool {
        let is_open = |info: RevisionInfo| info.private == false && info.gated == false;
        matches!(self.environment.token, Token::Sent { .. })
            && !self.info(commit).is_ok_and(is_open)
    }

    /// The size of each file of a commit, by its path.
    pub fn list(&self, commit: &str) -> Result<BTreeMap<String, u64>, HubError> {
        #[derive(Deserialize)]
        struct Entry {
            r#type: String,
            path: String,
            #[serde(default)]
            size: u64,
        }
        let mut url = self.api_url(&["tree", commit]);
        url.set_query(Some("recursive=true"));
        let mut sizes = BTreeMap::new();
        for _ in 0..MAX_PAGES {
            let response = self.get_url(url.clone(), 0)?;
            let next = next_page(&response);
            let entries: Vec<Entry> = self.parse(response)?;
            let files = entries.into_iter().filter(|entry| entry.r#type != "directory");
            sizes.extend(files.map(|file| (to_safe_path(file.path), file.size)));
            match next {
                None => return Ok(sizes),
                // A mirror passes on the Hub's links, so only the query is taken.
                Some(next) if sizes.len() <= MAX_FILES => url.set_query(next.query()),
                Some(_) => break,
            }
        }
        Err(Diagnostic::new(format!("{} has too many files to list", self.name))
            .with_remedy("download those that you need with `hf download`, and name them instead")
            .into())
    }

    /// Reads the pages of an answer about the history until `is_found` accepts one. Returns whether
    /// it has.
    pub fn read_pages<T: DeserializeOwned>(
        &self,
        mut url: Url,
        mut is_found: impl FnMut(T) -> bool,
    ) -> Result<bool, HubError> {
        for _ in 0..MAX_PAGES {
            let response = self.get_url(url.clone(), 0)?;
            let next = next_page(&response);
            match (is_found(self.parse(response)?), next) {
                (false, Some(next)) => url.set_query(next.query()),
                (is_found, _) => return Ok(is_found),
            }
        }
        Err(self.invalid("the history", "is not listed completely"))
    }

    /// The JSON of an answer of the API.
    fn parse<T: DeserializeOwned>(&self, response: Response) -> Result<T, HubError> {
        let url = response.url().clone();
        let status = response.status();
        let mut json = Vec::new();
        let read = response.take(MAX_JSON_BYTES).read_to_end(&mut json);
        read.map_err(|error| self.no_answer(&url, &error))?;
        serde_json::from_slice(&json)
            .map_err(|_| HubError::not_understood(&self.name, &url, status))
    }

    fn file_url(&self, revision: &str, file: &str) -> Url {
        let namespace: &[&str] = match self.kind {
            RepositoryKind::Model => &[],
            RepositoryKind::Dataset => &["datasets"],
        };
        self.url(namespace, ["resolve", revision].into_iter().chain(file.split('/')))
    }

    pub fn api_url(&self, segments: &[&str]) -> Url {
        self.url(&["api", &format!("{}s", self.kind)], segments.iter().copied())
    }

    /// The repository in a `namespace`, followed by `segments`, which are escaped.
    fn url<'a>(&self, namespace: &[&str], segments: impl IntoIterator<Item = &'a str>) -> Url {
        let mut url = self.environment.endpoint.clone();
        let mut path = url.path_segments_mut().expect("the endpoint has a host");
        path.pop_if_empty().extend(namespace).extend(self.name.repository.split('/'));
        path.extend(segments);
        drop(path);
        url
    }

    fn get_url(&self, url: Url, offset: u64) -> Result<Response, HubError> {
        self.check_status(self.request(Method::GET, url, offset, |_| false)?)
    }

    /// Sends a request, and follows redirects until `is_final` accepts a response.
    fn request(
        &self,
        method: Method,
        mut url: Url,
        offset: u64,
        mut is_final: impl FnMut(&Response) -> bool,
    ) -> Result<Response, HubError> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        let client = self.client.get_or_init(|| self.connect());
        let client = client.as_ref().map_err(|error| self.no_answer(&url, error))?;
        for _ in 0..MAX_REDIRECTS {
            let response = self.send_with_retries(&url, || {
                let mut request = client.request(method.clone(), url.clone());
                if let Token::Sent { secret, .. } = &self.environment.token
                    && self.environment.is_endpoint(&url)
                {
                    request = request.bearer_auth(secret);
                }
                if method == Method::HEAD {
                    request = request.timeout(self.environment.lookup_timeout);
                }
                if offset > 0 {
                    request = request.header(RANGE, format!("bytes={offset}-"));
                }
                request
            })?;
            let target = header(&response, LOCATION.as_str()).and_then(|to| url.join(to).ok());
            match (is_final(&response), target) {
                (false, Some(target)) if response.status().is_redirection() => url = target,
                _ => return Ok(response),
            }
        }
        Err(HubError::no_answer(&self.name, &url, "it redirects in a circle"))
    }

    /// Repeats a request while the server is busy or drops the connection. One that cannot be
    /// reached at all fails at once, so that a host without internet soon turns to its cache.
    fn send_with_retries(
        &self,
        url: &Url,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<Response, HubError> {
        let mut backoff = BACKOFF_S.into_iter().map(Duration::from_secs);
        let mut patience = MAX_WAIT;
        loop {
            let (error, asked) = match request().send() {
                Ok(response) if !is_transient(response.status()) => return Ok(response),
                Ok(response) => {
                    let asked = requested_pause(&response);
                    (HubError::refusal(&self.name, &self.environment, response), asked)
                }
                Err(error) if error.is_request() && !error.is_connect() && !error.is_timeout() => {
                    (self.no_answer(url, &error.without_url()), None)
                }
                Err(error) => return Err(self.no_answer(url, &error.without_url())),
            };
            let pause = backoff.next().map(|own| asked.unwrap_or(own));
            let Some(pause) = pause.filter(|pause| *pause <= patience) else { return Err(error) };
            let seconds = pause.as_secs();
            progress::note(format_args!("the Hub is busy; asking again in {seconds} s"));
            patience -= pause;
            thread::sleep(pause);
        }
    }

    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but iroh needs it anyway")]
    fn connect(&self) -> reqwest::Result<Client> {
        // This fails only if the program that embeds the library has chosen a provider.
        _ = rustls::crypto::ring::default_provider().install_default();
        let client = Client::builder()
            .user_agent(concat!("neuroshard/", env!("CARGO_PKG_VERSION")))
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            // For the blocking client, this bounds each read and not the whole response.
            .timeout(self.environment.stall_timeout);
        client.build()
    }

    fn check_status(&self, response: Response) -> Result<Response, HubError> {
        if response.status().is_success() || response.status().is_redirection() {
            return Ok(response);
        }
        Err(HubError::refusal(&self.name, &self.environment, response))
    }

    /// The error for a model without this `file`.
    pub fn no_such_file(&self, file: &str) -> HubError {
        Diagnostic::new(format!("{} has no {file}", self.name))
            .with_remedy("name a model in the format of transformers, with safetensors")
            .into()
    }

    pub fn invalid(&self, file: &str, problem: &str) -> HubError {
        Diagnostic::new(format!("{}: {file} {problem}", self.name))
            .with_remedy("try again, or set HF_ENDPOINT to another server")
            .into()
    }

    /// The error for a failed connection. Only the innermost cause says what went wrong.
    pub fn no_answer(&self, url: &Url, error: &(dyn Error + 'static)) -> HubError {
        let reason = error_chain::messages(error).pop().unwrap_or_default();
        HubError::no_answer(&self.name, url, &reason)
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// The target of `Link: <URL>; rel="next"`.
fn next_page(response: &Response) -> Option<Url> {
    let mut links = header(response, LINK.as_str())?.split('<').filter_map(|it| it.split_once('>'));
    let (target, _) = links.find(|(_, parameters)| parameters.contains(r#"rel="next""#))?;
    response.url().join(target).ok()
}

/// The seconds in `Retry-After`, or in the Hub's own `RateLimit: "api";r=0;t=55`.
fn requested_pause(response: &Response) -> Option<Duration> {
    let until_reset = || {
        let is_limited = response.status() == StatusCode::TOO_MANY_REQUESTS;
        let limit = header(response, "ratelimit").filter(|_| is_limited)?;
        limit.split(';').find_map(|parameter| parameter.trim().strip_prefix("t="))
    };
    let seconds: u64 = header(response, RETRY_AFTER.as_str()).or_else(until_reset)?.parse().ok()?;
    Some(Duration::from_secs(seconds.max(1)))
}

/// The pause before each repetition of a request, unless the server names one.
const BACKOFF_S: [u64; 6] = [1, 2, 4, 8, 8, 8];
/// For all pauses of one request. The Hub counts requests in windows of five minutes.
const MAX_WAIT: Duration = Duration::from_secs(360);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_JSON_BYTES: u64 = 64 << 20;
const MAX_FILES: usize = 500_000;
/// The Hub lists 1,000 files and directories on each.
const MAX_PAGES: usize = 1000;
const MAX_REDIRECTS: usize = 10;
