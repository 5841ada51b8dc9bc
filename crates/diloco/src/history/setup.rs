//! The parameters that define a federation's outer states.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::files::Storage;
use neuroshard_protocol::{BlobRef, ClosedRound};
use neuroshard_train::Plan;

use super::Error;
use crate::aggregate::{Aggregator, RoundLimits};
use crate::genesis::{Genesis, UpdateFormat};
use crate::outer::{Settings, lr_sum};

/// The parameters that define a federation's outer states, without any weights. Clones are cheap.
#[derive(Clone, Debug)]
pub struct OuterSetup {
    pub(super) settings: Settings,
    pub(super) aggregator: Aggregator,
    pub(super) format: Arc<UpdateFormat>,
    pub(super) plan: Arc<Plan>,
    /// The outer weights before the first round, unless they are random.
    pub(super) initial_weights: Option<BlobRef>,
    /// [`Genesis::frozen_weights`].
    pub(super) frozen_weights: Option<BlobRef>,
    /// Where the snapshots and updates are.
    pub storage: Storage,
    /// The file of the initial weights; see [`History::locate_weights`](super::History).
    pub weights_file: PathBuf,
}

impl OuterSetup {
    /// The setup for `plan`, which is [`Genesis::member_plan`] at size 0.
    pub fn new(genesis: &Genesis, plan: &Plan) -> Result<Self, Error> {
        let frozen_weights = genesis.frozen_weights();
        Ok(Self {
            settings: genesis.outer_settings().map_err(Error::Genesis)?,
            aggregator: Aggregator::new(&genesis.aggregate),
            format: Arc::new(UpdateFormat::new(genesis).map_err(Error::Genesis)?),
            plan: Arc::new(plan.clone()),
            initial_weights: genesis
                .federation
                .initial_weights
                .filter(|_| frozen_weights.is_none() || genesis.has_initial_adapter()),
            frozen_weights,
            storage: Storage::Shared,
            weights_file: PathBuf::new(),
        })
    }

    /// Divides the outer state of a size among the ranks as its pipeline `stages` are.
    pub fn align_with_stages(&mut self, size: usize, stages: &[Range<usize>]) {
        Arc::make_mut(&mut self.format).align_with_stages(size, stages);
    }

    pub fn format(&self) -> &Arc<UpdateFormat> {
        &self.format
    }

    /// The bounds for aggregating a round. The step cap always applies, so no update can make a
    /// weight overflow.
    pub(super) fn limits(&self, closed: &ClosedRound) -> RoundLimits {
        let lr_sum = lr_sum(&self.plan, &closed.plan).max(f64::MIN_POSITIVE);
        RoundLimits { byzantine_weight: closed.byzantine_weight, lr_sum }
    }

    /// The hash that receipts name for a state, given the combined hash of its slabs. It covers
    /// the weights; a wrong momentum shows in them one round later.
    pub(super) fn state_hash(&self, is_initial: bool, of_slabs: Hash) -> Hash {
        if is_initial { self.format.initial_state() } else { of_slabs }
    }
}

/// The hash of a slab's weights.
pub(super) fn slab_hash(weights: &[f32]) -> Hash {
    Hasher::new(Domain::OuterState).update_rayon(bytemuck::cast_slice(weights)).finish()
}

/// The hash of a state from those of its slabs.
pub(super) fn combine_hashes(slabs: &[Hash]) -> Hash {
    let mut hasher = Hasher::new(Domain::OuterState);
    for hash in slabs.iter() {
        hasher.update(hash.as_bytes());
    }
    hasher.finish()
}
