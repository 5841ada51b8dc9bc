//! Collectives among the ranks of one host.
//!
//! The buffer is processed in cache-sized steps of one chunk per part. In each step of a
//! reduce-scatter, a rank copies its terms of the others' chunks into shared memory, and sums its
//! own chunk of the previous step in tree order. Buffers are double-buffered, so one barrier per
//! step suffices.

mod barrier;
mod region;
mod system;

use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use barrier::HostBarrier;
pub(super) use region::Address;
use region::{Layout, Region};

use super::call::Call;
use super::group_link::World;
use super::{Error, sum};

/// The ranks of one host, with the memory that they share.
#[derive(Debug)]
pub(super) struct SharedMemoryGroup {
    rank: usize,
    size: usize,
    region: Region,
    barrier: HostBarrier,
    clock: Mutex<Clock>,
}

/// Counters that decide which buffers are used. Equal on every rank.
#[derive(Debug, Default)]
struct Clock {
    /// Number of barriers so far.
    step: u64,
    /// Number of calls so far.
    call: u64,
    /// Why no further call is possible.
    failed: Option<Error>,
}

/// `blocks[b][r]` is the byte range that rank r owns in block b of the buffer.
pub(super) type Blocks = [Vec<Range<usize>>];

impl SharedMemoryGroup {
    /// Creates the shared memory, as the first rank of `ranks`. These are the ranks' numbers in the
    /// link. The file must stay open until all have joined.
    pub fn create(world: Arc<World>, ranks: Vec<usize>) -> std::io::Result<(Self, Address, File)> {
        let (region, address, file) = Region::create(Layout::new(ranks.len(), STEP))?;
        Ok((Self::new(world, ranks, 0, region), address, file))
    }

    /// Joins the memory that the first rank has created, as number `rank`.
    pub fn join(
        world: Arc<World>,
        ranks: Vec<usize>,
        rank: usize,
        address: Address,
    ) -> std::io::Result<Self> {
        let region = Region::open(address, Layout::new(ranks.len(), STEP))?;
        Ok(Self::new(world, ranks, rank, region))
    }

    fn new(world: Arc<World>, ranks: Vec<usize>, rank: usize, region: Region) -> Self {
        let size = ranks.len();
        let barrier = HostBarrier::new(world, ranks, rank, &region);
        Self { rank, size, region, barrier, clock: Mutex::default() }
    }

    /// The f32 that this rank owns become their sums over all ranks. The rest is undefined.
    pub fn reduce_scatter(
        &self,
        call: &Call,
        data: &mut [u8],
        blocks: &Blocks,
    ) -> Result<(), Error> {
        let mut active = self.begin_call(call, 0)?;
        let steps = self.steps(blocks);
        for i in 0..=steps.len() {
            if let Some(step) = steps.get(i) {
                active.put_terms(data, step);
            }
            if i > 0 {
                active.sum(data, &steps[i - 1]);
            }
            if i < steps.len() {
                active.wait()?;
            }
        }
        Ok(())
    }

    /// Copies the bytes that each rank owns to all ranks. `depth`: as in `GroupLink`.
    pub fn all_gather(
        &self,
        call: &Call,
        depth: u32,
        data: &mut [u8],
        blocks: &Blocks,
    ) -> Result<(), Error> {
        let mut active = self.begin_call(call, depth)?;
        let steps = self.steps(blocks);
        for i in 0..=steps.len() {
            if let Some(step) = steps.get(i) {
                active.put(0, &data[step.of(self.rank)]);
            }
            if i > 0 {
                for rank in (0..self.size).filter(|r| *r != self.rank) {
                    active.take(rank, &mut data[steps[i - 1].of(rank)]);
                }
            }
            if i < steps.len() {
                active.wait()?;
            }
        }
        Ok(())
    }

    /// Copies `data` of rank `root` to all ranks.
    pub fn broadcast(
        &self,
        call: &Call,
        depth: u32,
        root: usize,
        data: &mut [u8],
    ) -> Result<(), Error> {
        let mut active = self.begin_call(call, depth)?;
        let room = self.size * self.region.layout().chunk;
        let steps = data.len().div_ceil(room).max(1);
        let len = data.len();
        let at = |i: usize| i * room;
        let step = |i| at(i).min(len)..at(i + 1).min(len);
        for i in 0..=steps {
            if self.rank == root {
                active.put(0, &data[step(i)]);
            } else if i > 0 {
                active.take(root, &mut data[step(i - 1)]);
            }
            if i < steps {
                active.wait()?;
            }
        }
        Ok(())
    }

