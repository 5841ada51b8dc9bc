//! Reads a saved cluster, which may be damaged, foreign or hostile.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::cluster::FragmentState;
use super::manifest::{INNER, MANIFEST, Manifest, OUTER, RESIDUALS};
use super::save::identity;
use super::tensors::Tensors;
use super::{Cluster, ClusterSetup, Error, Fragment, Settings, StepAssignment, fragments};
use crate::checkpoint;
use crate::codec::{Codec, Residual};
use crate::collective::agree_after_io;
use crate::crypto::{Hash, PeerId};
use crate::ops::Kernels;
use crate::parallel::Mesh;
use crate::protocol::MAX_BATCHES;
use crate::train::{Plan, Trainer, differing_settings};

/// What a saved cluster must match.
#[derive(Clone, Debug)]
pub struct Resume<'a> {
    /// The compute backend.
    pub kernels: Arc<dyn Kernels>,
    /// The plan of the inner training.
    pub plan: &'a Plan,
    /// The cluster's ranks.
    pub mesh: &'a Mesh,
    /// The blocks of this rank's stage.
    pub layers: Range<usize>,
    /// The outer loop.
    pub settings: Settings,
    /// The update codec.
    pub codec: Arc<dyn Codec>,
    /// Identity of the job.
    pub job: Hash,
    /// This cluster's identity.
    pub peer: PeerId,
}

impl Resume<'_> {
    /// A new cluster with the job's initial weights. Collective.
    pub fn begin(&self, assignment: StepAssignment) -> Result<Cluster, Error> {
        let (kernels, layers) = (self.kernels.clone(), self.layers.clone());
        let trainer = Trainer::new(kernels, self.plan, self.mesh, layers)?;
        Cluster::new(self.setup(trainer, assignment))
    }

    pub(super) fn setup(&self, trainer: Trainer, assignment: StepAssignment) -> ClusterSetup {
        ClusterSetup {
            trainer,
            settings: self.settings.clone(),
            codec: self.codec.clone(),
            job: self.job,
            peer: self.peer,
            assignment,
        }
    }
}

impl Cluster {
    /// Loads a cluster as written by [`Cluster::save`].
    /// Every byte is verified, no allocation trusts a size in a file, and a state of another job is
    /// rejected with the differences.
    ///
    /// Collective, and independent of the number of ranks that saved it. Every rank reads the outer
    /// state; they read the inner checkpoint together. If one fails, all do.
    pub fn load(path: &Path, resume: &Resume<'_>) -> Result<Self, Error> {
        let world = resume.mesh.world().as_ref();
        let (manifest, parts) = agree_after_io(world, outer_state(path, resume))?;
        let layers = resume.layers.clone();
        let inner = checkpoint::path_for_step(&path.join(INNER), manifest.step);
        let (kernels, plan) = (resume.kernels.clone(), resume.plan);
        let trainer = Trainer::from_checkpoint(kernels, plan, resume.mesh, layers, &inner)?;
        let cluster = Self::from_parts(resume.setup(trainer, manifest.assignment), parts);
        // Each file may be intact and still come from a different save.
        let is_whole = cluster.state_hash()? == manifest.state_hash;
        let whole = if is_whole { Ok(()) } else { Err(other_moment(path)) };
        agree_after_io(world, whole)?;
        Ok(cluster)
    }
}

type SavedState = (Manifest, Vec<FragmentState>);

/// Reads the outer state. Not collective.
fn outer_state(path: &Path, resume: &Resume<'_>) -> Result<SavedState, Error> {
    let (manifest, whole) = read_manifest(path, resume)?;
    let mut file = Tensors::open(path.join(OUTER), &manifest.outer)?;
    let mut floats = Vec::new();
    for fragment in &whole {
        floats.push(file.floats(fragment)?);
    }
    let values = floats.into_iter().zip(read_residuals(path, &manifest, &whole)?);
    let mut parts = Vec::new();
    for ((fragment, entry), (floats, residual)) in
        whole.into_iter().zip(&manifest.fragments).zip(values)
    {
        parts.push(file.part(fragment, entry, floats, residual, resume.codec.as_ref())?);
    }
    file.end()?;
    Ok((manifest, parts))
}

/// Reads the manifest, which must match this job and peer, and derives the fragments.
pub(super) fn read_manifest(
    path: &Path,
    resume: &Resume<'_>,
) -> Result<(Manifest, Vec<Fragment>), Error> {
    let manifest = Manifest::read(path)?;
    let (at, codec) = (path.join(MANIFEST), resume.codec.as_ref());
    check(&at, &manifest, &identity(&resume.settings, codec, resume.job, resume.peer))?;
    let batches = manifest.assignment.batches;
    if !(1..=u64::from(MAX_BATCHES)).contains(&batches) {
        return Err(Error::Damaged { path: at, what: format!("{batches} batches per step") });
    }
    let whole = fragments(&resume.plan.dims, resume.settings.fragments);
    if manifest.fragments.len() != whole.len() {
        let what = format!("{} fragments, not {}", manifest.fragments.len(), whole.len());
        return Err(Error::Damaged { path: at, what });
    }
    Ok((manifest, whole))
}

/// The residuals of all fragments.
pub(super) fn read_residuals(
    path: &Path,
    manifest: &Manifest,
    fragments: &[Fragment],
) -> Result<Vec<Residual>, Error> {
    let mut file = Tensors::open(path.join(RESIDUALS), &manifest.residuals)?;
    let residuals = fragments.iter().map(|fragment| file.residual(fragment));
    let residuals = residuals.collect::<Result<_, _>>()?;
    file.end()?;
    Ok(residuals)
}

fn other_moment(path: &Path) -> Error {
    let what = "the state that its files make up has another hash".into();
    Error::Damaged { path: path.join(MANIFEST), what }
}

fn check(path: &Path, manifest: &Manifest, now: &BTreeMap<String, String>) -> Result<(), Error> {
    let differences = differing_settings(&manifest.job, now);
    if differences.is_empty() {
        Ok(())
    } else {
        let (path, differences) = (path.to_owned(), differences.join("; "));
        Err(Error::OtherJob { path, differences })
    }
}
