//! Forwards local clients' requests to a remote server over an encrypted connection.
//!
//! The server sees only what it needs for the completion; all other headers are dropped.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::handshake;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::naming::named;
use neuroshard_http as http;
use neuroshard_node::p2p::{PeerAddress, StreamConnector};
use neuroshard_protocol::Amount;
use serde::Deserialize;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::{Payer, wait_for_close};
use crate::billing::CustomerKey;
use crate::{
    AccessPolicy, ApiError, CLIENT_ID_HEADER, ClientIds, EVENT_STREAM, JSON, LIMITS,
    error_response, new_runtime, read_body, response,
};

/// A server's description of its model.
#[derive(Clone, Debug, Deserialize)]
pub struct ServerDescription {
    /// The name of the model.
    pub id: String,
    /// The maximum length of prompt plus completion, in tokens.
    pub context_length: u64,
    /// The model hash that receipts commit to.
    pub hash: Hash,
    /// The price, if there is one.
    pub neuro_per_1000_tokens: Option<Amount>,
}

/// Serves the model of another machine on this one.
pub struct Proxy {
    runtime: Runtime,
    server: Arc<RemoteServer>,
}

/// A server, authenticated by its public key.
struct RemoteServer {
    id: PeerId,
    connector: StreamConnector,
    clients: ClientIds,
    payer: Option<Payer>,
}

impl Proxy {
    /// Creates a proxy for exactly this server. `payer` is the account that pays for completions.
    pub fn new(server: &PeerAddress, payer: Option<Payer>) -> io::Result<Self> {
        let runtime = new_runtime()?;
        // An ephemeral key, so that the connection does not identify the client.
        let key = SigningKey::generate()?;
        let connector = runtime.block_on(StreamConnector::bind(server, &key));
        let connector = connector.map_err(io::Error::other)?;
        let server =
            RemoteServer { id: server.peer, connector, clients: ClientIds::default(), payer };
        Ok(Self { runtime, server: Arc::new(server) })
    }

    /// Asks the server what it serves.
    pub fn describe_server(&self) -> Result<ServerDescription, ApiError> {
        self.runtime.block_on(async {
            let described = timeout(DESCRIPTION_TIMEOUT, self.server.describe()).await;
            described.unwrap_or_else(|_| Err(bad_gateway("timed out")))
        })
    }

    /// Serves the clients that `access` allows until `stop` is true.
    pub fn run(
        self,
        listener: TcpListener,
        access: AccessPolicy,
        stop: impl Fn() -> bool,
    ) -> io::Result<()> {
        let server = self.server.clone();
        let access = Arc::new(access);
        let forward = move |request: Request<Incoming>| {
            let server = server.clone();
            let cors = access.cors_headers(request.headers());
            let early = access.intercept(&request);
            async move {
                let own = |response: Response<Bytes>| response.map(Full::new).map(Either::Left);
                let mut response = match early {
                    Some(early) => own(early),
                    None => match server.forward(request).await {
                        Ok(response) => response.map(Either::Right),
                        Err(error) => own(error_response(&error)),
                    },
                };
                response.headers_mut().extend(cors);
                response
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                outcome = http::serve(listener, LIMITS, forward) => outcome,
                () = http::wait_until(stop) => Ok(()),
            }
        })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Otherwise the server would wait for a timeout.
        self.runtime.block_on(wait_for_close(self.server.connector.close()));
    }
}

impl RemoteServer {
    async fn forward(&self, request: Request<Incoming>) -> Result<Response<Incoming>, ApiError> {
        let client = self.clients.identify(&request);
        let (head, body) = request.into_parts();
        let key = self.api_key(head.headers.get(AUTHORIZATION))?;
        let mut passed = Request::new(Full::new(read_body(body).await?));
        *passed.method_mut() = head.method;
        *passed.uri_mut() = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        passed.headers_mut().insert(CLIENT_ID_HEADER, client.into());
        if let Some(key) = key {
            passed.headers_mut().insert(AUTHORIZATION, key);
        }
        let (head, body) = self.send(passed).await?.into_parts();
        // Pass on only API content types: a browser would treat the server's HTML as local.
        let is_stream = head
            .headers
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
        let kind = if is_stream { EVENT_STREAM } else { JSON };
        let mut response = response(head.status, kind, body);
        if let Some(seconds) = head.headers.get(RETRY_AFTER) {
            response.headers_mut().insert(RETRY_AFTER, seconds.clone());
        }
        Ok(response)
    }

    /// The customer key to send. Keys for other services or sellers are never forwarded.
    fn api_key(&self, sent: Option<&HeaderValue>) -> Result<Option<HeaderValue>, ApiError> {
        let token = sent.and_then(|header| header.to_str().ok()?.strip_prefix("Bearer "));
        let Some(payer) = &self.payer else {
            let Some(key) = token.filter(|key| CustomerKey::is_one(key)) else { return Ok(None) };
            // The seller's clock decides whether it has expired.
            return CustomerKey::payer(key, self.id, 0).map(|_| sent.cloned());
        };
        let Some(payer) = token.and_then(|token| payer.key_for(token)) else {
            let message = format!(
                "this proxy spends its owner's credit, so the API key must be the contents of the \
                 file proxy-secret in the directory of its {}",
                named("key")
            );
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, message));
        };
        let now = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let key = CustomerKey::new(payer, self.id, now.saturating_add(KEY_SECONDS)).to_text();
        Ok(HeaderValue::try_from(format!("Bearer {key}")).ok())
    }

    async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, ApiError> {
        request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
        let stream = self.connector.open().await;
        let stream = stream.map_err(|error| bad_gateway(&one_line(&error)))?;
        let failed = |error: hyper::Error| bad_gateway(&one_line(&error));
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await.map_err(failed)?;
        // The task ends with the response, or when the caller is dropped.
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(failed)
    }

    async fn describe(&self) -> Result<ServerDescription, ApiError> {
        #[derive(Deserialize)]
        struct Models {
            data: [ServerDescription; 1],
        }
        let mut request = Request::new(Full::default());
        *request.uri_mut() = Uri::from_static("/v1/models");
        let body = http::collect_body(self.send(request).await?.into_body(), MAX_DESCRIPTION_BYTES);
        let body = body.await.map_err(|error| bad_gateway(&one_line(&*error)))?;
        let models = serde_json::from_slice::<Models>(&body);
        let Models { data: [model] } = models.map_err(|error| bad_gateway(&one_line(&error)))?;
        Ok(model)
    }
}

fn bad_gateway(why: &str) -> ApiError {
    ApiError::new(StatusCode::BAD_GATEWAY, format!("asking the server: {why}"))
}

/// The lifetime of a request's customer key, which allows for clock skew.
const KEY_SECONDS: u64 = 24 * 3600;
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DESCRIPTION_BYTES: usize = 64 << 10;