    /// Returns when all ranks have called it.
    pub fn barrier(&self, call: &Call, depth: u32) -> Result<(), Error> {
        self.begin_call(call, depth)?.wait()
    }

    /// Reports to the others that this rank failed.
    pub fn report_failure(&self, call: &Call, error: &Error) {
        self.barrier.report_failure(&self.region, call, error);
    }

    fn begin_call<'a>(&'a self, call: &'a Call, depth: u32) -> Result<ActiveCall<'a>, Error> {
        // After a panic, other ranks may read incomplete buffers, so no further call is possible.
        let gone = |_| Error::Lost { rank: self.barrier.number() };
        let mut clock = self.clock.lock().map_err(gone)?;
        if let Some(error) = &clock.failed {
            return Err(error.clone());
        }
        clock.call += 1;
        self.barrier.announce(&self.region, call, clock.call, 1);
        Ok(ActiveCall { host: self, call, depth, first: true, clock })
    }

    /// The steps for a buffer in `blocks`. At least one, so that the ranks always meet at a
    /// barrier.
    fn steps(&self, blocks: &Blocks) -> Vec<Step> {
        let chunk = self.region.layout().chunk;
        let mut steps = Vec::new();
        for ranges in blocks {
            let longest = ranges.iter().map(Range::len).max().unwrap_or(0);
            for at in (0..longest).step_by(chunk) {
                let clip =
                    |r: &Range<usize>| (r.start + at).min(r.end)..(r.start + at + chunk).min(r.end);
                steps.push(Step(ranges.iter().map(clip).collect()));
            }
        }
        if steps.is_empty() {
            steps.push(Step(vec![0..0; self.size]));
        }
        steps
    }
}

impl Drop for SharedMemoryGroup {
    fn drop(&mut self) {
        self.barrier.leave(&self.region);
    }
}

/// For each rank, the byte range of its part in one step: at most one chunk.
struct Step(Vec<Range<usize>>);

impl Step {
    fn of(&self, rank: usize) -> Range<usize> {
        self.0[rank].clone()
    }
}

/// A collective in progress.
struct ActiveCall<'a> {
    host: &'a SharedMemoryGroup,
    call: &'a Call,
    depth: u32,
    first: bool,
    clock: MutexGuard<'a, Clock>,
}

