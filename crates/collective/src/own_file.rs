//! Reads a small file that another rank has written, unless another account could have written or
//! read it.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use neuroshard_base::crypto::{Hash, random_bytes};
use neuroshard_base::files;
use rustix::fs::{Mode, OFlags};

/// The contents of `path`, or `None` if it does not exist. The file of another account is a
/// [`ErrorKind::PermissionDenied`]. `dir` is a directory of this job.
pub fn read(path: &Path, dir: &Path) -> io::Result<Option<Vec<u8>>> {
    files::refresh(path);
    // A link may lead to any file, and a FIFO would block.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        opened => File::from(opened?),
    };
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
    }
    let found = access(&metadata);
    if found != (rustix::process::geteuid().as_raw(), 0) && access_in(dir).ok() != Some(found) {
        let why = "it belongs to another account, or is open to others";
        return Err(io::Error::new(ErrorKind::PermissionDenied, why));
    }
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// A name that no other file has had, so no host remembers that it is missing.
pub fn fresh_name(prefix: &str) -> io::Result<String> {
    Ok(format!("{prefix}{:.16}", Hash(random_bytes()?).to_string()))
}

/// The owner of a file, and the rights of everybody else.
fn access(metadata: &Metadata) -> (u32, u32) {
    (metadata.uid(), metadata.mode() & 0o077)
}

/// The [`access`] of a private file that this process creates in `dir`. NFS gives root's files to
/// `nobody`, and some file systems show one owner and mode for all files.
fn access_in(dir: &Path) -> io::Result<(u32, u32)> {
    let path = dir.join(fresh_name("rendezvous.probe-")?);
    let probe = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let metadata = probe.metadata();
    drop(probe);
    fs::remove_file(path)?;
    Ok(access(&metadata?))
}

/// Larger than any file that ranks write for each other.
const MAX_BYTES: u64 = 256 << 10;
