//! The leader's files, for the other machines. Each request has a stream of the control channel.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use neuroshard_base::diagnostic::{Blame, Diagnostic, OsError};
use neuroshard_base::files;
use neuroshard_base::files::RemoteFiles;
use neuroshard_node::p2p::Channel;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::task::{JoinSet, spawn_blocking};

use super::link::PIECE_BYTES;
use super::wire::{Close, MAX_BYTES};
use super::{lock, wire};

/// The files that the leader serves. Symlinks are followed above these paths, but not at or below
/// them, because they may come from a stranger.
#[derive(Clone, Debug, Default)]
pub struct FileAccess {
    /// The files, and the directories with files, that may be read.
    pub readable: Vec<PathBuf>,
    /// The directory whose unfinished checkpoints may be filled in.
    pub checkpoints: Option<PathBuf>,
}

/// A machine's view of the leader's files.
#[derive(Clone, Debug)]
pub(super) struct FileClient {
    pub channel: Channel,
    pub runtime: Handle,
}

/// Moves up to [`PIECE_BYTES`] each way: `sent` bytes follow it, and `wanted` follow the answer.
#[derive(Debug, Serialize, Deserialize)]
struct FileRequest {
    /// `None` only moves the bytes, to measure the link.
    path: Option<PathBuf>,
    offset: u64,
    sent: usize,
    wanted: usize,
}

/// The size of the file.
type Answer = Result<u64, FileFailure>;

/// Why the leader cannot serve a request.
#[derive(Debug, Serialize, Deserialize)]
pub enum FileFailure {
    /// There is no such file.
    NotFound,
    /// The range ends after the file.
    TooShort,
    /// Any other error.
    Other(OsError),
}

impl FileAccess {
    /// Fails if a listed path is a symlink. Machines would retry it as if in an outage.
    pub fn check_links(&self) -> Result<(), files::Error> {
        for path in &self.readable {
            files::check_link(path).map_err(files::Error::new("serve", path))?;
        }
        Ok(())
    }

    /// Writes `sent` or reads `wanted` bytes. Returns them, and the size of the file.
    fn execute(&self, request: &FileRequest, sent: &[u8]) -> io::Result<(u64, Vec<u8>)> {
        let mut bytes = vec![0; request.wanted];
        let Some(path) = &request.path else { return Ok((0, bytes)) };
        let file = self.open(path, !sent.is_empty())?;
        let size = file.metadata()?.len();
        if request.offset.saturating_add(sent.len().max(bytes.len()) as u64) > size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_all_at(sent, request.offset)?;
        file.read_exact_at(&mut bytes, request.offset)?;
        Ok((size, bytes))
    }

    fn open(&self, path: &Path, writes: bool) -> io::Result<File> {
        let roots = match writes {
            true if path.parent().is_some_and(files::is_unfinished) => self.checkpoints.as_slice(),
            true => &[],
            false => self.readable.as_slice(),
        };
        let is_plain = |rest: &Path| rest.components().all(|it| matches!(it, Component::Normal(_)));
        let Some(root) = roots.iter().find(|root| path.strip_prefix(root).is_ok_and(is_plain))
        else {
            return Err(io::Error::other("the pool's leader does not serve this file"));
        };
        let mut prefix = files::resolve_trusted_link(root)?;
        for name in path.iter().skip(root.iter().count()) {
            // Stopping at the first missing directory bounds the work for a very long path.
            prefix.metadata()?;
            prefix = files::resolve_trusted_link(&prefix.join(name))?;
        }
        OpenOptions::new().read(true).write(writes).open(prefix)
    }
}

/// Answers the requests of a machine, until its channel ends.
pub(super) async fn serve(channel: Channel, access: Arc<Mutex<Arc<FileAccess>>>) {
    let mut requests = JoinSet::new();
    while let Ok(stream) = channel.accept().await {
        while requests.try_join_next().is_some() {}
        if requests.len() >= 2 * REQUESTS_IN_FLIGHT {
            requests.join_next().await;
        }
        let channel = channel.clone();
        let access = lock(&access).clone();
        requests.spawn(async move {
            let failed = answer_file_request(stream, access).await.err();
            if let Some(error) = failed.filter(|it| it.kind() == io::ErrorKind::InvalidData) {
                Close::Refused.close(&channel, &error.to_string());
            }
        });
    }
}

/// Reads one request from `stream`, and answers it.
pub async fn answer_file_request(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    access: Arc<FileAccess>,
) -> io::Result<()> {
    let request: FileRequest = wire::receive(&mut stream, MAX_BYTES).await?;
    let length = request.sent.max(request.wanted);
    if length > PIECE_BYTES {
        return Err(wire::invalid(format!("a request for {length} bytes exceeds {PIECE_BYTES}")));
    }
    let mut sent = vec![0; request.sent];
    stream.read_exact(&mut sent).await?;
    let execute = move || match &request.path {
        Some(path) if sent.is_empty() => files::retry(path, || access.execute(&request, &[])),
        // A failed write fails its checkpoint, which is then written again as a whole.
        _ => access.execute(&request, &sent),
    };
    let (answer, bytes) = match spawn_blocking(execute).await? {
        Ok((size, bytes)) => (Ok(size), bytes),
        Err(error) => (Err(FileFailure::from(error)), Vec::new()),
    };
    wire::send(&mut stream, &answer).await?;
    stream.write_all(&bytes).await
}

