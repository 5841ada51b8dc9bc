//! Memory that the ranks of one host share: an anonymous file that each rank maps.
//!
//! The first rank creates a memfd, and the others open it as `/proc/PID/fd/N`. No file is ever left
//! behind, and no mount's size limit applies. If the path opens, these ranks also share a PID
//! namespace.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bytemuck::{Pod, Zeroable};
use memmap2::{MmapOptions, MmapRaw};

use super::system::create_anonymous_file;
use crate::affinity::MAX_CPUS;
use crate::call::Call;

/// Where the other ranks find the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct Address {
    pid: u32,
    fd: u32,
    nonce: u64,
}

/// The mapped file: a control block, then buffers.
#[derive(Debug)]
pub(super) struct Region {
    map: MmapRaw,
    layout: Layout,
}

/// How the region is divided.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    ranks: usize,
    /// Bytes of one part in one step, a multiple of 64.
    pub chunk: usize,
}

/// What all ranks share, at the start of the region.
#[repr(C, align(128))]
pub(super) struct Shared {
    nonce: AtomicU64,
    /// Number of ranks that have arrived at the current barrier.
    pub arrived: AtomicU32,
    /// Number of ranks that sleep until `meeting` changes.
    pub sleepers: AtomicU32,
    /// Number of completed barriers. Sleeping ranks wait until it changes.
    pub meeting: AtomicU32,
}

/// What one rank writes for the others. Only this rank writes it.
#[repr(C, align(128))]
pub(super) struct Slot {
    /// Number of barriers at which it has arrived.
    pub meetings: AtomicU64,
    /// Its process id and the start time of the process; 0 if unknown.
    pub pid: AtomicU32,
    /// 1 after it has stopped using the region.
    pub left: AtomicU32,
    pub start: AtomicU64,
    /// The cores on which it may run, one bit each.
    pub cores: [AtomicU64; CORE_WORDS],
    /// 0, or why it failed. The next three fields are written first.
    pub failure: AtomicU32,
    pub failed_rank: AtomicU32,
    pub text: [AtomicU64; 16],
    /// The call that failed.
    pub failed: [AtomicU64; CALL_WORDS],
    /// Its current and its previous call, and their contributors, alternating.
    pub calls: [[AtomicU64; CALL_WORDS]; 2],
    pub contributors: [AtomicU64; 2],
}

/// Number of words for the cores: as many as the system's own mask has.
pub(super) const CORE_WORDS: usize = MAX_CPUS / 64;

/// Number of words of a call.
pub(super) const CALL_WORDS: usize = size_of::<Call>() / 8;

impl Region {
    /// A new region, filled with zeros. Its file must stay open until all ranks have mapped it.
    pub fn create(layout: Layout) -> io::Result<(Self, Address, File)> {
        let file = create_anonymous_file()?;
        file.set_len(layout.bytes() as u64)?;
        let region = Self::map(&file, layout)?;
        // A random nonce, to detect that a PID refers to a different process in another namespace.
        let nonce = RandomState::new().hash_one(std::process::id());
        region.shared().nonce.store(nonce, Ordering::Release);
        let fd = file.as_raw_fd() as u32;
        Ok((region, Address { pid: std::process::id(), fd, nonce }, file))
    }

    /// The region that another rank of this host has created.
    pub fn open(address: Address, layout: Layout) -> io::Result<Self> {
        let path = format!("/proc/{}/fd/{}", address.pid, address.fd);
        let file = File::options().read(true).write(true).open(&path)?;
        let refused = |what: &str| io::Error::other(format!("{path} {what}"));
        if file.metadata()?.len() != layout.bytes() as u64 {
            return Err(refused("has another size; different process namespaces?"));
        }
        let region = Self::map(&file, layout)?;
        if region.shared().nonce.load(Ordering::Acquire) == address.nonce {
            Ok(region)
        } else {
            Err(refused("is another region; different process namespaces?"))
        }
    }

    fn map(file: &File, layout: Layout) -> io::Result<Self> {
        Ok(Self { map: MmapOptions::new().len(layout.bytes()).map_raw(file)?, layout })
    }

    pub fn layout(&self) -> Layout {
        self.layout
    }

    pub fn shared(&self) -> &Shared {
        // SAFETY: the map is page-aligned, longer than `Shared`, starts zeroed and lives as long as
        // `self`; `Shared` is atomics only, so other ranks may change it at any time.
        unsafe { &*self.map.as_ptr().cast::<Shared>() }
    }

    pub fn slot(&self, rank: usize) -> &Slot {
        assert!(rank < self.layout.ranks, "no such rank");
        let at = size_of::<Shared>() + rank * size_of::<Slot>();
        // SAFETY: `Layout::bytes` has room for `ranks` slots after `Shared`, aligned as both are
        // multiples of their alignment; zeroed, and atomics only.
        unsafe { &*self.map.as_ptr().add(at).cast::<Slot>() }
    }

    /// Start of the buffer that rank `rank` fills for the others in steps of this parity: `ranks`
    /// chunks.
    pub fn terms(&self, rank: usize, step: u64) -> *mut u8 {
        let Layout { ranks, chunk } = self.layout;
        self.buffer((rank * 2 + (step % 2) as usize) * ranks * chunk, ranks * chunk)
    }

    fn buffer(&self, at: usize, len: usize) -> *mut u8 {
        let at = self.layout.control() + at;
        assert!(at + len <= self.layout.bytes(), "outside the region");
        // SAFETY: within the map, by the line above.
        unsafe { self.map.as_mut_ptr().add(at) }
    }
}

impl Layout {
    /// For `ranks` ranks that move about `step` bytes each between two barriers.
    pub fn new(ranks: usize, step: usize) -> Self {
        Self { ranks, chunk: (step / ranks).next_multiple_of(64).max(4096) }
    }

    fn control(self) -> usize {
        (size_of::<Shared>() + self.ranks * size_of::<Slot>()).next_multiple_of(4096)
    }

    fn bytes(self) -> usize {
        let Self { ranks, chunk } = self;
        self.control() + 2 * ranks * ranks * chunk
    }
}
