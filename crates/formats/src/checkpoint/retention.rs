//! Which checkpoints a run keeps, and which it can trust after a rank has miscomputed.

use std::path::Path;

use neuroshard_base::files;

use super::{Error, is_pinned, list_steps, path_for_step};

/// The rule for deleting checkpoints.
///
/// A spot check finds a faulty rank some time after its first error. So besides the newest
/// checkpoints, a few older ones stay until two checks after a newer one have passed. The best
/// one stays too, and so do the first of a run with a parent, and each [pinned](super::pin) one.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// How many of the newest stay. 0: all. 1: none stays for spot checks, to save disk space.
    pub keep: usize,
    /// Steps between spot checks; 0: there are none.
    pub check_every: u64,
    /// Steps between checkpoints.
    pub save_every: u64,
    /// Whether the state of step 0 needs no checkpoint.
    pub can_start_over: bool,
    /// The step of the checkpoint with the lowest held-out loss.
    pub best: Option<u64>,
    /// The step of the checkpoint that the run began with, if an audit of all steps needs that.
    pub first: Option<u64>,
}

impl Retention {
    /// Keeps only the newest `keep` checkpoints; 0: all.
    pub fn newest(keep: usize) -> Self {
        Self { keep, check_every: 0, save_every: 0, can_start_over: false, best: None, first: None }
    }

    /// The last step that counts as verified after `done` steps without a fault.
    fn verified_step(&self, done: u64) -> u64 {
        let since_check = done.checked_rem(self.check_every).unwrap_or(0);
        (done - since_check).saturating_sub(self.lag())
    }

    /// The last verified step, when a rank has miscomputed after `done` steps. A file keeps it,
    /// so that a second fault does not take the run further back. Call it on one rank.
    pub fn record_verified(&self, checkpoints: &Path, done: u64) -> Result<u64, Error> {
        let path = checkpoints.join(VERIFIED);
        let earlier = files::read_to_string(&path).ok().and_then(|text| text.parse().ok());
        let verified = self.verified_step(done).max(earlier.unwrap_or(0));
        // Steps after this checkpoint are computed again, so their checks no longer count.
        if let Some(step) = list_steps(checkpoints)?.into_iter().rfind(|&it| it <= verified) {
            files::replace(&path, step.to_string().as_bytes())?;
        }
        Ok(verified)
    }

    /// Deletes the checkpoints that are not needed. Call it on one rank.
    pub fn prune(&self, checkpoints: &Path) -> Result<(), Error> {
        for step in self.unneeded(&list_steps(checkpoints)?) {
            let path = path_for_step(checkpoints, step);
            if ![self.best, self.first].contains(&Some(step)) && !is_pinned(&path)? {
                files::retire_dir(&path)?;
            }
        }
        Ok(())
    }

    /// Deletes what a finished run has kept only for spot checks. Call it on one rank.
    pub fn finish(&self, checkpoints: &Path) -> Result<(), Error> {
        remove_suspects(checkpoints)?;
        files::remove_file(&checkpoints.join(VERIFIED))?;
        Self { best: self.best, first: self.first, ..Self::newest(self.keep) }.prune(checkpoints)
    }

    /// Moves the checkpoints after step `verified` to `suspect/`, replacing its contents. The
    /// oldest stays, unless the run is young enough to start over. Returns the step to resume from.
    /// Call it on one rank.
    pub fn roll_back(&self, checkpoints: &Path, verified: u64) -> Result<u64, Error> {
        let steps = list_steps(checkpoints)?;
        if steps.is_empty() && !self.can_start_over {
            // They were purged, and the run must not continue from random weights.
            return Err(Error::NotACheckpoint { path: checkpoints.to_owned() });
        }
        let is_young = verified <= self.lag().max(self.save_every);
        let least = usize::from(!(self.can_start_over && is_young)).min(steps.len());
        let (kept, suspect) =
            steps.split_at(steps.partition_point(|&it| it <= verified).max(least));
        let dir = checkpoints.join(SUSPECTS);
        if !suspect.is_empty() {
            remove_suspects(checkpoints)?;
            files::create_dir(&dir, 0o777)?;
        }
        for &step in suspect.iter().rev() {
            let path = path_for_step(checkpoints, step);
            files::rename(&path, &path_for_step(&dir, step)).map_err(Error::io("move", &path))?;
        }
        Ok(kept.last().copied().unwrap_or(0))
    }

    fn lag(&self) -> u64 {
        self.check_every.saturating_mul(2)
    }

    /// Those of `steps`, which ascend, that may go.
    fn unneeded(&self, steps: &[u64]) -> Vec<u64> {
        let older = if self.keep == 0 { 0 } else { steps.len().saturating_sub(self.keep) };
        let verified = self.verified_step(steps.last().copied().unwrap_or(0));
        let mut previous = self.can_start_over.then_some(0);
        let mut unneeded = Vec::new();
        for (&step, &next) in steps[..older].iter().zip(steps.iter().skip(1)) {
            let leaves_small_gap = previous.is_some_and(|previous| next - previous <= self.lag());
            if self.keep == 1 || next <= verified || leaves_small_gap {
                unneeded.push(step);
            } else {
                previous = Some(step);
            }
        }
        unneeded
    }
}

fn remove_suspects(checkpoints: &Path) -> Result<(), Error> {
    let dir = checkpoints.join(SUSPECTS);
    if files::exists(&dir) { Ok(files::retire_dir(&dir)?) } else { Ok(()) }
}

/// The directory of the checkpoints that the last rollback has set aside.
const SUSPECTS: &str = "suspect";
/// The file with the step of the checkpoint that the last such rollback has trusted.
const VERIFIED: &str = "verified-step";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_ends_at_the_newest_verified_state() {
        // The checkpoints, whether the run can start over, and each fault with its target.
        let cases: [(&[u64], _, &[_]); 4] = [
            (&[300, 400, 500], true, &[(599, 300), (399, 300)]),
            (&[580], true, &[(599, 0)]),
            (&[50, 100], false, &[(199, 50)]),
            (&[9000], true, &[(9099, 9000)]),
        ];
        for (steps, can_start_over, faults) in cases {
            let dir = tempfile::tempdir().unwrap();
            for &step in steps {
                std::fs::create_dir(path_for_step(dir.path(), step)).unwrap();
            }
            let retention = Retention {
                check_every: 100,
                save_every: 580,
                can_start_over,
                ..Retention::newest(3)
            };
            assert_eq!(retention.roll_back(&dir.path().join("purged"), 0).is_ok(), can_start_over);
            for &(done, expected) in faults {
                let verified = retention.record_verified(dir.path(), done).unwrap();
                assert_eq!(retention.roll_back(dir.path(), verified).unwrap(), expected);
            }
        }
    }

    #[test]
    fn a_verified_checkpoint_is_always_kept() {
        for can_start_over in [false, true] {
            for (interval, most) in [(1, 6), (7, 6), (20, 6), (70, 6), (100, 3), (1000, 3)] {
                let retention = Retention {
                    check_every: 100,
                    save_every: interval,
                    can_start_over,
                    ..Retention::newest(3)
                };
                let mut steps = if can_start_over { vec![] } else { vec![0] };
                for step in (interval..5000).step_by(interval as usize) {
                    steps.push(step);
                    let unneeded = retention.unneeded(&steps);
                    steps.retain(|it| !unneeded.contains(it));
                    let is_young = can_start_over && steps[0] <= interval.max(200);
                    assert!(is_young || steps[0] <= retention.verified_step(step), "{steps:?}");
                    assert!(steps.len() <= most && steps.last() == Some(&step), "{steps:?}");
                }
            }
        }
    }
}
