//! A trainer's saved states, from which it can resume at any time and on any number of ranks.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{WorkCounter, from_rank_zero};
use crate::collective::run_on_rank_zero;
use crate::diloco::{Cluster, Resume};
use crate::{checkpoint, diloco, files, train};

/// A trainer's directory. Without a usable state, the trainer starts from the agreed weights.
#[derive(Clone, Debug)]
pub struct TrainerDir {
    dir: PathBuf,
    /// The effective config, saved for reference.
    config: String,
    /// Whether other members audit the updates, for which they need earlier states.
    has_audits: bool,
}

impl TrainerDir {
    /// The directory `dir`, which need not exist yet. With audits, several states are kept, because
    /// an update is replayed from the state before it.
    pub fn new(dir: &Path, config: String, has_audits: bool) -> Self {
        Self { dir: dir.to_owned(), config, has_audits }
    }

    pub(super) fn is_audited(&self) -> bool {
        self.has_audits
    }

    /// The state after `step` inner steps.
    pub fn state(&self, step: u64) -> PathBuf {
        checkpoint::path_for_step(&self.dir, step)
    }

    /// Saves everything that determines the next rounds, and removes old states. Collective.
    pub fn save(&self, cluster: &Cluster, work: &WorkCounter) -> Result<(), diloco::Error> {
        let (world, step) = (cluster.trainer().mesh().world().as_ref(), cluster.steps_done());
        // First, because without it nobody could check the work of an unfinished round.
        run_on_rank_zero(world, || {
            fs::create_dir_all(&self.dir).map_err(files::Error::new("create", &self.dir))?;
            Ok::<_, diloco::Error>(files::replace(&self.dir.join(WORK), &work.to_file(step))?)
        })?;
        let path = cluster.save(&self.dir, &self.config)?;
        run_on_rank_zero(world, || {
            let mut steps = checkpoint::list_steps(&self.dir)?;
            steps.sort_unstable();
            steps.reverse();
            // Oldest first, because removing a file updates the modification time of its directory.
            for (index, old) in steps.iter().enumerate().skip(1).rev() {
                let path = self.state(*old);
                // Auditors request a state once the next one exists.
                if !self.has_audits || index >= KEPT_STATES && self.is_old(steps[index - 1]) {
                    files::retire_dir(&path)?;
                } else if index >= WHOLE_STATES {
                    diloco::keep_own_state_only(cluster.settings(), &path, *old)?;
                }
            }
            tracing::info!("saved {}", path.display());
            Ok(())
        })
    }

    /// Whether a state was saved long ago.
    fn is_old(&self, step: u64) -> bool {
        let modified = fs::metadata(self.state(step)).and_then(|state| state.modified());
        modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > KEPT_TIME))
    }

    /// Loads the latest saved cluster that `is_usable` accepts, and grows it to the current size.
    /// `is_usable` also learns whether the work since the last update is known. `resumes` has the
    /// job for each size that the model has had, the current one last. Collective.
    pub fn load(
        &self,
        resumes: &[Resume<'_>],
        work: &WorkCounter,
        is_usable: &dyn Fn(&Cluster, bool) -> Result<bool, diloco::Error>,
    ) -> Result<Option<Cluster>, diloco::Error> {
        let world = resumes[0].mesh.world().as_ref();
        let steps = run_on_rank_zero(world, || {
            files::remove_unfinished(&self.dir, "")?;
            Ok::<_, diloco::Error>(checkpoint::list_steps(&self.dir)?)
        })?;
        for step in steps.into_iter().rev().take(WHOLE_STATES) {
            let path = checkpoint::path_for_step(&self.dir, step);
            let size = from_rank_zero(world, || Ok::<_, Infallible>(size_of(&path, resumes)))?;
            match Cluster::load(&path, &resumes[size]) {
                Ok(mut cluster) => {
                    // Only rank 0 reports the work to the node.
                    let file = fs::read(self.dir.join(WORK)).unwrap_or_default();
                    if is_usable(&cluster, work.restore(&file, step))? {
                        for resume in &resumes[size + 1..] {
                            let scratch = files::unfinished_path(&self.dir, "growth");
                            cluster = cluster.grow(resume, &scratch)?;
                        }
                        return Ok(Some(cluster));
                    }
                }
                Err(error) if is_connection_lost(&error) => return Err(error),
                // All ranks have the same error.
                Err(error) if world.rank() == 0 => {
                    tracing::warn!("cannot resume from there: {error}")
                }
                Err(_) => {}
            }
        }
        Ok(None)
    }
}

/// The index of the job whose model the cluster in `path` has; the last one if unknown.
fn size_of(path: &Path, resumes: &[Resume<'_>]) -> usize {
    let dims = diloco::saved_model(path).ok();
    let known = resumes.iter().position(|resume| Some(resume.plan.dims) == dims);
    known.unwrap_or(resumes.len() - 1)
}

/// Whether communication between ranks failed, in which case the files may be intact.
pub(super) fn is_connection_lost(error: &diloco::Error) -> bool {
    use checkpoint::Error::Collective;
    match error {
        diloco::Error::Checkpoint(error) => matches!(error, Collective(_)),
        diloco::Error::Train(train::Error::Checkpoint(error)) => matches!(error, Collective(_)),
        diloco::Error::Train(error) => {
            matches!(error, train::Error::Collective(_) | train::Error::Exchange { .. })
        }
        _ => false,
    }
}

/// The latest states are kept complete, so that the trainer can resume from them.
const WHOLE_STATES: usize = 2;
/// While members audit one update, the next ones are written. So the newest states stay, ...
const KEPT_STATES: usize = 3;
/// ... and those whose successor is younger than this.
const KEPT_TIME: Duration = Duration::from_secs(30);
/// The file with the work since the last update.
const WORK: &str = "work";
