//! How others reach this node, besides the addresses of its machine: those that it advertises, and
//! its relay.

use std::net::SocketAddr;
use std::sync::Arc;

use iroh::Endpoint;
use neuroshard_base::address::NodeAddress;
use tokio::task::JoinSet;

use super::relay::{self, LinkTls};
use super::routes::Routes;
use super::{Config, StartError};

#[derive(Debug)]
pub(super) struct Exposure {
    advertised: Vec<NodeAddress>,
    /// The TCP port, if this node runs a relay.
    relay: Option<SocketAddr>,
    /// Aborted when this is dropped.
    _tasks: JoinSet<()>,
}

impl Exposure {
    /// Starts the relay, if there is one, and tells the endpoint its advertised addresses. Closes
    /// the endpoint if that fails.
    pub(super) async fn start(
        config: &Config,
        endpoint: &Endpoint,
        routes: &Arc<Routes>,
        tls: LinkTls,
    ) -> Result<Self, StartError> {
        let mut bound = None;
        let mut tasks = JoinSet::new();
        if let Some(address) = config.relay {
            let listener = match relay::bind(address) {
                Ok(listener) => listener,
                Err(error) => {
                    endpoint.close().await;
                    return Err(StartError::listen("TCP", address, &error));
                }
            };
            bound = listener.local_addr().ok();
            let switch = routes.switch.clone();
            let filter = routes.filter.clone();
            tasks.spawn(relay::serve(listener, tls, config.federation, switch, filter));
        }
        let endpoint = endpoint.clone();
        let routes = routes.clone();
        let advertised = config.advertised.clone();
        let direct: Vec<_> = advertised.iter().filter(|it| !it.is_relay()).cloned().collect();
        // A connection that starts on a relay moves to these, if UDP gets through.
        tasks.spawn(async move {
            for socket in routes.resolver.resolve(&direct).await {
                endpoint.add_external_addr(socket).await;
            }
        });
        Ok(Self { advertised, relay: bound, _tasks: tasks })
    }

    /// The node's addresses: advertised, then public, then private ones. A relay is announced on
    /// each of their hosts.
    pub(super) fn addresses(&self, endpoint: &Endpoint) -> Vec<NodeAddress> {
        let mut local: Vec<NodeAddress> =
            endpoint.addr().ip_addrs().map(|it| (*it).into()).collect();
        local.sort_by_key(NodeAddress::is_private);
        let mut addresses = Vec::new();
        for address in self.advertised.iter().chain(&local) {
            addresses.push(address.clone());
            let relay = self.relay.filter(|_| !address.is_relay());
            addresses.extend(relay.map(|relay| address.relay_at(relay.port())));
        }
        let bound = self.relay.filter(|relay| !relay.ip().is_unspecified());
        addresses.extend(bound.map(|relay| NodeAddress::from(relay).relay_at(relay.port())));
        NodeAddress::bounded(addresses)
    }
}
