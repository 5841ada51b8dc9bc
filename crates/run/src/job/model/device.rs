//! Chooses the device for inference.

use std::sync::Arc;

use neuroshard_base::naming::named;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::{DeviceKind, Unavailable};
use neuroshard_kernels::ops::{DeviceType, Kernels, Profile};
use neuroshard_model::{ActivationSizes, Dims, KvCache, Params};
use neuroshard_train::parallel::gpu_reserve_bytes;

use crate::job::arithmetic::check_gpu_heads;
use crate::job::device::{open_device, select_device, verify_device};

/// What a model asks of a device.
pub(super) struct DeviceNeeds<'a> {
    pub dims: &'a Dims,
    pub precision: Profile,
    /// The longest sequence, in tokens.
    pub context: usize,
}

impl DeviceNeeds<'_> {
    /// Opens the device of `config`. With `auto`, that is a GPU if it can compute the model, hold
    /// it and pass the self-test; otherwise the CPU, with a warning.
    pub fn open(&self, config: &backend::Config) -> Result<Arc<dyn Kernels>, Unavailable> {
        match self.open_gpu(config) {
            Ok(Some(gpu)) => return Ok(gpu),
            Ok(None) => {}
            Err(why) if config.kind == DeviceKind::Auto => {
                tracing::warn!("running on the CPU although there is a GPU: {}", why.reason);
            }
            Err(why) => {
                let reason = format!(
                    "{}; {set} gives the same results",
                    why.reason,
                    set = named("device.kind").with("cpu")
                );
                return Err(Unavailable { key: "device.kind", reason });
            }
        }
        open_device(&config.with_gpu(None))
    }

    fn open_gpu(&self, config: &backend::Config) -> Result<Option<Arc<dyn Kernels>>, Unavailable> {
        let Some(found) = config.find_gpu(0)? else { return Ok(None) };
        let on_gpu = config.with_gpu(Some(&found));
        let gpu = select_device(&on_gpu)?;
        let free_bytes = gpu.memory().map_or(u64::MAX, |memory| memory.free_bytes);
        let obstacle = if !self.precision.runs_on(DeviceType::Gpu) {
            format!("cannot compute the model's profile, {}", self.precision.name())
        } else if check_gpu_heads(self.precision, self.dims.head_dim).is_err() {
            format!("has no kernels for heads of {}", self.dims.head_dim)
        } else if config.kind == DeviceKind::Auto && free_bytes < self.bytes() {
            // Whoever insists may need less: short prompts, or only some layers in a pool.
            let needed = self.bytes().div_ceil(1 << 20);
            let free = free_bytes >> 20;
            format!(
                "has {free} MiB free, and the model needs {needed} MiB; {} \
                 tries it",
                named("device.kind").with("cuda")
            )
        } else {
            return verify_device(gpu, &on_gpu, self.precision).map(Some);
        };
        Err(Unavailable { key: "device.kind", reason: format!("{} {obstacle}", gpu.describe()) })
    }

    /// Device memory for the weights, and for the largest of loading, scoring and decoding.
    fn bytes(&self) -> u64 {
        let Self { dims, precision, context } = *self;
        let element = precision.activation_dtype().size_bytes() as u128;
        let shapes = Params::shapes(dims).into_named();
        let largest = shapes.iter().map(|(_, shape)| shape.iter().product::<usize>()).max();
        let adapter = dims.lora.map_or(0, |_| dims.trainable_parameters());
        let loading = 4 * largest.unwrap_or(0) as u128;
        let sizes = ActivationSizes::new(dims, precision, 1, context);
        let activations = sizes.block
            + sizes.head
            + sizes.temporaries
            + sizes.qkv_scratch
            + 2 * sizes.residual
            + sizes.logits
            + sizes.gpu_rounding;
        let cache = dims.layers as u128 * KvCache::layer_bytes(dims, precision, context);
        // A server gives its KV caches half of the free memory.
        let working = loading.max(cache + activations.max(cache));
        let tensors = element * u128::from(dims.parameters() + adapter) + working;
        let tensors = u64::try_from(tensors).unwrap_or(u64::MAX);
        tensors.saturating_add(gpu_reserve_bytes(tensors))
    }
}
