//! The public history of a federation, and the outer state that follows from it.
//!
//! The outer state is a pure function of the genesis file and the closed rounds, and each slab
//! of it (up to 4M weights) depends only on the same slab of the updates. `replay` computes any
//! slab from a snapshot and the rounds since. A node streams all slabs through it into its next
//! snapshot ([`OuterSetup::stream`]), and so never holds a model. Each rank of a trainer or an
//! auditor keeps its own slice in an [`OuterModel`].
//!
//! In a charter with places the outer step is coded. A host's node then writes it to a file as it
//! applies the round ([`OuterSetup::apply_round`]), and a volunteer computes the same weights from
//! those files, without updates or momentum ([`Locator::Steps`], [`OuterSource`]).
//!
//! [`OuterOpening`] and [`SequenceOpening`] prove parts of a span's public inputs to a verifier
//! that has no files.

mod bundle;
mod directory;
mod error;
mod initial_weights;
mod newest;
mod opening;
mod outer_model;
mod replay;
mod round;
mod sequence_opening;
mod setup;
mod slab_file;
mod snapshot;
mod step_file;
mod tag;

pub use bundle::{Bundle, BundleFile, BundleState};
pub use directory::{History, SignedRounds};
pub use error::Error;
pub use initial_weights::{
    InitialOpening, InitialWeights, WEIGHTS_FILE, initial_file_name, write_initial_weights,
};
pub use opening::{OuterOpening, OuterReader};
pub use outer_model::OuterModel;
pub(crate) use outer_model::SlabHashes;
pub use replay::{ReplayInputs, RoundFiles, StreamedStates};
pub use round::{Locator, OuterStep, verify_blob};
pub use sequence_opening::SequenceOpening;
pub use setup::OuterSetup;
pub use snapshot::SnapshotWriter;
pub use tag::check_tag;

pub use crate::genesis::frozen_file_bytes;
pub use crate::outer::OuterSource;
