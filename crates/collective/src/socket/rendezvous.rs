//! Where rank 0 waits for the others, and the file that holds its addresses and the job's secret.
//!
//! Either all ranks know the path of that file, and learn the addresses from it. Or they know an
//! address, and rank 0 names the file to whoever calls there.

use std::ffi::OsStr;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path, PathBuf};
use std::{env, fs, io};

use neuroshard_base::files::Temporary;
use neuroshard_base::format::Format;
use neuroshard_base::{files, format};
use serde::{Deserialize, Serialize};

use super::handshake::Secret;
use crate::hosts::host_name;
use crate::{Error, own_file};

/// The rendezvous point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// Rank 0 listens here: `host:port`.
    Address(String),
    /// Rank 0 writes its addresses to this file, on a file system that all ranks see. The path is
    /// without the job's name, which [`Rendezvous::file`] appends.
    File(PathBuf),
}

/// What a rank knows before it is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendezvous {
    /// The rendezvous point.
    pub endpoint: Endpoint,
    /// The run's directory, where rank 0 stores the secret of a job that meets at an address.
    pub run_dir: PathBuf,
    /// The job's name, unique to this job and this attempt, if there is one: from the launcher, or
    /// from NEUROSHARD_JOB.
    pub job: Option<String>,
    pub rank: usize,
    pub ranks: usize,
}

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub(super) struct RendezvousFile {
    job: Option<String>,
    /// The secret, in hexadecimal digits.
    token: String,
    /// The name of rank 0's host, for error messages.
    pub host: String,
    /// Where rank 0 listens. Several addresses, because some hosts may not reach all of them.
    pub addresses: Vec<SocketAddr>,
}

/// A secret that rank 0 has stored. Dropping it removes the files, and so does a signal.
#[derive(Debug)]
pub struct Published {
    pub(super) secret: Secret,
    pub(super) files: Vec<PathBuf>,
    _temporaries: Vec<Temporary>,
}

impl Drop for Published {
    fn drop(&mut self) {
        for path in &self.files {
            let _ = fs::remove_file(path);
        }
    }
}

impl Endpoint {
    /// Parses `tcp://host:port` or `file:///path`.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(address) = text.strip_prefix("tcp://") {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            return port.filter(|&port| port > 0).map(|_| Self::Address(address.to_owned()));
        }
        let path = text.strip_prefix("file://").filter(|path| path.starts_with('/'))?;
        Some(Self::File(path.into()))
    }
}

impl Rendezvous {
    /// The file of this job and attempt: the given path plus the job's name.
    pub fn file(&self, place: &Path) -> PathBuf {
        let Some(job) = &self.job else { return place.to_owned() };
        let safe = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
        let mut name = place.as_os_str().to_owned();
        name.push(format!("-{}", job.chars().map(safe).collect::<String>()));
        name.into()
    }

    /// Draws a secret and stores it with rank 0's `addresses`, in mode 600.
    pub fn publish(&self, addresses: Vec<SocketAddr>) -> Result<Published, Error> {
        let secret = Secret::generate().map_err(Error::system("drawing a secret"))?;
        let job = self.job.clone();
        let contents = RendezvousFile { job, token: secret.to_hex(), host: host_name(), addresses };
        let _creating = Temporary::creating();
        let files = match &self.endpoint {
            Endpoint::Address(_) => self.write_copies(&contents, env::home_dir())?,
            Endpoint::File(place) => {
                let path = self.file(place);
                // This fails if the file is another job's.
                self.look(&path)?;
                vec![write(&path, &contents)?]
            }
        };
        let _temporaries = files.iter().map(|path| Temporary::new(path)).collect();
        Ok(Published { secret, files, _temporaries })
    }

    /// Writes the file into the run's directory. That of an audit is the working directory, which
    /// may be read-only or on rank 0's own disk, so in those cases `home` gets a copy.
    fn write_copies(
        &self,
        contents: &RendezvousFile,
        home: Option<PathBuf>,
    ) -> Result<Vec<PathBuf>, Error> {
        let name = own_file::fresh_name(PREFIX).map_err(Error::system("drawing a name"))?;
        let first = write(&self.run_dir.join(&name), contents);
        let is_better = |home: &PathBuf| {
            let is_local = |dir: &Path| files::is_on_local_disk(&dir.join(&name));
            home.is_dir() && (first.is_err() || is_local(&self.run_dir) && !is_local(home))
        };
        let write_once = |home: PathBuf| write(&home.join(&name), contents).ok();
        let second = files::without_retries(|| home.filter(is_better).and_then(write_once));
        match (first, second) {
            (Err(error), None) => Err(error),
            (first, second) => Ok(first.into_iter().chain(second).collect()),
        }
    }

