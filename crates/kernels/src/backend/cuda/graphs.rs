//! Collects the work for a device in batches, and runs repeated batches as CUDA graphs.
//!
//! Launches, copies and clears are recorded, and run when the host waits for a result (a read, a
//! write, `synchronize`). A batch that occurs a second time is captured as a graph, which needs
//! only one driver call. Training steps repeat the same work, so they run as graphs from the third
//! step on. This is invisible to callers.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::device::{
    CudaDevice, CudaError, DeviceAddress, Event, GraphId, Launch, Memory, Stream, Work,
};

/// A device that runs work in batches.
#[derive(Debug)]
pub struct GraphDevice {
    device: Arc<dyn CudaDevice>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Recorded work that has not started.
    pending: Vec<Work>,
    /// Earlier batches, by their hash.
    known: HashMap<u64, Batch>,
    /// The size of each allocation, in bytes.
    allocations: HashMap<DeviceAddress, usize>,
    /// Number of batches so far. [`Batch::last_used`] refers to it.
    clock: u64,
    /// The error of work that ran in a call that cannot return one. The next flush does.
    deferred_error: Option<CudaError>,
}

/// A batch that has run before.
#[derive(Debug)]
struct Batch {
    work: Vec<Work>,
    /// `None` until the batch occurs a second time.
    graph: Option<GraphId>,
    last_used: u64,
}

impl GraphDevice {
    pub fn new(device: Arc<dyn CudaDevice>) -> Self {
        Self { device, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The list is valid even if the mutex is poisoned.
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn add(&self, work: Work) -> Result<(), CudaError> {
        let mut state = self.state();
        state.pending.push(work);
        if state.pending.len() >= MAX_BATCH_LEN { self.submit(&mut state) } else { Ok(()) }
    }

    /// Runs the pending work.
    fn submit(&self, state: &mut State) -> Result<(), CudaError> {
        let work = std::mem::take(&mut state.pending);
        state.deferred_error.take().map_or(Ok(()), Err)?;
        if work.len() < MIN_BATCH_LEN {
            return self.device.run(&work);
        }
        state.clock += 1;
        let clock = state.clock;
        let mut hasher = DefaultHasher::new();
        work.hash(&mut hasher);
        let key = hasher.finish();
        match state.known.get_mut(&key) {
            Some(batch) if batch.work == work => {
                batch.last_used = clock;
                if batch.graph.is_none() {
                    batch.graph = self.device.capture_graph(&work)?;
                }
                match batch.graph {
                    Some(graph) => self.device.launch_graph(graph),
                    None => self.device.run(&work),
                }
            }
            _ => {
                self.device.run(&work)?;
                if state.known.len() >= MAX_KNOWN_BATCHES {
                    self.forget_oldest(state);
                }
                let replaced =
                    state.known.insert(key, Batch { work, graph: None, last_used: clock });
                self.forget(replaced);
                Ok(())
            }
        }
    }

    fn forget_oldest(&self, state: &mut State) {
        let oldest =
            state.known.iter().min_by_key(|(_, batch)| batch.last_used).map(|(key, _)| *key);
        self.forget(oldest.and_then(|key| state.known.remove(&key)));
    }

    fn forget(&self, batch: Option<Batch>) {
        if let Some(graph) = batch.and_then(|batch| batch.graph) {
            self.device.destroy_graph(graph);
        }
    }
}

impl CudaDevice for GraphDevice {
    fn describe(&self) -> String {
        self.device.describe()
    }

    fn compute_capability(&self) -> (u32, u32) {
        self.device.compute_capability()
    }

    fn has_warp_groups(&self) -> bool {
        self.device.has_warp_groups()
    }

    fn multiprocessors(&self) -> usize {
        self.device.multiprocessors()
    }

    fn memory(&self) -> Result<Memory, CudaError> {
        self.device.memory()
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        // Memory is filled with zeros, so the allocation must come after all earlier work.
        self.submit(&mut self.state())?;
        let address = self.device.alloc(bytes)?;
        self.state().allocations.insert(address, bytes);
        Ok(address)
    }

    fn free(&self, address: DeviceAddress) {
        let mut state = self.state();
        // Pending work may still use it.
        state.deferred_error = self.submit(&mut state).err();
        // A graph's copies are bound to their allocations, so it cannot serve a later allocation at
        // the same address. The arguments of its kernels are only numbers.
        let freed = address..address.plus(state.allocations.remove(&address).unwrap_or(0));
        let is_bound = |work: &Work| match work {
            Work::Copy { to, from, .. } => freed.contains(to) || freed.contains(from),
            Work::Clear { to, .. } => freed.contains(to),
            Work::Launch { .. } => false,
        };
        for (_, batch) in state.known.extract_if(|_, batch| batch.work.iter().any(is_bound)) {
            self.forget(Some(batch));
        }
        self.device.free(address);
    }

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.submit(&mut self.state())?;
        self.device.write(to, from)
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.submit(&mut self.state())?;
        self.device.read(to, from)
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.add(Work::Copy { to, from, bytes })
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.add(Work::Clear { to, bytes })
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        let Launch { kernel, grid, block, shared_bytes, args } = *launch;
        self.add(Work::Launch { kernel, grid, block, shared_bytes, args: args.into() })
    }

    fn max_shared_bytes(&self, kernel: &'static str) -> Result<usize, CudaError> {
        self.device.max_shared_bytes(kernel)
    }

    fn flush(&self) -> Result<(), CudaError> {
        self.submit(&mut self.state())?;
        self.device.flush()
    }

    fn synchronize(&self) -> Result<(), CudaError> {
        self.submit(&mut self.state())?;
        self.device.synchronize()
    }

    /// The second stream has no batches, because its work depends on other ranks.
    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        self.device.new_stream()
    }

