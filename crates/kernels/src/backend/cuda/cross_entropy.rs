//! Softmax and cross-entropy: one block per row.

use super::Cuda;
use super::device::DeviceAddress;
use super::rmsnorm::whole_runs;
use crate::ops::OpError;
use crate::ops::cross_entropy::{Forward, ForwardBackward, Kernel};
use crate::tensor::DType;

impl Kernel for Cuda {
    fn cross_entropy_forward(&self, mut args: Forward<'_>) -> Result<(), OpError> {
        const CACHED: &str = "cross_entropy_forward_bf16_cached";
        let rows = args.logits.shape()[0];
        let vocab = args.logits.shape()[1];
        let t = DType::Bf16;
        let losses =
            self.tensor_address_mut("cross_entropy::forward losses", &mut args.losses, DType::F32)?;
        let logits = self.tensor_address("cross_entropy::forward logits", args.logits, t)?;
        let targets =
            self.tensor_address("cross_entropy::forward targets", args.targets, DType::U32)?;
        let (kernel, shared) = match self.variant(vocab, logits, CACHED) {
            Variant::Cached => (CACHED, vocab * 2),
            Variant::Aligned => ("cross_entropy_forward_bf16", 0),
            Variant::Unaligned => ("cross_entropy_forward_bf16_any", 0),
        };
        let call = self.kernel("cross_entropy::forward", kernel).grid([rows, 1, 1]);
        let call = call.block([THREADS, 1, 1]).shared(shared).pointer(losses).pointer(logits);
        call.pointer(targets).extent(vocab).launch()
    }

    fn cross_entropy_forward_backward(&self, mut args: ForwardBackward<'_>) -> Result<(), OpError> {
        const CACHED: &str = "cross_entropy_forward_backward_bf16_cached";
        const LOGITS: &str = "cross_entropy::forward_backward logits";
        let rows = args.logits.shape()[0];
        let vocab = args.logits.shape()[1];
        let t = DType::Bf16;
        let losses = &mut args.losses;
        let losses =
            self.tensor_address_mut("cross_entropy::forward_backward losses", losses, DType::F32)?;
        let logits = self.tensor_address_mut(LOGITS, &mut args.logits, t)?;
        let targets = args.targets;
        let targets =
            self.tensor_address("cross_entropy::forward_backward targets", targets, DType::U32)?;
        let (kernel, shared) = match self.variant(vocab, logits, CACHED) {
            Variant::Cached => (CACHED, vocab * 2),
            Variant::Aligned => ("cross_entropy_forward_backward_bf16", 0),
            Variant::Unaligned => ("cross_entropy_forward_backward_bf16_any", 0),
        };
        let call = self.kernel("cross_entropy::forward_backward", kernel).grid([rows, 1, 1]);
        let call = call.block([THREADS, 1, 1]).shared(shared).pointer(losses).pointer(logits);
        call.pointer(targets).extent(vocab).f32(args.scale).launch()
    }
}

/// Which kernel handles a row.
enum Variant {
    /// The row fits into shared memory, so the logits are read only once.
    Cached,
    Aligned,
    Unaligned,
}

impl Cuda {
    /// `cached` is the kernel of [`Variant::Cached`].
    fn variant(&self, vocab: usize, logits: DeviceAddress, cached: &'static str) -> Variant {
        let fits = |bytes| {
            bytes <= self.launches.cross_entropy_cache_kib << 10
                && self.fits_shared_memory(cached, bytes)
        };
        match whole_runs(DType::Bf16, vocab, &[logits]) {
            true if fits(vocab * 2) => Variant::Cached,
            true => Variant::Aligned,
            false => Variant::Unaligned,
        }
    }
}

/// Threads in a block: the partials of the defined row sum, in runs of 16 bytes.
const THREADS: usize = 256;