// Why the buffers may be read and written, for all `unsafe` blocks below. A rank writes only its
// own buffer, `terms(self, step)`, and reads others' `terms(_, step - 1)`. Between two steps all
// ranks meet at a barrier, and no rank writes before the barrier that follows the last read: what
// is written in step s under one parity is read until the end of step s + 1, and written again in
// s + 2 or later. All ranks take the same steps, because the first barrier of a call has compared
// the calls. A rank that leaves a call early, by an error or a panic, makes no further call, so its
// buffers stay as they are.
impl ActiveCall<'_> {
    /// Copies this rank's terms for the others' sums into shared memory.
    fn put_terms(&self, data: &[u8], step: &Step) {
        let SharedMemoryGroup { rank: me, size, .. } = *self.host;
        for rank in (0..size).filter(|rank| *rank != me) {
            self.put(rank, &data[step.of(rank)]);
        }
    }

    /// Copies `bytes` to this rank's terms, from chunk `chunk` on. They may fill several chunks.
    fn put(&self, chunk: usize, bytes: &[u8]) {
        let region = &self.host.region;
        let size = self.host.size;
        let len = region.layout().chunk;
        assert!(chunk * len + bytes.len() <= size * len, "the buffer is too small");
        let terms = region.terms(self.host.rank, self.clock.step);
        // SAFETY: within the buffer by the assertion above; nobody reads it now (see the comment at
        // the top).
        unsafe { terms.add(chunk * len).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Copies the start of the terms of rank `rank`, written in the previous step, to `bytes`.
    fn take(&self, rank: usize, bytes: &mut [u8]) {
        let region = &self.host.region;
        let size = self.host.size;
        let len = region.layout().chunk;
        assert!(bytes.len() <= size * len, "the buffer is too small");
        let terms = region.terms(rank, self.clock.step.wrapping_sub(1));
        // SAFETY: within the buffer by the assertion above; nobody writes it now (see the comment
        // at the top).
        unsafe { terms.copy_to_nonoverlapping(bytes.as_mut_ptr(), bytes.len()) };
    }

    /// Sums this rank's chunk of the previous step in place.
    fn sum(&self, data: &mut [u8], step: &Step) {
        let SharedMemoryGroup { rank: me, size, ref region, .. } = *self.host;
        let chunk = region.layout().chunk;
        let own: &mut [f32] = bytemuck::cast_slice_mut(&mut data[step.of(me)]);
        assert!(own.len() * 4 <= chunk, "the buffer is too small");
        let before = self.clock.step.wrapping_sub(1);
        let term = |rank: usize, start: usize, len: usize| -> &[f32] {
            let terms = region.terms(rank, before);
            // SAFETY: chunk `me` of the terms is in the buffer and aligned (chunks are multiples of
            // 64 bytes, the region starts a page); `start + len` is at most the chunk's length;
            // nobody writes it now (see the comment at the top).
            unsafe {
                std::slice::from_raw_parts(terms.add(me * chunk).cast::<f32>().add(start), len)
            }
        };
        let mut block = [0.0; BLOCK];
        for start in (0..own.len()).step_by(BLOCK) {
            let end = own.len().min(start + BLOCK);
            let own = &mut own[start..end];
            let block = &mut block[..end - start];
            let of = |rank| if rank == me { &*own } else { term(rank, start, end - start) };
            if size <= FEW {
                let terms: [&[f32]; FEW] = std::array::from_fn(|r| of(r.min(size - 1)));
                sum::tree(block, &terms[..size]);
            } else {
                sum::tree(block, &(0..size).map(of).collect::<Vec<_>>());
            }
            own.copy_from_slice(block);
        }
    }

    /// Waits at the barrier. The first time in a call, the ranks also compare their calls.
    fn wait(&mut self) -> Result<(), Error> {
        let SharedMemoryGroup { ref barrier, ref region, .. } = *self.host;
        let mut met = barrier.wait(region, self.call, self.depth);
        if std::mem::take(&mut self.first) {
            met = met.and_then(|()| barrier.compare(region, self.call, self.clock.call));
        }
        self.clock.step += 1;
        self.clock.failed = met.clone().err();
        met
    }
}

/// Bytes that a rank moves between two barriers. Seven times as much, for each of a few ranks, fits
/// the last-level cache. The best value depends on the machine, but only a little.
const STEP: usize = 512 << 10;

/// Number of f32 summed at once: 8 KiB, which fits the L1 cache.
const BLOCK: usize = 2048;

/// Up to this many ranks, the list of terms stays on the stack.
const FEW: usize = 8;

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::call::Operation;
    use crate::thread_links;

    #[test]
    fn sum_with_a_missing_rank_is_rejected() {
        let link = thread_links(2).remove(0);
        let world = Arc::new(World::new(link, vec![0; 2]));
        let (first, address, _held) = SharedMemoryGroup::create(world.clone(), vec![0, 1]).unwrap();
        let second = SharedMemoryGroup::join(world, vec![0, 1], 1, address).unwrap();
        let call = Call::new(Operation::ReduceScatter, 0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut active = second.begin_call(&call, 0).unwrap();
                let counts = &second.region.slot(1).contributors;
                for count in counts {
                    count.store(0, Ordering::Relaxed);
                }
                assert!(matches!(active.wait(), Err(Error::Contributors { want: 2, got: 1 })));
            });
            let refused = first.reduce_scatter(&call, &mut [], &[vec![0..0; 2]]);
            assert!(matches!(refused, Err(Error::Contributors { want: 2, got: 1 })), "{refused:?}");
        });
        assert!(first.barrier(&call, 0).is_err(), "a call succeeds after a failure");
    }
}
