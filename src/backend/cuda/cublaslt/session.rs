//! cuBLASLt on one device: a handle, and descriptions of matmuls.

use std::ffi::{c_int, c_void};
use std::fmt;
use std::sync::Arc;

use super::calls::{self, Handle, HeuristicResult, Object};
use super::error::Error;
use super::library::Library;
use super::shape::GemmShape;
use crate::backend::cuda::device::CudaDevice;

/// A handle of cuBLASLt.
pub struct Session {
    lt: Library,
    handle: Handle,
}

// SAFETY: several threads may use a handle (cuBLAS documentation, thread safety).
unsafe impl Send for Session {}
// SAFETY: as above.
unsafe impl Sync for Session {}

impl Session {
    /// Creates a handle for `device`.
    pub fn open(lt: Library, device: &dyn CudaDevice) -> Result<Arc<Self>, Error> {
        if device.stream().is_none() {
            return Err(Error::NoStream { device: device.describe() });
        }
        device.bind_thread()?;
        Self::on_bound_device(lt)
    }

    /// Creates a handle for the device of the calling thread.
    pub(super) fn on_bound_device(lt: Library) -> Result<Arc<Self>, Error> {
        let mut handle = std::ptr::null_mut();
        // SAFETY: there is space for one handle, and the thread uses the right device.
        let status = unsafe { (lt.calls.create)(&mut handle) };
        lt.check("cublasLtCreate", status)?;
        Ok(Arc::new(Self { lt, handle }))
    }

    /// The library.
    pub fn lt(&self) -> &Library {
        &self.lt
    }

    pub(super) fn handle(&self) -> Handle {
        self.handle
    }

    /// The algorithms that the library recommends for `matmul`, best first. They use at most
    /// `workspace_bytes` bytes of workspace, and only one block sums each output.
    pub(super) fn heuristics(
        &self,
        matmul: &MatmulDescription,
        workspace_bytes: usize,
    ) -> Result<Vec<HeuristicResult>, Error> {
        let preference = preferences(&self.lt, workspace_bytes)?;
        let mut found = [HeuristicResult::default(); ASKED_FOR];
        let mut count: c_int = 0;
        let (operation, [x, y, out]) = matmul.objects();
        // SAFETY: all objects are alive, and there is space for the requested number of results.
        let status = unsafe {
            let (results, requested) = (found.as_mut_ptr(), ASKED_FOR as c_int);
            (self.lt.calls.heuristic)(
                self.handle,
                operation,
                x,
                y,
                out,
                out,
                preference.object,
                requested,
                results,
                &mut count,
            )
        };
        self.lt.check("cublasLtMatmulAlgoGetHeuristic", status)?;
        let count = usize::try_from(count).unwrap_or(0).min(ASKED_FOR);
        Ok(found[..count].to_vec())
    }

    /// An attribute of `N` bytes of an algorithm.
    pub(super) fn config<const N: usize>(
        &self,
        found: &HeuristicResult,
        attribute: c_int,
    ) -> Result<[u8; N], Error> {
        let (mut value, mut written) = ([0; N], 0usize);
        // SAFETY: there is space for `N` bytes and for their count. The algorithm comes from the
        // library.
        let status = unsafe {
            let buffer: *mut c_void = value.as_mut_ptr().cast();
            (self.lt.calls.config_get)(&found.algorithm, attribute, buffer, N, &mut written)
        };
        self.lt.check("cublasLtMatmulAlgoConfigGetAttribute", status)?;
        Ok(value)
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lt.fmt(f)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // SAFETY: `open` created it, and its users hold `self`. It fails only if the device has
        // failed, which was already reported.
        let _ = unsafe { (self.lt.calls.destroy)(self.handle) };
    }
}

/// The conditions for algorithms: at most `workspace_bytes` bytes of workspace, matrices whose rows
/// consist of whole runs of 16 bytes, and only one block sums each output.
pub(super) fn preferences(lt: &Library, workspace_bytes: usize) -> Result<OwnedObject, Error> {
    let preference = OwnedObject::preference(lt)?;
    let set = |attribute, value: &[u8]| {
        // SAFETY: the preference is alive, and the value has the size and type of the attribute.
        let set = unsafe {
            let (at, bytes) = (value.as_ptr().cast(), value.len());
            (lt.calls.preference_set)(preference.object, attribute, at, bytes)
        };
        lt.check("cublasLtMatmulPreferenceSetAttribute", set)
    };
    set(calls::PREFER_WORKSPACE, &(workspace_bytes as u64).to_ne_bytes())?;
    set(calls::PREFER_REDUCTIONS, &calls::NO_REDUCTION.to_ne_bytes())?;
    for attribute in calls::PREFER_ALIGNMENT {
        set(attribute, &ALIGNMENT_BYTES.to_ne_bytes())?;
    }
    Ok(preference)
}

