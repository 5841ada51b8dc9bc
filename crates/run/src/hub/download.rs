//! Downloads one file into a blob of the cache, continuing where an earlier attempt stopped.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::units::format_bytes;
use reqwest::StatusCode;
use sha2::{Digest, Sha256};

use super::HubError;
use super::server::{HubServer, RemoteFile};
use crate::progress::ByteProgress;

/// Writes `file` to the path `blob`, which appears only once it is complete and checked. The caller
/// holds the blob's lock.
pub(super) fn download(
    server: &HubServer,
    file: &str,
    remote: &RemoteFile,
    blob: &Path,
) -> Result<(), HubError> {
    // Python's clients do not see our lock, so their `.incomplete` file is not ours to continue.
    let path = files::draft_path(blob);
    let opened = File::options().create(true).append(true).open(&path);
    let partial = opened.map_err(files::Error::new("create", &path))?;
    let done_bytes = partial.metadata().map_err(files::Error::new("read", &path))?.len();
    check_free_space(server, remote.size_bytes.saturating_sub(done_bytes))?;
    let mut download = Download { server, file, remote, partial, path, done_bytes };
    download.receive_all()?;
    download.verify()?;
    Ok(files::publish_file(&download.partial, &download.path, blob)?)
}

/// Fails if the disk of the cache has no room for another `needed_bytes`.
pub(super) fn check_free_space(server: &HubServer, needed_bytes: u64) -> Result<(), HubError> {
    let cache = &server.environment.cache;
    match files::free_bytes(cache) {
        Ok(free_bytes) if free_bytes < needed_bytes => Err(Diagnostic::new(format!(
            "{} needs another {} in {}, but only {} are free",
            server.name,
            format_bytes(needed_bytes),
            cache.display(),
            format_bytes(free_bytes)
        ))
        .with_remedy("set HF_HOME to a directory on a larger disk")
        .into()),
        _ => Ok(()),
    }
}

struct Download<'a> {
    server: &'a HubServer,
    file: &'a str,
    remote: &'a RemoteFile,
    /// What has arrived so far, its path, and its length.
    partial: File,
    path: PathBuf,
    done_bytes: u64,
}

impl Download<'_> {
    /// Reconnects for as long as that brings progress, since large files outlive connections.
    fn receive_all(&mut self) -> Result<(), HubError> {
        let size_bytes = self.remote.size_bytes;
        let is_shown = self.server.environment.shows_progress && size_bytes >= MIN_REPORTED_BYTES;
        let progress = is_shown.then(|| {
            ByteProgress::start(
                format!("downloading {} of {}", self.file, self.server.name),
                size_bytes,
            )
        });
        let mut most_bytes = self.done_bytes;
        let mut failures = 0;
        while self.done_bytes < size_bytes {
            let received = self.receive(progress.as_ref());
            failures = if self.done_bytes > most_bytes { 0 } else { failures + 1 };
            most_bytes = most_bytes.max(self.done_bytes);
            match received {
                Err(HubError::Lookup(it)) if it.status.is_none() && failures < MAX_FAILURES => {
                    thread::sleep(RETRY_PAUSE * failures);
                }
                received => received?,
            }
        }
        Ok(())
    }

    /// Appends the body of one response.
    fn receive(&mut self, progress: Option<&ByteProgress>) -> Result<(), HubError> {
        let mut response = self.server.get(&self.remote.commit, self.file, self.done_bytes)?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            self.partial.set_len(0).map_err(files::Error::new("write", &self.path))?;
            self.done_bytes = 0;
        }
        let url = response.url().clone();
        let mut buffer = vec![0; BUFFER_BYTES];
        // A body that is too long is cut off here, and rejected by `verify`.
        while self.done_bytes < self.remote.size_bytes {
            let count =
                response.read(&mut buffer).map_err(|it| self.server.no_answer(&url, &it))?;
            if count == 0 {
                return Err(HubError::no_answer(&self.server.name, &url, "it ended early"));
            }
            let written = self.partial.write_all(&buffer[..count]);
            written.map_err(files::Error::new("write", &self.path))?;
            self.done_bytes += count as u64;
            if let Some(progress) = progress {
                progress.set(self.done_bytes);
            }
        }
        Ok(())
    }

    /// Checks the size, and the hash of a file that is named by its SHA-256. Removes a bad file.
    fn verify(&self) -> Result<(), HubError> {
        let etag = &self.remote.etag;
        if self.done_bytes == self.remote.size_bytes
            && (etag.len() != 64 || sha256_of(&self.path)?.eq_ignore_ascii_case(etag))
        {
            return Ok(());
        }
        files::remove_file(&self.path)?;
        Err(self.server.invalid(self.file, "arrived with the wrong size or hash"))
    }
}

/// Whether a file in the cache still has the SHA-256 that the Hub gave for it, which is the name of
/// its blob. Returns `None` for any other file.
pub fn matches_checksum(path: &Path) -> Result<Option<bool>, files::Error> {
    let Ok(blob) = std::fs::read_link(path) else { return Ok(None) };
    let name = blob.file_name().unwrap_or_default().to_string_lossy();
    if name.len() != 64 || !blob.parent().is_some_and(|dir| dir.ends_with("blobs")) {
        return Ok(None);
    }
    Ok(Some(sha256_of(path)?.eq_ignore_ascii_case(&name)))
}

fn sha256_of(path: &Path) -> Result<String, files::Error> {
    let mut file = File::open(path).map_err(files::Error::new("read", path))?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match file.read(&mut buffer).map_err(files::Error::new("read", path))? {
            0 => return Ok(hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()),
            count => hasher.update(&buffer[..count]),
        }
    }
}

const BUFFER_BYTES: usize = 1 << 20;
/// Smaller files arrive too quickly to be worth a message.
pub(super) const MIN_REPORTED_BYTES: u64 = 4 << 20;
/// Attempts in a row that bring no new byte, before the download fails.
const MAX_FAILURES: u32 = 4;
/// Multiplied by the number of those attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
