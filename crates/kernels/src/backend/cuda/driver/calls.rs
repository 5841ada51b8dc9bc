//! The functions of the driver that are in use, under their names in the library.
//!
//! Each is looked up at its first call, so that a driver that lacks one can still say how old it
//! is. They have the contracts of NVIDIA's manual, and the types of cudarc's bindings.

#![expect(non_snake_case, clippy::too_many_arguments, reason = "NVIDIA's names and signatures")]

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::fmt;
use std::mem::MaybeUninit;
use std::sync::OnceLock;

use cudarc::driver::sys::{
    self, CUcontext, CUdevice, CUdevice_attribute, CUdeviceptr, CUevent, CUfunction,
    CUfunction_attribute, CUgraph, CUgraphExec, CUmodule, CUresult, CUstream, CUstreamCaptureMode,
    CUtensorMap, CUtensorMapDataType, CUtensorMapFloatOOBfill, CUtensorMapInterleave,
    CUtensorMapL2promotion, CUtensorMapSwizzle, CUuuid,
};

use super::library;

/// A `CUresult` other than success. A driver may be newer than the bindings, and have more codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DriverError(pub c_uint);

impl DriverError {
    pub fn is(self, code: CUresult) -> bool {
        self.0 == code as c_uint
    }
}

impl fmt::Display for DriverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        type GetErrorString = unsafe extern "C" fn(c_uint, *mut *const c_char) -> c_uint;
        let mut text = c"unknown error".as_ptr();
        // SAFETY: that is the signature, and any code is allowed. The driver sets the pointer to a
        // string that it never frees, or to null.
        let text = unsafe {
            if let Some(describe) = find::<GetErrorString>("cuGetErrorString") {
                describe(self.0, &mut text);
            }
            if text.is_null() { c"unknown error" } else { CStr::from_ptr(text) }
        };
        write!(f, "{} (CUDA error {})", text.to_string_lossy(), self.0)
    }
}

/// The value that `call` returns through a pointer.
///
/// # Safety
/// If `call` succeeds, it must have written the value.
pub(super) unsafe fn output<T>(
    call: impl FnOnce(*mut T) -> Result<(), DriverError>,
) -> Result<T, DriverError> {
    let mut value = MaybeUninit::uninit();
    call(value.as_mut_ptr())?;
    // SAFETY: the call has succeeded.
    Ok(unsafe { value.assume_init() })
}

/// # Safety
/// `F` must be the type of the driver's function `name`.
unsafe fn find<F: Copy>(name: &str) -> Option<F> {
    // SAFETY: the caller guarantees the type, and the driver stays loaded.
    unsafe { library::driver().ok()?.get::<F>(name).ok().map(|symbol| *symbol) }
}

macro_rules! driver_calls {
    ($($name:ident($($argument:ident: $type:ty),*);)*) => {$(
        pub(super) unsafe fn $name($($argument: $type),*) -> Result<(), DriverError> {
            const _: unsafe fn($($type),*) -> CUresult = sys::$name;
            static FUNCTION: OnceLock<Option<unsafe extern "C" fn($($type),*) -> c_uint>> =
                OnceLock::new();
            // SAFETY: the constant above compares the signature with that of the bindings.
            let Some(function) = FUNCTION.get_or_init(|| unsafe { find(stringify!($name)) }) else {
                return Err(DriverError(CUresult::CUDA_ERROR_NOT_SUPPORTED as c_uint));
            };
            // SAFETY: the caller keeps the function's contract.
            match unsafe { function($($argument),*) } {
                0 => Ok(()),
                code => Err(DriverError(code)),
            }
        }
    )*};
}

