//! Request routing for the dashboard.

use std::path::PathBuf;
use std::sync::Arc;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_SECURITY_POLICY, HOST, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use neuroshard_base::files;
use neuroshard_http::is_address;
use neuroshard_node::{LatestStatus, NodeStatus, PROOFS, unix_time};
use neuroshard_page::content_security_policy;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

use super::live::{LivePage, PageSource, Rendered};
use super::{ProofFile, metrics};

pub(super) struct Site {
    page: Arc<Mutex<LivePage>>,
    /// A member's latest status, which monitoring gets without waiting for the page or the disk.
    status: Option<LatestStatus>,
    /// A proof can be large, so only a few are in memory at a time.
    downloads: Arc<Semaphore>,
}

/// The contents of a proof, which keep their permit until they are sent.
struct ProofDownload {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ProofDownload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

type HttpResponse = Response<Full<Bytes>>;

impl Site {
    /// The site for the node in `dir`.
    pub fn new(dir: PathBuf, source: PageSource) -> Self {
        let status = match &source {
            PageSource::Member(status, _) => Some(status.clone()),
            PageSource::Volunteer(_) => None,
        };
        let page = Arc::new(Mutex::new(LivePage::new(dir, source)));
        Self { page, status, downloads: Arc::new(Semaphore::new(MAX_DOWNLOADS)) }
    }

    pub async fn respond(&self, request: Request<Incoming>) -> HttpResponse {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        // Against DNS rebinding: another site could point its own name here and read everything.
        if !host.is_some_and(is_address) {
            let text = "Open the dashboard by its address, such as http://127.0.0.1:4920\n";
            return plain(StatusCode::MISDIRECTED_REQUEST, text);
        }
        match *request.method() {
            Method::GET | Method::HEAD => {
                let path = request.uri().path().to_owned();
                self.show(&path).await.unwrap_or_else(|| {
                    let text = "The node is not running yet. Try again later.\n";
                    plain(StatusCode::SERVICE_UNAVAILABLE, text)
                })
            }
            _ => {
                let mut response =
                    plain(StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.\n");
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                response
            }
        }
    }

    /// `None` while there is no status.
    async fn show(&self, path: &str) -> Option<HttpResponse> {
        let (kind, body) = match path {
            "/" => (HTML, self.rendered().await?.html.clone()),
            "/status.json" => {
                let json = serde_json::to_vec(&*self.status().await?).unwrap_or_default();
                ("application/json", json.into())
            }
            "/metrics" => (PROMETHEUS, metrics::render(&*self.status().await?).into()),
            // Browsers ask for it.
            "/favicon.ico" => return Some(respond(StatusCode::NO_CONTENT, "image/x-icon", "")),
            _ => match self.proof(path).await {
                Some(bytes) => ("application/octet-stream", bytes),
                None => return Some(plain(StatusCode::NOT_FOUND, "There is no such page.\n")),
            },
        };
        Some(respond(StatusCode::OK, kind, body))
    }

    async fn status(&self) -> Option<Arc<NodeStatus>> {
        if let Some(latest) = &self.status {
            return latest.borrow().clone();
        }
        // Between a volunteer's places, the last status would pass for a current one.
        self.rendered().await?.status.clone().filter(|status| status.is_alive(unix_time()))
    }

    async fn rendered(&self) -> Option<Arc<Rendered>> {
        let mut page = self.page.clone().lock_owned().await;
        // A disk that fails must not hold up the page.
        spawn_blocking(move || files::without_retries(|| page.get())).await.ok()?
    }

    /// The proof to which the page links with this path. No part of a request becomes a file name.
    async fn proof(&self, path: &str) -> Option<Bytes> {
        let link = path.strip_prefix('/').filter(|link| link.starts_with(PROOFS))?;
        let rendered = self.rendered().await?;
        let ProofFile { path, size_bytes, .. } =
            rendered.proofs.iter().find(|proof| proof.link == link)?.clone();
        let permit = self.downloads.clone().acquire_owned().await.ok()?;
        let read = move || {
            let bytes = files::without_retries(|| files::read_regular(&path, size_bytes)).ok()?;
            Some(Bytes::from_owner(ProofDownload { bytes, _permit: permit }))
        };
        spawn_blocking(read).await.ok()?
    }
}

fn plain(status: StatusCode, text: &'static str) -> HttpResponse {
    respond(status, "text/plain; charset=utf-8", text)
}

fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(content_security_policy()));
    for (name, value) in [("content-type", kind)].iter().chain(HEADERS) {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// No reading by other sites, and no caching.
const HEADERS: &[(&str, &str)] = &[
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

const HTML: &str = "text/html; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
const MAX_DOWNLOADS: usize = 2;
