//! Runs the CUDA kernels on the CPU, with the emulator of `tests/emulator/`. It is loaded at run
//! time.
//!
//! It interprets the kernels' machine code, and fails a launch for a data race, a deadlock or an
//! access out of bounds. docs/internals/gpu-status.md lists what it cannot show.

#![allow(unsafe_code, reason = "calls a C++ library")]

use std::env;
use std::ffi::{CString, c_char};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libloading::Library;
use neuroshard_kernels::backend::cuda::device::{
    Arg, CudaDevice, CudaError, DeviceAddress, Launch, Memory,
};
use neuroshard_kernels::backend::cuda::modules::Modules;
use neuroshard_kernels::library_calls;

#[derive(Clone, Debug)]
pub struct Emulator {
    calls: Calls,
    path: PathBuf,
    architecture: Architecture,
    order: ThreadOrder,
}

/// The GPUs whose machine code and tensor cores the emulator has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    Ampere,
    Hopper,
}

impl Architecture {
    /// Both are, unless a variable names one. A changed kernel is then compiled only once.
    pub fn is_tested(self) -> bool {
        match env::var(ARCHITECTURE_VARIABLE).unwrap_or_default().as_str() {
            "" => true,
            "sm_80" => self == Self::Ampere,
            "sm_90a" => self == Self::Hopper,
            other => panic!("{ARCHITECTURE_VARIABLE}: `{other}` is neither sm_80 nor sm_90a"),
        }
    }
}

/// The order of warps in a block, and of blocks in a grid, where CUDA does not define one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadOrder {
    Descending = 1,
    Random = 2,
}

impl Emulator {
    /// The default path of the library: the variable NEUROSHARD_EMULATOR, else the output of
    /// `scripts/cuda/build-emulator.sh`.
    pub fn default_path() -> PathBuf {
        if let Some(path) = env::var_os("NEUROSHARD_EMULATOR") {
            return path.into();
        }
        // Tests start in the directory of their package, which may be below the workspace.
        let current = env::current_dir().unwrap_or_default();
        let workspace = current.ancestors().find(|dir| dir.join("Cargo.lock").is_file());
        workspace.unwrap_or(&current).join(DEFAULT_PATH)
    }

    /// Opens the library at `path`, and loads the kernels into it.
    pub fn open(
        path: &Path,
        architecture: Architecture,
        order: ThreadOrder,
    ) -> Result<Self, CudaError> {
        let refused = |cause| failure(path, cause);
        if !architecture.is_tested() {
            return Err(refused(format!("{ARCHITECTURE_VARIABLE} excludes {architecture:?}")));
        }
        // For a name without a slash, dlopen would search the system's directories.
        let file = path
            .canonicalize()
            .map_err(|e| refused(format!("{e}; build it with scripts/cuda/build-emulator.sh")))?;
        // SAFETY: the library's initializers only fill its own tables.
        let library = unsafe { Library::new(&file) }.map_err(|e| refused(e.to_string()))?;
        // SAFETY: the types are those of library.cc, whose version is checked before any other
        // call.
        let calls = unsafe { Calls::find(&library) }
            .map_err(|e| refused(format!("{e}; build it again")))?;
        // SAFETY: the function takes no arguments and returns a constant.
        let version = unsafe { (calls.version)() };
        if version != VERSION {
            return Err(refused(format!(
                "version {version}, but {VERSION} is needed; build it again"
            )));
        }
        // Never unload it: `calls` point into it, and other threads may run its code.
        std::mem::forget(library);
        let emulator = Self { calls, path: path.to_owned(), architecture, order };
        // A tuner's kernel that does not compile must fail the tests, and not skip them.
        let modules = Modules::load(emulator.compute_capability());
        let fatbins = &modules.unwrap_or_else(|error| panic!("{error}")).fatbins;
        if fatbins.is_empty() {
            return Err(refused("built without kernels; run scripts/setup-cuda.sh".into()));
        }
        for (file, fatbin) in fatbins {
            // SAFETY: the compiler wrote this fatbin, and it is static.
            if unsafe { (calls.load)(fatbin.as_ptr(), emulator.capability()) } != 0 {
                return Err(refused(format!(
                    "kernels/{file}.cu has no machine code for {architecture:?}"
                )));
            }
        }
        Ok(emulator)
    }

    fn capability(&self) -> u32 {
        let (major, minor) = self.compute_capability();
        10 * major + minor
    }

    fn error(&self, cause: String) -> CudaError {
        failure(&self.path, cause)
    }

    fn outcome(&self, failed: i32, words: MessageBuffer) -> Result<(), CudaError> {
        if failed == 0 { Ok(()) } else { Err(self.error(words.text())) }
    }

    /// `kind` selects whether `to` and `from` are device or host addresses.
    fn transfer(&self, kind: Transfer, to: u64, from: u64, bytes: usize) -> Result<(), CudaError> {
        let mut words = MessageBuffer::new();
        // SAFETY: the library checks device addresses. Host addresses are slices of `bytes` bytes
        // that the caller borrows. There is space for a message of this length.
        let failed = unsafe {
            let kind = kind as u32;
            let bytes = bytes as u64;
            (self.calls.transfer)(kind, to, from, bytes, words.as_mut_ptr(), words.len())
        };
        self.outcome(failed, words)
    }
}

fn failure(path: &Path, cause: String) -> CudaError {
    CudaError::Driver { call: "the emulator", cause: format!("{}: {cause}", path.display()) }
}

