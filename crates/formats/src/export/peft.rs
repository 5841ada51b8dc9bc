//! LoRA adapters in the format of Hugging Face's PEFT library.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use neuroshard_base::files::{check_link, create_dir};
use neuroshard_base::naming::named;
use neuroshard_model::{AdaptedMatrix, Dims, LORA_FACTORS, Lora, TokenSet};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::dir::is_float;
use super::header::TensorEntry;
use super::listing::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, BASE_HASH};
use super::peft_modules::{ReplacedWeights, SavedModules};
use super::peft_targets::PeftTargets;
use super::peft_tokens::{PeftTokens, export_tokens};
use super::reader::TensorReader;
use super::settings::is_unset;
use super::write::write_file;
use super::{
    Error, ExportSummary, HfDir, KeptFile, SOURCE_ADAPTER, adapter_config, header, peft_tokens,
    settings,
};

/// An adapter that fits a model. The values of its tensors have not been checked yet.
#[derive(Debug)]
pub struct PeftAdapter {
    /// Its rank and scale, and the hash of its base model if this program exported it.
    pub lora: Lora,
    /// Its settings that have no effect, although their author may expect one.
    pub ignored_settings: Vec<String>,
    file: PathBuf,
    factors: Vec<(PeftFactor, TensorEntry)>,
    tokens: Vec<PeftTokens>,
    pub(super) replaced: ReplacedWeights,
}

/// Overwrites a buffer with the tensor of this name.
pub type ReadTensor<'a, E> = &'a dyn Fn(&str, &mut [f32]) -> Result<(), E>;

/// What the export of an adapter reads.
pub struct AdapterWeights<'a, E> {
    /// The tensors of the adapter.
    pub adapter: ReadTensor<'a, E>,
    /// The weights of its base model.
    pub base: ReadTensor<'a, E>,
    /// Which of those belong into the export.
    pub saved: SavedModules,
}

/// A tensor of an export.
pub(super) struct PeftTensor {
    pub name: String,
    pub shape: Vec<usize>,
    pub values: Vec<f32>,
    /// Stored under its name in the file's metadata, which PEFT ignores.
    pub metadata: Option<String>,
}

/// The base model of an adapter, as `adapter_config.json` names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseModelName {
    /// A name on the Hub, or a directory.
    pub base_model_name_or_path: Option<String>,
    /// Its revision on the Hub.
    pub revision: Option<String>,
}

impl BaseModelName {
    /// The attachment with which a checkpoint of unchanged Hugging Face weights names its source.
    pub const FILE: &str = "pretrained_source.json";

    /// What an export may say: of a directory, only its own name.
    #[must_use]
    pub fn without_path(mut self) -> Self {
        if let Some(name) = &mut self.base_model_name_or_path
            && let Some(path) = Some(Path::new(name)).filter(|path| path.is_absolute())
        {
            *name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        }
        self
    }

    /// Reads it from the adapter in `dir`.
    pub fn from_adapter(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(ADAPTER_CONFIG);
        let json = header::read_bounded(&path, MAX_CONFIG_BYTES)?;
        serde_json::from_slice(&json)
            .map_err(|error| Error::rejected(&path, error.to_string(), "restore the file"))
    }
}

