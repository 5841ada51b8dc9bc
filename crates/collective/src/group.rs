//! A process group over a [`Link`]. Ranks on the same host use shared memory.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use neuroshard_base::files::Storage;

use super::call::{Call, Operation};
use super::contexts::{Context, TAGS_PER_GROUP};
use super::group_link::World;
use super::transport::GroupTransport;
use super::{Communicator, Error, Link, Partition, Request};

/// Creates one group of all ranks of `link`. Collective. `hosts[r]` is the host of rank r: equal
/// numbers mean the same host. Errors name ranks by their numbers in `link`, also in split groups.
pub fn new_group(link: Arc<dyn Link>, hosts: Vec<u64>) -> Result<Arc<dyn Communicator>, Error> {
    let size = link.size();
    if hosts.len() != size {
        let what = format!("{} host names for {size} ranks", hosts.len());
        return Err(Error::Group { what });
    }
    let rank = link.rank();
    let world = Arc::new(World::new(link, hosts));
    let context = world.contexts.take(0);
    Ok(Arc::new(Group::new(world, (0..size).collect(), rank, context)?))
}

/// A group: some or all ranks of a job.
#[derive(Debug)]
struct Group {
    world: Arc<World>,
    /// The members' ranks in the link.
    members: Vec<usize>,
    /// This rank's index in `members`.
    rank: usize,
    context: Context,
    transport: GroupTransport,
    state: Mutex<State>,
}

/// Mutable per-call state. Locked during a call, so calls from two threads run one after the other.
#[derive(Debug)]
struct State {
    /// Number of the next call.
    sequence: u64,
    /// Why the group is no longer usable.
    broken: Option<Error>,
}

impl Group {
    fn new(
        world: Arc<World>,
        members: Vec<usize>,
        rank: usize,
        context: Context,
    ) -> Result<Self, Error> {
        let first_tag = context.tag(COLLECTIVES);
        let transport = GroupTransport::new(&world, &members, rank, first_tag, context.number)?;
        let state = Mutex::new(State { sequence: FIRST_CALL, broken: None });
        Ok(Self { world, members, rank, context, transport, state })
    }

    /// Runs one collective. On failure, notifies the other ranks and poisons the group.
    fn make<T>(
        &self,
        mut call: Call,
        body: impl FnOnce(&Call) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A panic while the lock is held is a bug here. The sequence number is still right.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = &state.broken {
            return Err(error.clone());
        }
        call.sequence = state.sequence;
        state.sequence += 1;
        body(&call).inspect_err(|error| {
            self.transport.report_failure(&call, error);
            state.broken = Some(error.clone());
        })
    }

    /// The byte range of every rank's part, for `len` elements of `width` bytes.
    fn ranges(
        &self,
        parts: &Partition,
        len: usize,
        width: usize,
    ) -> Result<Vec<Range<usize>>, Error> {
        let size = self.members.len();
        parts.check(len, size)?;
        let bytes = parts.times(width);
        Ok((0..size).map(|r| bytes.range_of(r)).collect())
    }

    /// The peer's rank and the tag, both as the link uses them.
    fn address(&self, peer: usize, tag_here: u32) -> Result<(usize, u32), Error> {
        let size = self.members.len();
        let Some(rank) = self.members.get(peer) else {
            return Err(Error::Group { what: format!("there is no rank {peer} among {size}") });
        };
        if tag_here >= MAX_TAG {
            let what = format!("tag {tag_here} of a message is not below {MAX_TAG}");
            return Err(Error::Group { what });
        }
        Ok((*rank, self.context.tag(tag_here)))
    }

    /// [`Communicator::split`] into groups that share `world`.
    fn split_into(&self, color: usize, world: Arc<World>) -> Result<Arc<dyn Communicator>, Error> {
        // The number must be free on every rank, so all move up to the highest proposal until they
        // agree. That usually takes one exchange.
        let mut all = vec![[0u64; 2]; self.members.len()];
        let mut highest = 0;
        let context = loop {
            let proposal = self.world.contexts.first_free(highest)?;
            let mine = [color as u64, proposal];
            self.all_gather(bytemuck::cast_slice(&mine), bytemuck::cast_slice_mut(&mut all))?;
            highest = all.iter().map(|[_, proposed]| *proposed).max().unwrap_or(proposal);
            if all.iter().all(|[_, proposed]| *proposed == highest) {
                break self.world.contexts.take(highest);
            }
        };
        let same = |r: &usize| all[*r][0] == color as u64;
        let below = 0..self.rank;
        let here = 0..self.members.len();
        let members = here.filter(same).map(|r| self.members[r]).collect();
        let group = Self::new(world, members, below.filter(same).count(), context)?;
        Ok(Arc::new(group))
    }
}

