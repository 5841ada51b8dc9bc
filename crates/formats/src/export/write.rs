//! Writes and syncs the files of a Hugging Face directory.

use std::error;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use neuroshard_base::files;
use neuroshard_base::files::StagedDir;
use neuroshard_base::naming::named;
use neuroshard_data::TOKENIZER_CONFIG;
use safetensors::Dtype;
use serde_json::{Map, Value};

use super::config::{CONFIG_FILE, HfConfig};
use super::kept::KeptFile;
use super::listing::INDEX_FILE;
use super::shards::ShardLayout;
use super::tensors::{HfTensor, Weight, weights};
use super::tokenizer::{
    BosToken, GENERATION_CONFIG, TOKENIZER_FILE, generation_config, template_bos, tokenizer_config,
};
use super::{Error, ExportDtype, kept};

/// The contents of the directory, except for the weights.
#[derive(Debug)]
pub struct Contents<'a> {
    pub model: &'a HfConfig,
    /// The bytes of its `tokenizer.json`.
    pub tokenizer: &'a [u8],
    /// The text of the token that ends a document, if there is one.
    pub eos_text: Option<&'a str>,
    /// The token that the tokenizer puts before every text, if any.
    pub bos: Option<&'a BosToken>,
    /// The files kept from the import, which are written back.
    pub kept: &'a [KeptFile],
    /// The number format of its weights.
    pub dtype: ExportDtype,
    /// The maximum bytes of tensors per file. A larger tensor gets its own file.
    pub max_file_bytes: u64,
}

/// What an export has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// Number of files with weights.
    pub files: usize,
    /// Number of tensors in them.
    pub tensors: usize,
    /// Total bytes of the tensors.
    pub tensor_bytes: u64,
}

/// A function that fills a buffer with the weight of the given name.
pub type WeightSource<'a> =
    &'a mut dyn FnMut(&Weight, &mut [f32]) -> Result<(), Box<dyn error::Error + Send + Sync>>;

/// The draft of the directory `out`, which must be empty or not exist.
pub fn stage(out: &Path) -> Result<StagedDir, Error> {
    if files::is_occupied(out)? {
        return Err(Error::Occupied { path: out.to_owned() });
    }
    Ok(StagedDir::try_create(out)?)
}

/// Writes the files into the directory `out`, which the caller has [staged](stage). Calls `fill`
/// once per weight, so only one weight is in memory at a time.
pub fn write(
    out: &Path,
    contents: &Contents<'_>,
    fill: WeightSource<'_>,
) -> Result<ExportSummary, Error> {
    let (dtype, dtype_name) = match contents.dtype {
        ExportDtype::F32 => (Dtype::F32, "float32"),
        ExportDtype::Bf16 => (Dtype::BF16, "bfloat16"),
        ExportDtype::F16 => (Dtype::F16, "float16"),
        ExportDtype::Q8_0 => {
            return Err(Error::rejected(
                out,
                "only GGUF has q8_0",
                format!("choose another {}", named("ExportDtype")),
            ));
        }
    };
    files::create_dir(out, 0o777)?;
    let all = weights(&contents.model.dims);
    let shards = ShardLayout::new(&all, dtype, contents.max_file_bytes);
    let shards = shards
        .map_err(|why| Error::rejected(out, why.to_string(), "safetensors cannot store it"))?;
    let mut files = Vec::new();
    for file in &shards.files {
        let path = out.join(&file.name);
        let made = File::create_new(&path).map_err(Error::io("create", &path))?;
        made.set_len(file.size_bytes).map_err(Error::io("extend", &path))?;
        made.write_all_at(&file.head, 0).map_err(Error::io("write", &path))?;
        files.push((path, made));
    }
    for_each_tensor(&all, fill, |tensor, values| {
        let (i, mut offset) = shards.locations[&tensor.name];
        let (path, file) = &files[i];
        values.chunks(PIECE_ELEMENTS).try_for_each(|piece| {
            let bytes = contents.dtype.encode(path, &tensor.name, piece)?;
            file.write_all_at(&bytes, offset).map_err(Error::io("write", path))?;
            offset += bytes.len() as u64;
            Ok(())
        })
    })?;
    for (path, file) in &files {
        file.sync_all().map_err(Error::io("sync", path))?;
    }
    if let Some(index) = shards.index() {
        write_file(out, INDEX_FILE, index.as_bytes())?;
    }
    write_descriptions(out, contents, dtype_name)?;
    let tensors = shards.locations.len();
    let tensor_bytes = shards.tensor_bytes();
    Ok(ExportSummary { files: files.len(), tensors, tensor_bytes })
}

