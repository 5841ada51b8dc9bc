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
use neuroshard_train::export::HfListing;
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::header::{CONTENT_LENGTH, ETAG, LINK, LOCATION, RANGE, RETRY_AFTER};
use reqwest::{Method, StatusCode, Url, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::environment::Environment;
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
}

/// The server, for requests about one repository.
pub(super) struct HubServer {
    pub environment: Environment,
    pub kind: RepositoryKind,
    pub name: HubName,
    /// Why no further request is tried.
    pub disconnection: Option<HubError>,
    /// Built on first use, since that reads the system's certificates.
    client: OnceLock<reqwest::Result<Client>>,
}

impl HubServer {
    pub fn new(environment: Environment, kind: RepositoryKind, name: HubName) -> Self {
        let offline =
            || HubError::Offline { name: name.to_string(), cache: environment.cache.clone() };
        let disconnection = environment.is_offline.then(offline);
        Self { environment, kind, name, disconnection, client: OnceLock::new() }
    }

    /// Looks up a file. `None` if the revision has none of this name.
    pub fn describe(&self, revision: &str, file: &str) -> Result<Option<RemoteFile>, HubError> {
        let url = self.file_url(revision, file)?;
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
        self.check_status(&response)?;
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
        let response =
            self.request(Method::GET, self.file_url(commit, file)?, offset, |_| false)?;
        self.check_status(&response).map(|()| response)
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
        Ok(self.info(revision).map_err(|_| self.no_such_file(HfListing::CONFIG_FILES[0]))?.commit)
    }

    /// Looks up a revision.
    pub fn info(&self, revision: &str) -> Result<RevisionInfo, HubError> {
        let response =
            self.request(Method::GET, self.api_url(&["revision", revision])?, 0, |_| false);
        let info: Option<RevisionInfo> = self.parse(response?)?;
        info.filter(|info| is_commit(&info.commit)).ok_or_else(|| self.no_listing())
    }

