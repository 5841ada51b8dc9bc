//! Host memory that is aligned to cache lines, or memory of a device.

use std::any::Any;
use std::fmt::{self, Debug};

use memmap2::MmapMut;

/// The memory of a tensor.
#[derive(Debug)]
pub enum Buffer {
    /// Host memory.
    Host(HostBuffer),
    /// Memory of an accelerator.
    Device(Box<dyn DeviceBuffer>),
}

/// Device memory. Only the backend that allocated it can access it, by downcasting.
pub trait DeviceBuffer: Any + Debug + Send + Sync {}

/// Cache-line-aligned host memory, so that an aligned vector load never straddles two lines.
pub struct HostBuffer(Memory);

/// Where the bytes are.
enum Memory {
    Lines(Vec<Line>),
    Pages(MmapMut),
}

/// One cache line.
#[derive(Clone, Copy, bytemuck::Zeroable, bytemuck::Pod)]
#[repr(C, align(64))]
struct Line([u8; 64]);

impl HostBuffer {
    /// At least `size_bytes` bytes, all zero. The system allocates pages at their first use.
    pub fn zeroed(size_bytes: usize) -> Self {
        Self(Memory::Lines(bytemuck::zeroed_vec(size_bytes.div_ceil(size_of::<Line>()))))
    }

    /// Like [`Self::zeroed`]. `None` if the system does not have enough memory.
    pub fn try_zeroed(size_bytes: usize) -> Option<Self> {
        let lines = bytemuck::try_zeroed_vec(size_bytes.div_ceil(size_of::<Line>()));
        Some(Self(Memory::Lines(lines.ok()?)))
    }

    /// Like [`Self::try_zeroed`], but in huge pages if available, which reduces TLB misses.
    pub fn try_in_huge_pages(size_bytes: usize) -> Option<Self> {
        let whole = size_bytes.checked_next_multiple_of(size_of::<Line>())?.max(size_of::<Line>());
        let pages = MmapMut::map_anon(whole).ok()?;
        // Best effort: normal pages work too.
        #[cfg(target_os = "linux")]
        let _ = pages.advise(memmap2::Advice::HugePage);
        Some(Self(Memory::Pages(pages)))
    }

    /// All bytes, up to the end of the last cache line.
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            Memory::Lines(lines) => bytemuck::cast_slice(lines),
            Memory::Pages(pages) => pages,
        }
    }

    /// All bytes, up to the end of the last cache line.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            Memory::Lines(lines) => bytemuck::cast_slice_mut(lines),
            Memory::Pages(pages) => pages,
        }
    }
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
