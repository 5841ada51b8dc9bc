//! The attack `copied_update`: a free rider publishes another member's update as its own.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::codec::{Codec, Layout, Update, UpdateId};
use crate::crypto::Hash;
use crate::diloco::{Exchange, RoundResult};
use crate::{diloco, files};

/// Waits until the node has fetched another member's update, and publishes that. The bytes alone do
/// not reveal the fraud.
pub(super) struct CopyingExchange<E> {
    /// The honest exchange.
    pub inner: E,
    /// The directory in which the node keeps what it has fetched.
    pub blobs: PathBuf,
    /// The update codec.
    pub codec: Arc<dyn Codec>,
    /// By fragment.
    pub layouts: Vec<Layout>,
}

impl<E> CopyingExchange<E> {
    fn find_other(&self, id: &UpdateId, own: &[u8]) -> Result<Option<Arc<[u8]>>, diloco::Error> {
        let layout = &self.layouts[id.fragment as usize];
        for name in files::list_names(&self.blobs)? {
            // A blob may be removed at any time.
            let path = self.blobs.join(&name);
            let is_blob = name.parse::<Hash>().is_ok();
            let Some(bytes) = fs::read(path).ok().filter(|bytes| is_blob && bytes != own) else {
                continue;
            };
            if Update::parse(&bytes, self.codec.as_ref(), layout, id).is_ok() {
                return Ok(Some(bytes.into()));
            }
        }
        Ok(None)
    }
}

impl<E: Exchange> Exchange for CopyingExchange<E> {
    fn publish(&mut self, id: &UpdateId, own: &Arc<[u8]>) -> Result<(), diloco::Error> {
        let begun = Instant::now();
        while begun.elapsed() < TIMEOUT {
            if let Some(other) = self.find_other(id, own)? {
                return self.inner.publish(id, &other);
            }
            sleep(POLL_PERIOD);
        }
        self.inner.publish(id, own)
    }

    fn collect(&mut self, id: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        self.inner.collect(id)
    }
}

/// If no other update arrives within this time, the member publishes its own.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::codec::CodecKind;
    use crate::crypto::PeerId;
    use crate::diloco::InMemoryExchange;

    #[test]
    fn the_newest_update_of_another_member_is_published() {
        let codec = codec::Config { kind: CodecKind::F32, ..codec::Config::default() };
        let codec: Arc<dyn Codec> = codec.codec().unwrap().into();
        let layout = Layout::new([("a", 3)]);
        let encode = |value: f32, round| -> Arc<[u8]> {
            let id = UpdateId { job: Hash([1; 32]), round, fragment: 0 };
            codec::encode(codec.as_ref(), &layout, &id, &mut [value; 3]).unwrap().into()
        };
        let dir = tempfile::tempdir().unwrap();
        let blobs = dir.path().to_owned();
        let (own, old, other) = (encode(1.0, 4), encode(2.0, 3), encode(3.0, 4));
        for (name, bytes) in [(1, &own), (2, &old), (3, &other)] {
            fs::write(blobs.join(Hash([name; 32]).to_string()), bytes).unwrap();
        }
        fs::write(blobs.join("a-draft"), "no update").unwrap();
        let inner = InMemoryExchange::group(&[PeerId::from_index(0)]).remove(0);
        let layouts = vec![layout.clone()];
        let mut exchange = CopyingExchange { inner, blobs, codec: codec.clone(), layouts };
        let id = UpdateId { job: Hash([1; 32]), round: 4, fragment: 0 };
        exchange.publish(&id, &own).unwrap();
        match exchange.collect(&id).unwrap() {
            Some(RoundResult::Updates(received)) => assert_eq!(received[0].bytes, other),
            result => panic!("{result:?}"),
        }
    }
}
