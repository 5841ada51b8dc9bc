//! A device whose memory is hidden: the kernels are those of the CPU, but only they can open its
//! buffers.
//!
//! This finds code that uses a device tensor as host memory. Operations reject host tensors, where
//! a GPU would fault. Only copies may access host memory, and they avoid the kernels' thread pool,
//! because other threads may call them.

mod link;

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering};

pub use link::FakeDeviceGroup;
use neuroshard_kernels::backend::cpu::Cpu;
use neuroshard_kernels::backend::row_major::{TensorPacker, upload_embeddings};
use neuroshard_kernels::ops::packing::{MatrixSpec, PackingBackend};
use neuroshard_kernels::ops::{
    DeviceType, Kernels, OpError, Profile, adamw, attention, blas, cross_entropy, cut, digest,
    elementwise, embedding, matmul, norm, operand, quantize, rmsnorm, rope, swiglu,
};
use neuroshard_kernels::tensor::{
    DType, DeviceBuffer, HostBuffer, Mem, MemMut, Tensor, View, ViewMut,
};

/// The device, the bytes that it has allocated so far, and its defect.
pub struct FakeDevice(pub Cpu, pub AtomicU64, Box<Defect>);

/// May change the bytes that an operation has written.
type Defect = dyn Fn(FaultSite, &mut [u8]) + Send + Sync;

/// The outputs that a defect sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultSite {
    Matmul,
    /// The first weight of a call of the optimizer.
    UpdatedWeight,
    /// The gradient that the optimizer is about to read for it.
    OptimizerInput,
}

impl FakeDevice {
    pub fn new(cpu: Cpu) -> Self {
        Self::with_defect(cpu, Box::new(|_, _| ()))
    }

    pub fn with_defect(cpu: Cpu, defect: Box<Defect>) -> Self {
        Self(cpu, 0.into(), defect)
    }

    fn corrupt(&self, site: FaultSite, opened: ViewMut<'_>) {
        if let MemMut::Host(bytes) = opened.into_mem() {
            self.2(site, bytes);
        }
    }
}

impl std::fmt::Debug for FakeDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.describe())
    }
}

/// Memory of the device.
#[derive(Debug)]
struct Hidden(HostBuffer);

impl DeviceBuffer for Hidden {}