    /// The size of each file of a commit, by its path. `None` if the server does not list files.
    pub fn list(&self, commit: &str) -> Result<Option<BTreeMap<String, u64>>, HubError> {
        #[derive(Deserialize)]
        struct Entry {
            r#type: String,
            path: String,
            #[serde(default)]
            size: u64,
        }
        let mut url = self.api_url(&["tree", commit])?;
        url.set_query(Some("recursive=true"));
        let mut sizes = BTreeMap::new();
        for _ in 0..MAX_PAGES {
            let response = self.request(Method::GET, url.clone(), 0, |_| false)?;
            let next = next_page(&response);
            let Some(entries) = self.parse::<Vec<Entry>>(response)? else { return Ok(None) };
            let files = entries.into_iter().filter(|entry| entry.r#type != "directory");
            sizes.extend(files.map(|file| (to_safe_path(file.path), file.size)));
            match next {
                None => return Ok(Some(sizes)),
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
            let response = self.request(Method::GET, url.clone(), 0, |_| false)?;
            let next = next_page(&response);
            let Some(page) = self.parse(response)? else { break };
            match (is_found(page), next) {
                (false, Some(next)) => url.set_query(next.query()),
                (is_found, _) => return Ok(is_found),
            }
        }
        Err(self.invalid("the history", "is not listed completely"))
    }

    /// The JSON of an answer of the API. `None` from a mirror that serves only files.
    fn parse<T: DeserializeOwned>(&self, response: Response) -> Result<Option<T>, HubError> {
        let code = header(&response, "x-error-code");
        if response.status() == StatusCode::UNAUTHORIZED
            || matches!(code, Some("RepoNotFound" | "RevisionNotFound" | "GatedRepo"))
        {
            self.check_status(&response)?;
        }
        if !response.status().is_success() {
            return Ok(None);
        }
        let mut json = Vec::new();
        response.take(MAX_JSON_BYTES).read_to_end(&mut json).map_err(|it| self.failed(&it))?;
        Ok(serde_json::from_slice(&json).ok())
    }

    fn file_url(&self, revision: &str, file: &str) -> Result<Url, HubError> {
        self.url(&self.page(), ["resolve", revision].into_iter().chain(file.split('/')))
    }

    pub fn api_url(&self, segments: &[&str]) -> Result<Url, HubError> {
        let Self { environment, kind, name, .. } = self;
        let base = format!("{}/api/{kind}s/{}", environment.endpoint, name.repository);
        self.url(&base, segments.iter().copied())
    }

    /// `base`, followed by `segments`, which are escaped.
    fn url<'a>(
        &self,
        base: &str,
        segments: impl IntoIterator<Item = &'a str>,
    ) -> Result<Url, HubError> {
        let invalid = || self.unreachable("this is not a URL");
        let mut url = Url::parse(base).map_err(|_| invalid())?;
        url.path_segments_mut().map_err(|()| invalid())?.extend(segments);
        Ok(url)
    }

    /// Sends a request, and follows redirects until `is_final` accepts a response.
    fn request(
        &self,
        method: Method,
        mut url: Url,
        offset: u64,
        mut is_final: impl FnMut(&Response) -> bool,
    ) -> Result<Response, HubError> {
        if let Some(error) = &self.disconnection {
            return Err(error.clone());
        }
        let client = self.client.get_or_init(|| self.connect());
        let client = client.as_ref().map_err(|it| self.unreachable(&error_chain::one_line(it)))?;
        let origin = url.origin();
        for _ in 0..MAX_REDIRECTS {
            let token = self.environment.token.as_ref().filter(|_| url.origin() == origin);
            let response = self.send_with_retries(|| {
                let mut request = client.request(method.clone(), url.clone());
                if let Some(token) = token {
                    request = request.bearer_auth(token);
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
        Err(self.unreachable("it redirects in a circle"))
    }

    /// Repeats a request while the server is busy or drops the connection. One that cannot be
    /// reached at all fails at once, so that a host without internet soon turns to its cache.
    fn send_with_retries(
        &self,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<Response, HubError> {
        let mut backoff = BACKOFF_S.into_iter().map(Duration::from_secs);
        let mut patience = MAX_WAIT;
        loop {
            let (error, asked) = match request().send() {
                Ok(response) if !TRANSIENT_STATUSES.contains(&response.status().as_u16()) => {
                    return Ok(response);
                }
                Ok(response) => (self.busy(response.status()), requested_pause(&response)),
                Err(error) if error.is_request() && !error.is_connect() && !error.is_timeout() => {
                    (self.failed(&error.without_url()), None)
                }
                Err(error) => return Err(self.failed(&error.without_url())),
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

    fn check_status(&self, response: &Response) -> Result<(), HubError> {
        let Self { kind, name, .. } = self;
        let status = response.status();
        match (status.as_u16(), header(response, "x-error-code")) {
            _ if status.is_success() || status.is_redirection() => Ok(()),
            (_, Some("GatedRepo")) => Err(Diagnostic::new(format!("{name} is a gated {kind}"))
                .with_remedy(format!(
                    "accept its terms at {}, and set HF_TOKEN to a token of the same account, or \
                     run `hf auth login`",
                    self.page()
                ))
                .into()),
            (_, Some("RevisionNotFound")) => {
                Err(Diagnostic::new(format!("{name}: the {kind} has no such revision"))
                    .with_remedy(format!("see {} for its branches and commits", self.page()))
                    .into())
            }
            // The Hub does not reveal whether a repository is private or missing.
            (401 | 403 | 404, _) => Err(self.no_such_repository()),
            _ => Err(self.unreachable(&format!("it answers {status}"))),
        }
    }

    /// The repository's web page.
    pub fn page(&self) -> String {
        let namespace = match self.kind {
            RepositoryKind::Model => "",
            RepositoryKind::Dataset => "datasets/",
        };
        format!("{}/{namespace}{}", self.environment.endpoint, self.name.repository)
    }

    fn no_such_repository(&self) -> HubError {
        let Self { environment, kind, name, .. } = self;
        let endpoint = &environment.endpoint;
        Diagnostic::new(format!("{name} is neither a path here nor a {kind} at {endpoint}"))
            .with_remedy(format!(
                "check the spelling. For a private {kind}, set HF_TOKEN to a token that may read it"
            ))
            .into()
    }

    /// The error for a model without this `file`.
    pub fn no_such_file(&self, file: &str) -> HubError {
        Diagnostic::new(format!("{} has no {file}", self.name))
            .with_remedy("name a model in the format of transformers, with safetensors")
            .into()
    }

    pub fn no_listing(&self) -> HubError {
        let Self { environment, kind, name, .. } = self;
        let endpoint = &environment.endpoint;
        Diagnostic::new(format!("{name} is not a path here, and {endpoint} lists no such {kind}"))
            .with_remedy(
                "check the spelling. If this mirror of the Hub serves only files, set HF_ENDPOINT \
                 to another, or download the files and name them instead",
            )
            .into()
    }

    fn busy(&self, status: StatusCode) -> HubError {
        let endpoint = self.environment.endpoint.clone();
        HubError::Busy { name: self.name.to_string(), endpoint, status: status.to_string() }
    }

    pub fn invalid(&self, file: &str, problem: &str) -> HubError {
        Diagnostic::new(format!("{}: {file} {problem}", self.name))
            .with_remedy("try again, or set HF_ENDPOINT to another server")
            .into()
    }

    /// The error for a failed connection. Only the innermost cause says what went wrong.
    pub fn failed(&self, error: &(dyn Error + 'static)) -> HubError {
        self.unreachable(&error_chain::messages(error).pop().unwrap_or_default())
    }

    pub fn unreachable(&self, reason: &str) -> HubError {
        let endpoint = self.environment.endpoint.clone();
        HubError::Unreachable { name: self.name.to_string(), endpoint, reason: reason.to_owned() }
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

const TRANSIENT_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];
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
