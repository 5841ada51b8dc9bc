//! Reports slow preparations, such as a download, from deep inside the library.
//!
//! They are `tracing` events with the target [`TARGET`], so that no observer has to be passed
//! through every function that may open a model or a dataset. The program draws them as a bar.

/// The target of the events. Each has a `message`. Those of a [`ByteProgress`] also have `done`
/// and `total`, in bytes, and the last one has `finished`.
pub const TARGET: &str = "neuroshard::progress";

/// Tells the user what is happening, in one line.
pub fn note(text: impl std::fmt::Display) {
    tracing::info!(target: TARGET, "{text}");
}

/// A task that works through a known number of bytes. It ends when it is dropped.
pub struct ByteProgress {
    what: String,
    total_bytes: u64,
}

impl ByteProgress {
    /// Announces a task, such as "downloading model.safetensors".
    pub fn start(what: impl Into<String>, total_bytes: u64) -> Self {
        let progress = Self { what: what.into(), total_bytes };
        progress.set(0);
        progress
    }

    /// Reports how many bytes are done in all.
    pub fn set(&self, done_bytes: u64) {
        let total = self.total_bytes;
        tracing::info!(target: TARGET, done = done_bytes, total, "{}", self.what);
    }
}

impl Drop for ByteProgress {
    fn drop(&mut self) {
        tracing::info!(target: TARGET, finished = true, "{}", self.what);
    }
}
