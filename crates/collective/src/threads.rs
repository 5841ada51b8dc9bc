//! Groups within one process: one rank, or one rank per thread.

use std::sync::Arc;

use super::{Communicator, new_group, thread_links};

/// A group of one rank.
pub fn single_rank() -> Arc<dyn Communicator> {
    thread_ranks(1).remove(0)
}

/// A group of `ranks` ranks in this process. Each rank must have its own thread. If a rank drops
/// its last handle, the others get [`Error::Lost`](super::Error::Lost).
///
/// # Panics
/// If `ranks` is 0 (a caller bug).
pub fn thread_ranks(ranks: usize) -> Vec<Arc<dyn Communicator>> {
    assert!(ranks > 0, "a group without ranks");
    let form = |link| move || new_group(link, vec![0; ranks]);
    std::thread::scope(|scope| {
        let forming: Vec<_> =
            thread_links(ranks).into_iter().map(|link| scope.spawn(form(link))).collect();
        let formed = forming.into_iter().map(|thread| match thread.join() {
            Ok(Ok(rank)) => rank,
            Ok(Err(error)) => panic!("cannot form a group of threads: {error}"),
            Err(panic) => std::panic::resume_unwind(panic),
        });
        formed.collect()
    })
}