/// Describes a matmul to cuBLASLt, which stores matrices by columns. There `out` has N rows and M
/// columns, and is `op(B) · op(A)`. So its first operand X is our B, and its second operand Y is
/// our A.
pub(super) struct MatmulDescription {
    operation: OwnedObject,
    /// X, Y and out.
    layouts: [OwnedObject; 3],
}

impl MatmulDescription {
    /// Describes the matmul `shape` to the library `lt`.
    pub fn new(lt: &Library, shape: &GemmShape) -> Result<Self, Error> {
        let operation = OwnedObject::operation(lt)?;
        let [along_a, along_b] = shape.layout.along();
        // A matrix that is contiguous along k has k as its rows. So X must then be transposed, but
        // Y not.
        for (attribute, transposed) in calls::DESC_TRANSPOSE.into_iter().zip([along_b, !along_a]) {
            let value = calls::TRANSPOSED[usize::from(transposed)].to_ne_bytes();
            // SAFETY: the description is alive, and the value is an `int32_t` of four bytes.
            let set = unsafe {
                (lt.calls.desc_set)(operation.object, attribute, value.as_ptr().cast(), 4)
            };
            lt.check("cublasLtMatmulDescSetAttribute", set)?;
        }
        let [m, n, k] = shape.extents.map(|extent| extent as u64);
        let factor = |outer, along| if along { (k, outer) } else { (outer, k) };
        let (x, y) = (factor(n, along_b), factor(m, along_a));
        let out = if shape.is_f32() { calls::F32 } else { calls::BF16 };
        let layouts = [
            OwnedObject::layout(lt, calls::BF16, x)?,
            OwnedObject::layout(lt, calls::BF16, y)?,
            OwnedObject::layout(lt, out, (n, m))?,
        ];
        Ok(Self { operation, layouts })
    }

    /// The description of the operation, and the layouts of X, Y and out.
    pub fn objects(&self) -> (Object, [Object; 3]) {
        (self.operation.object, std::array::from_fn(|i| self.layouts[i].object))
    }
}

/// An object of cuBLASLt. Freed when dropped.
pub(super) struct OwnedObject {
    object: Object,
    destroy: unsafe extern "C" fn(Object) -> c_int,
}

// SAFETY: it is host memory, which does not change after its creation.
unsafe impl Send for OwnedObject {}
// SAFETY: as above.
unsafe impl Sync for OwnedObject {}

impl OwnedObject {
    fn operation(lt: &Library) -> Result<Self, Error> {
        let mut object = std::ptr::null_mut();
        // SAFETY: there is space for one object.
        let made = unsafe { (lt.calls.desc_create)(&mut object, calls::COMPUTE_F32, calls::F32) };
        lt.check("cublasLtMatmulDescCreate", made)?;
        Ok(Self { object, destroy: lt.calls.desc_destroy })
    }

    /// A matrix of `rows` by `columns`, stored by columns.
    fn layout(lt: &Library, kind: c_int, (rows, columns): (u64, u64)) -> Result<Self, Error> {
        let mut object = std::ptr::null_mut();
        // SAFETY: there is space for one object.
        let made =
            unsafe { (lt.calls.layout_create)(&mut object, kind, rows, columns, rows as i64) };
        lt.check("cublasLtMatrixLayoutCreate", made)?;
        Ok(Self { object, destroy: lt.calls.layout_destroy })
    }

    fn preference(lt: &Library) -> Result<Self, Error> {
        let mut object = std::ptr::null_mut();
        // SAFETY: there is space for one object.
        let made = unsafe { (lt.calls.preference_create)(&mut object) };
        lt.check("cublasLtMatmulPreferenceCreate", made)?;
        Ok(Self { object, destroy: lt.calls.preference_destroy })
    }
}

impl Drop for OwnedObject {
    fn drop(&mut self) {
        // SAFETY: the library created it, and it is not used again.
        let _ = unsafe { (self.destroy)(self.object) };
    }
}

/// Rows of all matrices are multiples of this size.
const ALIGNMENT_BYTES: u32 = 16;
/// Number of algorithms to request.
const ASKED_FOR: usize = 16;
