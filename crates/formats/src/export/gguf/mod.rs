//! Writes a model as one GGUF file (version 3) for llama.cpp, with its tokenizer and chat template.
//!
//! The format: <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>. The header is computed
//! from the dimensions, so the weights can be streamed one at a time.

mod format;
mod general;
mod rope;
mod vocabulary;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use format::{ALIGNMENT, Metadata, TensorInfo, type_codes};
use neuroshard_base::naming::named;
use neuroshard_data::{ChatTemplate, Tokenizer};
use neuroshard_model::Dims;

use super::model_type::ModelType;
use super::tensors::{HfTensor, weights};
use super::write::{WeightSource, for_each_tensor};
use super::{Error, ExportDtype, ExportSummary, KeptFile};

/// The contents of a GGUF file, except for the weights.
#[derive(Debug)]
pub struct GgufContents<'a> {
    /// What its users should know about it, if anything.
    pub description: Option<&'a str>,
    pub dims: &'a Dims,
    /// The context length that it was trained with.
    pub positions: usize,
    pub tokenizer: &'a Tokenizer,
    /// Its chat template, unless it is a base model.
    pub template: Option<&'a ChatTemplate>,
    /// The tokens that end a completion.
    pub stop_tokens: &'a [u32],
    /// Its auxiliary files, with its license, sampling settings and further chat templates.
    pub kept: &'a [KeptFile],
    /// The number format of the matrices.
    pub dtype: ExportDtype,
}

/// Creates the file `out`, which must not exist. Calls `fill` once per weight, so only one weight
/// is in memory at a time. The caller stages the file, and removes it after an error.
pub fn write_gguf(
    out: &Path,
    contents: &GgufContents<'_>,
    fill: WeightSource<'_>,
) -> Result<ExportSummary, Error> {
    let mut metadata = model_metadata(out, contents)?;
    general::add(&mut metadata, contents.kept);
    vocabulary::add(&mut metadata, out, contents)?;
    let file = File::create_new(out).map_err(Error::io("write", out))?;
    let dims = contents.dims;
    let mut writer = BufWriter::with_capacity(1 << 20, &file);
    let all = weights(dims);
    let divisors = rope::divisors(dims);
    let info = |name, shape: &[usize]| TensorInfo::new(name, shape, contents.dtype);
    let mut infos = Vec::new();
    for HfTensor { name, shape } in all.iter().flat_map(|weight| &weight.parts) {
        let unknown = || Error::rejected(out, format!("GGUF has no tensor {name}"), use_hf());
        infos.push(info(tensor_name(name).ok_or_else(unknown)?, shape));
    }
    infos.extend(divisors.iter().map(|all| info("rope_freqs.weight".into(), &[all.len()])));
    let failed = |error: io::Error| Error::io("write", out)(error);
    writer.write_all(&metadata.header(&infos)).map_err(failed)?;
    let mut remaining = infos.iter();
    let mut write = |values: &[f32]| {
        let Some(info) = remaining.next() else { unreachable!("every tensor has an entry") };
        // llama.cpp's Llama rotates adjacent dimensions of a head, not `i` with `i + D/2`.
        let is_rotated = [".attn_q.", ".attn_k."].iter().any(|part| info.name.contains(part));
        let interleaves = is_rotated && !ModelType::from_dims(dims).is_qwen();
        let rows = info.shape[0];
        let d = dims.head_dim;
        let columns = values.len() / rows;
        for row in 0..rows {
            let row = if interleaves { row / d * d + row % 2 * d / 2 + row % d / 2 } else { row };
            let bytes = info.dtype.encode(out, &info.name, &values[row * columns..][..columns])?;
            writer.write_all(&bytes).map_err(failed)?;
        }
        let padding = info.size_bytes().next_multiple_of(ALIGNMENT) - info.size_bytes();
        writer.write_all(&[0; ALIGNMENT][..padding]).map_err(failed)
    };
    for_each_tensor(&all, fill, |_, values| write(values))?;
    if let Some(divisors) = &divisors {
        write(divisors)?;
    }
    writer.flush().map_err(failed)?;
    file.sync_all().map_err(failed)?;
    let tensor_bytes = infos.iter().map(|info| info.size_bytes() as u64).sum();
    Ok(ExportSummary { files: 1, tensors: infos.len(), tensor_bytes })
}

fn model_metadata(out: &Path, contents: &GgufContents<'_>) -> Result<Metadata, Error> {
    let dims = contents.dims;
    let mut metadata = Metadata::default();
    // llama.cpp has the same names as transformers.
    let architecture = ModelType::from_dims(dims).name;
    if architecture != "llama" && rope::divisors(dims).is_some() {
        let what = format!(
            "llama.cpp's {architecture} has no RoPE scaling like Llama 3's, and YaRN only with the \
             default beta_fast, beta_slow and truncate"
        );
        return Err(Error::rejected(out, what, use_hf()));
    }
    if architecture == "qwen2" && dims.heads_width() != dims.width {
        let what = "with model.qkv_bias, llama.cpp needs heads * head_dim = width";
        return Err(Error::rejected(out, what, use_hf()));
    }
    metadata.add("general.architecture", architecture);
    // llama.cpp changes how it tokenizes for some names, such as "phi3", so no author chooses it.
    metadata.add("general.name", "NeuroLLM");
    if let Some(description) = contents.description {
        metadata.add("general.description", description);
    }
    metadata.add("general.file_type", type_codes(contents.dtype).1);
    metadata.add("general.quantization_version", 2u32);
    let key = |name: &str| format!("{architecture}.{name}");
    for (name, extent) in [
        ("context_length", contents.positions),
        ("vocab_size", dims.vocab),
        ("embedding_length", dims.width),
        ("block_count", dims.layers),
        ("feed_forward_length", dims.ffn),
        ("attention.head_count", dims.heads),
        ("attention.head_count_kv", dims.kv_heads),
        ("attention.key_length", dims.head_dim),
        ("attention.value_length", dims.head_dim),
        ("rope.dimension_count", dims.head_dim),
    ] {
        metadata.add(&key(name), u32::try_from(extent).unwrap_or(u32::MAX));
    }
    metadata.add(&key("attention.layer_norm_rms_epsilon"), dims.norm_eps);
    metadata.add(&key("rope.freq_base"), dims.rope_base as f32);
    rope::add(&mut metadata, architecture, dims);
    Ok(metadata)
}

/// GGUF's name for a tensor of transformers.
fn tensor_name(name: &str) -> Option<String> {
    let (module, kind) = name.rsplit_once('.')?;
    let (prefix, module) = match module.strip_prefix("model.layers.") {
        Some(rest) => rest.split_once('.').map(|(layer, rest)| (format!("blk.{layer}."), rest))?,
        None => (String::new(), module),
    };
    let module = match module {
        "model.embed_tokens" => "token_embd",
        "model.norm" => "output_norm",
        "lm_head" => "output",
        "input_layernorm" => "attn_norm",
        "self_attn.q_proj" => "attn_q",
        "self_attn.k_proj" => "attn_k",
        "self_attn.v_proj" => "attn_v",
        "self_attn.o_proj" => "attn_output",
        "self_attn.q_norm" => "attn_q_norm",
        "self_attn.k_norm" => "attn_k_norm",
        "post_attention_layernorm" => "ffn_norm",
        "mlp.gate_proj" => "ffn_gate",
        "mlp.up_proj" => "ffn_up",
        "mlp.down_proj" => "ffn_down",
        _ => return None,
    };
    Some(format!("{prefix}{module}.{kind}"))
}

fn use_hf() -> String {
    format!("export with {} instead", named("ExportFormat::HuggingFace"))
}
