//! Keeps damaged bytes, under a visible name beside the file that had them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::dir::parent;
use super::{Error, if_found, open_regular, reject_link, rename, retry, sync_dir};

/// Renames a damaged file or directory to `NAME.damaged`, or to `NAME.damaged-2` and so on, and
/// warns. Returns the new path. Only the process that writes `path` may call this.
pub fn set_aside(path: &Path) -> Result<PathBuf, Error> {
    keep_as(path, |aside| rename(path, aside))
}

/// Like [`set_aside`], but makes a copy, for a file that is about to be repaired.
pub fn copy_aside(path: &Path) -> Result<PathBuf, Error> {
    keep_as(path, |aside| retry(aside, || copy(path, aside)))
}

/// Whether `name` is one that [`set_aside`] gives.
pub fn is_set_aside(name: &str) -> bool {
    let is_number = |text: &str| text.strip_prefix('-').is_some_and(|n| n.parse::<u64>().is_ok());
    let extension = name.rsplit_once('.').and_then(|(_, it)| it.strip_prefix(EXTENSION));
    extension.is_some_and(|rest| rest.is_empty() || is_number(rest))
}

fn keep_as(path: &Path, keep: impl FnOnce(&Path) -> io::Result<()>) -> Result<PathBuf, Error> {
    let kept = free_path(path).and_then(|aside| keep(&aside).map(|()| aside));
    let aside = kept.map_err(Error::new("set aside the damaged", path))?;
    sync_dir(parent(path))?;
    tracing::warn!("{} is damaged; it is kept as {}", path.display(), aside.display());
    Ok(aside)
}

fn free_path(path: &Path) -> io::Result<PathBuf> {
    let mut aside = path.with_added_extension(EXTENSION);
    for number in 2u64.. {
        if retry(&aside, || if_found(aside.symlink_metadata()))?.is_none() {
            break;
        }
        aside = path.with_added_extension(format!("{EXTENSION}-{number}"));
    }
    Ok(aside)
}

/// The copy is no more readable than the original.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    reject_link(from)?;
    let mut source = open_regular(from)?;
    let mode = source.metadata()?.mode() & 0o666;
    let mut copy = File::options().write(true).create_new(true).mode(mode).open(to)?;
    let copied = io::copy(&mut source, &mut copy).and_then(|_| copy.sync_all());
    copied.inspect_err(|_| _ = fs::remove_file(to))
}

const EXTENSION: &str = "damaged";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::list_names;

    #[test]
    fn earlier_damage_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        fs::write(&path, "first").unwrap();
        let first = copy_aside(&path).unwrap();
        fs::write(&path, "second").unwrap();
        let second = set_aside(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(set_aside(&path).unwrap().is_dir());
        assert_eq!([first, second].map(|it| fs::read_to_string(it).unwrap()), ["first", "second"]);
        let names = list_names(dir.path()).unwrap();
        assert_eq!(names, ["a.json.damaged", "a.json.damaged-2", "a.json.damaged-3"]);
        assert!(names.iter().all(|name| is_set_aside(name)));
        assert!(!["damaged", "a.damaged.json", "a.damaged-x"].into_iter().any(is_set_aside));
    }
}
