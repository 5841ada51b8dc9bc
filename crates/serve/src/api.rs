//! Routes HTTP requests.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::LengthLimitError;
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{
    ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, FORWARDED, HeaderValue, RETRY_AFTER,
};
use hyper::{Method, Request, Response, StatusCode};
use neuroshard_base::crypto::SigningKey;
use neuroshard_http::{ClientAddress, collect_body};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::blocking::{BLOCKING_THREADS, BlockingQueue};
use super::client_id::{ClientIds, is_remote};
use super::engine::Engine;
use super::request::{ApiEndpoint, CompletionRequest, check_name};
use super::response::{CompletionResponse, ResponseBody, ResponseMetadata};
use super::{AccessPolicy, ApiError, ServedModel, ServerOptions};

/// Bills completions to the client that an API key identifies.
pub trait Billing: Send + Sync {
    /// Rejects a key whose balance is empty, before any work is done for it.
    fn check(&self, key: &str) -> Result<(), ApiError>;
    /// Reserves the cost of a request with at most `tokens` prompt and completion tokens.
    fn charge(self: Arc<Self>, key: &str, tokens: u64) -> Result<Charge, ApiError>;
    /// Adds the price and the seller to a model of `/v1/models`.
    fn describe(&self, model: &mut Value);
}

/// Bills a number of tokens per call. The rest of its reservation is released on drop.
pub type Charge = Box<dyn FnMut(u64) + Send + Sync>;

/// The state that request handlers share.
pub struct Api {
    model: Arc<ServedModel>,
    engine: Engine,
    blocking: BlockingQueue,
    clients: ClientIds,
    max_completions: usize,
    access: AccessPolicy,
    billing: Option<Arc<dyn Billing>>,
    charge_all: bool,
    pub(super) key: Option<Arc<SigningKey>>,
}

impl Api {
    pub fn new(model: Arc<ServedModel>, engine: Engine, options: ServerOptions) -> Self {
        let ServerOptions { max_completions, access, billing, charge_all, key, .. } = options;
        Self {
            model,
            engine,
            blocking: BlockingQueue::new(BLOCKING_THREADS),
            clients: ClientIds::default(),
            max_completions,
            access,
            billing,
            charge_all,
            key: key.map(Arc::new),
        }
    }

    /// Handles a request. Errors become error responses.
    pub async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<ResponseBody> {
        let cors = self.access.cors_headers(request.headers());
        let mut response = if let Some(health) = self.report_health(&request) {
            health.map(ResponseBody::Whole)
        } else if let Some(early) = self.access.intercept(&request) {
            early.map(ResponseBody::Whole)
        } else {
            match self.route(request).await {
                Ok(body @ ResponseBody::Whole(_)) => response(StatusCode::OK, JSON, body),
                Ok(stream) => response(StatusCode::OK, EVENT_STREAM, stream),
                Err(error) => error_response(&error).map(ResponseBody::Whole),
            }
        };
        response.headers_mut().extend(cors);
        response
    }

