//! Runs several readers at once, and takes their results in order.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread;

use crate::DataError;

/// Takes a result. Its error ends the work.
pub(super) type Sink<'a, R> = &'a mut dyn FnMut(R) -> Result<(), DataError>;

/// Calls `read` for each task on a thread of its own, for as many at once as there are cores. This
/// thread calls `process` with each result, and then `accept` with those of the first task, of the
/// second, and so on. The first error in that order ends the work.
///
/// While the first task has no result, those of later ones are processed early. `process` is told
/// how many of the same task then wait already, which are fewer than `max_early`.
pub(super) fn read_in_order<T: Send, R: Send, P>(
    tasks: impl IntoIterator<Item = T>,
    max_early: usize,
    read: impl Fn(T, Sink<'_, R>) -> Result<(), DataError> + Sync,
    mut process: impl FnMut(R, usize) -> Result<P, DataError>,
    accept: Sink<'_, P>,
) -> Result<(), DataError> {
    let read = &read;
    let max_running = rayon::current_num_threads().min(MAX_RUNNING);
    thread::scope(|scope| {
        let mut tasks = tasks.into_iter().fuse();
        let mut running = VecDeque::new();
        loop {
            for task in tasks.by_ref().take(max_running - running.len()) {
                let (sender, results) = sync_channel(1);
                running.push_back(Running { results, early: Vec::new() });
                scope.spawn(move || {
                    let send = &mut |result| sender.send(Ok(result)).or(Err(DataError::Stopped));
                    if let Err(error) = read(task, send) {
                        // If the receiver is gone, there is an earlier error.
                        _ = sender.send(Err(error));
                    }
                });
            }
            let Some(Running { results, early }) = running.pop_front() else { return Ok(()) };
            early.into_iter().try_for_each(|processed| accept(processed?))?;
            loop {
                let result = match results.try_recv() {
                    Ok(result) => result,
                    Err(TryRecvError::Disconnected) => break,
                    Err(TryRecvError::Empty) => {
                        if running.iter_mut().any(|it| it.process_early(max_early, &mut process)) {
                            continue;
                        }
                        let Ok(result) = results.recv() else { break };
                        result
                    }
                };
                accept(process(result?, 0)?)?;
            }
        }
    })
}

struct Running<R, P> {
    results: Receiver<Result<R, DataError>>,
    /// Those that have been processed before their turn.
    early: Vec<Result<P, DataError>>,
}

impl<R, P> Running<R, P> {
    /// Returns whether there was a result to process.
    fn process_early(
        &mut self,
        max_early: usize,
        process: &mut impl FnMut(R, usize) -> Result<P, DataError>,
    ) -> bool {
        let waiting = self.early.len();
        if waiting < max_early
            && let Ok(result) = self.results.try_recv()
        {
            self.early.push(result.and_then(|result| process(result, waiting)));
        }
        self.early.len() > waiting
    }
}

/// More readers would only cost memory: a disk delivers less than these parse.
const MAX_RUNNING: usize = 32;