/// Writes everything but the weights, preserving the files of an imported model.
fn write_descriptions(out: &Path, contents: &Contents<'_>, dtype: &str) -> Result<(), Error> {
    let model = contents.model;
    let kept = contents.kept;
    let bos = contents.bos;
    let bos_id = bos.map(|bos| bos.id).or_else(|| template_bos(contents.tokenizer, kept));
    let original = kept::find(kept, CONFIG_FILE).unwrap_or(b"{}");
    let config = model.to_json(dtype, Some(&with_default(original, "bos_token_id", bos_id)));
    let own = [
        (TOKENIZER_FILE, contents.tokenizer.to_vec()),
        (TOKENIZER_CONFIG, tokenizer_config(bos, contents.eos_text, model.positions).into_bytes()),
        (GENERATION_CONFIG, generation_config(config.as_bytes()).into_bytes()),
    ];
    // An empty file marks a directory that had no tokenizer.
    let has_tokenizer = !kept::find(kept, TOKENIZER_FILE).unwrap_or(contents.tokenizer).is_empty();
    for (name, bytes) in own {
        if has_tokenizer && kept::find(kept, name).is_none() {
            write_file(out, name, &bytes)?;
        }
    }
    for file in kept.iter().filter(|file| file.name != CONFIG_FILE) {
        if has_tokenizer || file.name != TOKENIZER_FILE {
            // The files that come from a dataset name only its end tokens.
            let bytes = match (&file.name[..], bos) {
                (TOKENIZER_CONFIG, Some(bos)) => {
                    with_default(&file.bytes, "bos_token", Some(&*bos.text))
                }
                (GENERATION_CONFIG, _) => with_default(&file.bytes, "bos_token_id", bos_id),
                _ => file.bytes.clone(),
            };
            KeptFile { name: file.name.clone(), bytes }.write_into(out)?;
        }
    }

    write_file(out, CONFIG_FILE, config.as_bytes())
}

pub(super) fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), Error> {
    Ok(files::write_new(&dir.join(name), &[bytes])?)
}

/// The JSON object `json` with `key` set to `value`. It is unchanged if it has that key.
fn with_default(json: &[u8], key: &str, value: Option<impl Into<Value>>) -> Vec<u8> {
    match (serde_json::from_slice::<Map<String, Value>>(json), value) {
        (Ok(mut object), Some(value)) if !object.contains_key(key) => {
            object.insert(key.into(), value.into());
            format!("{:#}\n", Value::Object(object)).into_bytes()
        }
        _ => json.to_vec(),
    }
}

/// Gets each of `weights` from `fill`, and calls `visit` with the values of its tensors, in order.
pub(super) fn for_each_tensor(
    weights: &[Weight],
    fill: WeightSource<'_>,
    mut visit: impl FnMut(&HfTensor, &[f32]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut values = Vec::new();
    for weight in weights {
        values.resize(weight.shape.iter().product(), 0.0);
        fill(weight, &mut values).map_err(Error::Weights)?;
        let mut rest = &values[..];
        for part in &weight.parts {
            let (own, later) = rest.split_at(part.shape.iter().product());
            visit(part, own)?;
            rest = later;
        }
    }
    Ok(())
}

/// The default maximum bytes of tensors per file: 5 GB, as in transformers.
pub const DEFAULT_FILE_BYTES: u64 = 5_000_000_000;
/// Number of elements that are written at once.
const PIECE_ELEMENTS: usize = 1 << 20;