impl Communicator for Group {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.members.len()
    }

    fn hosts(&self) -> Vec<u64> {
        self.members.iter().map(|member| self.world.hosts[*member]).collect()
    }

    fn describe(&self) -> String {
        self.transport.describe(&self.world.link.describe())
    }

    fn barrier(&self) -> Result<(), Error> {
        self.make(Call::new(Operation::Barrier, 0), |call| self.transport.barrier(call))
    }

    fn broadcast(&self, root: usize, bytes: &mut [u8]) -> Result<(), Error> {
        let size = self.members.len();
        if root >= size {
            return Err(Error::Group { what: format!("there is no rank {root} among {size}") });
        }
        let call = Call::new(Operation::Broadcast, bytes.len());
        let call = Call { root: root as u32, ..call };
        self.make(call, |call| self.transport.broadcast(call, root, bytes))
    }

    fn all_gather(&self, mine: &[u8], all: &mut [u8]) -> Result<(), Error> {
        let size = self.members.len();
        let len = mine.len();
        if all.len() != size * len {
            let what =
                format!("{len} bytes from each of {size} ranks do not fill {} bytes", all.len());
            return Err(Error::Group { what });
        }
        let ranges: Vec<_> = (0..size).map(|r| r * len..(r + 1) * len).collect();
        all[ranges[self.rank].clone()].copy_from_slice(mine);
        let call = Call::new(Operation::AllGather, all.len());
        self.make(call, |call| self.transport.all_gather(call, all, &ranges))
    }

    fn reduce_scatter(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        let ranges = self.ranges(parts, data.len(), size_of::<f32>())?;
        let call =
            Call::new(Operation::ReduceScatter, data.len()).with_ranges(ranges.iter().cloned());
        let bytes = bytemuck::cast_slice_mut(data);
        self.make(call, |call| self.transport.reduce_scatter(call, bytes, &ranges))
    }

    fn all_gather_bytes(&self, data: &mut [u8], parts: &Partition) -> Result<(), Error> {
        let ranges = self.ranges(parts, data.len(), 1)?;
        let call =
            Call::new(Operation::AllGatherParts, data.len()).with_ranges(ranges.iter().cloned());
        self.make(call, |call| self.transport.all_gather(call, data, &ranges))
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        match self.address(to, tag) {
            Ok((rank, tag)) => self.world.link.send(rank, tag, bytes),
            Err(error) => Request::completed(to, Err(error)),
        }
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        match self.address(from, tag) {
            Ok((rank, tag)) => self.world.link.receive(rank, tag, len),
            Err(error) => Request::completed(from, Err(error)),
        }
    }

    fn split(&self, color: usize) -> Result<Arc<dyn Communicator>, Error> {
        self.split_into(color, self.world.clone())
    }

    fn duplicate(&self) -> Result<Arc<dyn Communicator>, Error> {
        let group = self.split_into(0, Arc::new(self.world.with_own_timeout()))?;
        // Otherwise a pool's leader could make another machine rank 0, which changes local files.
        if group.size() != self.size() {
            return Err(Error::Group { what: "a rank has not joined a group of all ranks".into() });
        }
        Ok(group)
    }

    fn timeout(&self) -> Duration {
        self.world.timeout()
    }

    fn set_timeout(&self, timeout: Duration) {
        self.world.set_timeout(timeout);
    }

    fn has_exited(&self, rank: usize) -> bool {
        self.world.link.has_exited(self.members[rank])
    }

    fn storage(&self) -> Storage {
        self.world.link.storage()
    }

    fn after_step(&self, done: u64) {
        self.world.link.after_step(done);
    }

    fn abort(&self, code: i32) -> ! {
        self.world.link.abort(code)
    }
}

/// Tags of [`Communicator::send`] are below this. The collectives use the two above.
const MAX_TAG: u32 = TAGS_PER_GROUP - 2;
const COLLECTIVES: u32 = MAX_TAG;

/// Sequence number of the first call after the group was formed.
const FIRST_CALL: u64 = 2;