    /// Reads what rank 0 has written, if the file exists.
    pub(super) fn look(&self, path: &Path) -> Result<Option<(Secret, RendezvousFile)>, Error> {
        let dir = path.parent().unwrap_or(path);
        let bytes = files::retry(path, || own_file::read(path, dir));
        let Some(bytes) = bytes.map_err(file_error(path, "cannot be used"))? else {
            return Ok(None);
        };
        let (secret, contents) = parse(path, &bytes)?;
        self.check_job(path, &contents)?;
        Ok(Some((secret, contents)))
    }

    /// Reads the secret in a file that a listener has `named`. That may be a stranger, so only a
    /// private rendezvous file of this account is read. `None` if this host does not see it.
    pub(super) fn read_named(&self, named: &[u8]) -> io::Result<Option<Secret>> {
        let named = Path::new(OsStr::from_bytes(named));
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "it is not a rendezvous file");
        let is_ours = |name: &&OsStr| name.as_bytes().starts_with(PREFIX.as_bytes());
        let name = named.file_name().filter(is_ours).ok_or_else(invalid)?;
        // This host may have mounted the run's directory under another path.
        let bytes = match own_file::read(&self.run_dir.join(name), &self.run_dir) {
            Ok(Some(bytes)) => Some(bytes),
            _ => own_file::read(named, &self.run_dir)?,
        };
        bytes.map(|bytes| parse(named, &bytes).map(|it| it.0).map_err(|_| invalid())).transpose()
    }

    fn check_job(&self, path: &Path, contents: &RendezvousFile) -> Result<(), Error> {
        if contents.job == self.job {
            return Ok(());
        }
        let name = |job: &Option<String>| job.clone().unwrap_or_else(|| "without a name".into());
        let theirs = name(&contents.job);
        let ours = name(&self.job);
        let host = &contents.host;
        let why = format!(
            "it belongs to job {theirs} (rank 0 on {host}), not to this job {ours}; if that \
                     job has ended, remove the file, else choose another with NEUROSHARD_RENDEZVOUS"
        );
        Err(Error::File { path: path.to_owned(), why })
    }
}

/// The addresses for `host:port`.
pub fn resolve(address: &str) -> Result<Vec<SocketAddr>, Error> {
    address.to_socket_addrs().map(Iterator::collect).map_err(|e| Error::Start {
        what: format!("NEUROSHARD_RENDEZVOUS: {address} is not an address: {e}"),
    })
}

/// Writes atomically, and returns the absolute path.
fn write(path: &Path, contents: &RendezvousFile) -> Result<PathBuf, Error> {
    let path = path::absolute(path).map_err(file_error(path, "cannot be written"))?;
    let text = FORMAT.to_text(contents);
    let text = text.map_err(|why| Error::File { path: path.clone(), why: why.to_string() })?;
    if let Some(parent) = path.parent() {
        files::retry(parent, || fs::create_dir_all(parent))
            .map_err(file_error(&path, "cannot create its directory"))?;
    }
    let written = files::replace_private(&path, text.as_bytes());
    written.map_err(|error| file_error(&path, "cannot be written")(error.source))?;
    Ok(path)
}

fn parse(path: &Path, bytes: &[u8]) -> Result<(Secret, RendezvousFile), Error> {
    let damaged = || Error::File {
        path: path.to_owned(),
        why: "it is not a rendezvous file; remove it and start again".into(),
    };
    let contents: RendezvousFile = FORMAT.parse(bytes).map_err(|error| match error {
        format::Error::Version(versions) => Error::Version { path: path.to_owned(), versions },
        format::Error::Damaged(_) => damaged(),
    })?;
    Ok((Secret::from_hex(&contents.token).ok_or_else(damaged)?, contents))
}

fn file_error(path: &Path, what: &str) -> impl FnOnce(io::Error) -> Error + use<> {
    Error::system(format!("{}: {what}", path.display()))
}