impl PeftAdapter {
    /// Opens the adapter in `dir`, for a model of `dims`.
    ///
    /// # Errors
    /// If it is damaged, belongs to another model, or is a variant such as DoRA.
    pub fn open(dir: &Path, dims: &Dims) -> Result<Self, Error> {
        let config = dir.join(ADAPTER_CONFIG);
        let settings = serde_json::from_slice(&header::read_bounded(&config, MAX_CONFIG_BYTES)?);
        let settings = settings.map_err(|why| Error::rejected(&config, why.to_string(), MERGE))?;
        let ignored_settings = settings::check_adapter(&config, &settings)?;
        let (mut lora, targets) = read_config(&config, &settings)?;
        let base_path = dir.join(BASE_HASH);
        check_link(&base_path).map_err(Error::io("read", &base_path))?;
        let base = header::read_bounded(&base_path, MAX_CONFIG_BYTES).unwrap_or_default();
        lora.base = String::from_utf8_lossy(&base).trim().parse().ok();
        let file = dir.join(ADAPTER_WEIGHTS);
        let mut left = header::read(&file)?;
        let replaced = ReplacedWeights::take(&file, &settings, dims, &mut left)?;
        let tokens = PeftTokens::take(&file, &settings, &replaced.dims, &mut left)?;
        if dims.tied != replaced.dims.tied && !tokens.is_empty() {
            let what = "modules_to_save and trainable_token_indices both change a tied embedding";
            return Err(Error::rejected(&config, what, MERGE));
        }
        lora.tokens = TokenSet::covering(tokens.iter().flat_map(|it| &it.tokens).copied());
        let dims = Dims { lora: Some(lora), ..replaced.dims };
        dims.validate().map_err(|errors| Error::rejected(&config, errors.to_string(), MERGE))?;
        let mut factors = Vec::new();
        for pair in factor_pairs(&dims) {
            // Tensors that are not targeted remain, and are rejected: PEFT would ignore them.
            if !targets.contains(pair[0].layer, &pair[0].module)
                || pair.iter().all(|factor| !left.contains_key(&factor.peft_name))
            {
                continue;
            }
            for factor in pair {
                let entry = take_tensor(&file, &mut left, &factor.peft_name, &factor.shape)?;
                factors.push((factor, entry));
            }
        }
        let what = match left.keys().next() {
            Some(name) => format!("tensor {name} is not a LoRA factor of a targeted block matrix"),
            None if factors.is_empty() => "it has no tensors of LoRA".to_owned(),
            None => return Ok(Self { lora, ignored_settings, file, factors, tokens, replaced }),
        };
        Err(Error::rejected(&file, what, MERGE))
    }

    /// Its settings, which stay with it for the next export.
    pub fn kept_config(&self) -> Result<KeptFile, Error> {
        let path = self.file.with_file_name(ADAPTER_CONFIG);
        let bytes = header::read_bounded(&path, MAX_CONFIG_BYTES)?;
        Ok(KeptFile { name: SOURCE_ADAPTER.into(), bytes })
    }

    /// The sizes of the model with this adapter.
    pub fn dims(&self) -> Dims {
        Dims { lora: Some(self.lora), ..self.replaced.dims }
    }

    /// Which weights of the base model it replaces.
    pub fn saved_modules(&self) -> &SavedModules {
        &self.replaced.saved
    }

    /// Overwrites those `values` of our tensor `name` whose matrices or tokens the adapter targets.
    ///
    /// # Errors
    /// If it or `base` cannot be read, or is not finite.
    pub fn read(&self, base: &HfDir, name: &str, values: &mut [f32]) -> Result<(), Error> {
        for (factor, entry) in self.factors.iter().filter(|(it, _)| it.name == name) {
            let reader = TensorReader::open(&self.file, &factor.peft_name, entry)?;
            reader.read(0, &mut values[factor.elements()])?;
        }
        let Some(tokens) = self.tokens.iter().find(|it| it.table == name) else { return Ok(()) };
        let table = base.open_weight(name)?;
        tokens.read(&self.file, self.lora.tokens, values, |token, row| {
            table.read_elements(token * row.len(), row)
        })
    }
}

/// Takes the tensor `name` out of those that are `left` in `file`.
pub(super) fn take_tensor(
    file: &Path,
    left: &mut BTreeMap<String, TensorEntry>,
    name: &str,
    shape: &[usize],
) -> Result<TensorEntry, Error> {
    let fits = |it: &TensorEntry| it.shape == shape && is_float(it.dtype);
    left.remove(name).filter(fits).ok_or_else(|| {
        let what = format!("no tensor {name} of floats with the shape {shape:?}");
        Error::rejected(file, what, OWN_BASE)
    })
}

