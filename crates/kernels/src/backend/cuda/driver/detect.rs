//! Finds the driver and the GPUs, and checks whether this build can use them. Creates no context.

use std::ffi::{c_char, c_int};
use std::path::Path;

use cudarc::driver::sys;
use cudarc::driver::sys::CUdevice_attribute as Attribute;

use super::calls::{self, DriverError, output};
use super::library;
use crate::backend::cuda::device::CudaError;
use crate::backend::cuda::{embedded, modules};

/// A GPU of this machine.
#[derive(Clone, Debug)]
pub struct GpuInfo {
    /// Its number among the GPUs that this process can see.
    pub index: usize,
    /// Its PCI address, which the MIG instances of a card share.
    pub bus_id: String,
    /// Identifies it in every process.
    pub uuid: u128,
    pub name: String,
    /// Compute capability.
    pub capability: (u32, u32),
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Maximum shared memory of a block, static and dynamic, in bytes.
    pub shared_bytes: u32,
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
        let memory = unsafe { output(|out| calls::cuDeviceTotalMem_v2(out, device)) };
        gpus.push(GpuInfo {
            index,
            bus_id: text(device, "cuDeviceGetPCIBusId", calls::cuDeviceGetPCIBusId)?.to_lowercase(),
            uuid: uuid(device)?,
            shared_bytes: attribute(
                device,
                Attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN,
            )?,
            name: text(device, "cuDeviceGetName", calls::cuDeviceGetName)?,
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

/// Whether this process has a GPU, usable or not.
pub fn is_gpu_present() -> bool {
    match detect_gpus() {
        Ok((_, gpus)) => !gpus.is_empty(),
        Err(CudaError::NoDevice { .. }) => false,
        // A container may have the device without the library, and a login node the reverse.
        Err(_) => Path::new("/dev/nvidiactl").exists(),
    }
}

/// GPU `index`, if this program has kernels that can run on it.
pub fn usable_gpu(index: usize) -> Result<GpuInfo, CudaError> {
    let (_, gpus) = detect_gpus()?;
    let count = gpus.len();
    let gpu = gpus.into_iter().nth(index).ok_or(CudaError::NoDevice { index, count })?;
    if gpu.capability < (8, 0) {
        return Err(CudaError::NoBf16 { capability: gpu.capability });
    }
    if embedded::FATBINS.is_empty() && modules::folder().is_none() {
        return Err(CudaError::BuiltWithoutKernels);
    }
    check_driver(embedded::COMPILER, &gpu)?;
    Ok(gpu)
}

/// Fails if the driver is too old to run the output of this version of the compiler on `gpu`.
pub(super) fn check_driver(compiler: &str, gpu: &GpuInfo) -> Result<(), CudaError> {
    let have = init_driver()?;
    let want = required_version(compiler, gpu.capability.0);
    if have < want { Err(CudaError::DriverTooOld { have, want }) } else { Ok(()) }
}

/// The CUDA version that a driver needs for the output of this compiler, on a GPU of this major
/// compute capability. Machine code runs on any driver of the compiler's major version, but PTX
/// needs its minor version too (CUDA compatibility guide, minor version compatibility).
fn required_version(compiler: &str, capability: u32) -> u32 {
    let mut numbers = compiler.split('.').map(|number| number.parse().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    let machine_code = format!("sm_{capability}0");
    let is_compiled = embedded::ARCHITECTURES.iter().any(|name| name.starts_with(&machine_code));
    (1000 * major + if is_compiled { 0 } else { 10 * minor }).max(OLDEST_DRIVER)
}

/// Loads and starts the driver. Returns the CUDA version that it supports.
fn init_driver() -> Result<u32, CudaError> {
    library::driver()?;
    // SAFETY: it only writes the number, and needs no initialization.
    let version = unsafe { output(|out| calls::cuDriverGetVersion(out)) };
    let version = version.map_err(|e| error_without_context("cuDriverGetVersion", e))?;
    // SAFETY: allowed at any time.
    match unsafe { calls::cuInit(0) } {
        Ok(()) => Ok(version.max(0) as u32),
        Err(e) if e.is(sys::CUresult::CUDA_ERROR_NO_DEVICE) => {
            Err(CudaError::NoDevice { index: 0, count: 0 })
        }
        Err(e) => Err(error_without_context("cuInit", e)),
    }
}

fn count() -> Result<usize, CudaError> {
    // SAFETY: it only writes the number.
    let count = unsafe { output(|out| calls::cuDeviceGetCount(out)) };
    let count = count.map_err(|e| error_without_context("cuDeviceGetCount", e))?;
    Ok(usize::try_from(count).unwrap_or(0))
}

pub(super) fn device(index: usize) -> Result<sys::CUdevice, CudaError> {
    // SAFETY: it only writes the device, and refuses an invalid index.
    let device = unsafe { output(|out| calls::cuDeviceGet(out, index as c_int)) };
    device.map_err(|e| error_without_context("cuDeviceGet", e))
}

fn capability(device: sys::CUdevice) -> Result<(u32, u32), CudaError> {
    let major = Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR;
    let minor = Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR;
    Ok((attribute(device, major)?, attribute(device, minor)?))
}

fn attribute(device: sys::CUdevice, which: Attribute) -> Result<u32, CudaError> {
    // SAFETY: the driver has returned this device.
    let value = unsafe { output(|out| calls::cuDeviceGetAttribute(out, which, device)) };
    Ok(value.map_err(|e| error_without_context("cuDeviceGetAttribute", e))?.max(0) as u32)
}

/// The text that the driver's function `get`, whose name is `call`, has for `device`.
fn text(
    device: sys::CUdevice,
    call: &'static str,
    get: unsafe fn(*mut c_char, c_int, sys::CUdevice) -> Result<(), DriverError>,
) -> Result<String, CudaError> {
    let mut text = [0u8; 256];
    // SAFETY: there is space for that many bytes, and the driver has returned this device.
    let status = unsafe { get(text.as_mut_ptr().cast(), text.len() as c_int, device) };
    status.map_err(|e| error_without_context(call, e))?;
    let end = text.iter().position(|&byte| byte == 0).unwrap_or(text.len());
    Ok(String::from_utf8_lossy(&text[..end]).into_owned())
}

fn uuid(device: sys::CUdevice) -> Result<u128, CudaError> {
    let mut uuid = sys::CUuuid { bytes: [0; 16] };
    // SAFETY: there is space for one UUID, and the driver has returned this device. Only this
    // version of the call tells MIG instances apart.
    let status = unsafe { calls::cuDeviceGetUuid_v2(&mut uuid, device) };
    status.map_err(|e| error_without_context("cuDeviceGetUuid", e))?;
    Ok(bytemuck::cast(uuid.bytes))
}

/// The error of a call before there is a context.
pub(super) fn error_without_context(call: &'static str, error: DriverError) -> CudaError {
    CudaError::Driver { call, cause: error.to_string() }
}

/// The version of the driver API in use: cudarc's feature in Cargo.toml.
const OLDEST_DRIVER: u32 = 12_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ptx_needs_the_compilers_minor_version() {
        assert_eq!(required_version("12.9.86", 8), 12_000);
        assert_eq!(required_version("12.9.86", 9), 12_000);
        assert_eq!(required_version("12.9.86", 14), 12_090);
        assert_eq!(required_version("13.0.88", 9), 13_000);
        assert_eq!(required_version("of unknown version", 9), OLDEST_DRIVER);
    }
}
