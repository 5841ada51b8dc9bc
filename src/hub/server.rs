//! The two requests that a Hub or a mirror must answer: `HEAD` and `GET` of
//! `OWNER/MODEL/resolve/REVISION/FILE`. The list of a model's files is optional.

use std::error::Error;
use std::io::Read;
use std::sync::OnceLock;
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain;
use reqwest::blocking::{Client, Response};
use reqwest::header::{CONTENT_LENGTH, ETAG, LOCATION, RANGE};
use reqwest::{Method, StatusCode, Url, redirect};

use super::environment::Environment;
use super::name::is_commit;
use super::{HubError, HubName};

/// Whether a model has a file.
pub(super) enum FileLookup {
    Found(RemoteFile),
    /// Only the Hub's own error code makes this certain. A proxy may answer 404 for a while.
    Missing {
        is_certain: bool,
    },
}

/// What the server says about a file.
pub(super) struct RemoteFile {
    pub commit: String,
    /// A hash in hex digits: the SHA-256 of a large file, or git's hash of a small one.
    pub etag: String,
    pub size_bytes: u64,
}

/// The server, for requests about one model.
pub(super) struct HubServer {
    pub environment: Environment,
    pub name: HubName,
    /// Built on first use, since that reads the system's certificates.
    client: OnceLock<reqwest::Result<Client>>,
}

impl HubServer {
    pub fn new(environment: Environment, name: HubName) -> Self {
        Self { environment, name, client: OnceLock::new() }
    }

    /// Looks up a file.
    pub fn describe(&self, revision: &str, file: &str) -> Result<FileLookup, HubError> {
        let mut commit = None;
        // A large file redirects to a storage server, which knows neither its hash nor its commit.
        let response = self.request(Method::HEAD, &self.url(revision, file), 0, |response| {
            commit = commit.take().or(header(response, "x-repo-commit").map(str::to_owned));
            header(response, "x-linked-size").is_some()
        })?;
        let code = header(&response, "x-error-code");
        if response.status() == StatusCode::NOT_FOUND
            && matches!(code, None | Some("EntryNotFound"))
        {
            return Ok(FileLookup::Missing { is_certain: code.is_some() });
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
                Ok(FileLookup::Found(RemoteFile { commit, etag: etag.to_owned(), size_bytes }))
            }
            _ => Err(self.invalid(file, "came without a valid commit, hash and size")),
        }
    }

    /// Requests a file from byte `offset` on. The status tells whether it starts there.
    pub fn get(&self, commit: &str, file: &str, offset: u64) -> Result<Response, HubError> {
        let response = self.request(Method::GET, &self.url(commit, file), offset, |_| false)?;
        self.check_status(&response).map(|()| response)
    }

    /// The paths of the files of a commit. `None` if the server does not list them.
    pub fn list(&self, commit: &str) -> Result<Option<Vec<String>>, HubError> {
        let endpoint = &self.environment.endpoint;
        let url = format!("{endpoint}/api/models/{}/revision/{commit}", self.name.repository);
        let response = self.request(Method::GET, &url, 0, |_| false)?;
        if let Err(error @ HubError::Unreachable { .. }) = self.check_status(&response) {
            return Err(error);
        }
        let mut json = Vec::new();
        response.take(MAX_LIST_BYTES).read_to_end(&mut json).map_err(|it| self.failed(&it))?;
        let model: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
        let path = |file: &serde_json::Value| file["rfilename"].as_str().map(str::to_owned);
        Ok(model["siblings"].as_array().map(|files| files.iter().filter_map(path).collect()))
    }

    fn url(&self, revision: &str, file: &str) -> String {
        format!("{}/resolve/{}/{file}", self.page(), revision.replace('/', "%2F"))
    }

    /// Sends a request, and follows redirects until `is_final` accepts a response.
    fn request(
        &self,
        method: Method,
        url: &str,
        offset: u64,
        mut is_final: impl FnMut(&Response) -> bool,
    ) -> Result<Response, HubError> {
        if self.environment.is_offline {
            let cache = self.environment.cache.clone();
            return Err(HubError::Offline { name: self.name.to_string(), cache });
        }
        let client = self.client.get_or_init(|| self.connect());
        let client = client.as_ref().map_err(|it| self.unreachable(&error_chain::one_line(it)))?;
        let mut url = Url::parse(url).map_err(|error| self.unreachable(&error.to_string()))?;
        let origin = url.origin();
        for _ in 0..MAX_REDIRECTS {
            let mut request = client.request(method.clone(), url.clone());
            if let Some(token) = self.environment.token.as_ref().filter(|_| url.origin() == origin)
            {
                request = request.bearer_auth(token);
            }
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }
            let response = request.send().map_err(|error| self.failed(&error.without_url()))?;
            let target = header(&response, LOCATION.as_str()).and_then(|to| url.join(to).ok());
            match (is_final(&response), target) {
                (false, Some(target)) if response.status().is_redirection() => url = target,
                _ => return Ok(response),
            }
        }
        Err(self.unreachable("it redirects in a circle"))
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
        let name = self.name.to_string();
        let status = response.status();
        match (status.as_u16(), header(response, "x-error-code")) {
            _ if status.is_success() || status.is_redirection() => Ok(()),
            (_, Some("GatedRepo")) => Err(Diagnostic::new(format!("{name} is a gated model"))
                .with_remedy(format!(
                    "accept its terms at {}, and set HF_TOKEN to a token of the same account, or \
                     run `hf auth login`",
                    self.page()
                ))
                .into()),
            (_, Some("RevisionNotFound")) => {
                Err(Diagnostic::new(format!("{name}: the model has no such revision"))
                    .with_remedy(format!("see {} for its branches and commits", self.page()))
                    .into())
            }
            // The Hub does not reveal whether a model is private or missing.
            (401 | 403 | 404, _) => Err(self.no_such_model()),
            _ => Err(self.unreachable(&format!("it answers {status}"))),
        }
    }

    /// The model's web page.
    fn page(&self) -> String {
        format!("{}/{}", self.environment.endpoint, self.name.repository)
    }

    fn no_such_model(&self) -> HubError {
        Diagnostic::new(format!(
            "{} is neither a directory here nor a model at {}",
            self.name, self.environment.endpoint
        ))
        .with_remedy(
            "check the spelling. For a private model, set HF_TOKEN to a token that may read it",
        )
        .into()
    }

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

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_LIST_BYTES: u64 = 4 << 20;
const MAX_REDIRECTS: usize = 10;
