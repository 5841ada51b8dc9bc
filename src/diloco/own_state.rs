//! A cluster's own state: what it carries into its next round and no other cluster has. That is its
//! progress, its optimizer moments and its residual.
//!
//! From this state and the agreed outer state, other clusters can replay the next update. A member
//! therefore commits to its hash with every update, and serves its files on request. They take 12
//! bytes per weight, all covered by the hash.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::cluster::{FragmentState, InFlight};
use super::load::{read_manifest, read_residuals};
use super::manifest::{INNER, MANIFEST, Manifest, OUTER, RESIDUALS};
use super::tensors::Tensors;
use super::{
    Cluster, ContributionStats, Error, Fragment, OuterState, Resume, RoundSchedule, Settings,
};
use crate::checkpoint::{SavedCheckpoint, StateRoots, TensorGroup};
use crate::codec::Residual;
use crate::collective::agree_after_io;
use crate::crypto::{Domain, Hash, Hasher};
use crate::model::Dims;
use crate::train::{Trainer, saved_dims};
use crate::{checkpoint, files};

/// The relative paths of the own state of a cluster saved after `step` inner steps.
pub fn own_state_files(settings: &Settings, step: u64) -> Vec<PathBuf> {
    let inner = checkpoint::path_for_step(Path::new(INNER), step);
    let mut files = vec![MANIFEST.into(), RESIDUALS.into(), inner.join(checkpoint::FILES[0])];
    files.extend(groups(settings).iter().map(|group| inner.join(group.file())));
    // Both moments are in one file.
    files.dedup();
    files
}

/// Removes all but the [`own_state_files`] from the saved cluster in `path`. It can no longer be
/// loaded, but other members can still fetch its own state.
pub fn keep_own_state_only(settings: &Settings, path: &Path, step: u64) -> Result<(), Error> {
    let weights =
        checkpoint::path_for_step(Path::new(INNER), step).join(TensorGroup::Weights.file());
    let kept = own_state_files(settings, step);
    for name in [OUTER.into(), weights].iter().filter(|name| !kept.contains(name)) {
        let file = path.join(name);
        if file.exists() {
            fs::remove_file(&file).map_err(files::Error::new("remove", &file))?;
        }
    }
    Ok(())
}

/// The hash of the own state in `path`, according to its manifests. Loading verifies it.
pub fn saved_own_state_hash(path: &Path) -> Result<Hash, Error> {
    let manifest = Manifest::read(path)?;
    let inner = checkpoint::path_for_step(&path.join(INNER), manifest.step);
    Ok(claimed_hash(&manifest, &SavedCheckpoint::open_groups(&inner, &[])?))
}

/// The model of the cluster that is saved in the directory `path`, as its manifests claim it.
pub fn saved_model(path: &Path) -> Result<Dims, Error> {
    let manifest = Manifest::read(path)?;
    let inner = checkpoint::path_for_step(&path.join(INNER), manifest.step);
    Ok(saved_dims(&SavedCheckpoint::open_groups(&inner, &[])?)?)
}

/// Verifies all [`own_state_files`] in `path` against `hash`.
pub fn verify_own_state(settings: &Settings, path: &Path, hash: Hash) -> Result<(), Error> {
    let manifest = Manifest::read(path)?;
    let inner = checkpoint::path_for_step(&path.join(INNER), manifest.step);
    let saved = SavedCheckpoint::open_groups(&inner, groups(settings))?;
    if claimed_hash(&manifest, &saved) != hash {
        return Err(another_state(path));
    }
    saved.verify_open()?;
    Tensors::open(path.join(RESIDUALS), &manifest.residuals)?.verify()
}

impl Cluster {
    /// Hash of the own state, which includes the hash of the local weights. Collective.
    pub fn own_state_hash(&self) -> Result<Hash, Error> {
        let hash = |part: &FragmentState| {
            checkpoint::hash_bytes(bytemuck::cast_slice(part.residual.values()))
        };
        Ok(combine(&self.trainer.state_roots()?, self.parts.iter().map(hash)))
    }

    /// Loads another member's cluster as of its update of `round`, from the [`own_state_files`] in
    /// `path`, and verifies every byte against `hash`. Outer weights and update are missing, so the
    /// cluster must next end this round with [`Self::take_over`]. For models with one fragment.
    /// Collective.
    pub fn load_own_state(
        path: &Path,
        resume: &Resume<'_>,
        round: u64,
        hash: Hash,
    ) -> Result<Self, Error> {
        let step = RoundSchedule::new(&resume.settings).update_due(round, 0);
        let read = || {
            let (manifest, fragments) = read_manifest(path, resume)?;
            let inner = checkpoint::path_for_step(&path.join(INNER), step);
            let saved = SavedCheckpoint::open_groups(&inner, groups(&resume.settings))?;
            if saved.manifest().progress.step != step || claimed_hash(&manifest, &saved) != hash {
                return Err(another_state(path));
            }
            let residuals = read_residuals(path, &manifest, &fragments)?;
            Ok((manifest.assignment, saved, fragments.into_iter().zip(residuals)))
        };
        // The hash ensures that all ranks have the same files.
        let (assignment, saved, parts) = agree_after_io(resume.mesh.world().as_ref(), read())?;
        let (kernels, layers) = (resume.kernels.clone(), resume.layers.clone());
        let trainer = Trainer::from_saved(kernels, resume.plan, resume.mesh, layers, &saved)?;
        let part = |(fragment, residual): (Fragment, Residual)| {
            let weights = vec![0.0; fragment.layout.elements()];
            let (bytes, contributed) = (Arc::default(), ContributionStats::default());
            FragmentState {
                fragment,
                outer: Arc::new(OuterState::from_parts(round, weights, Vec::new())),
                residual,
                last: Vec::new(),
                in_flight: Some(InFlight { bytes, contributed }),
            }
        };
        let parts = parts.map(part).collect();
        Ok(Self::from_parts(resume.setup(trainer, assignment), parts))
    }
}

/// The tensor groups on which the next update depends. Local weights matter only with `blend` or
/// `overlap_steps`; otherwise the end of the round replaces them.
fn groups(settings: &Settings) -> &'static [TensorGroup] {
    if settings.blend == 0.0 && settings.overlap_steps == 0 {
        &[TensorGroup::FirstMoments, TensorGroup::SecondMoments]
    } else {
        &TensorGroup::ALL
    }
}

/// The hash of the own state that these manifests describe.
fn claimed_hash(manifest: &Manifest, inner: &SavedCheckpoint) -> Hash {
    combine(&inner.state_roots(), manifest.residuals.tensors.iter().map(|tensor| tensor.hash))
}

/// Combines the hashes of all parts, so that an unneeded part is not sent and yet cannot be
/// swapped.
fn combine(inner: &StateRoots, residuals: impl Iterator<Item = Hash>) -> Hash {
    let mut hasher = Hasher::new(Domain::OwnState);
    hasher.update(inner.root().as_bytes());
    residuals.for_each(|hash| {
        hasher.update(hash.as_bytes());
    });
    hasher.finish()
}

fn another_state(path: &Path) -> Error {
    let what = "it is another state than the one that was claimed".into();
    Error::Damaged { path: path.join(MANIFEST), what }
}
