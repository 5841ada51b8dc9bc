//! Asynchronous checkpointing: training pauses only while its state is copied to host memory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_collective::{Communicator, run_on_rank_zero};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, HostBuffer, Mem, MemMut, Shape, View, ViewMut};
use rayon::prelude::*;

use super::layout::CheckpointLayout;
use super::slice::view_of;
use super::stream::stream_slices;
use super::write::{SliceSource, write_from};
use super::{Contents, Error, Retention, TensorGroup, TensorSlice};

/// Writes checkpoints on a background thread, from a copy of this rank's slices and over its own
/// communicator. At most one is in flight. All ranks call the same methods in the same order.
#[derive(Debug)]
pub struct BackgroundWriter {
    checkpoints: PathBuf,
    retention: Retention,
    comm: Arc<dyn Communicator>,
    threads: Arc<rayon::ThreadPool>,
    /// The staging buffer, while no write is in flight.
    room: HostBuffer,
    running: Option<JoinHandle<(HostBuffer, Result<WrittenCheckpoint, Error>)>>,
}

/// A completed checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenCheckpoint {
    /// Optimizer steps done.
    pub step: u64,
    pub path: PathBuf,
    pub hash: Hash,
}

impl BackgroundWriter {
    /// A writer into `checkpoints` that deletes old ones by `retention`. `comm` spans all ranks
    /// and must be split off for the writer's exclusive use.
    pub fn new(
        checkpoints: &Path,
        retention: Retention,
        comm: Arc<dyn Communicator>,
    ) -> Result<Self, Error> {
        let threads = rayon::ThreadPoolBuilder::new()
            .num_threads(WRITING_THREADS)
            .thread_name(|_| "checkpoint".into())
            .build()
            .map_err(|e| Error::io("start threads for", checkpoints)(std::io::Error::other(e)))?;
        Ok(Self {
            checkpoints: checkpoints.to_owned(),
            retention,
            comm,
            threads: Arc::new(threads),
            room: HostBuffer::zeroed(0),
            running: None,
        })
    }

    /// Sets [`Retention::best`] for the writes that start from now on.
    pub fn keep_best(&mut self, step: Option<u64>) {
        self.retention.best = step;
    }

