//! Trainer states that this node serves to auditors.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::crypto::{Hash, PeerId};
use crate::node::request::encode;
use crate::p2p::BlobStore;

/// Blobs with the files of a state, and their sizes.
pub(super) type StateFiles = Vec<(Hash, u64)>;

/// The states, each by its exchange and its member.
#[derive(Debug, Default)]
pub(super) struct SharedStates {
    ready: BTreeMap<(u64, PeerId), StateFiles>,
    /// Requests that wait for a state that is being copied.
    waiting: BTreeMap<(u64, PeerId), Vec<oneshot::Sender<Vec<u8>>>>,
}

impl SharedStates {
    /// Registers a request for a state. Returns whether the caller must now copy it into the blob
    /// store. Concurrent requests share one copy, to save disk space.
    pub fn ask(
        &mut self,
        about: (u64, PeerId),
        response: oneshot::Sender<Vec<u8>>,
        blobs: &BlobStore,
    ) -> bool {
        if let Some(files) = self.ready.get(&about)
            && files.iter().all(|(blob, _)| blobs.size_bytes(*blob).is_some())
        {
            // The requester may have disconnected.
            _ = response.send(encode(files));
            return false;
        }
        let waiting = self.waiting.entry(about).or_default();
        waiting.push(response);
        waiting.len() == 1
    }

    /// Responds to all requests for a state. `None`: it is missing.
    pub fn finish(&mut self, about: (u64, PeerId), files: Option<StateFiles>) {
        let waiting = self.waiting.remove(&about).unwrap_or_default();
        let Some(files) = files else { return };
        waiting.into_iter().for_each(|response| _ = response.send(encode(&files)));
        self.ready.insert(about, files);
    }

    /// The blobs of all states.
    pub fn blobs(&self) -> impl Iterator<Item = Hash> {
        self.ready.values().flatten().map(|(blob, _)| *blob)
    }

    /// Forgets the states of exchanges before this one. Returns their blobs.
    pub fn take_before(&mut self, exchange: u64) -> Vec<Hash> {
        let kept = self.ready.split_off(&(exchange, PeerId([0; 32])));
        let old = std::mem::replace(&mut self.ready, kept);
        old.into_values().flatten().map(|(blob, _)| blob).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_copied_once_however_many_ask() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = BlobStore::open(dir.path()).unwrap();
        let (mut shared, about) = (SharedStates::default(), (7, PeerId::from_index(1)));
        let ask = |shared: &mut SharedStates| {
            let (response, responded) = oneshot::channel();
            (shared.ask(about, response, &blobs), responded)
        };
        let asked: Vec<_> = (0..16).map(|_| ask(&mut shared)).collect();
        assert_eq!(asked.iter().filter(|(must_copy, _)| *must_copy).count(), 1);
        let files = vec![(blobs.add_bytes(b"state").unwrap(), 5)];
        shared.finish(about, Some(files.clone()));
        for (_, mut responded) in asked.into_iter().chain([ask(&mut shared)]) {
            assert_eq!(responded.try_recv().unwrap(), encode(&files));
        }
        assert!(shared.take_before(7).is_empty());
        assert_eq!(shared.take_before(8), [files[0].0]);
        // A missing state is looked up again.
        assert!(ask(&mut shared).0);
        shared.finish(about, None);
        assert!(ask(&mut shared).0);
    }
}
