//! The directory of a public site. Everybody can read it, and only its owner can change it.
//!
//! No other user can therefore plant a link in it while the node writes. Links that are there
//! already are replaced or refused, but never followed.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_run::job::Error;

/// A site's directory, locked for this node.
#[derive(Debug)]
pub struct SiteDir {
    path: PathBuf,
    /// The directory itself. A lock file would publish the name of its owner's machine.
    lock: File,
}

impl SiteDir {
    /// Creates or takes over the site in `path`, for the member in the directory `member`.
    pub fn claim(path: &Path, member: &Path) -> Result<Self, Error> {
        let refuse =
            |why: &str| Error::invalid(&named("publish"), format!("{} {why}", path.display()));
        let path = resolve(path).map_err(files::Error::new("find the directory for", path))?;
        let member = member.canonicalize().map_err(files::Error::new("read", member))?;
        if path.starts_with(&member) || member.starts_with(&path) {
            return Err(refuse(
                "overlaps the member's directory, which holds its key; name a separate one",
            ));
        }
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.map_err(files::Error::new("create", &path))?,
        }
        let found = fs::symlink_metadata(&path).map_err(files::Error::new("inspect", &path))?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
            return Err(refuse("is not a directory of yours; name a new one"));
        }
        let names = files::list_names(&path)?;
        let has_marker = names.iter().any(|name| name == MARKER);
        if !names.is_empty() && !has_marker {
            return Err(refuse("has files that are not a run's site; name a new or an empty one"));
        }
        let lock = File::open(&path).map_err(files::Error::new("open", &path))?;
        // Some network file systems cannot lock a directory at all.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(refuse("is the site of another node that is running; name another one"));
        }
        set_mode(&path, PUBLIC_DIR)?;
        if !has_marker {
            files::write_new(&path.join(MARKER), &[])?;
            set_mode(&path.join(MARKER), PUBLIC_FILE)?;
        }
        Ok(Self { path, lock })
    }

    /// Like [`Self::claim`], for a path that the member's directory has stored. That may be a
    /// stranger's, so only a command line makes a directory a site.
    pub fn reopen(path: &Path, member: &Path) -> Result<Self, Error> {
        if !files::exists(&path.join(MARKER)) {
            let reason = format!("{} is not a site; to make it one, name it again", path.display());
            return Err(Error::invalid(&named("publish"), reason));
        }
        Self::claim(path, member)
    }

    /// Its absolute path, without links.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the path still leads to the directory that was claimed.
    pub fn is_intact(&self) -> bool {
        match (fs::symlink_metadata(&self.path), self.lock.metadata()) {
            (Ok(now), Ok(then)) => (now.dev(), now.ino()) == (then.dev(), then.ino()),
            _ => false,
        }
    }

    /// Returns the path of a subdirectory, which is created in place of anything else.
    pub fn subdirectory(&self, name: &str) -> Result<PathBuf, files::Error> {
        let path = self.path.join(name);
        if !fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            files::remove_file(&path)?;
            fs::create_dir(&path).map_err(files::Error::new("create", &path))?;
        }
        set_mode(&path, PUBLIC_DIR)?;
        Ok(path)
    }
}

/// Atomically creates or replaces a file that everybody can read.
pub fn replace_public(path: &Path, mut contents: impl Read) -> Result<(), files::Error> {
    let draft = path.with_file_name(DRAFT);
    files::remove_file(&draft)?;
    let mut file = File::create_new(&draft).map_err(files::Error::new("create", &draft))?;
    let written = io::copy(&mut contents, &mut file)
        .and_then(|_| file.set_permissions(Permissions::from_mode(PUBLIC_FILE)))
        .map_err(files::Error::new("write", path))
        .and_then(|()| files::publish_file(&file, &draft, path));
    // A part of a file must not keep the disk full.
    written.inspect_err(|_| _ = files::remove_file(&draft))
}

/// Lets everybody read a directory that this process has just written, and the files in it.
pub fn make_public(dir: &Path) -> Result<(), files::Error> {
    for name in files::list_names(dir)? {
        set_mode(&dir.join(name), PUBLIC_FILE)?;
    }
    set_mode(dir, PUBLIC_DIR)
}

