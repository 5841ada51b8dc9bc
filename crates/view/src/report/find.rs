//! Finds the runs under a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;

use super::settings::path_ending;

/// The directories of the runs and members in `paths`, each once. Fails if a path has none.
pub fn find_runs(paths: &[PathBuf]) -> Result<Vec<PathBuf>, Diagnostic> {
    let mut found = Vec::new();
    for path in paths {
        add_runs(path, &mut found)?;
    }
    without_repeats(&mut found);
    Ok(found)
}

/// Appends the runs in `path`: itself, or those in its subdirectories, sorted by name.
fn add_runs(path: &Path, found: &mut Vec<PathBuf>) -> Result<(), Diagnostic> {
    let before = found.len();
    fs::metadata(path).map_err(files::Error::new("read", path))?;
    search(path, MAX_DEPTH, found)?;
    match found.len() {
        n if n == before => Err(Diagnostic::new(format!(
            "{} has no run: found no metrics.jsonl within {MAX_DEPTH} directory levels",
            path.display()
        ))),
        n if n > MAX_RUNS => Err(Diagnostic::new(format!("more than {MAX_RUNS} runs"))
            .with_remedy("name fewer directories")),
        _ => Ok(()),
    }
}

fn search(path: &Path, depth: usize, found: &mut Vec<PathBuf>) -> Result<(), Diagnostic> {
    if RunDir::new(path).metrics().is_file() {
        found.push(path.to_owned());
        return Ok(());
    }
    if depth == 0 || found.len() > MAX_RUNS || !path.is_dir() {
        return Ok(());
    }
    let mut inside = Vec::new();
    for entry in fs::read_dir(path).map_err(files::Error::new("read", path))? {
        let entry = entry.map_err(files::Error::new("read", path))?;
        // Symlinks are not followed: they could form a cycle.
        let is_dir = entry.file_type().is_ok_and(|t| t.is_dir());
        let hidden = entry.file_name().to_string_lossy().starts_with('.');
        if is_dir && !hidden {
            inside.push(entry.path());
        }
    }
    inside.sort();
    inside.iter().try_for_each(|path| search(path, depth - 1, found))
}

/// Removes duplicates, however their paths were spelled.
fn without_repeats(dirs: &mut Vec<PathBuf>) {
    let mut seen = BTreeSet::new();
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    dirs.retain(|dir| seen.insert(real(dir)));
}

/// Names each run by the shortest suffix of its path that is unique.
pub fn run_names(dirs: &[PathBuf]) -> Vec<String> {
    let real = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
    let paths: Vec<PathBuf> = dirs.iter().map(real).collect();
    let mut parts = vec![1; paths.len()];
    loop {
        let names: Vec<_> =
            paths.iter().zip(&parts).map(|(path, n)| path_ending(path, *n)).collect();
        let mut count = BTreeMap::new();
        for name in names.iter() {
            *count.entry(name.as_str()).or_insert(0) += 1;
        }
        let mut is_clear = true;
        for ((name, path), n) in names.iter().zip(&paths).zip(&mut parts) {
            if count[name.as_str()] > 1 && *n < path.components().count() {
                *n += 1;
                is_clear = false;
            }
        }
        if is_clear {
            return names;
        }
    }
}

/// `path` as seen from the current directory, if they are in the same tree below the root.
pub fn relative_to_here(path: &Path) -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    let common = path.components().zip(here.components()).take_while(|(a, b)| a == b).count();
    if common < 2 || path.is_relative() {
        return path.to_owned();
    }
    let up = here.components().skip(common).map(|_| Component::ParentDir);
    let relative = PathBuf::from_iter(up.chain(path.components().skip(common)));
    if relative.as_os_str().is_empty() { ".".into() } else { relative }
}

const MAX_DEPTH: usize = 4;

/// The maximum number of runs on a page.
const MAX_RUNS: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_found_in_name_order_and_finding_none_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        for run in ["b/run", "a", ".old"] {
            fs::create_dir_all(dir.path().join(run)).unwrap();
            fs::write(dir.path().join(run).join("metrics.jsonl"), "").unwrap();
        }
        let mut found = Vec::new();
        add_runs(dir.path(), &mut found).unwrap();
        let at = |name: &str| dir.path().join(name);
        assert_eq!(found, [at("a"), at("b/run")]);
        fs::create_dir(at("empty")).unwrap();
        let refused = add_runs(&at("empty"), &mut found).unwrap_err().to_string();
        assert!(refused.contains("has no run"), "{refused}");
        assert!(
            add_runs(&at("missing"), &mut found).unwrap_err().to_string().contains("cannot read")
        );
    }

    #[test]
    fn runs_get_distinct_labels_and_are_deduplicated() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["x/run", "y/run", "y/other"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let mut dirs = vec![at("x/run"), at("y/run"), at("y/../x/run"), at("y/other")];
        without_repeats(&mut dirs);
        assert_eq!(run_names(&dirs), ["x/run", "y/run", "other"]);
        assert!(run_names(&[]).is_empty());
    }
}