const FORMAT: Format = Format::json(1, &[]);
/// How the name begins of every file that rank 0 may name to a caller.
const PREFIX: &str = "rendezvous.secret-";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

    use neuroshard_base::diagnostic::Diagnose;

    use super::*;

    fn by_file(dir: &Path, job: &str) -> Rendezvous {
        let endpoint = Endpoint::File(dir.join("meet"));
        Rendezvous { endpoint, run_dir: dir.into(), job: Some(job.into()), rank: 1, ranks: 4 }
    }

    fn by_address(dir: &Path) -> Rendezvous {
        Rendezvous { endpoint: Endpoint::Address("n1:4000".into()), ..by_file(dir, "1") }
    }

    fn addresses() -> Vec<SocketAddr> {
        vec!["10.0.0.1:4000".parse().unwrap(), "[::1]:4000".parse().unwrap()]
    }

    #[test]
    fn endpoints_are_parsed() {
        let tcp = Endpoint::Address("n1:4000".into());
        assert_eq!(Endpoint::parse("tcp://n1:4000"), Some(tcp));
        assert_eq!(Endpoint::parse("file:///a/b"), Some(Endpoint::File("/a/b".into())));
        for wrong in ["", "n1:4000", "tcp://n1", "tcp://n1:0", "tcp://n1:x", "file://a/b", "/a"] {
            assert!(Endpoint::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn file_name_includes_job_and_attempt() {
        let file = |job| by_file(Path::new("/r"), job).file(Path::new("/r/meet"));
        assert_eq!(file("77.0.2"), Path::new("/r/meet-77.0.2"));
        assert_eq!(file("../x"), Path::new("/r/meet-.._x"));
    }

    #[test]
    fn rank_0_publishes_its_addresses_and_a_new_private_secret() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("new");
        let path = dir.join("meet-1");
        let job = by_file(&dir, "1");
        assert!(job.look(&path).unwrap().is_none());
        let first = job.publish(addresses()).unwrap();
        let (secret, contents) = job.look(&path).unwrap().unwrap();
        assert_eq!((&secret, contents.addresses), (&first.secret, addresses()));
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        // Republish, as after a crash of the same attempt.
        let second = job.publish(addresses()).unwrap();
        assert_ne!(second.secret, first.secret);
        assert_eq!(job.look(&path).unwrap().unwrap().0, second.secret);
        drop(second);
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    }

    #[test]
    fn only_a_private_rendezvous_file_of_this_account_is_read_for_a_listener() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let published = by_address(dir).publish(addresses()).unwrap();
        let path = &published.files[0];
        let other_dir = tempfile::tempdir().unwrap();
        let caller = by_address(other_dir.path());
        let read = |path: &Path| caller.read_named(path.as_os_str().as_bytes());
        assert_eq!(read(path).unwrap().as_ref(), Some(&published.secret));
        let named = |name: &str| dir.join(format!("{PREFIX}{name}"));
        assert_eq!(read(&named("missing")).unwrap(), None);

        fs::copy(path, dir.join("key")).unwrap();
        symlink(path, named("link")).unwrap();
        let mkfifo = std::process::Command::new("mkfifo").arg(named("fifo")).status();
        assert!(mkfifo.unwrap().success());
        files::replace_private(&named("text"), &[b'7'; 32]).unwrap();
        fs::copy(path, named("public")).unwrap();
        fs::set_permissions(named("public"), fs::Permissions::from_mode(0o640)).unwrap();
        let mut wrong = Vec::from(["link", "fifo", "text", "public"].map(named));
        wrong.push(dir.join("key"));
        // Only root can create this file, and only root could open it.
        fs::copy(path, named("foreign")).unwrap();
        wrong.extend(chown(named("foreign"), Some(4321), None).map(|()| named("foreign")));
        for path in wrong {
            assert!(read(&path).is_err(), "{}", path.display());
        }
        assert_eq!(fs::read_dir(other_dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_secret_is_found_under_another_mount_point() {
        let temp = tempfile::tempdir().unwrap();
        let job = by_address(temp.path());
        let published = job.publish(addresses()).unwrap();
        let named = Path::new("/elsewhere").join(published.files[0].file_name().unwrap());
        let found = job.read_named(named.as_os_str().as_bytes()).unwrap();
        assert_eq!(found.as_ref(), Some(&published.secret));
    }

    #[test]
    fn the_home_directory_stands_in_for_one_that_cannot_be_written() {
        let home = tempfile::tempdir().unwrap();
        let job = by_address(Path::new("/dev/null/run"));
        let contents =
            RendezvousFile { job: None, token: "7".into(), host: "a".into(), addresses: vec![] };
        let files = job.write_copies(&contents, Some(home.path().into())).unwrap();
        assert_eq!(Vec::from_iter(files.iter().map(|it| it.parent())), [Some(home.path())]);
        assert!(job.write_copies(&contents, None).is_err());
    }

    #[test]
    fn malformed_rendezvous_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meet");
        let error = |text: &str| {
            files::replace_private(&path, text.as_bytes()).unwrap();
            by_file(dir.path(), "1").look(&path).err().unwrap()
        };
        for text in ["", "[1]", r#"{"version": 1, "job": "1"}"#] {
            let error = error(text).to_string();
            assert!(error.contains("not a rendezvous file; remove it"), "{text}: {error}");
        }
        assert!(error(r#"{"version": 9}"#).diagnose().is_from_other_release());
    }
}
