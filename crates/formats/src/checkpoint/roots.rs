//! The state roots in receipts: one hash per part of the training state, so that a mismatch can be
//! located and the weights can be compared alone.

use neuroshard_base::crypto::{Domain, Hash, Hasher, merkle};
use neuroshard_collective::Communicator;
use neuroshard_kernels::ops::Kernels;
use serde::{Deserialize, Serialize};

use super::digest::{hash_bytes, tensor_hashes, tensor_record};
use super::{Error, NamedShape, Progress, SavedCheckpoint, TensorGroup, TensorSlice, TensorSpec};

/// One hash for each part of a training state. It does not depend on the machine or the ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateRoots {
    /// Merkle root over the weights, in canonical order. A leaf is the name of a tensor (its length
    /// as u64 before it), the number of its extents, the extents (u64 each), and BLAKE3 of its
    /// bytes.
    pub weights: Hash,
    /// The same over AdamW's first moments.
    pub first_moments: Hash,
    /// The same over AdamW's second moments.
    pub second_moments: Hash,
    /// Hash of the layout's version, step, seed, data position and loss-spike statistics.
    pub progress: Hash,
}

impl StateRoots {
    /// One hash for the whole state.
    pub fn root(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::StateRoots);
        for hash in [self.weights, self.first_moments, self.second_moments, self.progress] {
            hasher.update(hash.as_bytes());
        }
        hasher.finish()
    }

    /// From the hashes of the tensors in `table`.
    fn combine(progress: &Progress, table: &[TensorSpec], hashes: &[Hash]) -> Self {
        let of = |group| {
            let rows = table.iter().zip(hashes).filter(|(row, _)| row.group == group);
            let leaves: Vec<_> =
                rows.map(|(row, hash)| merkle::hash_leaf(&tensor_record(row, hash))).collect();
            merkle::root(&leaves).unwrap_or_else(|| merkle::hash_leaf(&[]))
        };
        Self {
            weights: of(TensorGroup::Weights),
            first_moments: of(TensorGroup::FirstMoments),
            second_moments: of(TensorGroup::SecondMoments),
            progress: Hash::digest(Domain::Progress, &progress.to_bytes()),
        }
    }
}

impl SavedCheckpoint {
    /// The roots of the saved state, from the manifest. Its tensors are verified when they are
    /// read.
    pub fn state_roots(&self) -> StateRoots {
        let hashes: Vec<_> = self.manifest().tensors.iter().map(|entry| entry.hash).collect();
        StateRoots::combine(&self.manifest().progress, self.table(), &hashes)
    }
}

/// The roots of a state in memory; see [`super::state_hash`]. Collective, and the same on all
/// ranks.
pub fn state_roots(
    kernels: &dyn Kernels,
    progress: &Progress,
    table: &[TensorSpec],
    slices: &[TensorSlice<'_>],
    comm: &dyn Communicator,
) -> Result<StateRoots, Error> {
    let hashes = tensor_hashes(kernels, table, slices, comm)?;
    Ok(StateRoots::combine(progress, table, &hashes))
}

/// The root that a checkpoint of these `weights` has. `read` fills in the weight of a given name.
pub fn weights_root<E>(
    weights: &[NamedShape],
    mut read: impl FnMut(&str, &mut [f32]) -> Result<(), E>,
) -> Result<Hash, E> {
    let mut table = super::tensor_specs(weights);
    table.retain(|row| row.group == TensorGroup::Weights);
    let mut values = Vec::new();
    let mut hashes = Vec::new();
    for row in &table {
        values.resize(row.shape.len(), 0.0);
        read(&row.name, &mut values)?;
        hashes.push(hash_bytes(bytemuck::cast_slice(&values)));
    }
    Ok(StateRoots::combine(&Progress::default(), &table, &hashes).weights)
}
