//! Request routing for the dashboard.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, HOST, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::timeout;

use super::writer::{Writer, WriterError};
use super::{content, metrics};
use crate::http::{is_address, is_same_origin};
use crate::node::status::curves::Curves;
use crate::node::status::unix_time;
use crate::node::{NodeStatus, StartCommands};

pub(super) struct Site {
    pub status: watch::Receiver<Option<Arc<NodeStatus>>>,
    pub curves: watch::Receiver<Curves>,
    pub commands: StartCommands,
    pub writer: Writer,
}

type HttpResponse = Response<Full<Bytes>>;

impl Site {
    /// Routes a request.
    pub async fn respond(&self, request: Request<Incoming>) -> HttpResponse {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        // Against DNS rebinding: another site could point its own name here and read everything.
        let Some(host) = host.filter(|host| is_address(host)).map(str::to_owned) else {
            let text = "Open the dashboard by its address, such as http://127.0.0.1:4920\n";
            return plain(StatusCode::MISDIRECTED_REQUEST, text);
        };
        let path = request.uri().path().to_owned();
        match (request.method(), path.as_str()) {
            (&Method::POST, "/continue") if is_same_origin(request.headers(), &host) => {
                self.continue_text(request.into_body()).await
            }
            (&Method::POST, "/continue") => {
                plain(StatusCode::FORBIDDEN, "Cross-origin requests are not allowed.\n")
            }
            (&Method::GET | &Method::HEAD, _) => self.show(&path),
            _ => {
                let mut response =
                    plain(StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.\n");
                let allowed = if path == "/continue" { "POST" } else { "GET, HEAD" };
                response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
                response
            }
        }
    }

    fn show(&self, path: &str) -> HttpResponse {
        let fixed = match path {
            "/page.css" => Some(("text/css; charset=utf-8", content::style())),
            "/page.js" => Some(("text/javascript; charset=utf-8", content::SCRIPT.to_owned())),
            // Browsers ask for it.
            "/favicon.ico" => {
                return respond(StatusCode::NO_CONTENT, "image/x-icon", String::new());
            }
            "/" | "/now" | "/status.json" | "/metrics" => None,
            _ => return plain(StatusCode::NOT_FOUND, "There is no such page.\n"),
        };
        if let Some((kind, text)) = fixed {
            return respond(StatusCode::OK, kind, text);
        }
        // A copy, so that the node is not blocked.
        let Some(status) = self.status.borrow().clone() else {
            return plain(
                StatusCode::SERVICE_UNAVAILABLE,
                "The node is starting. Try again in a moment.\n",
            );
        };
        let sections = || {
            let charts = content::charts(&self.curves.borrow());
            content::sections(&status, &charts, &self.commands, unix_time())
        };
        let (kind, text) = match path {
            "/status.json" => {
                ("application/json", serde_json::to_string(&*status).unwrap_or_default())
            }
            "/metrics" => ("text/plain; version=0.0.4; charset=utf-8", metrics::render(&status)),
            "/now" => (HTML, sections()),
            _ => (HTML, content::page(&sections())),
        };
        respond(StatusCode::OK, kind, text)
    }

    async fn continue_text(&self, body: Incoming) -> HttpResponse {
        let body = timeout(BODY_TIMEOUT, Limited::new(body, MAX_PROMPT_BYTES).collect()).await;
        let Ok(body) = body else {
            return plain(StatusCode::REQUEST_TIMEOUT, "The request timed out.\n");
        };
        let Ok(body) = body else {
            return plain(StatusCode::PAYLOAD_TOO_LARGE, "The prompt is too long.\n");
        };
        let Ok(prompt) = String::from_utf8(body.to_bytes().to_vec()) else {
            return plain(StatusCode::BAD_REQUEST, "The prompt is not UTF-8.\n");
        };
        match self.writer.write(prompt).await {
            Ok(text) => plain(StatusCode::OK, text),
            Err(WriterError::Busy) => plain(
                StatusCode::SERVICE_UNAVAILABLE,
                "The model is busy with another request. Try again in a moment.\n",
            ),
            Err(WriterError::Failed(why)) => plain(StatusCode::UNPROCESSABLE_ENTITY, why),
        }
    }
}

fn plain(status: StatusCode, text: impl Into<String>) -> HttpResponse {
    respond(status, "text/plain; charset=utf-8", text.into())
}

fn respond(status: StatusCode, kind: &'static str, text: String) -> HttpResponse {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    for (name, value) in [("content-type", kind)].iter().chain(HEADERS) {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// No external resources, no framing or reading by other sites, and no caching.
const HEADERS: &[(&str, &str)] = &[
    (
        "content-security-policy",
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

const HTML: &str = "text/html; charset=utf-8";
/// Deadline for the body, so that slow clients cannot exhaust the connections.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// More than the model reads.
const MAX_PROMPT_BYTES: usize = 4 << 10;