    /// Preallocates the staging buffer for `slices`, so that the first save stalls training no
    /// longer than later ones. Returns its size in bytes.
    pub fn reserve(&mut self, slices: &[TensorSlice<'_>]) -> usize {
        let size_bytes = slices.iter().map(|s| s.view.shape().len() * 4).sum();
        if self.running.is_none() && self.room.bytes().len() < size_bytes {
            self.room = HostBuffer::zeroed(size_bytes);
            // Fault the pages in now.
            self.room.bytes_mut().par_chunks_mut(COPY_BYTES).for_each(|part| part.fill(0));
        }
        size_bytes
    }

    /// Copies `contents` from the memory of `kernels` and starts writing them. First waits for the
    /// checkpoint in flight and returns its outcome; if that failed, nothing is started. The write
    /// fails unless the copy still has `checksum` at its end.
    pub fn start(
        &mut self,
        kernels: &dyn Kernels,
        contents: Contents<'_>,
        checksum: Option<u64>,
    ) -> Result<Option<WrittenCheckpoint>, Error> {
        let before = self.wait()?;
        self.reserve(&contents.slices);
        let copied = CopiedContents::new(kernels, contents, &mut self.room);
        let checkpoints = self.checkpoints.clone();
        let retention = self.retention;
        let comm = self.comm.clone();
        let threads = self.threads.clone();
        let room = std::mem::replace(&mut self.room, HostBuffer::zeroed(0));
        let job = move || {
            let written = threads
                .install(|| copied.write(&room, &checkpoints, retention, checksum, comm.as_ref()));
            (room, written)
        };
        let thread = Builder::new().name("checkpoint".into()).spawn(job);
        self.running = Some(thread.map_err(Error::io("start a thread for", &self.checkpoints))?);
        Ok(before)
    }

    /// Writes `contents` on the calling thread and without a copy, for ranks that have no memory
    /// for one. No checkpoint may be in flight. `checksum` is as in [`Self::start`].
    pub fn write_synchronously(
        &self,
        kernels: &dyn Kernels,
        contents: &Contents<'_>,
        checksum: Option<u64>,
    ) -> Result<WrittenCheckpoint, Error> {
        let source: SliceSource<'_> =
            Box::new(|sink| stream_slices(kernels, &contents.slices, sink));
        write_and_prune(source, &self.checkpoints, contents, self.retention, checksum, &*self.comm)
    }

    /// Whether no write is in flight on this rank. Ranks finish at different times, so they must
    /// agree before any takes the outcome, as [`Self::poll`] does.
    pub fn is_idle(&self) -> bool {
        self.running.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// The outcome of the checkpoint in flight, once it has finished on all ranks. Collective over
    /// `comm`, which is the training communicator, not the writer's.
    pub fn poll(&mut self, comm: &dyn Communicator) -> Result<Option<WrittenCheckpoint>, Error> {
        if self.running.is_none() {
            return Ok(None);
        }
        let mut all = vec![0; comm.size()];
        comm.all_gather(&[u8::from(self.is_idle())], &mut all)?;
        if all.contains(&0) { Ok(None) } else { self.wait() }
    }

    /// Waits for the checkpoint in flight, if any. The result is the same on all ranks.
    pub fn wait(&mut self) -> Result<Option<WrittenCheckpoint>, Error> {
        let Some(running) = self.running.take() else { return Ok(None) };
        match running.join() {
            Ok((room, written)) => {
                self.room = room;
                written.map(Some)
            }
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for BackgroundWriter {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            // Callers that need the outcome use `wait`.
            let _ = running.join();
        }
    }
}

/// Contents whose slices lie back to back in the staging buffer.
struct CopiedContents {
    /// All but the slices.
    contents: Contents<'static>,
    /// Each slice's tensor, first element and length.
    slices: Vec<(TensorGroup, String, Shape, usize, usize)>,
    /// The result of the copy. A failure is reported through the write, so all ranks see it.
    outcome: Result<(), Error>,
}

impl CopiedContents {
    /// Copies the slices into `room`, which must be large enough. Host slices are copied in
    /// parallel.
    fn new(kernels: &dyn Kernels, contents: Contents<'_>, room: &mut HostBuffer) -> Self {
        let outcome = copy(kernels, &contents.slices, room);
        let slice = |s: TensorSlice<'_>| (s.group, s.name, s.shape, s.first, s.view.shape().len());
        let slices = contents.slices.into_iter().map(slice).collect();
        Self { contents: Contents { slices: Vec::new(), ..contents }, slices, outcome }
    }

    /// Writes the checkpoint, and removes old ones.
    fn write(
        self,
        room: &HostBuffer,
        checkpoints: &Path,
        retention: Retention,
        checksum: Option<u64>,
        comm: &dyn Communicator,
    ) -> Result<WrittenCheckpoint, Error> {
        let mut contents: Contents<'_> = self.contents;
        let mut rest = room.bytes();
        for (group, name, shape, first, len) in self.slices {
            let (bytes, next) = rest.split_at(len * 4);
            let view = View::new(Mem::Host(bytes), DType::F32, Shape::new(&[len]));
            contents.slices.push(TensorSlice { group, name, shape, first, view });
            rest = next;
        }
        let source: SliceSource<'_> =
            Box::new(|sink| self.outcome.and_then(|()| sink(&contents.slices)));
        write_and_prune(source, checkpoints, &contents, retention, checksum, comm)
    }
}

fn write_and_prune(
    source: SliceSource<'_>,
    checkpoints: &Path,
    contents: &Contents<'_>,
    retention: Retention,
    checksum: Option<u64>,
    comm: &dyn Communicator,
) -> Result<WrittenCheckpoint, Error> {
    let layout = CheckpointLayout::new(&contents.table)?;
    // The caller repeats a failed checkpoint as a whole, with a newer state.
    let (path, hash) = files::without_retries(|| {
        if comm.rank() == 0 {
            // What a failed one has left. If this fails, so will the write.
            _ = super::remove_unfinished(checkpoints);
        }
        write_from(source, checkpoints, contents, checksum, &layout, comm)
    })?;
    run_on_rank_zero(comm, || {
        files::optional(checkpoints, || retention.prune(checkpoints));
        Ok::<_, Error>(())
    })?;
    Ok(WrittenCheckpoint { step: contents.progress.step, path, hash })
}

/// Copies slices into `room`, back to back.
fn copy(
    kernels: &dyn Kernels,
    slices: &[TensorSlice<'_>],
    room: &mut HostBuffer,
) -> Result<(), Error> {
    let mut rest = room.bytes_mut();
    let mut parts = Vec::new();
    for slice in slices {
        let view = view_of(slice)?;
        let (to, next) = rest.split_at_mut(view.size_bytes());
        rest = next;
        match view.host_bytes() {
            Some(from) => parts.extend(to.chunks_mut(COPY_BYTES).zip(from.chunks(COPY_BYTES))),
            None => {
                let to = ViewMut::new(MemMut::Host(to), view.dtype(), view.shape());
                elementwise::copy(kernels, to, view)?;
            }
        }
    }
    parts.into_par_iter().for_each(|(to, from)| to.copy_from_slice(from));
    Ok(())
}

/// One thread hashes while the other waits for I/O. More would take cores from training.
const WRITING_THREADS: usize = 2;

/// Bytes per copy task: large enough for `memcpy` to use non-temporal stores.
const COPY_BYTES: usize = 32 << 20;