/// Removes the entries of `dir` for whose names `is_kept` is false. It does not follow links.
pub fn retain(dir: &Path, is_kept: impl Fn(&str) -> bool) -> Result<(), files::Error> {
    for name in files::list_names(dir)?.iter().filter(|name| !is_kept(name)) {
        let path = dir.join(name);
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            files::retire_dir(&path)?;
        } else {
            files::remove_file(&path)?;
        }
    }
    Ok(())
}

/// The absolute form of `path`, whose last component need not exist. That is followed only if it is
/// a link of this user's.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(files::follow_link(path))?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => path.canonicalize(),
    }
}

/// The umask does not apply, because a web server usually runs as another user.
fn set_mode(path: &Path, mode: u32) -> Result<(), files::Error> {
    let mode = Permissions::from_mode(mode);
    fs::set_permissions(path, mode).map_err(files::Error::new("set the permissions of", path))
}

/// An empty file that marks a directory as a site.
const MARKER: &str = ".neuroshard-site";
const DRAFT: &str = ".draft";
const PUBLIC_DIR: u32 = 0o755;
const PUBLIC_FILE: u32 = 0o644;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn unsafe_directories_are_refused_and_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        let [member, own, site] = ["member", "own", "site"].map(|name| temp.path().join(name));
        for dir in [&member, &own] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(own.join("index.html"), "mine").unwrap();
        symlink(&member, temp.path().join("link")).unwrap();
        let _taken = SiteDir::claim(&site, &member).unwrap();
        for (path, words) in [
            (member.clone(), "overlaps"),
            (member.join("site"), "overlaps"),
            (member.join(".."), "overlaps"),
            (temp.path().join("link"), "overlaps"),
            (temp.path().join("link/site"), "overlaps"),
            (own.clone(), "not a run's site"),
            (own.join("index.html"), "not a directory"),
            (site, "another node"),
        ] {
            let error = SiteDir::claim(&path, &member).unwrap_err().to_string();
            assert!(error.contains(words), "{}: {error}", path.display());
        }
        assert!(files::list_names(&member).unwrap().is_empty());
        assert_eq!(files::list_names(&own).unwrap(), ["index.html"]);
    }

    #[test]
    fn a_stored_path_makes_no_site() {
        let temp = tempfile::tempdir().unwrap();
        let [member, empty, new] = ["member", "empty", "new"].map(|name| temp.path().join(name));
        for dir in [&member, &empty] {
            fs::create_dir(dir).unwrap();
        }
        assert!([&empty, &new].iter().all(|path| SiteDir::reopen(path, &member).is_err()));
        assert!(!new.exists() && !files::is_occupied(&empty).unwrap());
        drop(SiteDir::claim(&new, &member).unwrap());
        SiteDir::reopen(&new, &member).unwrap();
    }

    #[test]
    fn planted_links_are_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let [member, path] = ["member", "site"].map(|name| temp.path().join(name));
        fs::create_dir(&member).unwrap();
        fs::write(member.join("key"), "secret").unwrap();
        let site = SiteDir::claim(&path, &member).unwrap();
        for name in ["index.html", DRAFT] {
            symlink(member.join("key"), path.join(name)).unwrap();
        }
        symlink(&member, path.join("weights")).unwrap();
        replace_public(&path.join("index.html"), &b"page"[..]).unwrap();
        let weights = site.subdirectory("weights").unwrap();
        symlink(&member, weights.join("old")).unwrap();
        retain(&weights, |_| false).unwrap();
        assert!(files::list_names(&weights).unwrap().is_empty());
        assert_eq!(fs::read(path.join("index.html")).unwrap(), b"page");
        assert_eq!(fs::read(member.join("key")).unwrap(), b"secret");

        assert!(site.is_intact());
        fs::rename(&path, temp.path().join("moved")).unwrap();
        symlink(&member, &path).unwrap();
        assert!(!site.is_intact());
    }
}