driver_calls! {
    cuDriverGetVersion(version: *mut c_int);
    cuInit(flags: c_uint);
    cuDeviceGetCount(count: *mut c_int);
    cuDeviceGet(device: *mut CUdevice, index: c_int);
    cuDeviceGetName(text: *mut c_char, length: c_int, device: CUdevice);
    cuDeviceGetPCIBusId(text: *mut c_char, length: c_int, device: CUdevice);
    cuDeviceGetUuid_v2(uuid: *mut CUuuid, device: CUdevice);
    cuDeviceGetAttribute(value: *mut c_int, which: CUdevice_attribute, device: CUdevice);
    cuDeviceTotalMem_v2(bytes: *mut usize, device: CUdevice);
    cuDevicePrimaryCtxRetain(context: *mut CUcontext, device: CUdevice);
    cuDevicePrimaryCtxRelease_v2(device: CUdevice);
    cuCtxSetCurrent(context: CUcontext);
    cuModuleLoadData(module: *mut CUmodule, image: *const c_void);
    cuModuleUnload(module: CUmodule);
    cuModuleGetFunction(function: *mut CUfunction, module: CUmodule, name: *const c_char);
    cuFuncGetAttribute(value: *mut c_int, which: CUfunction_attribute, function: CUfunction);
    cuFuncSetAttribute(function: CUfunction, which: CUfunction_attribute, value: c_int);
    cuLaunchKernel(
        function: CUfunction, grid_x: c_uint, grid_y: c_uint, grid_z: c_uint, block_x: c_uint,
        block_y: c_uint, block_z: c_uint, shared_bytes: c_uint, stream: CUstream,
        parameters: *mut *mut c_void, extra: *mut *mut c_void
    );
    cuMemGetInfo_v2(free: *mut usize, total: *mut usize);
    cuMemAlloc_v2(address: *mut CUdeviceptr, bytes: usize);
    cuMemFree_v2(address: CUdeviceptr);
    cuMemHostAlloc(memory: *mut *mut c_void, bytes: usize, flags: c_uint);
    cuMemFreeHost(memory: *mut c_void);
    cuMemsetD8Async(to: CUdeviceptr, value: u8, bytes: usize, stream: CUstream);
    cuMemcpyDtoDAsync_v2(to: CUdeviceptr, from: CUdeviceptr, bytes: usize, stream: CUstream);
    cuMemcpyHtoDAsync_v2(to: CUdeviceptr, from: *const c_void, bytes: usize, stream: CUstream);
    cuMemcpyDtoHAsync_v2(to: *mut c_void, from: CUdeviceptr, bytes: usize, stream: CUstream);
    cuStreamCreateWithPriority(stream: *mut CUstream, flags: c_uint, priority: c_int);
    cuStreamDestroy_v2(stream: CUstream);
    cuStreamSynchronize(stream: CUstream);
    cuStreamWaitEvent(stream: CUstream, event: CUevent, flags: c_uint);
    cuStreamBeginCapture_v2(stream: CUstream, mode: CUstreamCaptureMode);
    cuStreamEndCapture(stream: CUstream, graph: *mut CUgraph);
    cuEventCreate(event: *mut CUevent, flags: c_uint);
    cuEventDestroy_v2(event: CUevent);
    cuEventRecord(event: CUevent, stream: CUstream);
    cuEventQuery(event: CUevent);
    cuEventSynchronize(event: CUevent);
    cuEventElapsedTime(milliseconds: *mut f32, start: CUevent, end: CUevent);
    cuGraphInstantiateWithFlags(executable: *mut CUgraphExec, graph: CUgraph, flags: u64);
    cuGraphDestroy(graph: CUgraph);
    cuGraphExecDestroy(executable: CUgraphExec);
    cuGraphLaunch(executable: CUgraphExec, stream: CUstream);
    cuTensorMapEncodeTiled(
        map: *mut CUtensorMap, dtype: CUtensorMapDataType, rank: u32, address: *mut c_void,
        extents: *const u64, strides: *const u64, boxes: *const u32, steps: *const u32,
        interleave: CUtensorMapInterleave, swizzle: CUtensorMapSwizzle,
        promotion: CUtensorMapL2promotion, fill: CUtensorMapFloatOOBfill
    );
}
