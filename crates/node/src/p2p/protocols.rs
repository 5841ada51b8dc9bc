//! Passes each incoming connection of a node to the handler of its protocol.

use std::sync::Arc;

use iroh::endpoint::Connection;
use neuroshard_base::crypto::Hash;
use tokio::task::JoinSet;

use super::blobs::BlobHandler;
use super::endpoint::{
    BLOB_PROTOCOL, IDENTIFY_PROTOCOL, MESSAGE_PROTOCOL, REQUEST_PROTOCOL, WATCH_PROTOCOL,
    protocol_name, shared_protocol_name,
};
use super::identify::NodeIdentity;
use super::listener::{Listener, Source};
use super::messages::MessageHandler;
use super::requests::RequestHandler;
use super::watch::WatchHandler;

/// The protocols that a node serves.
#[derive(Debug)]
pub(super) struct Protocols {
    pub federation: Hash,
    pub messages: MessageHandler,
    pub blobs: BlobHandler,
    pub requests: Option<RequestHandler>,
    pub watches: Option<WatchHandler>,
}

impl Protocols {
    /// Their ALPN names.
    pub(super) fn names(&self) -> Vec<Vec<u8>> {
        let requests = self.requests.as_ref().map(|_| REQUEST_PROTOCOL);
        let protocols = [MESSAGE_PROTOCOL, BLOB_PROTOCOL].into_iter().chain(requests);
        let names = protocols.map(|protocol| protocol_name(protocol, self.federation));
        let watches = self.watches.as_ref().map(|_| shared_protocol_name(WATCH_PROTOCOL));
        names.chain(watches).chain([IDENTIFY_PROTOCOL.to_vec()]).collect()
    }

    /// Serves connections until the port is closed. Dropping it ends their handlers.
    pub(super) async fn serve(self, listener: Listener) {
        let protocols = Arc::new(self);
        let mut handlers = JoinSet::new();
        while let Some((connection, source)) = listener.accept().await {
            while handlers.try_join_next().is_some() {}
            handlers.spawn(protocols.clone().handle(connection, source));
        }
    }

    async fn handle(self: Arc<Self>, connection: Connection, source: Source) {
        let is = |protocol| connection.alpn() == protocol_name(protocol, self.federation);
        let is_watch = connection.alpn() == shared_protocol_name(WATCH_PROTOCOL);
        if is(MESSAGE_PROTOCOL) {
            self.messages.accept(connection).await;
        } else if is(BLOB_PROTOCOL) {
            self.blobs.accept(connection).await;
        } else if let Some(requests) = self.requests.as_ref().filter(|_| is(REQUEST_PROTOCOL)) {
            requests.accept(connection, source).await;
        } else if let Some(watches) = self.watches.as_ref().filter(|_| is_watch) {
            watches.accept(connection, source).await;
        } else {
            NodeIdentity::new(self.federation).answer(&connection);
        }
    }
}
