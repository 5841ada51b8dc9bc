//! The context of a GPU, and the kernels loaded into it.

use std::collections::HashMap;
use std::ffi::{CString, c_char, c_int};
use std::sync::Mutex;

use cudarc::driver::sys::CUdevice_attribute as Attribute;
use cudarc::driver::{DriverError, result, sys};

use super::error::{error_text, lock};
use crate::backend::cuda::device::CudaError;
use crate::backend::cuda::embedded;

/// The primary context of a GPU, with all embedded kernels.
#[derive(Debug)]
pub(super) struct Context {
    pub index: usize,
    pub name: String,
    pub capability: (u32, u32),
    pub bus_id: String,
    device: sys::CUdevice,
    context: sys::CUcontext,
    modules: Vec<sys::CUmodule>,
    functions: Mutex<HashMap<&'static str, Function>>,
    /// The last launched kernel.
    last: Mutex<&'static str>,
    /// Maximum shared memory of a block, in bytes.
    max_shared_bytes: u32,
}

/// A kernel, and its current limit of dynamic shared memory in bytes.
#[derive(Clone, Copy, Debug)]
struct Function {
    handle: sys::CUfunction,
    allowed_bytes: u32,
}

// SAFETY: the driver accepts handles of contexts, modules and functions from any thread.
unsafe impl Send for Context {}
// SAFETY: as above; a mutex protects everything that changes.
unsafe impl Sync for Context {}

/// A GPU of this machine, for `neuroshard doctor`.
#[derive(Clone, Debug)]
pub struct GpuInfo {
    /// Its name.
    pub name: String,
    /// Compute capability.
    pub capability: (u32, u32),
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Multiprocessors.
    pub multiprocessors: u32,
    /// Maximum clock of the multiprocessors, in kHz.
    pub clock_khz: u32,
    /// Maximum clock of the memory, in kHz.
    pub memory_clock_khz: u32,
}

/// The CUDA version that the driver supports (1000 * major + 10 * minor), and the GPUs.
pub fn detect_gpus() -> Result<(u32, Vec<GpuInfo>), CudaError> {
    let version = init_driver()?;
    let mut gpus = Vec::new();
    for index in 0..count()? {
        let device = device(index)?;
        // SAFETY: the driver has just returned this device.
        let memory = unsafe { result::device::total_mem(device) };
        gpus.push(GpuInfo {
            name: result::device::get_name(device)
                .map_err(|e| error_without_context("cuDeviceGetName", e))?,
            capability: capability(device)?,
            memory_bytes: memory.map_err(|e| error_without_context("cuDeviceTotalMem", e))? as u64,
            multiprocessors: attribute(
                device,
                Attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT,
            )?,
            clock_khz: attribute(device, Attribute::CU_DEVICE_ATTRIBUTE_CLOCK_RATE)?,
            memory_clock_khz: attribute(device, Attribute::CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE)?,
        });
    }
    Ok((version, gpus))
}

impl Context {
    /// Opens GPU `index` and loads the kernels.
    pub fn open(index: usize) -> Result<Self, CudaError> {
        let (have, want) = (init_driver()?, required_version());
        if have < want {
            return Err(CudaError::DriverTooOld { have, want });
        }
        let count = count()?;
        if index >= count {
            return Err(CudaError::NoDevice { index, count });
        }
        let device = device(index)?;
        let capability = capability(device)?;
        if capability < (8, 0) {
            return Err(CudaError::NoBf16 { capability });
        }
        if embedded::FATBINS.is_empty() {
            return Err(CudaError::BuiltWithoutKernels);
        }
        let name = result::device::get_name(device)
            .map_err(|e| error_without_context("cuDeviceGetName", e))?;
        let bus_id = bus_id(device)?;
        let optin = Attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN;
        let max_shared_bytes = attribute(device, optin)?;
        // SAFETY: the driver has returned this device.
        let context = unsafe { result::primary_ctx::retain(device) };
        let context = context.map_err(|e| error_without_context("cuDevicePrimaryCtxRetain", e))?;
        let mut opened = Self {
            index,
            name,
            capability,
            bus_id,
            device,
            context,
            modules: Vec::new(),
            functions: Mutex::default(),
            last: Mutex::new("none"),
            max_shared_bytes,
        };
        opened.bind()?;
        for (file, fatbin) in embedded::FATBINS {
            // SAFETY: a complete fatbin from nvcc; the driver reads its sizes.
            let module = unsafe { result::module::load_data(fatbin.as_ptr().cast()) };
            opened.modules.push(module.map_err(|e| CudaError::Driver {
                call: "cuModuleLoadData",
                cause: format!("kernels/{file}.cu: {}", error_text(e)),
            })?);
        }
        Ok(opened)
    }

    /// Makes this the context of the calling thread.
    pub fn bind(&self) -> Result<(), CudaError> {
        // SAFETY: the context is retained while `self` lives.
        let bound = unsafe { result::ctx::set_current(self.context) };
        bound.map_err(|e| self.error("cuCtxSetCurrent", e))
    }

