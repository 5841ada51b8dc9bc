//! The communication of a step: buckets among the data-parallel ranks of a pipeline stage, and
//! activations and their gradients between stages.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_collective::default_timeout;
use neuroshard_kernels::ops::Kernels;

use super::bucket_comm::BucketComm;
use super::pipeline_peers::PipelinePeers;
use super::weight_gatherer::WeightGatherer;
use crate::Error;
use crate::optimizer::state::State;
use crate::parallel::{Mesh, ZeroLayout};

/// All communication of this rank's forward, backward and update.
#[derive(Debug)]
pub(crate) struct Comm {
    /// With the data-parallel ranks of this stage.
    pub buckets: BucketComm,
    /// With the other stages.
    pub peers: PipelinePeers,
    gatherer: WeightGatherer,
}

impl Comm {
    /// Collective over the data-parallel ranks of the stage.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        mesh: &Mesh,
        division: ZeroLayout,
    ) -> Result<Self, Error> {
        Ok(Self {
            buckets: BucketComm::new(kernels.clone(), mesh, division)?,
            peers: PipelinePeers::new(kernels, mesh.clone(), default_timeout())?,
            gatherer: WeightGatherer::default(),
        })
    }

    /// Sets the order in which buckets will be gathered, so that each can be prefetched.
    pub fn set_gather_order(&mut self, order: Vec<usize>) {
        self.gatherer.set_order(order);
    }

    /// All-gathers the full weights of bucket `b` from the ranks' partitions (ZeRO-3).
    pub fn gather_weights(&mut self, state: &mut State, b: usize) -> Result<(), Error> {
        if !state.division.has_whole_weights() {
            state.gathered[b] = Some(self.gatherer.gather(state, &mut self.buckets, b)?);
        }
        Ok(())
    }

    /// Frees the memory of gathered weights for other buckets.
    pub fn release_weights(&mut self, state: &mut State, b: usize) {
        if let Some(whole) = state.gathered[b].take() {
            self.gatherer.release(whole);
        }
    }

    /// What [`Self::take_waited`] would return.
    pub fn waited(&self) -> Duration {
        self.buckets.waited + self.peers.waited
    }

    /// How long this rank has waited for others since the last call.
    pub fn take_waited(&mut self) -> Duration {
        std::mem::take(&mut self.buckets.waited) + std::mem::take(&mut self.peers.waited)
    }
}
