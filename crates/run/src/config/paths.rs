//! Resolves the paths of a run independently of the working directory, even after the run has
//! moved.

use std::path::{Component, Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data::CACHE_DIR;

use super::RunConfig;

impl RunConfig {
    /// Returns these settings with absolute paths, as they are saved in a run directory.
    pub fn with_absolute_paths(&self) -> Self {
        let mut config = self.clone();
        config.run.dir = absolute(&config.run.dir);
        for path in config.input_paths() {
            *path = absolute(path);
        }
        config
    }

    /// Locates the inputs of a run that is now in `dir`: at their original paths, moved along with
    /// the run, or prepared again in the cache beside it.
    pub fn find_inputs(&mut self, dir: &Path) {
        let then = self.run.dir.clone();
        let now = absolute(dir);
        for path in self.input_paths() {
            let mut places = [moved(path, &then, &now), cached(path, &now)].into_iter().flatten();
            if !files::exists(path)
                && let Some(found) = places.find(|it| files::exists(it))
            {
                *path = found;
            }
        }
        self.run.dir = now;
    }

    /// The files and directories that a run reads.
    fn input_paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let mixture = self.data.mixture.iter_mut().map(|source| &mut source.dir);
        let datasets = mixture.chain(&mut self.data.validation);
        [&mut self.data.dir, &mut self.device.tuning].into_iter().flatten().chain(datasets)
    }
}

/// Where `path` is if it has moved along with a run, from `then` to `now`.
fn moved(path: &Path, then: &Path, now: &Path) -> Option<PathBuf> {
    let common = path.components().zip(then.components()).take_while(|(a, b)| a == b).count();
    let up = then.components().count().checked_sub(common)?;
    let rest: PathBuf = path.components().skip(common).collect();
    // Sharing only the root does not imply that the two are related.
    (common > 1).then(|| now.ancestors().nth(up).map(|base| base.join(rest)))?
}

/// Where the cache beside `run` has the dataset that another cache had at `path`.
fn cached(path: &Path, run: &Path) -> Option<PathBuf> {
    let name = path.file_name().filter(|_| path.parent().is_some_and(|it| it.ends_with(CACHE_DIR)));
    Some(run.parent()?.join(CACHE_DIR).join(name?))
}

/// The absolute path, without resolving symlinks where possible.
fn absolute(path: &Path) -> PathBuf {
    let leads_up = path.components().any(|part| part == Component::ParentDir);
    let real = if leads_up { path.canonicalize().ok() } else { None };
    real.or_else(|| std::path::absolute(path).ok()).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_move_with_their_run() {
        let found =
            |path| moved(Path::new(path), "/home/a/runs/r".as_ref(), "/mnt/a/runs/r".as_ref());
        assert_eq!(found("/home/a/data/b"), Some("/mnt/a/data/b".into()));
        assert_eq!(found("/data/b"), None);
    }
}
