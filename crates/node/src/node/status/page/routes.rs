//! Request routing for the dashboard.

use std::sync::Arc;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, HOST, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use neuroshard_serve::http::is_address;
use tokio::sync::watch;

use super::{content, metrics};
use crate::node::status::curves::Curves;
use crate::node::status::unix_time;
use crate::node::{NodeStatus, StartCommands};

pub(super) struct Site {
    pub status: watch::Receiver<Option<Arc<NodeStatus>>>,
    pub curves: watch::Receiver<Curves>,
    pub commands: StartCommands,
}

type HttpResponse = Response<Full<Bytes>>;

impl Site {
    pub fn respond(&self, request: &Request<Incoming>) -> HttpResponse {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        // Against DNS rebinding: another site could point its own name here and read everything.
        if !host.is_some_and(is_address) {
            let text = "Open the dashboard by its address, such as http://127.0.0.1:4920\n";
            return plain(StatusCode::MISDIRECTED_REQUEST, text);
        }
        match *request.method() {
            Method::GET | Method::HEAD => self.show(request.uri().path()),
            _ => {
                let mut response =
                    plain(StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.\n");
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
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
}

fn plain(status: StatusCode, text: impl Into<String>) -> HttpResponse {
    respond(status, "text/plain; charset=utf-8", text.into())
}

pub(super) fn respond(status: StatusCode, kind: &'static str, text: String) -> HttpResponse {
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

pub(super) const HTML: &str = "text/html; charset=utf-8";
