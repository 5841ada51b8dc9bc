//! Passes each incoming connection of a node to the handler of its protocol.

use std::sync::{Arc, Weak};

use iroh::endpoint::Connection;
use neuroshard_base::crypto::{Hash, PeerId};
use tokio::task::JoinSet;

use super::Peer;
use super::endpoint::{
    BLOB_PROTOCOL, CloseReason, IDENTIFY_PROTOCOL, MESSAGE_PROTOCOL, REQUEST_PROTOCOL,
    WATCH_PROTOCOL, protocol_name, shared_protocol_name,
};
use super::listener::{Listener, Source};
use super::members::Members;
use super::messages::{self, Messages};
use super::requests::RequestHandler;
use super::watch::WatchHandler;

/// The protocols that a node serves.
#[derive(Debug)]
pub(super) struct Protocols {
    pub federation: Hash,
    /// Weak, because the members own the tasks that own the endpoint that owns this.
    pub members: Weak<Members>,
    pub messages: Arc<Messages>,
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
        if is(MESSAGE_PROTOCOL) || is(BLOB_PROTOCOL) {
            match self.member(&connection) {
                None => CloseReason::NOT_A_MEMBER.close(&connection),
                Some(peer) if is(MESSAGE_PROTOCOL) => {
                    messages::accept(&self.messages, peer, connection).await
                }
                Some(peer) => self.messages.blobs.clone().accept(peer, connection).await,
            }
        } else if let Some(requests) = self.requests.as_ref().filter(|_| is(REQUEST_PROTOCOL)) {
            requests.accept(self.member(&connection).as_deref(), connection, source).await;
        } else if let Some(watches) = self.watches.as_ref().filter(|_| is_watch) {
            watches.accept(connection, source).await;
        } else {
            self.messages.identity.answer(&connection);
        }
    }

    /// The member at the other end, if there is one.
    fn member(&self, connection: &Connection) -> Option<Arc<Peer>> {
        self.members.upgrade()?.find(PeerId(*connection.remote_id().as_bytes()))
    }
}
