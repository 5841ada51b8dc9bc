//! Host memory that is aligned to cache lines, or memory of a device.

use std::any::Any;
use std::fmt::{self, Debug};
use std::ops::Range;

use memmap2::MmapMut;

/// The memory of a tensor.
#[derive(Debug)]
pub enum Buffer {
    Host(HostBuffer),
    Device(Box<dyn DeviceBuffer>),
}

/// Device memory. Only the backend that allocated it can access it, by downcasting.
pub trait DeviceBuffer: Any + Debug + Send + Sync {}

/// Cache-line-aligned host memory, so that an aligned vector load never straddles two lines.
pub struct HostBuffer(Memory);

/// Where the bytes are.
enum Memory {
    /// Its first 64-byte boundary is the start. The allocator would clear a vector with that
    /// alignment itself, and so put all pages on the NUMA node of the allocating thread.
    Heap(Vec<u8>),
    Pages(MmapMut),
}

impl HostBuffer {
    /// At least `size_bytes` bytes, all zero. The system allocates each page of a large buffer at
    /// its first use, close to the thread that uses it.
    pub fn zeroed(size_bytes: usize) -> Self {
        Self(Memory::Heap(vec![0; size_bytes.next_multiple_of(LINE_BYTES) + LINE_BYTES]))
    }

    /// Like [`Self::zeroed`]. `None` if the system does not have enough memory.
    pub fn try_zeroed(size_bytes: usize) -> Option<Self> {
        let padded = size_bytes.checked_next_multiple_of(LINE_BYTES)?.checked_add(LINE_BYTES)?;
        Some(Self(Memory::Heap(bytemuck::try_zeroed_vec(padded).ok()?)))
    }

    /// Like [`Self::try_zeroed`], but in huge pages if available, which reduces TLB misses.
    pub fn try_in_huge_pages(size_bytes: usize) -> Option<Self> {
        let whole = size_bytes.checked_next_multiple_of(LINE_BYTES)?.max(LINE_BYTES);
        let pages = MmapMut::map_anon(whole).ok()?;
        // Best effort: normal pages work too.
        #[cfg(target_os = "linux")]
        let _ = pages.advise(memmap2::Advice::HugePage);
        Some(Self(Memory::Pages(pages)))
    }

    /// All bytes, up to the end of the last cache line.
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            Memory::Heap(padded) => &padded[aligned_part(padded)],
            Memory::Pages(pages) => pages,
        }
    }

    /// All bytes, up to the end of the last cache line.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            Memory::Heap(padded) => {
                let part = aligned_part(padded);
                &mut padded[part]
            }
            Memory::Pages(pages) => pages,
        }
    }
}

/// The whole cache lines of an allocation that has one line to spare.
fn aligned_part(padded: &[u8]) -> Range<usize> {
    let start = padded.as_ptr().addr().wrapping_neg() % LINE_BYTES;
    start..start + padded.len() - LINE_BYTES
}

impl Clone for HostBuffer {
    fn clone(&self) -> Self {
        let mut copy = Self::zeroed(self.bytes().len());
        copy.bytes_mut().copy_from_slice(self.bytes());
        copy
    }
}

impl Debug for HostBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostBuffer({} bytes)", self.bytes().len())
    }
}

const LINE_BYTES: usize = 64;
