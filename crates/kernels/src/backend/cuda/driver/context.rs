//! The context of a GPU, and the kernels loaded into it.

use std::collections::HashMap;
use std::ffi::CString;
use std::sync::Mutex;

use cudarc::driver::sys;
use cudarc::driver::sys::CUfunction_attribute as Attribute;
use neuroshard_base::event::Event;

use super::calls::{self, output};
use super::detect::{GpuInfo, check_driver, device, error_without_context, usable_gpu};
use super::error::lock;
use super::gate;
use crate::backend::cuda::device::CudaError;
use crate::backend::cuda::modules::Modules;

/// The primary context of a GPU, with all kernels.
#[derive(Debug)]
pub(super) struct Context {
    pub gpu: GpuInfo,
    /// Whether the loaded code is Hopper's own.
    pub has_warp_groups: bool,
    device: sys::CUdevice,
    context: sys::CUcontext,
    modules: Vec<sys::CUmodule>,
    functions: Mutex<HashMap<&'static str, Function>>,
    last: Mutex<&'static str>,
}

/// A kernel, and its shared memory in bytes.
#[derive(Clone, Copy, Debug)]
struct Function {
    handle: sys::CUfunction,
    static_bytes: u32,
    /// The current limit of dynamic shared memory.
    allowed_bytes: u32,
}

// SAFETY: the driver accepts handles of contexts, modules and functions from any thread.
unsafe impl Send for Context {}
// SAFETY: as above; a mutex protects everything that changes.
unsafe impl Sync for Context {}

impl Context {
    /// Opens GPU `index` and loads the kernels.
    pub fn open(index: usize) -> Result<Self, CudaError> {
        let gpu = usable_gpu(index)?;
        let modules = Modules::load(gpu.capability)?;
        if let Some(folder) = &modules.folder {
            check_driver(folder.compiler.as_deref().unwrap_or_default(), &gpu)?;
            // Not under `backend::LOG_TARGET`, for which only rank 0 speaks: each has its own.
            tracing::warn!(target: "neuroshard_kernels", "{}", folder.notice().text);
        }
        let device = device(index)?;
        let _gate = gate::begin_allocation();
        // SAFETY: the driver has returned this device.
        let context = unsafe { output(|out| calls::cuDevicePrimaryCtxRetain(out, device)) };
        let context = context.map_err(|e| error_without_context("cuDevicePrimaryCtxRetain", e))?;
        let mut opened = Self {
            gpu,
            has_warp_groups: false,
            device,
            context,
            modules: Vec::new(),
            functions: Mutex::default(),
            last: Mutex::new("none"),
        };
        opened.bind()?;
        for (file, fatbin) in &modules.fatbins {
            // SAFETY: a complete fatbin from the compiler; the driver reads its sizes.
            let module =
                unsafe { output(|out| calls::cuModuleLoadData(out, fatbin.as_ptr().cast())) };
            opened.modules.push(module.map_err(|e| CudaError::Driver {
                call: "cuModuleLoadData",
                cause: format!("kernels/{file}.cu: {e}"),
            })?);
        }
        opened.has_warp_groups = opened.gpu.capability == (9, 0) && !opened.is_ampere_code()?;
        Ok(opened)
    }

    /// With CUDA_FORCE_PTX_JIT, even a Hopper GPU gets Ampere's PTX, in which the kernels for warp
    /// groups are empty.
    fn is_ampere_code(&self) -> Result<bool, CudaError> {
        let handle = self.find("matmul_forward_grid_wgmma")?;
        let attribute = Attribute::CU_FUNC_ATTRIBUTE_PTX_VERSION;
        // SAFETY: the function belongs to a loaded module.
        let version = unsafe { output(|out| calls::cuFuncGetAttribute(out, attribute, handle)) };
        Ok(version.map_err(|e| self.error("cuFuncGetAttribute", e))? == 80)
    }

