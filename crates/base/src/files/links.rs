//! Symlinks in a stranger's directory. One may point at the reader's secrets, in the hope that they
//! end up in an export, a report or a federation's bundle, or at a file that is to be destroyed.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::process::geteuid;

use super::{Error, if_found, retry};

/// Whether `path` is a symlink to anything but a blob of the Hub cache or of git-annex. Even a
/// sibling is untrusted, since the reader may create a key there. A dangling link is not: reading
/// it reports that.
pub fn is_untrusted_link(path: &Path) -> bool {
    check_link(path).is_err()
}

/// Checks a file that is about to be read. Fails if it [is untrusted](is_untrusted_link).
pub fn check_link(path: &Path) -> io::Result<()> {
    match resolve_trusted_link(path) {
        Err(error) if path.exists() => Err(error),
        _ => Ok(()),
    }
}

/// Returns `path`, or its target if it is a trusted symlink. Unlike [`check_link`], this also fails
/// for a dangling link, whose target could appear before it is opened.
pub fn resolve_trusted_link(path: &Path) -> io::Result<PathBuf> {
    if !path.is_symlink() {
        return Ok(path.to_owned());
    }
    let dir = fs::canonicalize(path.with_file_name("."))?;
    let target = fs::canonicalize(path)?;
    // `MODEL/snapshots/REVISION/NAME` leads into `MODEL/blobs`, or into the `blobs` of all models.
    let caches = dir.ancestors().skip_while(|it| !it.ends_with("snapshots")).skip(1).take(2);
    let mut stores =
        caches.map(|cache| cache.join("blobs")).chain([dir.join(".git/annex/objects")]);
    if is_named_by_hash(&target) && stores.any(|store| target.starts_with(store)) {
        return Ok(target);
    }
    let why = "an untrusted symlink; if its target is no secret, replace it with a copy";
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// Checks a path that is about to be modified in place. Fails if it is any symlink, even a dangling
/// one. This stops links that came with a directory, not a user who plants them concurrently.
pub fn reject_link(path: &Path) -> io::Result<()> {
    if let Ok(target) = fs::read_link(path) {
        let why = format!(
            "a symlink to {target:?}, which this command would modify. If you made the link, move \
             its target into its place; to use another disk, link the directory that contains it"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(())
}

/// Checks a directory before a command writes or deletes in it. Fails if a symlink at any depth
/// leads out of it, or to nothing. `dir` may be missing, or be a symlink itself.
///
/// It lists each subdirectory once, and neither opens nor inspects regular files.
pub fn reject_links_out_of(dir: &Path) -> Result<(), Error> {
    let real = retry(dir, || if_found(fs::canonicalize(dir))).map_err(Error::new("use", dir))?;
    let Some(real) = real.filter(|it| it.is_dir()) else { return Ok(()) };
    let mut pending = vec![dir.to_owned()];
    while let Some(next) = pending.pop() {
        for (path, kind) in dirs_and_links(&next).map_err(Error::new("read", &next))? {
            if kind.is_dir() {
                pending.push(path);
            } else if !fs::canonicalize(&path).is_ok_and(|target| target.starts_with(&real)) {
                reject_link(&path).map_err(Error::new("use", &path))?;
            }
        }
    }
    Ok(())
}

/// None if `dir` has just been pruned, or is another user's secret.
fn dirs_and_links(dir: &Path) -> io::Result<Vec<(PathBuf, fs::FileType)>> {
    let list = || {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let kind = if_found(entry.file_type())?.filter(|it| it.is_dir() || it.is_symlink());
            found.extend(kind.map(|kind| (entry.path(), kind)));
        }
        Ok(found)
    };
    // An archive can unpack to a directory that its owner may write to, but not list.
    let is_own = || fs::metadata(dir).is_ok_and(|it| it.uid() == geteuid().as_raw());
    match retry(dir, || if_found(list())) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !is_own() => {
            Ok(Vec::new())
        }
        listed => Ok(listed?.unwrap_or_default()),
    }
}

fn is_named_by_hash(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    name.split(|byte| !byte.is_ascii_hexdigit()).any(|digits| digits.len() >= MIN_HASH_DIGITS)
}

/// MD5, the shortest hash of git-annex.
const MIN_HASH_DIGITS: usize = 32;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn dangling_link_does_not_resolve() {
        let temp = tempfile::tempdir().unwrap();
        let link = temp.path().join("link");
        symlink("absent", &link).unwrap();
        check_link(&link).unwrap();
        assert_eq!(resolve_trusted_link(&link).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn only_links_that_stay_inside_pass() {
        for (target, stays) in
            [("../file", true), ("..", true), ("../..", false), ("/", false), ("absent", false)]
        {
            let temp = tempfile::tempdir().unwrap();
            let [dir, alias] = ["run", "alias"].map(|name| temp.path().join(name));
            reject_links_out_of(&dir).unwrap();
            fs::create_dir_all(dir.join(".deep")).unwrap();
            fs::write(dir.join("file"), "").unwrap();
            symlink(&dir, &alias).unwrap();
            symlink(target, dir.join(".deep/link")).unwrap();
            assert_eq!(reject_links_out_of(&alias).is_ok(), stays, "{target}");
        }
    }

    #[test]
    fn links_may_lead_only_to_blobs() {
        for (link, target, is_allowed) in [
            ("m/a", "m/.git/annex/objects/x/MD5E-s1--HASH.json", true),
            ("m/snapshots/1/sub/a", "m/blobs/HASH", true),
            ("m/snapshots/1/a", "blobs/00/HASH", true),
            ("m/a", "m/HASH", false),
            ("m/a", "m/founder/key", false),
            ("m/a", "a", false),
            ("m/a", "m/.env", false),
            ("m/a", "blobs/HASH", false),
            ("m/snapshots/1/a", "blobs/founder/key", false),
            ("m/snapshots/1/a", "token", false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let target = target.replace("HASH", &"0f".repeat(16));
            let [link, target] = [link, &target].map(|name| temp.path().join(name));
            for path in [&link, &target] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
            }
            fs::write(&target, "").unwrap();
            symlink(&target, &link).unwrap();
            assert_eq!(check_link(&link).is_ok(), is_allowed, "{link:?} to {target:?}");
        }
    }
}
