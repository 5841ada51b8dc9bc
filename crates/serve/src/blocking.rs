//! Runs the slow parts of requests, such as tokenizing, on the runtime's blocking threads.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::ApiError;

pub const BLOCKING_THREADS: usize = 2;

/// Holds work back until a thread is free. Tokio's own queue is unbounded, and would keep the work
/// of clients that have disconnected, and so no longer count against the limit on connections.
pub struct BlockingQueue(Arc<Semaphore>);

impl BlockingQueue {
    pub fn new(threads: usize) -> Self {
        Self(Arc::new(Semaphore::new(threads)))
    }

    /// Runs `work`, unless the future is dropped before its turn.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = self.0.clone().acquire_owned().await;
        let permit = permit.map_err(|error| ApiError::internal(&error))?;
        let task = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.map_err(|error| ApiError::internal(&error))?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn the_work_of_abandoned_requests_does_not_pile_up() {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let queue = BlockingQueue::new(1);
        let body = Arc::new(Mutex::new(()));
        let busy = body.lock().unwrap();
        for _ in 0..5 {
            let body = body.clone();
            let request = queue.run(move || Ok(body.lock().is_ok()));
            assert!(runtime.block_on(async { timeout(Duration::ZERO, request).await }).is_err());
        }
        assert_eq!(Arc::strong_count(&body), 2, "only the running request may keep its body");
        drop(busy);
        runtime.block_on(queue.run(|| Ok(()))).unwrap();
    }
}
