//! Damages each stored file in turn, to check the rule in docs/reference/troubleshooting.md.

use std::fs::{self, Permissions};
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// One bit in the middle.
    Flipped,
    /// The second quarter, as if a disk had lost a page.
    Zeroed,
    /// The second half is gone.
    Cut,
    Empty,
    Missing,
}

impl Damage {
    const ALL: [Self; 5] = [Self::Flipped, Self::Zeroed, Self::Cut, Self::Empty, Self::Missing];

    fn apply(self, intact: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = intact.to_vec();
        let middle = bytes.len() / 2;
        match self {
            Self::Flipped => bytes[middle] ^= 1,
            Self::Zeroed => bytes[middle / 2..=middle].fill(0),
            Self::Cut => bytes.truncate(middle),
            Self::Empty => bytes.clear(),
            Self::Missing => return None,
        }
        Some(bytes)
    }
}

/// The one damaged file of a directory.
pub struct Damaged<'a> {
    dir: &'a Path,
    /// Its path within the directory.
    pub path: &'a Path,
    pub damage: Damage,
    bytes: Option<Vec<u8>>,
}

impl Damaged<'_> {
    pub fn name(&self) -> &str {
        self.path.file_name().unwrap().to_str().unwrap()
    }

    /// Checks that the `output` of a command names the file.
    #[track_caller]
    pub fn assert_named(&self, output: &str) {
        assert!(output.contains(self.name()), "the file is not named in:\n{output}");
    }

    /// Checks that the damaged bytes are still in the directory, at the start of a visible file.
    #[track_caller]
    pub fn assert_kept(&self) {
        let Some(bytes) = self.bytes.as_ref().filter(|bytes| !bytes.is_empty()) else { return };
        let is_kept = |entry: &Entry| {
            is_visible(&entry.path) && entry.bytes.as_ref().is_some_and(|it| it.starts_with(bytes))
        };
        assert!(read_tree(self.dir).iter().any(is_kept), "the damaged bytes are lost");
    }
}

/// Calls `check` after each [`Damage`] of each visible file below `dir` whose relative path
/// `is_chosen`, and then puts the whole directory back. That happens in place, because stored files
/// have absolute paths. Fails at the end, with every check that has panicked.
pub fn each_damage(
    dir: &Path,
    is_chosen: impl Fn(&Path) -> bool,
    mut check: impl FnMut(&Damaged<'_>),
) {
    let tree = read_tree(dir);
    let mut checked = 0;
    let mut failed = Vec::new();
    for Entry { path, bytes, .. } in &tree {
        let Some(intact) = bytes.as_ref().filter(|bytes| !bytes.is_empty()) else { continue };
        for damage in Damage::ALL.into_iter().filter(|_| is_visible(path) && is_chosen(path)) {
            let bytes = damage.apply(intact);
            match &bytes {
                Some(bytes) if bytes == intact => continue,
                Some(bytes) => fs::write(dir.join(path), bytes).unwrap(),
                None => fs::remove_file(dir.join(path)).unwrap(),
            }
            let damaged = Damaged { dir, path, damage, bytes };
            if panic::catch_unwind(AssertUnwindSafe(|| check(&damaged))).is_err() {
                failed.push(format!("{}: {damage:?}", path.display()));
                eprintln!("That was {}.\n", failed[failed.len() - 1]);
            }
            checked += 1;
            write_tree(dir, &tree);
        }
    }
    assert!(checked > 0, "no file was chosen");
    assert!(failed.is_empty(), "{} of {checked} failed: {failed:#?}", failed.len());
}

/// A regular file, or a directory, which has no bytes.
struct Entry {
    path: PathBuf,
    permissions: Permissions,
    bytes: Option<Vec<u8>>,
}

/// Everything below `dir`, with each directory before its contents.
fn read_tree(dir: &Path) -> Vec<Entry> {
    let mut tree = Vec::new();
    let mut unread = vec![PathBuf::new()];
    while let Some(parent) = unread.pop() {
        for found in fs::read_dir(dir.join(&parent)).unwrap().map(Result::unwrap) {
            let path = parent.join(found.file_name());
            let metadata = found.metadata().unwrap();
            let bytes = metadata.is_file().then(|| fs::read(found.path()).unwrap());
            if metadata.is_dir() {
                unread.push(path.clone());
            }
            if metadata.is_dir() || metadata.is_file() {
                tree.push(Entry { path, permissions: metadata.permissions(), bytes });
            }
        }
    }
    tree.sort_by(|a, b| a.path.cmp(&b.path));
    tree
}

fn write_tree(dir: &Path, tree: &[Entry]) {
    let permissions = fs::metadata(dir).unwrap().permissions();
    fs::remove_dir_all(dir).unwrap();
    fs::create_dir(dir).unwrap();
    fs::set_permissions(dir, permissions).unwrap();
    for Entry { path, permissions, bytes } in tree {
        let path = dir.join(path);
        match bytes {
            Some(bytes) => fs::write(&path, bytes).unwrap(),
            None => fs::create_dir(&path).unwrap(),
        }
        fs::set_permissions(&path, permissions.clone()).unwrap();
    }
}

fn is_visible(path: &Path) -> bool {
    path.iter().all(|name| !name.as_encoded_bytes().starts_with(b"."))
}