/// The contents of a device tensor, for the CPU.
fn open(view: View<'_>) -> View<'_> {
    let Mem::Device { buffer, offset } = view.mem() else { panic!("an operation on host memory") };
    let Hidden(bytes) = (buffer as &dyn Any).downcast_ref().expect("this device's memory");
    let bytes = &bytes.bytes()[offset..offset + view.size_bytes()];
    View::new(Mem::Host(bytes), view.dtype(), view.shape())
}

/// Like [`open`], but for writing.
fn open_mut(view: ViewMut<'_>) -> ViewMut<'_> {
    let dtype = view.dtype();
    let shape = view.shape();
    let MemMut::Device { buffer, offset } = view.into_mem() else {
        panic!("an operation on host memory")
    };
    let Hidden(bytes) = (buffer as &mut dyn Any).downcast_mut().expect("this device's memory");
    let bytes = &mut bytes.bytes_mut()[offset..offset + shape.len() * dtype.size_bytes()];
    ViewMut::new(MemMut::Host(bytes), dtype, shape)
}

impl Kernels for FakeDevice {
    fn describe(&self) -> String {
        "a fake device".into()
    }
    fn device_type(&self) -> DeviceType {
        DeviceType::Gpu
    }

    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError> {
        let size_bytes = shape.iter().product::<usize>() * dtype.size_bytes();
        self.1.fetch_add(size_bytes as u64, Ordering::Relaxed);
        Ok(Tensor::from_device(Box::new(Hidden(HostBuffer::zeroed(size_bytes))), dtype, shape))
    }
    fn peak_flops(&self, precision: Profile) -> f64 {
        self.0.peak_flops(precision)
    }
    fn run_in_pool(&self, work: &mut (dyn FnMut() + Send)) {
        self.0.run_in_pool(work);
    }
}

impl operand::Kernel for FakeDevice {}

impl elementwise::Kernel for FakeDevice {
    fn elementwise_fill(&self, out: ViewMut<'_>, value: f32) -> Result<(), OpError> {
        self.0.elementwise_fill(open_mut(out), value)
    }
    fn elementwise_copy(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
        let there = |mem: &Mem<'_>| matches!(mem, Mem::Device { .. });
        assert!(there(&out.as_view().mem()) || there(&inp.mem()), "a copy from host to host");
        let inp = if there(&inp.mem()) { open(inp) } else { inp };
        let out = if there(&out.as_view().mem()) { open_mut(out) } else { out };
        let (Mem::Host(from), MemMut::Host(to)) = (inp.mem(), out.into_mem()) else {
            unreachable!("opened")
        };
        to.copy_from_slice(from);
        Ok(())
    }
    fn elementwise_add(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
        self.0.elementwise_add(open_mut(out), open(inp))
    }
    fn elementwise_round(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
        self.0.elementwise_round(open_mut(out), open(inp))
    }
    fn elementwise_widen(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
        self.0.elementwise_widen(open_mut(out), open(inp))
    }
    fn elementwise_first_non_finite(&self, inp: View<'_>) -> Result<Option<usize>, OpError> {
        self.0.elementwise_first_non_finite(open(inp))
    }
}

impl blas::Kernel for FakeDevice {
    fn blas_scale(&self, out: ViewMut<'_>, factor: f32) -> Result<(), OpError> {
        self.0.blas_scale(open_mut(out), factor)
    }
    fn blas_add_scaled(&self, out: ViewMut<'_>, inp: View<'_>, factor: f32) -> Result<(), OpError> {
        self.0.blas_add_scaled(open_mut(out), open(inp), factor)
    }
    fn blas_copy_strided(&self, args: blas::StridedCopy<'_>) -> Result<(), OpError> {
        let out = open_mut(args.out);
        let inp = open(args.inp);
        self.0.blas_copy_strided(blas::StridedCopy { out, inp, ..args })
    }
}

impl quantize::Kernel for FakeDevice {
    fn quantize_group_sums(
        &self,
        sums: &mut [f64],
        inp: View<'_>,
        quantizer: quantize::Quantizer,
    ) -> Result<(), OpError> {
        self.0.quantize_group_sums(sums, open(inp), quantizer)
    }
    fn quantize_pack(
        &self,
        codes: &mut [u8],
        args: quantize::PackCodes<'_>,
    ) -> Result<(), OpError> {
        self.0.quantize_pack(codes, quantize::PackCodes { values: open_mut(args.values), ..args })
    }
}

impl digest::Kernel for FakeDevice {
    fn digest_checksum(&self, args: digest::Checksum<'_>) -> Result<(), OpError> {
        let sum = open_mut(args.sum);
        self.0.digest_checksum(digest::Checksum { sum, inp: open(args.inp), ..args })
    }
    fn digest_subtrees(&self, args: digest::Subtrees<'_>) -> Result<(), OpError> {
        self.0.digest_subtrees(digest::Subtrees { inp: open(args.inp), ..args })
    }
}

impl norm::Kernel for FakeDevice {
    fn norm_block_sums(&self, sums: &mut [f32], tensors: &[View<'_>]) -> Result<(), OpError> {
        let tensors: Vec<_> = tensors.iter().map(|&tensor| open(tensor)).collect();
        self.0.norm_block_sums(sums, &tensors)
    }
}

impl adamw::Kernel for FakeDevice {
    fn adamw_update(
        &self,
        tensors: &mut [adamw::Tensors<'_>],
        scalars: &adamw::Scalars,
        checksum: Option<adamw::RunningChecksum<'_>>,
    ) -> Result<(), OpError> {
        let opened = tensors.iter_mut().map(|tensor| adamw::Tensors {
            param: open_mut(tensor.param.reborrow()),
            m: open_mut(tensor.m.reborrow()),
            v: open_mut(tensor.v.reborrow()),
            grad: open(tensor.grad),
            copy: tensor.copy.as_mut().map(|copy| open_mut(copy.reborrow())),
            decay: tensor.decay,
        });
        let checksum = checksum.map(|it| adamw::RunningChecksum { sum: open_mut(it.sum), ..it });
        let mut opened: Vec<_> = opened.collect();
        let mut grad = elementwise::to_host(&self.0, opened[0].grad)?;
        self.corrupt(FaultSite::OptimizerInput, grad.view_mut());
        opened[0].grad = grad.view();
        self.0.adamw_update(&mut opened, scalars, checksum)?;
        self.corrupt(FaultSite::UpdatedWeight, opened[0].param.reborrow());
        Ok(())
    }
}

impl embedding::Kernel for FakeDevice {
    fn embedding_forward(&self, args: embedding::Forward<'_>) -> Result<(), OpError> {
        let embedding::Forward { out, tokens, table } = args;
        let out = open_mut(out);
        let tokens = open(tokens);
        let table = open(table);
        self.0.embedding_forward(embedding::Forward { out, tokens, table })
    }
    fn embedding_forward_packed(&self, args: embedding::ForwardPacked<'_>) -> Result<(), OpError> {
        upload_embeddings(self, args)
    }

    fn embedding_backward(&self, args: embedding::Backward<'_>) -> Result<(), OpError> {
        let embedding::Backward { dtable, tokens, dout } = args;
        let dtable = open_mut(dtable);
        let tokens = open(tokens);
        let dout = open(dout);
        self.0.embedding_backward(embedding::Backward { dtable, tokens, dout })
    }
}

impl rmsnorm::Kernel for FakeDevice {
    fn rmsnorm_forward(&self, args: rmsnorm::Forward<'_>) -> Result<(), OpError> {
        let rmsnorm::Forward { out, rstd, inp, weight, eps } = args;
        let out = open_mut(out);
        let rstd = open_mut(rstd);
        let inp = open(inp);
        let weight = open(weight);
        self.0.rmsnorm_forward(rmsnorm::Forward { out, rstd, inp, weight, eps })
    }
    fn rmsnorm_backward(&self, args: rmsnorm::Backward<'_>) -> Result<(), OpError> {
        self.0.rmsnorm_backward(rmsnorm::Backward {
            dinp: open_mut(args.dinp),
            dweight: open_mut(args.dweight),
            dout: open(args.dout),
            inp: open(args.inp),
            weight: open(args.weight),
            rstd: open(args.rstd),
        })
    }
}

impl rope::Kernel for FakeDevice {
    fn rope_rotate(&self, args: rope::Rotate<'_>) -> Result<(), OpError> {
        let x = open_mut(args.x);
        let cos = open(args.cos);
        let sin = open(args.sin);
        self.0.rope_rotate(rope::Rotate { x, cos, sin, ..args })
    }
}

impl swiglu::Kernel for FakeDevice {
    fn swiglu_forward(&self, args: swiglu::Forward<'_>) -> Result<(), OpError> {
        let out = open_mut(args.out);
        let inp = open(args.inp);
        self.0.swiglu_forward(swiglu::Forward { out, inp })
    }
    fn swiglu_backward(&self, args: swiglu::Backward<'_>) -> Result<(), OpError> {
        let dinp = open_mut(args.dinp);
        let dout = open(args.dout);
        let inp = open(args.inp);
        self.0.swiglu_backward(swiglu::Backward { dinp, dout, inp })
    }
}

impl cut::Kernel for FakeDevice {
    fn cut_round(&self, x: ViewMut<'_>) -> Result<(), OpError> {
        self.0.cut_round(open_mut(x))
    }
    fn cut_pack(&self, packed: &mut [u8], inp: View<'_>) -> Result<(), OpError> {
        self.0.cut_pack(packed, inp)
    }
    fn cut_unpack(&self, out: ViewMut<'_>, packed: &[u8]) -> Result<(), OpError> {
        self.0.cut_unpack(out, packed)
    }
}

impl cross_entropy::Kernel for FakeDevice {
    fn cross_entropy_forward(&self, args: cross_entropy::Forward<'_>) -> Result<(), OpError> {
        let cross_entropy::Forward { losses, logits, targets } = args;
        let losses = open_mut(losses);
        let logits = open(logits);
        let targets = open(targets);
        self.0.cross_entropy_forward(cross_entropy::Forward { losses, logits, targets })
    }
    fn cross_entropy_forward_backward(
        &self,
        args: cross_entropy::ForwardBackward<'_>,
    ) -> Result<(), OpError> {
        self.0.cross_entropy_forward_backward(cross_entropy::ForwardBackward {
            losses: open_mut(args.losses),
            logits: open_mut(args.logits),
            targets: open(args.targets),
            scale: args.scale,
        })
    }
}

impl matmul::Kernel for FakeDevice {
    fn matmul_forward(
        &self,
        args: matmul::Forward<'_>,
        start: matmul::AccumulatorInit,
    ) -> Result<(), OpError> {
        let mut out = open_mut(args.out);
        let inp = open(args.inp);
        let weight = open(args.weight);
        self.0
            .matmul_forward(matmul::Forward { out: out.reborrow(), inp, weight, ..args }, start)?;
        self.corrupt(FaultSite::Matmul, out);
        Ok(())
    }
    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError> {
        Ok(Box::new(TensorPacker::new(self, specs, precision, Ok)))
    }
    fn matmul_backward_input(&self, args: matmul::BackwardInput<'_>) -> Result<(), OpError> {
        let mut dinp = open_mut(args.dinp);
        let dout = open(args.dout);
        let weight = open(args.weight);
        self.0.matmul_backward_input(matmul::BackwardInput {
            dinp: dinp.reborrow(),
            dout,
            weight,
            ..args
        })?;
        self.corrupt(FaultSite::Matmul, dinp);
        Ok(())
    }
    fn matmul_backward_weight(&self, args: matmul::BackwardWeight<'_>) -> Result<(), OpError> {
        let mut dweight = open_mut(args.dweight);
        let dout = open(args.dout);
        let inp = open(args.inp);
        self.0.matmul_backward_weight(matmul::BackwardWeight {
            dweight: dweight.reborrow(),
            dout,
            inp,
            ..args
        })?;
        self.corrupt(FaultSite::Matmul, dweight);
        Ok(())
    }
}

impl attention::Kernel for FakeDevice {
    fn attention_forward(&self, args: attention::Forward<'_>) -> Result<(), OpError> {
        let out = open_mut(args.out);
        let lse = open_mut(args.lse);
        let qkv = open(args.qkv);
        self.0.attention_forward(attention::Forward { out, lse, qkv, ..args })
    }
    fn attention_backward(&self, args: attention::Backward<'_>) -> Result<(), OpError> {
        self.0.attention_backward(attention::Backward {
            dqkv: open_mut(args.dqkv),
            dout: open(args.dout),
            out: open(args.out),
            lse: open(args.lse),
            qkv: open(args.qkv),
            ..args
        })
    }
    fn attention_decode(&self, mut args: attention::Decode<'_>) -> Result<(), OpError> {
        // The CPU takes whole tensors, so it works on copies of the caches.
        let mut copies = Vec::new();
        for sequence in &args.sequences {
            copies.push([elementwise::to_host(self, sequence.caches[args.layer].view())?]);
        }
        let sequences = copies.iter_mut().zip(&args.sequences).map(|(caches, sequence)| {
            attention::CachedSequence { caches, positions: sequence.positions.clone() }
        });
        let sequences = sequences.collect();
        let out = open_mut(args.out);
        let qkv = open(args.qkv);
        self.0.attention_decode(attention::Decode { out, qkv, sequences, layer: 0, ..args })?;
        for (sequence, [copy]) in args.sequences.iter_mut().zip(copies) {
            elementwise::copy(self, sequence.caches[args.layer].view_mut(), copy.view())?;
        }
        Ok(())
    }
}