/// Writes the adapter of a model, in f32, and `files` into the directory `out`, which the caller
/// has [staged](super::stage).
pub fn write_adapter<E: From<Error>>(
    out: &Path,
    dims: &Dims,
    base: &BaseModelName,
    files: &[KeptFile],
    weights: &AdapterWeights<'_, E>,
) -> Result<ExportSummary, E> {
    let Some(lora) = dims.lora else {
        return Err(Error::rejected(
            out,
            "the model has no LoRA adapter",
            format!("use {}", named("ExportFormat::HuggingFace")),
        )
        .into());
    };
    let mut tensors = weights.saved.read(dims, weights.base)?;
    let has_source_targets = export_factors(dims, weights, files, &mut tensors)?;
    let mut modules = Map::new();
    modules.insert(peft_tokens::KEY.into(), export_tokens(dims, weights, &mut tensors)?);
    modules.insert("modules_to_save".into(), json!(weights.saved.modules_to_save));
    modules.insert("ensure_weight_tying".into(), weights.saved.ensure_weight_tying.into());
    // Older versions of PEFT lack some of these keys.
    modules.retain(|_, value| !is_unset(value));
    // PEFT would drop the factors of a module that it replaces.
    if let Some(it) =
        tensors.iter().find(|it| it.name.contains(".lora_") && weights.saved.contains(&it.name))
    {
        let what = format!("{} belongs to one of the adapter's modules_to_save", it.name);
        return Err(Error::rejected(
            out,
            what,
            format!("use {}", named("ExportFormat::HuggingFace")),
        )
        .into());
    }
    write_files(out, lora, base, modules, &tensors, files, has_source_targets)?;
    let tensor_bytes = tensors.iter().map(|it| 4 * it.values.len() as u64).sum();
    Ok(ExportSummary { files: 1, tensors: tensors.len(), tensor_bytes })
}

/// Appends the factors to `tensors`. Those of the modules that an imported adapter did not target
/// are left out, unless any has been trained since. Returns whether they were left out.
fn export_factors<E>(
    dims: &Dims,
    weights: &AdapterWeights<'_, E>,
    files: &[KeptFile],
    tensors: &mut Vec<PeftTensor>,
) -> Result<bool, E> {
    let shapes = BTreeMap::from_iter(dims.trainable_shapes());
    let read = |factor: PeftFactor| {
        let mut stacked = vec![0.0; shapes[&factor.name].iter().product()];
        (weights.adapter)(&factor.name, &mut stacked)?;
        let values = stacked[factor.elements()].to_vec();
        Ok::<_, E>(PeftTensor {
            name: factor.peft_name,
            shape: factor.shape.into(),
            values,
            metadata: None,
        })
    };
    let targets = adapter_config::source_targets(files);
    let mut added = Vec::new();
    for [a, b] in factor_pairs(dims) {
        if targets.as_ref().is_none_or(|it| it.contains(a.layer, &a.module)) {
            tensors.extend([read(a)?, read(b)?]);
        } else {
            added.push([read(a)?, read(b)?]);
        }
    }
    if added.iter().flat_map(|[_, b]| &b.values).all(|value| *value == 0.0) {
        return Ok(targets.is_some());
    }
    tensors.extend(added.into_iter().flatten());
    Ok(false)
}

fn write_files(
    out: &Path,
    lora: Lora,
    base: &BaseModelName,
    modules: Map<String, Value>,
    tensors: &[PeftTensor],
    files: &[KeptFile],
    has_source_targets: bool,
) -> Result<(), Error> {
    let views = tensors.iter().map(|PeftTensor { name, shape, values, .. }| {
        let view = TensorView::new(Dtype::F32, shape.clone(), bytemuck::cast_slice(values));
        view.map(|view| (name, view))
    });
    let metadata = [("format".to_owned(), "pt".to_owned())].into();
    let mut bytes = views
        .collect::<Result<Vec<_>, _>>()
        .and_then(|views| safetensors::serialize(views, Some(metadata)))
        .map_err(|why| Error::rejected(out, why.to_string(), "safetensors cannot store it"))?;
    let entries = tensors.iter().filter_map(|it| Some((it.name.as_str(), it.metadata.as_deref()?)));
    header::add_metadata(&mut bytes, &Vec::from_iter(entries));
    let mut config = json!({
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.base_model_name_or_path,
        "revision": base.revision,
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "lora_dropout": 0.0,
        "bias": "none",
        "target_modules": MODULES.map(|(_, module)| module),
    });
    for (key, value) in modules {
        config[key] = value;
    }
    let config = adapter_config::merge(&config, files, has_source_targets);
    create_dir(out, 0o777)?;
    write_file(out, ADAPTER_WEIGHTS, &bytes)?;
    write_file(out, ADAPTER_CONFIG, format!("{config:#}\n").as_bytes())?;
    if let Some(base) = lora.base {
        write_file(out, BASE_HASH, format!("{base}\n").as_bytes())?;
    }
    for file in files.iter().filter(|file| !file.bytes.is_empty()) {
        file.write_into(out)?;
    }
    Ok(())
}

