//! Where rank 0 waits for the others: a TCP address, or a file that contains its addresses.

use std::fs;
use std::io::Read;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::handshake::Token;
use crate::collective::Error;
use crate::collective::hosts::host_name;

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
    /// The job's name, unique to this job and this attempt, if there is one: from Slurm's job, step
    /// and restart count, or from NEUROSHARD_JOB.
    pub job: Option<String>,
    pub rank: usize,
    pub ranks: usize,
}

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RendezvousFile {
    version: u32,
    job: Option<String>,
    ranks: usize,
    /// In hexadecimal digits.
    token: String,
    /// The name of rank 0's host, for error messages.
    pub host: String,
    /// Where rank 0 listens. Several addresses, because some hosts may not reach all of them.
    pub addresses: Vec<SocketAddr>,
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

    /// The token of a job that meets at an address. The ranks cannot exchange a random one first,
    /// so it comes from the job's name.
    pub fn address_token(&self) -> Token {
        let named = blake3::hash(self.job.as_deref().unwrap_or_default().as_bytes());
        let mut token = [0; 16];
        token.copy_from_slice(&named.as_bytes()[..16]);
        token
    }

    /// Publishes rank 0's addresses, atomically by rename.
    pub fn publish(
        &self,
        path: &Path,
        token: &Token,
        addresses: Vec<SocketAddr>,
    ) -> Result<(), Error> {
        let fail = |why: String| Error::File { path: path.to_owned(), why };
        if let Some(old) = read(path)? {
            self.check_job(path, &old)?;
        }
        let contents = RendezvousFile {
            version: VERSION,
            job: self.job.clone(),
            ranks: self.ranks,
            token: format!("{:032x}", u128::from_be_bytes(*token)),
            host: host_name(),
            addresses,
        };
        let text = serde_json::to_string_pretty(&contents).map_err(|e| fail(e.to_string()))?;
        if let Some(parent) = path.parent() {
            files::retry(parent, || fs::create_dir_all(parent))
                .map_err(file_error(path, "cannot create its directory"))?;
        }
        let written = files::replace_private(path, text.as_bytes());
        written.map_err(|error| file_error(path, "cannot be written")(error.source))
    }

    /// Reads what rank 0 has written, if the file exists.
    pub fn look(&self, path: &Path) -> Result<Option<(Token, RendezvousFile)>, Error> {
        let fail = |why: String| Error::File { path: path.to_owned(), why };
        files::refresh(path);
        let Some(contents) = read(path)? else { return Ok(None) };
        self.check_job(path, &contents)?;
        if contents.ranks != self.ranks {
            let theirs = contents.ranks;
            let ours = self.ranks;
            return Err(fail(format!("it is for {theirs} ranks, this job has {ours}")));
        }
        let token = parse_token(&contents.token)
            .ok_or_else(|| fail(format!("its token is not 32 hexadecimal digits; {REMOVE}")))?;
        Ok(Some((token, contents)))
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

/// Reads the file. `None` if it does not exist.
fn read(path: &Path) -> Result<Option<RendezvousFile>, Error> {
    files::retry(path, || read_once(path))
}

fn read_once(path: &Path) -> Result<Option<RendezvousFile>, Error> {
    let fail = |why: String| Error::File { path: path.to_owned(), why };
    let file = match fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_error(path, "cannot be opened")(error)),
    };
    let mut text = String::new();
    file.take(MAX_BYTES).read_to_string(&mut text).map_err(file_error(path, "unreadable"))?;
    let version = serde_json::from_str::<serde_json::Value>(&text)
        .map_err(|e| fail(format!("it is not a rendezvous file ({e}); {REMOVE}")))?;
    match version.get("version").and_then(serde_json::Value::as_u64) {
        Some(version) if version == u64::from(VERSION) => {}
        Some(version) => {
            return Err(fail(format!("its version is {version}, not {VERSION}; {REMOVE}")));
        }
        None => return Err(fail(format!("it is not a rendezvous file; {REMOVE}"))),
    }
    let contents = serde_json::from_str(&text);
    contents.map(Some).map_err(|e| fail(format!("it is not a rendezvous file ({e}); {REMOVE}")))
}

fn file_error(path: &Path, what: &str) -> impl FnOnce(std::io::Error) -> Error {
    Error::system(format!("{}: {what}", path.display()))
}

fn parse_token(text: &str) -> Option<Token> {
    let number = u128::from_str_radix(text, 16).ok()?;
    (text.len() == 32).then(|| number.to_be_bytes())
}

const VERSION: u32 = 1;
/// Larger than any file that [`Rendezvous::publish`] writes.
const MAX_BYTES: u64 = 256 << 10;
const REMOVE: &str = "remove it and start again";

#[cfg(test)]
mod tests {
    use super::*;

    fn of_job(job: &str) -> Rendezvous {
        let endpoint = Endpoint::File("/r/meet".into());
        Rendezvous { endpoint, job: Some(job.into()), rank: 1, ranks: 4 }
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
        let file = of_job("77.0.2").file(Path::new("/r/meet"));
        assert_eq!(file, Path::new("/r/meet-77.0.2"));
        assert_eq!(of_job("../x").file(Path::new("/r/meet")), Path::new("/r/meet-.._x"));
        assert_ne!(of_job("77.0.2").address_token(), of_job("77.0.3").address_token());
    }

    #[test]
    fn addresses_published_by_rank_0_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/meet");
        let job = of_job("1");
        assert_eq!(job.look(&path).unwrap(), None);
        job.publish(&path, &[0xa5; 16], addresses()).unwrap();
        let (token, contents) = job.look(&path).unwrap().unwrap();
        assert_eq!((token, contents.addresses), ([0xa5; 16], addresses()));
        // Republish, as after a crash of the same attempt.
        job.publish(&path, &[1; 16], addresses()).unwrap();
        assert_eq!(job.look(&path).unwrap().unwrap().0, [1; 16]);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "temporary file left");
    }

    #[test]
    fn a_file_of_another_job_is_rejected_by_every_rank() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meet");
        of_job("1").publish(&path, &[1; 16], addresses()).unwrap();
        for error in [
            of_job("2").look(&path).unwrap_err(),
            of_job("2").publish(&path, &[2; 16], addresses()).unwrap_err(),
        ] {
            let text = error.to_string();
            assert!(text.contains("belongs to job 1") && text.contains("this job 2"), "{text}");
            assert!(text.contains("meet") && text.contains("remove the file"), "{text}");
        }
        let other_size = Rendezvous { ranks: 8, ..of_job("1") };
        let text = other_size.look(&path).unwrap_err().to_string();
        assert!(text.contains("for 4 ranks, this job has 8"), "{text}");
    }

    #[test]
    fn malformed_rendezvous_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meet");
        let cases = [
            ("", "not a rendezvous file"),
            ("[1]", "not a rendezvous file"),
            ("{\"version\": 9}", "its version is 9, not 1"),
            ("{\"version\": 1, \"job\": \"1\"}", "not a rendezvous file"),
        ];
        for (text, want) in cases {
            fs::write(&path, text).unwrap();
            let error = of_job("1").look(&path).unwrap_err().to_string();
            assert!(error.contains(want) && error.contains("remove it"), "{text}: {error}");
        }
    }
}
