//! One call of an operation with one shape: its tensors, and the bytes and FLOPs that it needs.

use std::fmt;

use crate::ops::{Kernels, OpError, Profile, elementwise};
use crate::tensor::{DType, HostBuffer, Shape, Tensor};
use half::bf16;
use neuroshard_base::crypto::{Domain, Hash, Hasher};

/// Calls the operation once with the tensors of the case, and returns what it gives to the host.
type Call<R = Vec<u8>> = Box<dyn Fn(&dyn Kernels, &mut [Tensor]) -> Result<R, OpError>>;

/// One call of an operation with one shape.
pub struct Case {
    /// The operation: the name of its file.
    pub op: &'static str,
    /// `forward`, `backward`, or another of its functions.
    pub pass: &'static str,
    /// The profile.
    pub precision: Profile,
    /// The shape, in the format of `--shape`.
    pub shape: String,
    /// Which part of a model has this shape, such as `125m qkv`. Empty for shapes given by the
    /// user.
    pub place: String,
    /// FLOPs of one call.
    pub flops: u64,
    /// What limits its speed.
    pub bound: Bound,
    pub tensors: Vec<CaseTensor>,
    /// Runs once before the first call, if some inputs depend on others.
    setup: Option<Call<()>>,
    call: Call,
    /// The same case in `f32`, if no CPU computes this one.
    pub(super) reference: Option<Box<Case>>,
}

/// What limits the speed of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bound {
    /// Memory. The speed is compared with a copy.
    Copy,
    /// Arithmetic. The speed is compared with multiply-adds of this precision.
    Matmul(Profile),
}

/// A tensor of a case.
#[derive(Clone, Debug)]
pub struct CaseTensor {
    pub dtype: DType,
    pub shape: Vec<usize>,
    /// Its content before the first call.
    pub fill: Fill,
    /// Which part of it a call reads or writes.
    pub traffic: Traffic,
}

/// The content of a tensor before the first call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// Numbers between -1 and 1, repeated with a prime period.
    Numbers,
    /// Their absolute values.
    Positive,
    /// Cosines of angles. [`Fill::Sines`] has the sines of the same angles.
    Cosines,
    /// Sines of the same angles.
    Sines,
    /// Only NaN, for memory that must not be read.
    NaN,
    /// Tokens below this number in random order. As in text, some are frequent.
    Tokens(usize),
}

/// Which part of a tensor a call reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// All of it is read.
    Read,
    /// All of it is written.
    Written,
    /// All of it is read and written.
    Both,
    /// This many bytes.
    Bytes(usize),
}

/// A tensor that a call reads.
pub(super) fn read(dtype: DType, shape: &[usize]) -> CaseTensor {
    CaseTensor { dtype, shape: shape.to_vec(), fill: Fill::Numbers, traffic: Traffic::Read }
}

/// A tensor that a call overwrites.
pub(super) fn written(dtype: DType, shape: &[usize]) -> CaseTensor {
    CaseTensor { traffic: Traffic::Written, ..read(dtype, shape) }
}

/// A tensor that a call changes.
pub(super) fn read_written(dtype: DType, shape: &[usize]) -> CaseTensor {
    CaseTensor { traffic: Traffic::Both, ..read(dtype, shape) }
}

impl CaseTensor {
    pub(super) fn with_fill(self, fill: Fill) -> Self {
        Self { fill, ..self }
    }

    pub(super) fn with_traffic_bytes(self, bytes: usize) -> Self {
        Self { traffic: Traffic::Bytes(bytes), ..self }
    }

    /// Bytes that a call reads and writes.
    pub fn bytes(&self) -> u64 {
        let all = self.shape.iter().product::<usize>() * self.dtype.size_bytes();
        let moved = match self.traffic {
            Traffic::Read | Traffic::Written => all,
            Traffic::Both => 2 * all,
            Traffic::Bytes(bytes) => bytes,
        };
        moved as u64
    }

    /// Creates the tensor on the device of `kernels`. `nth` varies the content between tensors.
    pub(super) fn make(&self, kernels: &dyn Kernels, nth: usize) -> Result<Tensor, OpError> {
        let host = self.on_host(nth);
        let mut tensor = kernels.zeros(self.dtype, &self.shape)?;
        elementwise::copy(kernels, tensor.view_mut(), host.view())?;
        Ok(tensor)
    }