    /// The kernel `name`, with a limit of at least `shared_bytes` of dynamic shared memory.
    pub fn function(
        &self,
        name: &'static str,
        shared_bytes: u32,
    ) -> Result<sys::CUfunction, CudaError> {
        let mut functions = lock(&self.functions);
        let function = match functions.get(name) {
            Some(&function) => function,
            None => Function { handle: self.find(name)?, allowed_bytes: DEFAULT_SHARED_BYTES },
        };
        let allowed_bytes = function.allowed_bytes.max(shared_bytes);
        if allowed_bytes > function.allowed_bytes {
            self.raise_shared_limit(name, function.handle, allowed_bytes)?;
        }
        functions.insert(name, Function { allowed_bytes, ..function });
        Ok(function.handle)
    }

    fn find(&self, name: &'static str) -> Result<sys::CUfunction, CudaError> {
        for &module in &self.modules {
            let c_name = CString::new(name).map_err(|_| CudaError::NoKernel(name.into()))?;
            // SAFETY: the module is loaded while `self` lives.
            match unsafe { result::module::get_function(module, c_name) } {
                Ok(function) => return Ok(function),
                Err(e) if e.0 == sys::CUresult::CUDA_ERROR_NOT_FOUND => {}
                Err(e) => return Err(self.error("cuModuleGetFunction", e)),
            }
        }
        Err(CudaError::NoKernel(name.into()))
    }

    /// Raises the limit of dynamic shared memory of a kernel above the default.
    fn raise_shared_limit(
        &self,
        name: &'static str,
        function: sys::CUfunction,
        bytes: u32,
    ) -> Result<(), CudaError> {
        if bytes > self.max_shared_bytes {
            let cause = format!(
                "{bytes} bytes of shared memory; this GPU has {} per block",
                self.max_shared_bytes
            );
            return Err(CudaError::Launch { kernel: name, cause });
        }
        let most = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
        // SAFETY: the function belongs to a loaded module.
        let set = unsafe { result::function::set_function_attribute(function, most, bytes as i32) };
        set.map_err(|e| self.launch_error(name, e))
    }

    /// Remembers `kernel` as the last launched kernel.
    pub fn note_launch(&self, kernel: &'static str) {
        *lock(&self.last) = kernel;
    }

    /// The last launched kernel.
    pub fn last_kernel(&self) -> String {
        (*lock(&self.last)).to_owned()
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        let bound = self.bind();
        // SAFETY: all users of modules and context held `self`. It fails only if the device has
        // failed, which was already reported.
        unsafe {
            if bound.is_ok() {
                for &module in &self.modules {
                    let _ = result::module::unload(module);
                }
            }
            let _ = result::primary_ctx::release(self.device);
        }
    }
}

/// Loads and starts the driver. Returns the CUDA version that it supports.
fn init_driver() -> Result<u32, CudaError> {
    // SAFETY: opens the library and closes it again.
    if !unsafe { sys::is_culib_present() } {
        return Err(CudaError::NoDriver);
    }
    let mut version: c_int = 0;
    // SAFETY: there is space for one number; this call needs no initialization.
    let status = unsafe { sys::cuDriverGetVersion(&mut version) }.result();
    status.map_err(|e| error_without_context("cuDriverGetVersion", e))?;
    match result::init() {
        Ok(()) => Ok(version.max(0) as u32),
        Err(e) if e.0 == sys::CUresult::CUDA_ERROR_NO_DEVICE => {
            Err(CudaError::NoDevice { index: 0, count: 0 })
        }
        Err(e) => Err(error_without_context("cuInit", e)),
    }
}

fn count() -> Result<usize, CudaError> {
    let count =
        result::device::get_count().map_err(|e| error_without_context("cuDeviceGetCount", e))?;
    Ok(usize::try_from(count).unwrap_or(0))
}

fn device(index: usize) -> Result<sys::CUdevice, CudaError> {
    result::device::get(index as c_int).map_err(|e| error_without_context("cuDeviceGet", e))
}

fn capability(device: sys::CUdevice) -> Result<(u32, u32), CudaError> {
    let major = Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR;
    let minor = Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR;
    Ok((attribute(device, major)?, attribute(device, minor)?))
}

fn attribute(device: sys::CUdevice, which: Attribute) -> Result<u32, CudaError> {
    // SAFETY: the driver has returned this device.
    let value = unsafe { result::device::get_attribute(device, which) };
    Ok(value.map_err(|e| error_without_context("cuDeviceGetAttribute", e))?.max(0) as u32)
}

fn bus_id(device: sys::CUdevice) -> Result<String, CudaError> {
    let mut text = [0u8; 32];
    let (buffer, length) = (text.as_mut_ptr().cast::<c_char>(), text.len() as c_int);
    // SAFETY: there is space for `length` bytes, and the driver has returned this device.
    let status = unsafe { sys::cuDeviceGetPCIBusId(buffer, length, device) }.result();
    status.map_err(|e| error_without_context("cuDeviceGetPCIBusId", e))?;
    let end = text.iter().position(|&byte| byte == 0).unwrap_or(text.len());
    Ok(String::from_utf8_lossy(&text[..end]).to_lowercase())
}

/// The error of a call before there is a context.
fn error_without_context(call: &'static str, error: DriverError) -> CudaError {
    CudaError::Driver { call, cause: error_text(error) }
}

/// The CUDA version that the embedded kernels need: the major version of their compiler (CUDA
/// compatibility guide, minor version compatibility).
fn required_version() -> u32 {
    let major = embedded::COMPILER.split('.').next().and_then(|major| major.parse::<u32>().ok());
    1000 * major.unwrap_or(13)
}

/// Dynamic shared memory that every kernel has by default.
const DEFAULT_SHARED_BYTES: u32 = 48 << 10;
