//! The transport of a group: the link, or shared memory, or both. With both, ranks of a host add
//! the lower levels of the tree in memory, and ranks with the same local rank add the upper levels
//! over the link. This needs equal, aligned blocks of ranks on the hosts.

use std::ops::Range;
use std::sync::Arc;

use bytemuck::{Pod, Zeroable};

use super::call::{Call, Operation};
use super::group_link::{GroupLink, World};
use super::shared_memory::{Address, SharedMemoryGroup};
use super::tree::Contributors;
use super::{Error, host_group_size, tree};

#[derive(Debug)]
pub(super) struct GroupTransport {
    /// All ranks, over the link.
    group_link: GroupLink,
    route: Route,
    /// Why the ranks do not share memory although they are on one host.
    warning: Option<String>,
}

#[derive(Debug)]
enum Route {
    Link,
    SharedMemory(SharedMemoryGroup),
    /// This rank's host, and the ranks with the same local rank on all hosts.
    Hierarchical(SharedMemoryGroup, GroupLink),
}

/// What the ranks exchange before they share memory.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct Offer {
    address: Address,
    /// 1 if this rank can share memory.
    ready: u64,
}

impl GroupTransport {
    /// The transport between `members`; this rank has index `rank`. Collective.
    ///
    /// Messages between all ranks have `tag`, and those between the same local ranks the next one.
    pub fn new(
        world: &Arc<World>,
        members: &[usize],
        rank: usize,
        tag: u32,
        context: u64,
    ) -> Result<Self, Error> {
        let group_link = GroupLink::new(world.clone(), members.to_vec(), rank, tag, context, 0);
        let hosts: Vec<u64> = members.iter().map(|member| world.hosts[*member]).collect();
        let local = host_group_size(&hosts);
        if members.len() == 1 {
            return Ok(Self { group_link, route: Route::Link, warning: None });
        }
        let shared = share_memory(world, &group_link, &hosts, members, local)?;
        let (route, warning) = match shared {
            Ok(None) => (Route::Link, None),
            Ok(Some(host)) if local == members.len() => (Route::SharedMemory(host), None),
            Ok(Some(host)) => {
                let place = rank % local;
                let column = members.iter().skip(place).step_by(local).copied().collect();
                let world = world.clone();
                let number = rank / local;
                let across = GroupLink::new(world, column, number, tag + 1, context, 1);
                (Route::Hierarchical(host, across), None)
            }
            Err(why) => (Route::Link, Some(why.to_string())),
        };
        Ok(Self { group_link, route, warning })
    }

    /// A description for logs.
    pub fn describe(&self, link: &str) -> String {
        let route = match &self.route {
            Route::Link => link.to_owned(),
            Route::SharedMemory(_) => format!("{link}, shared memory"),
            Route::Hierarchical(..) => format!("{link}, shared memory inside a host"),
        };
        match &self.warning {
            Some(why) => format!("{route} (warning: no shared memory: {why})"),
            None => route,
        }
    }

    /// Reports to the others that this rank failed in `call`.
    pub fn report_failure(&self, call: &Call, error: &Error) {
        match &self.route {
            Route::Link => {}
            Route::SharedMemory(host) => host.report_failure(call, error),
            Route::Hierarchical(host, across) => {
                host.report_failure(call, error);
                across.report_failure(call, error);
            }
        }
        self.group_link.report_failure(call, error);
    }

    pub fn barrier(&self, call: &Call) -> Result<(), Error> {
        match &self.route {
            Route::Link => tree::barrier(&self.group_link, call),
            Route::SharedMemory(host) => host.barrier(call, 0),
            Route::Hierarchical(host, across) => {
                host.barrier(call, 0)?;
                tree::barrier(across, call)?;
                host.barrier(call, exchanges_between_hosts(across))
            }
        }
    }

    pub fn broadcast(&self, call: &Call, root: usize, data: &mut [u8]) -> Result<(), Error> {
        match &self.route {
            Route::Link => tree::broadcast(&self.group_link, call, root, data),
            Route::SharedMemory(host) => host.broadcast(call, 0, root, data),
            Route::Hierarchical(host, across) => {
                // First to the ranks with the root's local rank, then from there inside every host.
                let local = self.local(across);
                if self.group_link.rank() % local == root % local {
                    tree::broadcast(across, call, root / local, data)?;
                }
                host.broadcast(call, exchanges_between_hosts(across), root % local, data)
            }
        }
    }

    /// `data` contains f32. The byte range `ranges[r]` becomes its sum on rank r.
    pub fn reduce_scatter(
        &self,
        call: &Call,
        data: &mut [u8],
        ranges: &[Range<usize>],
    ) -> Result<(), Error> {
        let all = ranges.len();
        match &self.route {
            Route::Link => {
                let contributors = Contributors { each: 1, all };
                tree::reduce_scatter(&self.group_link, call, contributors, data, ranges)
            }
            Route::SharedMemory(host) => host.reduce_scatter(call, data, &[ranges.to_vec()]),
            Route::Hierarchical(host, across) => {
                let local = self.local(across);
                host.reduce_scatter(call, data, &blocks(ranges, local))?;
                let contributors = Contributors { each: local, all };
                let column = self.column(ranges, local);
                tree::reduce_scatter(across, call, contributors, data, &column)
            }
        }
    }