    fn record_event(&self) -> Result<Event, CudaError> {
        // Another stream may wait for the event, even if this one gets no more work.
        self.submit(&mut self.state())?;
        self.device.record_event()
    }

    fn wait_event(&self, event: &Event) -> Result<(), CudaError> {
        self.submit(&mut self.state())?;
        self.device.wait_event(event)
    }

    fn query_event(&self, event: &Event) -> Result<bool, CudaError> {
        self.device.query_event(event)
    }

    fn time(&self, work: &mut dyn FnMut()) -> Result<Duration, CudaError> {
        self.submit(&mut self.state())?;
        let mut flushed = Ok(());
        let took = self.device.time(&mut || {
            work();
            flushed = self.submit(&mut self.state());
        });
        flushed.and(took)
    }

    fn stream(&self) -> Option<Stream> {
        self.device.stream()
    }

    fn bind_thread(&self) -> Result<(), CudaError> {
        self.device.bind_thread()
    }
}

impl Drop for GraphDevice {
    fn drop(&mut self) {
        let mut state = self.state();
        let _ = self.submit(&mut state);
        let graphs: Vec<_> = state.known.drain().filter_map(|(_, batch)| batch.graph).collect();
        drop(state);
        for graph in graphs {
            self.device.destroy_graph(graph);
        }
    }
}

impl Hash for Work {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        match self {
            Self::Launch { kernel, grid, block, shared_bytes, args } => {
                (kernel, grid, block, shared_bytes).hash(hasher);
                for arg in args {
                    arg.word().hash(hasher);
                }
            }
            Self::Copy { to, from, bytes } => (to, from, bytes).hash(hasher),
            Self::Clear { to, bytes } => (to, bytes).hash(hasher),
        }
    }
}