impl CudaDevice for Emulator {
    fn describe(&self) -> String {
        match self.architecture {
            Architecture::Ampere => "emulated Ampere GPU".into(),
            Architecture::Hopper => "emulated Hopper GPU".into(),
        }
    }

    fn compute_capability(&self) -> (u32, u32) {
        match self.architecture {
            Architecture::Ampere => (8, 0),
            Architecture::Hopper => (9, 0),
        }
    }

    /// A fixed number, because the memory of the host is not counted.
    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: MEMORY_BYTES, total_bytes: MEMORY_BYTES })
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes == 0 {
            return Ok(DeviceAddress::default());
        }
        // SAFETY: any size may be requested.
        match unsafe { (self.calls.alloc)(bytes as u64) } {
            0 => Err(CudaError::OutOfMemory { bytes, free: MEMORY_BYTES, total: MEMORY_BYTES }),
            address => Ok(DeviceAddress(address)),
        }
    }

    fn free(&self, address: DeviceAddress) {
        // SAFETY: the library frees only its own allocations, and only once.
        unsafe { (self.calls.free)(address.0) }
    }

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.transfer(Transfer::Write, to.0, from.as_ptr() as u64, from.len())
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.transfer(Transfer::Read, to.as_mut_ptr() as u64, from.0, to.len())
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.transfer(Transfer::Copy, to.0, from.0, bytes)
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.transfer(Transfer::Clear, to.0, 0, bytes)
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        let kernel = CString::new(launch.kernel)
            .map_err(|_| CudaError::NoKernel(launch.kernel.escape_default().to_string()))?;
        let words: Vec<u64> = launch.args.iter().flat_map(words).collect();
        let bytes: Vec<u8> = launch.args.iter().map(size_bytes).collect();
        let request = LaunchRequest {
            kernel: kernel.as_ptr(),
            blocks: launch.grid,
            threads: launch.block,
            shared_bytes: launch.shared_bytes,
            capability: self.capability(),
            order: self.order as u32,
            argument_count: bytes.len() as u64,
            words: words.as_ptr(),
            bytes: bytes.as_ptr(),
        };
        let mut message = MessageBuffer::new();
        // SAFETY: the arrays live during the call and have these lengths. The library compares the
        // arguments with the kernel's parameters, and checks every access.
        match unsafe { (self.calls.launch)(&request, message.as_mut_ptr(), message.len()) } {
            0 => Ok(()),
            2 => Err(CudaError::NoKernel(launch.kernel.into())),
            _ => Err(CudaError::Launch { kernel: launch.kernel, cause: message.text() }),
        }
    }

    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        Ok(Arc::new(self.clone()))
    }

    /// All work is already done.
    fn synchronize(&self) -> Result<(), CudaError> {
        Ok(())
    }
}

fn size_bytes(arg: &Arg) -> u8 {
    match arg {
        Arg::Pointer(_) | Arg::U64(_) => 8,
        Arg::U32(_) | Arg::I32(_) | Arg::F32(_) => 4,
        Arg::TensorMap(_) => 128,
    }
}

/// A tensor map has the format that tests/emulator/sass/hopper.cc reads.
fn words(arg: &Arg) -> Vec<u64> {
    let Arg::TensorMap(matrix) = arg else { return vec![arg.word()] };
    let mut map = [matrix.count, matrix.rows, matrix.columns].map(|it| it as u64).to_vec();
    map.push(matrix.address.0);
    map.resize(16, 0);
    map
}

/// Kinds of transfers; see `tests/emulator/library.cc`.
#[derive(Clone, Copy)]
enum Transfer {
    Write = 0,
    Read = 1,
    Copy = 2,
    Clear = 3,
}

/// `NeuroshardLaunch` of `tests/emulator/library.cc`.
#[repr(C)]
struct LaunchRequest {
    kernel: *const c_char,
    blocks: [u32; 3],
    threads: [u32; 3],
    shared_bytes: u32,
    capability: u32,
    order: u32,
    argument_count: u64,
    words: *const u64,
    bytes: *const u8,
}

// See `tests/emulator/library.cc`.
library_calls! {
    struct Calls in Library;
    version = "neuroshard_emulator_version": fn() -> u32;
    alloc = "neuroshard_emulator_alloc": fn(u64) -> u64;
    free = "neuroshard_emulator_free": fn(u64);
    load = "neuroshard_emulator_load": fn(*const u8, u32) -> i32;
    transfer = "neuroshard_emulator_transfer": fn(u32, u64, u64, u64, *mut c_char, u64) -> i32;
    launch = "neuroshard_emulator_launch": fn(*const LaunchRequest, *mut c_char, u64) -> i32;
}

/// Space for a message of the library.
struct MessageBuffer(Vec<u8>);

impl MessageBuffer {
    fn new() -> Self {
        Self(vec![0; 4096])
    }
    fn as_mut_ptr(&mut self) -> *mut c_char {
        self.0.as_mut_ptr().cast()
    }
    fn len(&self) -> u64 {
        self.0.len() as u64
    }
    fn text(self) -> String {
        let text = self.0.split(|&byte| byte == 0).next().unwrap_or_default();
        String::from_utf8_lossy(text).into_owned()
    }
}

/// Version of the functions in library.cc.
const VERSION: u32 = 3;
const ARCHITECTURE_VARIABLE: &str = "NEUROSHARD_EMULATOR_ARCHITECTURE";
const DEFAULT_PATH: &str = "target/emulator/libneuroshard_emulator.so";
const MEMORY_BYTES: u64 = 64 << 30;
