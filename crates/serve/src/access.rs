//! Which host names and web pages may use a server or a proxy.

use hyper::body::Bytes;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_REQUEST_HEADERS, HOST, HeaderValue, ORIGIN, VARY,
};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use neuroshard_base::naming::named;
use neuroshard_http::{is_address, is_same_origin};

use super::ApiError;
use super::api::{JSON, error_response, response};

/// The exceptions to the defenses against DNS rebinding and cross-origin requests.
#[derive(Clone, Debug)]
pub struct AccessPolicy {
    /// Allowed values of the `Host` header, besides IP addresses.
    pub host_names: Vec<String>,
    /// The origins of the web pages that may send requests; see [`parse_origin`].
    pub origins: Vec<String>,
}

impl AccessPolicy {
    /// The response to a request that goes no further: a refusal, or a CORS preflight.
    pub fn intercept<B>(&self, request: &Request<B>) -> Option<Response<Bytes>> {
        let headers = request.headers();
        let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or("");
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let is_known = self.host_names.iter().any(|known| known.eq_ignore_ascii_case(name));
        let refuse = |status, message: &str| Some(error_response(&ApiError::new(status, message)));
        if !is_known && !is_address(host) {
            let message = "call this server by its IP address, such as http://127.0.0.1:8000, or \
                           by a name allowed with `neuroshard serve --host-name`";
            return refuse(StatusCode::MISDIRECTED_REQUEST, message);
        }
        if self.allowed_origin(headers).is_none() && !is_same_origin(headers, host) {
            let message = format!(
                "cross-origin requests are forbidden; allow a page with {}",
                named("origins")
            );
            return refuse(StatusCode::FORBIDDEN, &message);
        }
        let is_preflight = request.method() == Method::OPTIONS;
        is_preflight.then(|| response(StatusCode::NO_CONTENT, JSON, Bytes::new()))
    }

    /// The headers that let an allowed page send a request and read the response, even an error.
    pub fn cors_headers(&self, request: &HeaderMap) -> HeaderMap {
        let Some(origin) = self.allowed_origin(request) else { return HeaderMap::new() };
        let mut headers = HeaderMap::from_iter([
            (ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()),
            (ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST")),
            (ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("Retry-After")),
            (VARY, HeaderValue::from_static("Origin")),
        ]);
        // Each SDK adds headers of its own.
        if let Some(names) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers
    }

    fn allowed_origin<'a>(&self, request: &'a HeaderMap) -> Option<&'a HeaderValue> {
        request.get(ORIGIN).filter(|origin| self.origins.iter().any(|known| known == *origin))
    }
}

/// An origin as browsers send it. There is no wildcard: every site could then use the model.
pub fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim_end_matches('/').to_ascii_lowercase();
    match origin.split_once("://") {
        Some((_, host)) if host.contains(['/', '*']) => None,
        Some(("http", _)) => Some(origin.strip_suffix(":80").unwrap_or(&origin).to_owned()),
        Some(("https", _)) => Some(origin.strip_suffix(":443").unwrap_or(&origin).to_owned()),
        other => other.map(|_| origin.clone()),
    }
    .ok_or("expected a scheme, a host and optionally a port, such as http://localhost:5173")
}