/// Shorter batches run call by call, because a graph would not be faster.
const MIN_BATCH_LEN: usize = 8;
/// Flush threshold, so that the device does not idle while a long batch is recorded.
const MAX_BATCH_LEN: usize = 512;
/// Maximum number of stored batches.
const MAX_KNOWN_BATCHES: usize = 256;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::device::Arg;
    use super::*;

    #[derive(Debug, Default)]
    struct CallLog {
        lines: Mutex<Vec<String>>,
        graphs: Mutex<HashMap<u64, Vec<Work>>>,
        next: AtomicU64,
    }

    impl CallLog {
        fn note(&self, line: String) -> Result<(), CudaError> {
            self.lines.lock().unwrap().push(line);
            Ok(())
        }
    }

    impl CudaDevice for CallLog {
        fn describe(&self) -> String {
            "diary".into()
        }
        fn compute_capability(&self) -> (u32, u32) {
            (9, 0)
        }
        fn memory(&self) -> Result<Memory, CudaError> {
            Ok(Memory { free_bytes: 1, total_bytes: 1 })
        }
        fn alloc(&self, _: usize) -> Result<DeviceAddress, CudaError> {
            Ok(DeviceAddress(256))
        }
        fn free(&self, _: DeviceAddress) {}
        fn write(&self, _: DeviceAddress, _: &[u8]) -> Result<(), CudaError> {
            self.note("write".into())
        }
        fn read(&self, _: &mut [u8], _: DeviceAddress) -> Result<(), CudaError> {
            self.note("read".into())
        }
        fn copy(&self, to: DeviceAddress, _: DeviceAddress, _: usize) -> Result<(), CudaError> {
            self.note(format!("copy to {}", to.0))
        }
        fn clear(&self, to: DeviceAddress, _: usize) -> Result<(), CudaError> {
            self.note(format!("clear {}", to.0))
        }
        fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
            if launch.kernel == "refused" {
                return Err(CudaError::Launch { kernel: launch.kernel, cause: String::new() });
            }
            self.note(format!("{} {}", launch.kernel, launch.args[0].word()))
        }
        fn synchronize(&self) -> Result<(), CudaError> {
            Ok(())
        }
        fn capture_graph(&self, work: &[Work]) -> Result<Option<GraphId>, CudaError> {
            let id = self.next.fetch_add(1, Ordering::Relaxed);
            self.graphs.lock().unwrap().insert(id, work.to_vec());
            Ok(Some(GraphId(id)))
        }
        fn launch_graph(&self, graph: GraphId) -> Result<(), CudaError> {
            let work = self.graphs.lock().unwrap()[&graph.0].clone();
            self.note("graph".into())?;
            self.run(&work)
        }
        fn destroy_graph(&self, graph: GraphId) {
            self.graphs.lock().unwrap().remove(&graph.0);
        }
    }

    /// Ten launches with `first` and the next numbers, a clear, a copy, and then a read.
    fn step(device: &dyn CudaDevice, first: u32) {
        for i in first..first + 10 {
            let grid = [1; 3];
            let block = [32, 1, 1];
            let args = [Arg::U32(i)];
            let launch = Launch { kernel: "k", grid, block, shared_bytes: 0, args: &args };
            device.launch(&launch).unwrap();
        }
        device.clear(DeviceAddress(8), 8).unwrap();
        device.copy(DeviceAddress(16), DeviceAddress(8), 8).unwrap();
        device.read(&mut [0; 8], DeviceAddress(16)).unwrap();
    }

    #[test]
    fn repeated_batches_replay_as_graphs() {
        let plain = CallLog::default();
        let behind = Arc::new(CallLog::default());
        let graphs = GraphDevice::new(behind.clone());
        // The second kind of step comes twice, the third once.
        for first in [0, 0, 100, 0, 100, 0, 200] {
            step(&plain, first);
            step(&graphs, first);
        }
        let lines = behind.lines.lock().unwrap().clone();
        let replayed = lines.iter().filter(|line| *line == "graph").count();
        assert_eq!(replayed, 4, "three of the first kind, one of the second: {lines:?}");
        let without: Vec<_> = lines.into_iter().filter(|line| line != "graph").collect();
        assert_eq!(without, *plain.lines.lock().unwrap());
        assert_eq!(behind.graphs.lock().unwrap().len(), 2);
        drop(graphs);
        assert!(behind.graphs.lock().unwrap().is_empty(), "all graphs are freed");
    }

    #[test]
    fn frees_and_events_flush_pending_work_first() {
        let behind = Arc::new(CallLog::default());
        let graphs = GraphDevice::new(behind.clone());
        graphs.clear(DeviceAddress(8), 8).unwrap();
        assert!(behind.lines.lock().unwrap().is_empty(), "nothing runs before the host waits");
        graphs.free(DeviceAddress(8));
        assert_eq!(*behind.lines.lock().unwrap(), ["clear 8"]);
        // Another stream waits for the work before the event.
        graphs.clear(DeviceAddress(16), 8).unwrap();
        graphs.record_event().unwrap();
        assert_eq!(*behind.lines.lock().unwrap(), ["clear 8", "clear 16"]);
    }

    #[test]
    fn failed_launch_is_reported_after_a_free() {
        let graphs = GraphDevice::new(Arc::new(CallLog::default()));
        let grid = [1; 3];
        let block = [32, 1, 1];
        graphs
            .launch(&Launch { kernel: "refused", grid, block, shared_bytes: 0, args: &[] })
            .unwrap();
        graphs.free(DeviceAddress(8));
        graphs.free(DeviceAddress(16));
        assert!(matches!(graphs.synchronize(), Err(CudaError::Launch { kernel: "refused", .. })));
    }

    #[test]
    fn batches_that_do_not_repeat_are_evicted() {
        let behind = Arc::new(CallLog::default());
        let graphs = GraphDevice::new(behind.clone());
        for first in 0..2 * MAX_KNOWN_BATCHES as u32 {
            step(&graphs, 1000 * first);
            step(&graphs, 1000 * first);
        }
        assert!(graphs.state().known.len() <= MAX_KNOWN_BATCHES);
        assert!(behind.graphs.lock().unwrap().len() <= MAX_KNOWN_BATCHES);
    }
}
