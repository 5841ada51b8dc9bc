//! The layout and codec of a federation's updates, for each model size.

use std::sync::Arc;

use super::Genesis;
use crate::codec;
use crate::codec::{Codec, Codes, Layout, Update, UpdateId};
use crate::crypto::{Hash, PeerId};
use crate::diloco::{Fragment, fragments};
use crate::model::Dims;
use crate::validation::ValidationErrors;

/// The format of updates. A model's *size* is the number of times it has grown.
#[derive(Debug)]
pub struct UpdateFormat {
    pub(crate) job: Hash,
    pub(crate) codec: Arc<dyn Codec>,
    /// By size.
    sizes: Vec<(Dims, Vec<Fragment>)>,
}

impl UpdateFormat {
    /// The format of a federation's updates.
    pub fn new(genesis: &Genesis) -> Result<Self, ValidationErrors> {
        let settings = genesis.outer_settings()?;
        let codec = genesis.codec.codec()?;
        let with_fragments = |dims: Dims| (dims, fragments(&dims, settings.fragments));
        let sizes = genesis.model_sizes()?.into_iter().map(with_fragments).collect();
        Ok(Self { job: genesis.hash(), codec: codec.into(), sizes })
    }

    /// The identity that `author`'s update for an exchange must carry.
    pub fn id(&self, exchange: u64, author: PeerId) -> UpdateId {
        let fragments = self.fragments();
        let (round, fragment) = (exchange / fragments, (exchange % fragments) as u32);
        UpdateId { job: self.job, round, fragment, author }
    }

    /// Number of fragments.
    pub fn fragments(&self) -> u64 {
        self.of(0).1.len() as u64
    }

    /// The model's dimensions.
    pub fn dims(&self, size: usize) -> &Dims {
        &self.of(size).0
    }

    pub(crate) fn fragments_of(&self, size: usize) -> &[Fragment] {
        &self.of(size).1
    }

    /// Number of weights, by fragment.
    pub fn elements(&self, size: usize) -> Vec<usize> {
        self.fragments_of(size).iter().map(|fragment| fragment.layout.elements()).collect()
    }

    /// The same for each size.
    pub fn all_elements(&self) -> Vec<Vec<usize>> {
        (0..self.sizes.len()).map(|size| self.elements(size)).collect()
    }

    /// The largest update for each size, in bytes.
    pub fn max_update_bytes(&self) -> Vec<u64> {
        let bytes = |layout: &Layout| {
            let blocks = layout.blocks().iter();
            blocks.map(|block| 4 + self.codec.max_bytes(block.len()) as u64).sum::<u64>()
        };
        let largest = |(_, parts): &(Dims, Vec<Fragment>)| {
            HEADER_BYTES + parts.iter().map(|part| bytes(&part.layout)).max().unwrap_or(0)
        };
        self.sizes.iter().map(largest).collect()
    }

    /// Decodes all `bytes` to check that they are `author`'s update for this exchange and model
    /// `size`.
    pub fn check(
        &self,
        exchange: u64,
        size: usize,
        author: PeerId,
        bytes: &[u8],
    ) -> Result<(), codec::Error> {
        let parts = self.fragments_of(size);
        let layout = &parts[(exchange % parts.len() as u64) as usize].layout;
        let update = Update::parse(bytes, self.codec.as_ref(), layout, &self.id(exchange, author))?;
        let mut codes = Codes::default();
        (0..layout.blocks().len()).try_for_each(|block| update.block(block, &mut codes))
    }

    /// Clamps to the largest size.
    fn of(&self, size: usize) -> &(Dims, Vec<Fragment>) {
        &self.sizes[size.min(self.sizes.len() - 1)]
    }
}

/// An upper bound on an update's header.
const HEADER_BYTES: u64 = 256;