impl From<io::Error> for FileFailure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::NotFound,
            io::ErrorKind::UnexpectedEof => Self::TooShort,
            _ => Self::Other(error.into()),
        }
    }
}

impl FileClient {
    /// The one-way latency in seconds, and the bytes per second in the slower direction.
    pub fn measure(&self) -> io::Result<(f64, f64)> {
        let time = |sent: &[u8], wanted: &mut [u8]| {
            let started = Instant::now();
            self.transfer(None, 0, sent, wanted).map(|_| started.elapsed().as_secs_f64())
        };
        let best = |samples: usize, sent: &[u8], wanted: &mut [u8]| {
            (0..samples).try_fold(f64::MAX, |best, _| time(sent, wanted).map(|it| it.min(best)))
        };
        let round_trip = best(ROUND_TRIP_SAMPLES, &[], &mut [])?;
        let mut probe = vec![0; PROBE_BYTES];
        // The first transfer includes QUIC's slow start.
        let slower = best(2, &probe, &mut [])?.max(best(2, &[], &mut probe)?);
        Ok((round_trip / 2.0, PROBE_BYTES as f64 / (slower - round_trip).max(slower / 4.0)))
    }

    /// Writes `sent` or reads `wanted`, in concurrent pieces. Returns the size of the file.
    fn transfer(
        &self,
        path: Option<&Path>,
        offset: u64,
        sent: &[u8],
        wanted: &mut [u8],
    ) -> io::Result<u64> {
        let mut pieces = JoinSet::new();
        let mut size = 0;
        let mut starts = (0..sent.len().max(wanted.len()).max(1)).step_by(PIECE_BYTES);
        let piece = |start: usize, len: usize| start.min(len)..len.min(start + PIECE_BYTES);
        loop {
            for start in starts.by_ref().take(REQUESTS_IN_FLIGHT - pieces.len()) {
                let sent = &sent[piece(start, sent.len())];
                let wanted = piece(start, wanted.len());
                let path = path.map(Path::to_owned);
                let offset = offset + start as u64;
                let request = FileRequest { path, offset, sent: sent.len(), wanted: wanted.len() };
                let asked = ask(self.channel.clone(), request, sent.to_vec());
                pieces.spawn_on(async { asked.await.map(|it| (wanted, it)) }, &self.runtime);
            }
            let Some(done) = self.runtime.block_on(pieces.join_next()) else { return Ok(size) };
            let (range, (file_bytes, bytes)) = done??;
            wanted[range].copy_from_slice(&bytes);
            size = file_bytes;
        }
    }
}

async fn ask(channel: Channel, request: FileRequest, sent: Vec<u8>) -> io::Result<(u64, Vec<u8>)> {
    let mut stream = channel.open().await?;
    wire::send(&mut stream, &request).await?;
    stream.write_all(&sent).await?;
    let answer: Answer = wire::receive(&mut stream, MAX_BYTES).await?;
    let size = answer.map_err(|failure| {
        let (kind, reason) = match failure {
            FileFailure::NotFound => (io::ErrorKind::NotFound, Diagnostic::new("no such file")),
            FileFailure::TooShort => {
                (io::ErrorKind::UnexpectedEof, Diagnostic::new("the file is too short"))
            }
            FileFailure::Other(why) => {
                (io::ErrorKind::Other, why.map_text(|text| wire::printable(text, MAX_BYTES)).into())
            }
        };
        io::Error::new(kind, reason.at("on the pool's leader").blaming(Blame::Peer))
    })?;
    let mut bytes = vec![0; request.wanted];
    stream.read_exact(&mut bytes).await.map(|_| (size, bytes))
}

impl RemoteFiles for FileClient {
    fn size(&self, path: &Path) -> io::Result<u64> {
        self.transfer(Some(path), 0, &[], &mut [])
    }

    fn read(&self, path: &Path, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.transfer(Some(path), offset, &[], out).map(drop)
    }

    fn write(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.transfer(Some(path), offset, bytes, &mut []).map(drop)
    }
}

/// The concurrent pieces of one read or write.
const REQUESTS_IN_FLIGHT: usize = 4;
const PROBE_BYTES: usize = 2 << 20;
/// A link is measured only once, so a scheduling delay must not pass for its latency.
const ROUND_TRIP_SAMPLES: usize = 8;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_are_followed_only_above_a_served_path() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        for dir in ["home", "run"] {
            fs::create_dir(at(dir)).unwrap();
        }
        fs::write(at("home/key"), "secret").unwrap();
        symlink("../home/key", at("run/file")).unwrap();
        let unfinished = files::unfinished_path(&at("run"), "00000001");
        for link in [&at("run/dir"), &at("base"), &unfinished] {
            symlink(at("home"), link).unwrap();
        }
        let access =
            FileAccess { readable: vec![at("run"), at("base")], checkpoints: Some(at("run")) };
        for name in ["run/file", "run/dir/key", "run/dir/./key", "run//dir/", "base/key"] {
            let error = access.open(&at(name), false).expect_err(name);
            assert!(error.to_string().contains("symlink"), "{name}: {error}");
        }
        access.open(&unfinished.join("key"), true).unwrap_err();
        assert_eq!(access.check_links().unwrap_err().path, at("base"));

        let access = FileAccess { readable: vec![at("base/key")], checkpoints: None };
        access.check_links().unwrap();
        access.open(&at("base/key"), false).unwrap();
    }
}
