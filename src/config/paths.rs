//! Resolves the paths of a run independently of the working directory, even after the run has
//! moved.

use std::path::{Component, Path, PathBuf};

use neuroshard_base::files;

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

    /// Locates the inputs of a run that is now in `dir`: at their original paths, or moved along
    /// with the run. A path that was edited by hand may be relative.
    pub fn find_inputs(&mut self, dir: &Path) {
        let then = self.run.dir.clone();
        let now = absolute(dir);
        for path in self.input_paths() {
            if let Some(found) =
                candidates(path, &then, &now).into_iter().find(|p| files::exists(p))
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

/// Candidates for `path`, most likely first, for a run that moved from `then` to `now`.
fn candidates(path: &Path, then: &Path, now: &Path) -> Vec<PathBuf> {
    if path.is_absolute() {
        return [Some(path.to_owned()), moved(path, then, now)].into_iter().flatten().collect();
    }
    // The original working directory, if the run's path was relative too; otherwise an ancestor of
    // the run.
    let started = now.ancestors().find(|base| then.is_relative() && base.join(then) == *now);
    let around = now.ancestors().skip(1).map(|base| base.join(path));
    started.map(|base| base.join(path)).into_iter().chain([absolute(path)]).chain(around).collect()
}

/// Rebases the relative `path` from `then` to `now`.
fn moved(path: &Path, then: &Path, now: &Path) -> Option<PathBuf> {
    let common = path.components().zip(then.components()).take_while(|(a, b)| a == b).count();
    let up = then.components().count().checked_sub(common)?;
    let rest: PathBuf = path.components().skip(common).collect();
    // Sharing only the root does not imply that the two are related.
    (common > 1).then(|| now.ancestors().nth(up).map(|base| base.join(rest)))?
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

    fn found(path: &str, then: &str, now: &str) -> Vec<String> {
        let found = candidates(Path::new(path), Path::new(then), Path::new(now));
        found.iter().map(|path| path.display().to_string()).collect()
    }

    #[test]
    fn inputs_move_with_their_run() {
        let here = std::env::current_dir().unwrap().join("data/b").display().to_string();
        let absolute = found("/home/a/data/b", "/home/a/runs/r", "/mnt/a/runs/r");
        assert_eq!(absolute, ["/home/a/data/b", "/mnt/a/data/b"]);
        assert_eq!(found("/data/b", "/home/a/runs/r", "/mnt/a/runs/r"), ["/data/b"]);
        let relative = found("data/b", "runs/r", "/mnt/a/runs/r");
        assert_eq!(relative[..2], ["/mnt/a/data/b".to_owned(), here]);
        assert!(found("b", "/old/r", "/mnt/a/r").contains(&"/mnt/a/b".to_owned()));
    }
}
