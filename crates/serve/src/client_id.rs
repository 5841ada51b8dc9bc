//! Tells clients apart, so that the prefix cache reveals nothing about another client's prompts.

use std::hash::{BuildHasher, RandomState};

use hyper::Request;
use neuroshard_http::ClientAddress;
use neuroshard_model::CacheScope;

/// Derives pseudonyms for clients. The hash has a random key, so they reveal no API key, and
/// nobody can construct a collision.
#[derive(Debug, Default)]
pub struct ClientIds(RandomState);

impl ClientIds {
    /// The pseudonym of the sender of `request`.
    pub fn identify<B>(&self, request: &Request<B>) -> u64 {
        let headers = request.headers();
        if let Some(ClientAddress(address)) = request.extensions().get() {
            // A free server accepts any key, and strangers choose the same placeholders.
            let values = IDENTIFYING_HEADERS.map(|name| Vec::from_iter(headers.get_all(name)));
            return self.0.hash_one((address.ip(), values));
        }
        // The request came through a proxy, which drops keys, or signs a new one each time.
        match headers.get(CLIENT_ID_HEADER) {
            Some(pseudonym) => self.0.hash_one((CLIENT_ID_HEADER, pseudonym)),
            // A new client every time.
            None => RandomState::new().hash_one(CLIENT_ID_HEADER),
        }
    }

    /// Who gets a share of the batch and the queue for `request`, whose sender is `client`. Without
    /// a key, that is its connection, because the users of one machine have the same address.
    pub fn party<B>(&self, client: u64, request: &Request<B>) -> u64 {
        let has_key = IDENTIFYING_HEADERS.iter().any(|name| request.headers().contains_key(*name));
        let address = request.extensions().get::<ClientAddress>().filter(|_| !has_key);
        address.map_or(client, |address| self.0.hash_one(address.0))
    }

    /// The scope of a request of `client` with this `cache_salt`, for which `party` gets a share.
    pub fn cache_scope(&self, client: u64, party: u64, salt: Option<&str>) -> CacheScope {
        CacheScope { client: party, salt: self.0.hash_one((client, salt)) }
    }
}

/// Whether `request` came from another machine, over an encrypted connection, or through a reverse
/// proxy that says so.
pub fn is_remote<B>(request: &Request<B>) -> bool {
    let client = request.extensions().get::<ClientAddress>();
    !client.is_some_and(|client| client.0.ip().to_canonical().is_loopback())
        || ["forwarded", "x-forwarded-for"].iter().any(|&it| request.headers().contains_key(it))
}

/// Carries a proxy's pseudonym for its client. Only encrypted connections may use it.
pub const CLIENT_ID_HEADER: &str = "x-neuroshard-client";
/// API keys, and the client's address behind a reverse proxy.
const IDENTIFYING_HEADERS: [&str; 5] =
    ["authorization", "api-key", "x-api-key", "forwarded", "x-forwarded-for"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_without_a_key_share_a_cache_but_not_their_turn() {
        let ids = ClientIds::default();
        let scope = |port: u16, header: &str| {
            let from = ClientAddress(([127, 0, 0, 1], port).into());
            let request = Request::builder().extension(from).header(header, "a").body(()).unwrap();
            let client = ids.identify(&request);
            ids.cache_scope(client, ids.party(client, &request), None)
        };
        let [first, second] = [1, 2].map(|port| scope(port, "accept"));
        assert!(first.client != second.client && first.salt == second.salt);
        assert_eq!(scope(1, "api-key"), scope(2, "api-key"));
        assert_ne!(scope(1, "api-key").salt, first.salt);
    }

    #[test]
    fn only_a_direct_client_on_this_machine_is_not_remote() {
        let from =
            |address: &str| Request::builder().extension(ClientAddress(address.parse().unwrap()));
        for (request, expected) in [
            (from("127.0.0.1:1"), false),
            (from("[::ffff:127.0.0.1]:1"), false),
            (from("192.0.2.1:1"), true),
            (from("127.0.0.1:1").header("X-Forwarded-For", "192.0.2.1"), true),
            (Request::builder(), true),
        ] {
            assert_eq!(is_remote(&request.body(()).unwrap()), expected);
        }
    }
}
