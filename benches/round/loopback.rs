//! A transfer between two endpoints in one process.

use std::error::Error;
use std::sync::Arc;

use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_node::p2p::{BlobStore, Config, Network};
use neuroshard_protocol::BlobRef;

/// Fetches `blobs` from one store into another over QUIC. Both ends run here, so this costs as much
/// as a node's downloads and its share of the uploads.
pub fn transfer_on_loopback(
    from: &Arc<BlobStore>,
    to: &Arc<BlobStore>,
    blobs: &[BlobRef],
) -> Result<(), Box<dyn Error + Send + Sync>> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(
        async {
            let config = || Config::new(Hash([0; 32]), ([127, 0, 0, 1], 0).into());
            let [key, other] = [[1; 32], [2; 32]].map(|secret| SigningKey::from_secret(&secret));
            let (node, _inbox) = Network::start(config(), &key, to.clone()).await?;
            let (peer, _inbox) = Network::start(config(), &other, from.clone()).await?;
            for it in &[&node, &peer] {
                it.set_members(&[node.address(), peer.address()]);
            }
            for blob in blobs {
                node.fetch(blob.hash, blob.size_bytes, &[other.public_key()]).await?;
            }
            _ = tokio::join!(node.shutdown(), peer.shutdown());
            Ok(())
        },
    )
}
