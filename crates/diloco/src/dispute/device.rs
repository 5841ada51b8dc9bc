//! Values in the memory of the kernels. On a GPU they stay there from one operation to the next,
//! and come to the host only to be hashed, for host code, or to make room.

use std::sync::Arc;

use neuroshard_kernels::ops::blas::{self, StridedCopy};
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::Error;
use super::cell::{Operands, Value};
use super::value::{Window, canonicalize_nans};

/// The copies of a value. Only that on the host has canonical NaNs; no result depends on which
/// NaN an operand has.
#[derive(Clone, Debug)]
pub(super) struct Copies {
    pub host: Option<Arc<Tensor>>,
    pub gpu: Option<(Arc<dyn Kernels>, Arc<Tensor>)>,
}

impl Copies {
    /// A value that is on the host, or in the memory of `kernels`.
    pub fn new(kernels: &Arc<dyn Kernels>, tensor: Tensor) -> Self {
        match tensor.is_on_host() {
            true => Self::from_host(tensor),
            false => Self { host: None, gpu: Some((kernels.clone(), Arc::new(tensor))) },
        }
    }

    pub fn from_host(tensor: Tensor) -> Self {
        Self { host: Some(Arc::new(tensor)), gpu: None }
    }

    /// The value in host memory. A download is not kept, because that memory may be short too.
    pub fn on_host(&self) -> Result<Arc<Tensor>, Error> {
        match (&self.host, &self.gpu) {
            (Some(tensor), _) => Ok(tensor.clone()),
            (None, Some((kernels, tensor))) => {
                let mut tensor = elementwise::to_host(kernels.as_ref(), tensor.view())?;
                canonicalize_nans(&mut tensor);
                Ok(Arc::new(tensor))
            }
            (None, None) => unreachable!("a value in a file is loaded before it is read"),
        }
    }

    /// The value on the GPU of `kernels`. An upload is kept.
    pub fn on_gpu(&mut self, kernels: &Arc<dyn Kernels>) -> Result<Arc<Tensor>, Error> {
        if let Some((_, tensor)) = &self.gpu {
            return Ok(tensor.clone());
        }
        let tensor = Arc::new(elementwise::to_device(kernels.as_ref(), self.on_host()?.view())?);
        self.gpu = Some((kernels.clone(), tensor.clone()));
        Ok(tensor)
    }

    /// Moves the value from the GPU to the host.
    pub fn offload(&mut self) -> Result<(), Error> {
        self.host = Some(self.on_host()?);
        self.gpu = None;
        Ok(())
    }
}

/// All tensors here are in the memory of the kernels.
impl dyn Operands + '_ {
    pub(super) fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, Error> {
        Ok(self.kernels().zeros(dtype, shape)?)
    }

    /// A copy of a tensor, which may also be on the host.
    pub(super) fn duplicate(&self, tensor: &Tensor) -> Result<Tensor, Error> {
        Ok(elementwise::to_device(&*self.kernels(), tensor.view())?)
    }

    /// Runs a kernel. `outputs` have their initial values.
    pub(super) fn run<const I: usize, const O: usize>(
        &self,
        inputs: [&Tensor; I],
        mut outputs: [Tensor; O],
        kernel: impl FnOnce(&dyn Kernels, [View<'_>; I], [ViewMut<'_>; O]) -> Result<(), OpError>,
    ) -> Result<[Tensor; O], Error> {
        let written = outputs.each_mut().map(Tensor::view_mut);
        kernel(&*self.kernels(), inputs.map(Tensor::view), written)?;
        Ok(outputs)
    }

    /// Copies the elements that two tensors share. Each holds a window of the same value.
    pub(super) fn copy_overlap(
        &self,
        to: &mut Tensor,
        at: &Window,
        from: &Tensor,
        held: &Window,
    ) -> Result<(), Error> {
        let both = at.intersect(held);
        if both.is_empty() {
            return Ok(());
        }
        let from_first_shared = |of: &Window| {
            let [rows, columns] = of.shape();
            let within = both.relative_to(of.rows.start, of.columns.start);
            within.rows.start * columns + within.columns.start..rows * columns
        };
        let args = StridedCopy {
            out: flat_mut(to.view_mut()).rows(from_first_shared(at)),
            out_stride: at.columns.len(),
            inp: flat(from.view()).rows(from_first_shared(held)),
            inp_stride: held.columns.len(),
            rows: both.rows.len(),
            columns: both.columns.len(),
        };
        Ok(blas::copy_strided(&*self.kernels(), args)?)
    }

    /// The part `wanted` of a value, from a tensor of any shape with the elements of `held`.
    pub(super) fn crop(
        &self,
        tensor: &Tensor,
        held: &Window,
        wanted: &Window,
    ) -> Result<Tensor, Error> {
        let mut out = self.zeros(tensor.dtype(), &wanted.shape())?;
        self.copy_overlap(&mut out, wanted, tensor, held)?;
        Ok(out)
    }

    /// Windows of `value` that have the same rows, side by side.
    pub(super) fn side_by_side(&mut self, value: Value, parts: &[Window]) -> Result<Tensor, Error> {
        // A judge allocates only what it has found in the proof.
        let parts = parts.iter().map(|part| self.read(value, part));
        let parts: Vec<_> = parts.collect::<Result<_, _>>()?;
        let rows = parts[0].shape()[0];
        let whole = Window::new(0..rows, 0..parts.iter().map(|part| part.shape()[1]).sum());
        let mut out = self.zeros(value.format.dtype, &whole.shape())?;
        let mut first = 0;
        for part in parts {
            let held = Window::new(0..rows, first..first + part.shape()[1]);
            self.copy_overlap(&mut out, &whole, &part, &held)?;
            first = held.columns.end;
        }
        Ok(out)
    }

    /// A window of the f32 identity matrix.
    pub(super) fn identity(&self, at: &Window) -> Result<Tensor, Error> {
        let [height, width] = at.shape();
        let out = self.zeros(DType::F32, &[height, width])?;
        let diagonal = at.rows.start.max(at.columns.start)..at.rows.end.min(at.columns.end);
        if diagonal.is_empty() {
            return Ok(out);
        }
        let first = (diagonal.start - at.rows.start) * width + diagonal.start - at.columns.start;
        let ones = self.zeros(DType::F32, &[diagonal.len()])?;
        let [out, _] = self.run([], [out, ones], |k, [], [out, mut ones]| {
            elementwise::fill(k, ones.reborrow(), 1.0)?;
            let args = StridedCopy {
                out: flat_mut(out).rows(first..height * width),
                out_stride: width + 1,
                inp: ones.as_view(),
                inp_stride: 1,
                rows: diagonal.len(),
                columns: 1,
            };
            blas::copy_strided(k, args)
        })?;
        Ok(out)
    }
}

pub(super) fn flat(view: View<'_>) -> View<'_> {
    view.reshape(&[view.shape().len()])
}

pub(super) fn flat_mut(view: ViewMut<'_>) -> ViewMut<'_> {
    let len = view.shape().len();
    view.reshape(&[len])
}