    fn on_host(&self, nth: usize) -> Tensor {
        let mut tensor = Tensor::zeros(self.dtype, &self.shape);
        let number = |i: usize| {
            let x = ((i + 31 * nth) % PERIOD * 7919 % PERIOD) as f32 / 510.5 - 0.999;
            match self.fill {
                Fill::Positive => x.abs(),
                Fill::Cosines => libm::cosf(i as f32),
                Fill::Sines => libm::sinf(i as f32),
                Fill::NaN => f32::NAN,
                Fill::Numbers | Fill::Tokens(_) => x,
            }
        };
        // Compute only the first period, because some tensors have a billion elements.
        let numbers: Vec<f32> = (0..PERIOD).map(number).collect();
        match (self.dtype, self.fill) {
            (DType::U32, Fill::Tokens(vocab)) => {
                let vocab = vocab.max(1);
                for (i, token) in tensor.host_mut::<u32>().iter_mut().enumerate() {
                    *token = ((i * i + 13 * i) * 7919 % vocab) as u32;
                }
            }
            (DType::U32, _) => {}
            (DType::F32, _) => repeat(tensor.host_mut(), &numbers),
            (DType::Bf16, _) => {
                let numbers: Vec<bf16> = numbers.into_iter().map(bf16::from_f32).collect();
                repeat(tensor.host_mut(), &numbers);
            }
        }
        tensor
    }
}

fn repeat<T: Copy>(to: &mut [T], from: &[T]) {
    for chunk in to.chunks_mut(from.len()) {
        chunk.copy_from_slice(&from[..chunk.len()]);
    }
}

impl Case {
    /// A case with `tensors`. `call` gets them in this order. By default, memory limits it.
    pub fn new<const N: usize>(
        op: &'static str,
        pass: &'static str,
        precision: Profile,
        shape: &[usize],
        tensors: [CaseTensor; N],
        call: impl Fn(&dyn Kernels, [&mut Tensor; N]) -> Result<(), OpError> + 'static,
    ) -> Self {
        let call = named(call);
        Self::with_host_result(op, pass, precision, shape, tensors.into(), move |k, tensors| {
            call(k, tensors).map(|()| Vec::new())
        })
    }

    /// Like [`Self::new`], for any number of tensors. `call` returns the results that are not in
    /// tensors, so that they are compared too.
    pub(super) fn with_host_result(
        op: &'static str,
        pass: &'static str,
        precision: Profile,
        shape: &[usize],
        tensors: Vec<CaseTensor>,
        call: impl Fn(&dyn Kernels, &mut [Tensor]) -> Result<Vec<u8>, OpError> + 'static,
    ) -> Self {
        let extents: Vec<_> = shape.iter().map(usize::to_string).collect();
        let shape = extents.join("x");
        let place = String::new();
        let bound = Bound::Copy;
        let call = Box::new(call);
        Self {
            op,
            pass,
            precision,
            shape,
            place,
            flops: 0,
            bound,
            tensors,
            setup: None,
            call,
            reference: None,
        }
    }

    pub fn flops(self, flops: usize) -> Self {
        Self { flops: flops as u64, ..self }
    }

    /// Marks it as compute-bound.
    pub fn compute_bound(self) -> Self {
        Self { bound: Bound::Matmul(self.precision), ..self }
    }

    /// Sets the part of a model that has this shape.
    pub fn with_place(self, place: impl Into<String>) -> Self {
        Self { place: place.into(), ..self }
    }

    /// Sets a function that runs once before the first call.
    pub fn with_setup<const N: usize>(
        self,
        setup: impl Fn(&dyn Kernels, [&mut Tensor; N]) -> Result<(), OpError> + 'static,
    ) -> Self {
        Self { setup: Some(Box::new(named(setup))), ..self }
    }

    /// Gives a matmul or attention in `bf16` the case that its results are compared with: `in_f32`
    /// must have the same tensors, all in f32. Other profiles need none.
    pub fn with_reference(self, in_f32: impl FnOnce() -> Self) -> Self {
        let reference = (!self.precision.is_exact()).then(|| Box::new(in_f32()));
        Self { reference, ..self }
    }

    /// Whether every device computes the same bits.
    pub fn is_exact(&self) -> bool {
        self.reference.is_none()
    }

