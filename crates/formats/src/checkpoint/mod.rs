//! Distributed checkpoints, written atomically.
//!
//! `checkpoints/00000100/` holds `manifest.json`, `weights.safetensors` (Hugging Face names),
//! `optimizer.safetensors` (both moments) and attachments such as the tokenizer. The directory is
//! written under a temporary name, synced and renamed, and BLAKE3 hashes cover every byte. Input is
//! untrusted: sizes, offsets and shapes are bounded before memory is allocated.
//!
//! Moments that are known to be zero (the second of Muon's matrices, and all of a converted model)
//! are only listed in the manifest. A converted model's weights may be stored in 16 bits. Readers
//! and hashes always see f32.
//!
//! All ranks write and read together, each its own slices. The bytes on disk do not depend on who
//! wrote them, so a run can resume with any number of ranks (resharding).

mod background;
mod blocks;
mod byte_range;
mod digest;
mod dir;
mod dtype;
mod error;
mod flush;
mod layout;
mod losses;
mod manifest;
mod pin;
mod read;
mod record;
mod retention;
mod roots;
mod seal;
mod slice;
mod stream;
mod subtree;
mod verify;
mod write;

pub use background::{BackgroundWriter, WrittenCheckpoint};
pub use digest::{ARITHMETIC, Progress, ZeroHashes, hash_bytes, hash_range, state_hash};
pub use dir::{find_latest, list_steps, path_for_step, remove_unfinished, set_aside_after};
pub use dtype::StoredDtype;
pub use error::Error;
pub(crate) use layout::safetensors_head;
pub use losses::CheckpointLosses;
pub use manifest::{Manifest, VERSION};
use neuroshard_base::crypto::Hash;
use neuroshard_kernels::tensor::{Shape, View, ViewMut};
pub use pin::{is_pinned, pin};
pub use read::SavedCheckpoint;
pub use retention::Retention;
pub use roots::{StateRoots, state_roots, weights_root};
pub use seal::{UNSEALED, seal};
pub use stream::{write_from_device, write_tensors, write_weights};
pub use write::{Attachment, Contents, check_shared, write};

/// The files of a checkpoint without attachments: the manifest, the weights, and both moments.
pub const FILES: [&str; 3] = [manifest::FILE, "weights.safetensors", "optimizer.safetensors"];

/// The three values that training keeps per weight.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum TensorGroup {
    /// The weights, f32.
    Weights,
    /// AdamW's first moments.
    FirstMoments,
    /// AdamW's second moments.
    SecondMoments,
}

impl TensorGroup {
    /// All, in canonical order.
    pub const ALL: [Self; 3] = [Self::Weights, Self::FirstMoments, Self::SecondMoments];

    /// The file that holds it.
    pub fn file(self) -> &'static str {
        match self {
            Self::Weights => FILES[1],
            Self::FirstMoments | Self::SecondMoments => FILES[2],
        }
    }

    /// The name in that file of the tensor that belongs to weight `name`.
    pub fn key(self, name: &str) -> String {
        match self {
            Self::Weights => name.to_owned(),
            Self::FirstMoments => format!("first_moment.{name}"),
            Self::SecondMoments => format!("second_moment.{name}"),
        }
    }
}

/// A row of the tensor table, which is the same on all ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorSpec {
    pub group: TensorGroup,
    /// The weight's name.
    pub name: String,
    /// The shape of the full tensor.
    pub shape: Shape,
    /// The hash of a moment that is all zeros. It is part of the state's hashes like any other,
    /// but no rank has a slice of it and no file stores it.
    pub zeros: Option<Hash>,
}

/// The table of a model's weights and moments, in canonical order.
pub fn tensor_specs(weights: &[NamedShape]) -> Vec<TensorSpec> {
    let row = |group, (name, shape): &NamedShape| TensorSpec {
        group,
        name: name.clone(),
        shape: *shape,
        zeros: None,
    };
    TensorGroup::ALL.iter().flat_map(|&g| weights.iter().map(move |w| row(g, w))).collect()
}

/// A slice of a tensor, to be saved or hashed.
#[derive(Clone, Debug)]
pub struct TensorSlice<'a> {
    /// Weight or moment.
    pub group: TensorGroup,
    /// The weight's name.
    pub name: String,
    /// The shape of the full tensor.
    pub shape: Shape,
    /// The slice's offset in the flattened tensor, in elements: a multiple of `SLICE_ELEMENTS`.
    pub first: usize,
    /// The f32 elements, of any shape: in host memory for writing, on any device for hashing or
    /// copying. The slice ends at a multiple of `SLICE_ELEMENTS` or at the end of the tensor.
    pub view: View<'a>,
}

impl<'a> TensorSlice<'a> {
    /// A whole tensor.
    pub fn whole(group: TensorGroup, name: String, view: View<'a>) -> Self {
        Self { group, name, shape: view.shape(), first: 0, view }
    }
}

/// A slice of a tensor, to be filled from a file.
#[derive(Debug)]
pub struct TensorSliceMut<'a> {
    pub group: TensorGroup,
    /// The weight's name.
    pub name: String,
    /// The shape of the full tensor.
    pub shape: Shape,
    /// The slice's offset in the flattened tensor, in elements: a multiple of `SLICE_ELEMENTS`.
    pub first: usize,
    /// Overwritten; f32, of any shape. It ends at a multiple of `SLICE_ELEMENTS` or with the
    /// tensor.
    pub view: ViewMut<'a>,
}

impl<'a> TensorSliceMut<'a> {
    /// A whole tensor.
    pub fn whole(group: TensorGroup, name: String, view: ViewMut<'a>) -> Self {
        Self { group, name, shape: view.shape(), first: 0, view }
    }
}

/// Slices consist of whole blocks of this many elements (16 KiB): whole subtrees of BLAKE3. Only
/// the last block of a tensor may be shorter.
pub(crate) const SLICE_ELEMENTS: usize = 4096;

/// Name and shape of a weight that a model expects.
pub type NamedShape = (String, Shape);
