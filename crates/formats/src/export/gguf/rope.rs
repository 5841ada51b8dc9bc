//! RoPE scaling as llama.cpp reads it.

use neuroshard_model::{Dims, RopeScaling, Yarn};

use super::format::Metadata;

pub(super) fn add(metadata: &mut Metadata, architecture: &str, dims: &Dims) {
    let key = |name: &str| format!("{architecture}.rope.scaling.{name}");
    let mut attention_factor = dims.rope_attention_factor();
    match dims.rope_scaling {
        Some(RopeScaling::Linear { factor }) => {
            metadata.add(&key("type"), "linear");
            metadata.add(&key("factor"), factor as f32);
        }
        Some(RopeScaling::Yarn(yarn)) if has_default_ramp(yarn, dims) => {
            metadata.add(&key("type"), "yarn");
            metadata.add(&key("factor"), yarn.factor as f32);
            metadata.add(&key("original_context_length"), yarn.original_positions as u32);
            // llama.cpp multiplies by the default itself.
            attention_factor /= Yarn::magnitude(yarn.factor, 1.0);
        }
        None | Some(RopeScaling::Llama3 { .. } | RopeScaling::Yarn(_)) => {}
    }
    if attention_factor != 1.0 {
        metadata.add(&key("attn_factor"), attention_factor as f32);
    }
}

/// `(D/2)`: what each frequency is divided by, if metadata cannot describe the scaling.
pub(super) fn divisors(dims: &Dims) -> Option<Vec<f32>> {
    let unscaled = Dims { rope_scaling: None, ..*dims };
    let divisor = |i| (unscaled.rope_frequency(i) / dims.rope_frequency(i)) as f32;
    match dims.rope_scaling? {
        RopeScaling::Linear { .. } => None,
        RopeScaling::Yarn(yarn) if has_default_ramp(yarn, dims) => None,
        RopeScaling::Llama3 { .. } | RopeScaling::Yarn(_) => {
            Some((0..dims.head_dim / 2).map(divisor).collect())
        }
    }
}

/// For these architectures, llama.cpp reads neither YaRN's betas nor `truncate` from a file.
fn has_default_ramp(yarn: Yarn, dims: &Dims) -> bool {
    let [first, last] = yarn.ramp(dims);
    first < last && [first, last] == Yarn::new(yarn.factor, yarn.original_positions).ramp(dims)
}