    /// Its profile's name.
    pub fn dtype(&self) -> &'static str {
        self.precision.name()
    }

    /// Bytes that a call reads and writes.
    pub fn bytes(&self) -> u64 {
        self.tensors.iter().map(CaseTensor::bytes).sum()
    }

    /// Creates and fills its tensors in the memory of `kernels`.
    pub fn prepare<'a>(&'a self, kernels: &dyn Kernels) -> Result<Prepared<'a>, OpError> {
        let made = self.tensors.iter().enumerate().map(|(nth, spec)| spec.make(kernels, nth));
        self.prepare_with(kernels, made.collect::<Result<_, _>>()?)
    }

    /// Like [`Self::prepare`], with `tensors` that the caller has filled.
    pub fn prepare_with<'a>(
        &'a self,
        kernels: &dyn Kernels,
        tensors: Vec<Tensor>,
    ) -> Result<Prepared<'a>, OpError> {
        let mut prepared = Prepared { case: self, tensors, host_result: Vec::new() };
        prepared.set_up(kernels)?;
        Ok(prepared)
    }
}

impl fmt::Debug for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.op, self.pass, self.dtype(), self.shape)
    }
}

/// Adapts a call with a fixed number of tensors to one with a slice.
fn named<const N: usize>(
    call: impl Fn(&dyn Kernels, [&mut Tensor; N]) -> Result<(), OpError>,
) -> impl Fn(&dyn Kernels, &mut [Tensor]) -> Result<(), OpError> {
    move |kernels, tensors| match <&mut [Tensor; N]>::try_from(tensors) {
        Ok(tensors) => call(kernels, tensors.each_mut()),
        Err(_) => unreachable!("a case has as many tensors as its call takes"),
    }
}

/// A case with its tensors.
#[derive(Debug)]
pub struct Prepared<'a> {
    case: &'a Case,
    pub tensors: Vec<Tensor>,
    /// The results of the last call that are not in tensors.
    pub host_result: Vec<u8>,
}

impl Prepared<'_> {
    /// Calls the operation once.
    pub fn run(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        self.host_result = (self.case.call)(kernels, &mut self.tensors)?;
        Ok(())
    }

    /// Restores the first content of the tensors.
    pub fn reset(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        for (nth, (spec, tensor)) in self.case.tensors.iter().zip(&mut self.tensors).enumerate() {
            elementwise::copy(kernels, tensor.view_mut(), spec.on_host(nth).view())?;
        }
        self.set_up(kernels)
    }

    fn set_up(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        match &self.case.setup {
            Some(setup) => setup(kernels, &mut self.tensors),
            None => Ok(()),
        }
    }

    /// Gives its f32 tensors in host memory the first content of those of `rounded`, whose bf16
    /// elements they hold exactly.
    pub(super) fn reset_like(&mut self, cpu: &dyn Kernels, rounded: &Case) -> Result<(), OpError> {
        for (nth, (spec, tensor)) in rounded.tensors.iter().zip(&mut self.tensors).enumerate() {
            tensor.host_mut().copy_from_slice(&widened(&spec.on_host(nth)));
        }
        self.set_up(cpu)
    }

    /// The elements of each tensor that a call writes.
    pub(super) fn outputs(&self, kernels: &dyn Kernels) -> Result<Vec<Vec<f32>>, OpError> {
        let mut outputs = Vec::new();
        for (spec, tensor) in self.case.tensors.iter().zip(&self.tensors) {
            if spec.traffic != Traffic::Read {
                let mut host = Tensor::zeros(spec.dtype, &spec.shape);
                elementwise::copy(kernels, host.view_mut(), tensor.view())?;
                outputs.push(widened(&host));
            }
        }
        Ok(outputs)
    }

    /// A hash of all bits of all tensors, and of the result on the host.
    pub fn hash(&self, kernels: &dyn Kernels) -> Result<Hash, OpError> {
        let mut hasher = Hasher::new(Domain::Bench);
        let mut buffer = HostBuffer::zeroed(0);
        for tensor in &self.tensors {
            let shape = Shape::new(&[tensor.shape().len()]);
            let view = tensor.view().reshape(&shape);
            hasher.update(elementwise::copy_to_host(kernels, view, &mut buffer)?);
        }
        hasher.update(&self.host_result);
        Ok(hasher.finish())
    }
}

/// The elements of an f32 or bf16 tensor in host memory.
fn widened(tensor: &Tensor) -> Vec<f32> {
    match tensor.dtype() {
        DType::Bf16 => tensor.host::<bf16>().iter().map(|x| x.to_f32()).collect(),
        _ => tensor.host().to_vec(),
    }
}

const PERIOD: usize = 1021;