    /// Makes this the context of the calling thread.
    pub fn bind(&self) -> Result<(), CudaError> {
        // SAFETY: the context is retained while `self` lives.
        let bound = unsafe { calls::cuCtxSetCurrent(self.context) };
        bound.map_err(|e| self.error("cuCtxSetCurrent", e))
    }

    /// The kernel `name`, with a limit of at least `shared_bytes` of dynamic shared memory.
    pub fn function(
        &self,
        name: &'static str,
        shared_bytes: u32,
    ) -> Result<sys::CUfunction, CudaError> {
        let loaded = self.load(name)?;
        let mut functions = lock(&self.functions);
        let function = *functions.entry(name).or_insert(loaded);
        if shared_bytes > function.allowed_bytes {
            let limit = Attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
            // SAFETY: the function belongs to a loaded module.
            let set =
                unsafe { calls::cuFuncSetAttribute(function.handle, limit, shared_bytes as i32) };
            set.map_err(|e| self.launch_error(name, e))?;
            functions.insert(name, Function { allowed_bytes: shared_bytes, ..function });
        }
        Ok(function.handle)
    }

    /// The most dynamic shared memory that a block of the kernel `name` can have, in bytes.
    pub fn max_shared_bytes(&self, name: &'static str) -> Result<usize, CudaError> {
        let function = self.load(name)?;
        Ok(self.gpu.shared_bytes.saturating_sub(function.static_bytes) as usize)
    }

    /// The kernel `name`, which the driver loads at its first use.
    fn load(&self, name: &'static str) -> Result<Function, CudaError> {
        if let Some(&function) = lock(&self.functions).get(name) {
            return Ok(function);
        }
        // The table must not be locked here: a running transfer needs it for its sums.
        let _gate = gate::begin_allocation();
        let handle = self.find(name)?;
        let size = Attribute::CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES;
        // SAFETY: the function belongs to a loaded module.
        let bytes = unsafe { output(|out| calls::cuFuncGetAttribute(out, size, handle)) };
        let static_bytes = bytes.map_err(|e| self.error("cuFuncGetAttribute", e))?.max(0) as u32;
        let allowed_bytes = DEFAULT_SHARED_BYTES.saturating_sub(static_bytes);
        let function = Function { handle, static_bytes, allowed_bytes };
        Ok(*lock(&self.functions).entry(name).or_insert(function))
    }

    fn find(&self, name: &'static str) -> Result<sys::CUfunction, CudaError> {
        let c_name = CString::new(name).map_err(|_| CudaError::NoKernel(name.into()))?;
        for &module in &self.modules {
            // SAFETY: the module is loaded while `self` lives.
            match unsafe { output(|out| calls::cuModuleGetFunction(out, module, c_name.as_ptr())) }
            {
                Ok(function) => return Ok(function),
                Err(e) if e.is(sys::CUresult::CUDA_ERROR_NOT_FOUND) => {}
                Err(e) => return Err(self.error("cuModuleGetFunction", e)),
            }
        }
        Err(CudaError::NoKernel(name.into()))
    }

    /// Remembers `kernel` as the last launched kernel.
    pub fn note_launch(&self, kernel: &'static str) {
        *lock(&self.last) = kernel;
    }

    pub fn last_kernel(&self) -> String {
        (*lock(&self.last)).to_owned()
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        let bound = self.bind();
        let _gate = gate::begin_allocation();
        // SAFETY: all users of modules and context held `self`. It fails only if the device has
        // failed, which was already reported.
        unsafe {
            if bound.is_ok() {
                for &module in &self.modules {
                    let _ = calls::cuModuleUnload(module);
                }
            }
            let _ = calls::cuDevicePrimaryCtxRelease_v2(self.device);
        }
    }
}

/// Shared memory, static and dynamic, that a block may have without opting in to more.
const DEFAULT_SHARED_BYTES: u32 = 48 << 10;
