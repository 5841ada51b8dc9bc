//! Symlinks in a stranger's directory. One may point at the reader's secrets, in the hope that they
//! end up in an export, a report or a federation's bundle.

use std::path::Path;
use std::{fs, io};

/// Whether `path` is a symlink to anything but a visible file within its own directory, or a blob
/// of the Hub cache or of git-annex. A dangling link is not: reading it reports that.
pub fn is_outside_link(path: &Path) -> bool {
    if !path.is_symlink() {
        return false;
    }
    let (dir, target) = match [&path.with_file_name("."), path].map(fs::canonicalize) {
        [Ok(dir), Ok(target)] => (dir, target),
        _ => return path.exists(),
    };
    // `MODEL/snapshots/REVISION/NAME` leads into `MODEL/blobs`, or into the `blobs` of all models.
    let caches = dir.ancestors().skip_while(|it| !it.ends_with("snapshots")).skip(1).take(2);
    let blobs: Vec<_> = caches.map(|cache| cache.join("blobs")).collect();
    // A clone's `.git/config` may hold an access token.
    let is_visible = |path: &Path| path.iter().all(|it| !it.as_encoded_bytes().starts_with(b"."));
    let mut roots = blobs.into_iter().chain([dir.join(".git/annex/objects"), dir]);
    !roots.any(|root| target.strip_prefix(root).is_ok_and(is_visible))
}

/// Fails if `path` [is a link out of its directory](is_outside_link).
pub fn check_link(path: &Path) -> io::Result<()> {
    if is_outside_link(path) {
        let why = "a link out of the directory; if its target is no secret, replace it with a copy";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_may_lead_only_to_visible_siblings_and_blobs() {
        for (link, target, is_allowed) in [
            ("m/a", "m/b", true),
            ("m/a", "m/.git/annex/objects/x/b", true),
            ("m/snapshots/1/sub/a", "m/blobs/b", true),
            ("m/snapshots/1/a", "blobs/00/b", true),
            ("m/a", "a", false),
            ("m/a", "m/.env", false),
            ("m/a", "blobs/b", false),
            ("m/snapshots/1/a", "token", false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let [link, target] = [link, target].map(|name| temp.path().join(name));
            for path in [&link, &target] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
            }
            fs::write(&target, "").unwrap();
            symlink(&target, &link).unwrap();
            assert_eq!(check_link(&link).is_ok(), is_allowed, "{link:?} to {target:?}");
        }
    }
}