/// Reads rank and scale, and the targeted modules, from the `config` at `path`.
fn read_config(path: &Path, config: &Map<String, Value>) -> Result<(Lora, PeftTargets), Error> {
    let rejected = |what: &str| Error::rejected(path, what, MERGE);
    let rank = config.get("r").and_then(Value::as_u64);
    let rank = rank.ok_or_else(|| rejected("r is not a whole number"))?;
    let alpha = config.get("lora_alpha").and_then(Value::as_f64);
    let mut alpha = alpha.ok_or_else(|| rejected("lora_alpha is not a number"))?;
    if config.get("use_rslora").is_some_and(|it| it == true) {
        // Its scale is alpha / sqrt(r).
        alpha *= (rank as f64).sqrt();
    }
    let targets = PeftTargets::from_config(config).map_err(|why| rejected(&why.to_string()))?;
    Ok((Lora { rank: rank as usize, alpha, base: None, tokens: TokenSet::default() }, targets))
}

/// The factor A or B of one matrix.
#[derive(Debug)]
struct PeftFactor {
    /// Our tensor that has it.
    name: String,
    /// Where it begins there.
    first_row: usize,
    layer: usize,
    /// Such as `model.layers.0.mlp.up_proj`.
    module: String,
    peft_name: String,
    shape: [usize; 2],
}

impl PeftFactor {
    fn elements(&self) -> Range<usize> {
        let [rows, columns] = self.shape;
        self.first_row * columns..(self.first_row + rows) * columns
    }
}

/// A and B of each of [`MODULES`], layer by layer.
fn factor_pairs(dims: &Dims) -> Vec<[PeftFactor; 2]> {
    let mut pairs = Vec::new();
    for layer in 0..dims.layers {
        for (adapted, (part, module)) in AdaptedMatrix::all(dims).into_iter().zip(MODULES) {
            let AdaptedMatrix { matrix, a, a_rows, b } = adapted;
            let module = format!("model.layers.{layer}.{part}.{module}");
            let factor = |letter, tensor: usize, first_row, shape| PeftFactor {
                name: format!("blocks.{layer}.{}", LORA_FACTORS[tensor]),
                first_row,
                layer,
                module: module.clone(),
                peft_name: format!("{PREFIX}{module}.lora_{letter}.weight"),
                shape,
            };
            pairs.push([
                factor('A', a, a_rows.start, [a_rows.len(), matrix.columns]),
                factor('B', b, 0, [matrix.rows.len(), a_rows.len()]),
            ]);
        }
    }
    pairs
}

/// What precedes the model's own names in those of an adapter's tensors.
pub(super) const PREFIX: &str = "base_model.model.";
/// In the order of [`AdaptedMatrix::all`].
const MODULES: [(&str, &str); 7] = [
    ("self_attn", "q_proj"),
    ("self_attn", "k_proj"),
    ("self_attn", "v_proj"),
    ("self_attn", "o_proj"),
    ("mlp", "gate_proj"),
    ("mlp", "up_proj"),
    ("mlp", "down_proj"),
];
const MAX_CONFIG_BYTES: u64 = 1 << 20;
pub(super) const OWN_BASE: &str = "name its own base model, as in BASE+ADAPTER";
pub(super) const MERGE: &str = "merge the adapter with PEFT's merge_and_unload, and use the result";