    /// Answers a probe under any host name: it reveals nothing and triggers no work.
    fn report_health(&self, request: &Request<Incoming>) -> Option<Response<Bytes>> {
        let is_probe = ["/health", "/v1/health"].contains(&request.uri().path())
            && [Method::GET, Method::HEAD].contains(request.method());
        is_probe.then(|| match self.engine.check() {
            Ok(()) => response(StatusCode::OK, JSON, Bytes::from_static(br#"{"status":"ok"}"#)),
            Err(error) => error_response(&error),
        })
    }

    async fn route(&self, request: Request<Incoming>) -> Result<ResponseBody, ApiError> {
        let path = request.uri().path().to_owned();
        let endpoint = match path.strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or(&path)
        {
            "/v1/completions" => ApiEndpoint::Completions,
            "/v1/chat/completions" => ApiEndpoint::ChatCompletions,
            path => return self.describe_models(request.method(), path).map(whole),
        };
        if request.method() != Method::POST {
            return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path}: use POST")));
        }
        let client = self.clients.identify(&request);
        let party = self.clients.party(client, &request);
        let is_remote = is_remote(&request);
        let payer = self.find_payer(&request);
        if let Some((billing, key)) = payer.clone() {
            // Check the balance before reading the body, which may be long.
            self.blocking.run(move || billing.check(&key)).await?;
        }
        let body = read_body(request.into_body()).await?;
        let model = self.model.clone();
        let limit = self.max_completions;
        // Tokenizing a long prompt must not block other requests.
        let parse = move || CompletionRequest::parse(endpoint, &body, &model, limit);
        let request = self.blocking.run(parse).await?;
        let permits = self.engine.admit(party, &request)?;
        let charge = match payer {
            Some((billing, key)) => {
                // The prompt is billed at once, so a customer must not wait for a broken server.
                self.engine.check()?;
                let tokens = request.max_total_tokens();
                Some(self.blocking.run(move || billing.charge(&key, tokens)).await?)
            }
            None => None,
        };
        let scope = self.clients.cache_scope(client, party, request.cache_salt.as_deref());
        let events = self.engine.begin(permits, &request, scope, is_remote, &self.model)?;
        let stream = request.stream;
        let model = self.model.clone();
        let metadata = ResponseMetadata::new(&model);
        let response = CompletionResponse::new(model, request, metadata, charge, self.key.clone());
        let response = response.map_err(|error| ApiError::internal(&error))?;
        if stream { Ok(response.into_stream(events)) } else { response.finish(events).await }
    }

    /// The client's API key, if it must pay. Remote and encrypted clients always do.
    fn find_payer(&self, request: &Request<Incoming>) -> Option<(Arc<dyn Billing>, String)> {
        let billing = self.billing.clone()?;
        let client = request.extensions().get::<ClientAddress>();
        let is_here = client.is_some_and(|client| client.0.ip().to_canonical().is_loopback());
        // Most proxies set one of these headers.
        let is_passed_on = request.headers().contains_key(FORWARDED)
            || request.headers().contains_key("x-forwarded-for");
        if is_here && !is_passed_on && !self.charge_all {
            return None;
        }
        let key = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let key = key.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
        Some((billing, key.to_owned()))
    }

    fn describe_models(&self, method: &Method, path: &str) -> Result<Value, ApiError> {
        let rest = path.strip_prefix("/v1/models");
        let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with('/')) else {
            let message = format!(
                "there is no {path}; see /v1/models, /v1/completions and /v1/chat/completions"
            );
            return Err(ApiError::new(StatusCode::NOT_FOUND, message));
        };
        if method != Method::GET {
            return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path}: use GET")));
        }
        let ServedModel { name, hash, context, .. } = &*self.model;
        let mut model = json!({
            "id": name, "object": "model", "created": 0, "owned_by": "neuroshard",
            "context_length": context, "hash": hash,
        });
        if let Some(billing) = &self.billing {
            billing.describe(&mut model);
        }
        match rest.strip_prefix('/') {
            Some(wanted) => check_name(wanted, &self.model).map(|()| model),
            None => Ok(json!({ "object": "list", "data": [model] })),
        }
    }
}

/// The whole body of a request, if it is not too long.
pub async fn read_body(body: Incoming) -> Result<Bytes, ApiError> {
    let too_long = || {
        let message = format!("the body has more than {MAX_BODY_BYTES} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    // The header announces the length.
    if body.size_hint().lower() > MAX_BODY_BYTES as u64 {
        return Err(too_long());
    }
    let body = timeout(BODY_TIMEOUT, collect_body(body, MAX_BODY_BYTES)).await;
    let Ok(body) = body else {
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the body"));
    };
    match body {
        Ok(body) => Ok(body),
        Err(error) if error.is::<LengthLimitError>() => Err(too_long()),
        Err(error) => Err(ApiError::new(StatusCode::BAD_REQUEST, format!("the body: {error}"))),
    }
}

fn whole(value: Value) -> ResponseBody {
    ResponseBody::Whole(value.to_string().into())
}

/// The HTTP response for an error.
pub fn error_response(error: &ApiError) -> Response<Bytes> {
    let body = error.to_json().to_string().into();
    let mut response = response(error.status, JSON, body);
    let headers = response.headers_mut();
    if error.status == StatusCode::TOO_MANY_REQUESTS {
        headers.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_SECONDS));
    }
    if error.status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(ALLOW, HeaderValue::from_static("GET, POST"));
    }
    response
}

/// A response that must not be cached.
pub fn response<B>(status: StatusCode, kind: &'static str, body: B) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// The content type of a whole response.
pub const JSON: &str = "application/json";
/// The content type of a stream.
pub const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";
/// The time allowed for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// More text than fits in any context.
const MAX_BODY_BYTES: usize = 4 << 20;
/// By then, some completions will have finished.
const RETRY_SECONDS: &str = "1";