    /// Copies the byte range `ranges[r]` of every rank r to all ranks.
    pub fn all_gather(
        &self,
        call: &Call,
        data: &mut [u8],
        ranges: &[Range<usize>],
    ) -> Result<(), Error> {
        match &self.route {
            Route::Link => tree::all_gather(&self.group_link, call, data, ranges),
            Route::SharedMemory(host) => host.all_gather(call, 0, data, &[ranges.to_vec()]),
            Route::Hierarchical(host, across) => {
                let local = self.local(across);
                tree::all_gather(across, call, data, &self.column(ranges, local))?;
                host.all_gather(call, exchanges_between_hosts(across), data, &blocks(ranges, local))
            }
        }
    }

    /// Number of ranks per host.
    fn local(&self, across: &GroupLink) -> usize {
        self.group_link.size() / across.size()
    }

    /// The ranges of the ranks with this rank's local rank.
    fn column(&self, ranges: &[Range<usize>], local: usize) -> Vec<Range<usize>> {
        ranges.iter().skip(self.group_link.rank() % local).step_by(local).cloned().collect()
    }
}

/// The ranges of the ranks, by host.
fn blocks(ranges: &[Range<usize>], local: usize) -> Vec<Vec<Range<usize>>> {
    ranges.chunks(local).map(<[_]>::to_vec).collect()
}

/// Number of exchanges that may happen before the step that follows the exchange between hosts.
fn exchanges_between_hosts(across: &GroupLink) -> u32 {
    2 + across.size().ilog2()
}

/// Why the ranks fall back to the link.
#[derive(Debug, thiserror::Error)]
enum NoSharedMemory {
    #[error("rank {0}: {1}")]
    Io(usize, std::io::Error),
    #[error("rank {0} cannot map the shared memory of its host; see its own warning")]
    OtherRank(usize),
}

/// The shared memory of this host, or why there is none. All ranks agree on this, because the tree
/// must be the same everywhere.
fn share_memory(
    world: &Arc<World>,
    group_link: &GroupLink,
    hosts: &[u64],
    members: &[usize],
    local: usize,
) -> Result<Result<Option<SharedMemoryGroup>, NoSharedMemory>, Error> {
    let rank = group_link.rank();
    // Every message contains this digest, so the ranks check that they know the same hosts.
    let layout = hosts.iter().map(|host| 0..*host as usize);
    let call = Call::new(Operation::NewGroup, members.len()).with_ranges(layout);
    if local == 1 {
        tree::barrier(group_link, &call)?;
        return Ok(Ok(None));
    }
    let first = rank / local * local;
    let ranks = || members[first..first + local].to_vec();
    let created = (rank == first).then(|| SharedMemoryGroup::create(world.clone(), ranks()));
    let offer = match &created {
        Some(Ok((_, address, _))) => Offer { address: *address, ready: 1 },
        Some(Err(_)) => Offer::zeroed(),
        None => Offer { ready: 1, ..Offer::zeroed() },
    };
    let offers = exchange_offers(group_link, &call, offer)?;
    let failed = |error| NoSharedMemory::Io(members[rank], error);
    let mut file_guard = None;
    let joined = match created {
        Some(Ok((host, _, held))) => {
            file_guard = Some(held);
            Ok(host)
        }
        Some(Err(error)) => Err(failed(error)),
        None if offers[first].ready == 0 => Err(NoSharedMemory::OtherRank(members[first])),
        None => {
            SharedMemoryGroup::join(world.clone(), ranks(), rank - first, offers[first].address)
                .map_err(failed)
        }
    };
    let ready = Offer { ready: u64::from(joined.is_ok()), ..Offer::zeroed() };
    let responses = exchange_offers(group_link, &Call { sequence: 1, ..call }, ready)?;
    // All ranks have opened the file now, or have failed.
    drop(file_guard);
    match responses.iter().position(|response| response.ready == 0) {
        None => Ok(joined.map(Some)),
        Some(other) => Ok(Err(joined.err().unwrap_or(NoSharedMemory::OtherRank(members[other])))),
    }
}

fn exchange_offers(group_link: &GroupLink, call: &Call, mine: Offer) -> Result<Vec<Offer>, Error> {
    const LEN: usize = size_of::<Offer>();
    let mut all = vec![Offer::zeroed(); group_link.size()];
    all[group_link.rank()] = mine;
    let ranges: Vec<_> = (0..group_link.size()).map(|r| r * LEN..(r + 1) * LEN).collect();
    tree::all_gather(group_link, call, bytemuck::cast_slice_mut(&mut all), &ranges)?;
    Ok(all)
}
