//! Whole weights in a PEFT adapter: `modules_to_save`, and embeddings that were resized.
//!
//! They replace those of the base model, and stay frozen in further training.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_model::Dims;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Error;
use super::dir::is_float;
use super::header::TensorEntry;
use super::peft::{MERGE, OWN_BASE, PREFIX, PeftTensor, ReadTensor};
use super::tensors::{EMBEDDING, LM_HEAD, weights};

/// Which weights of a base model came with its adapter, so that an export can write them again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedModules {
    /// As in `adapter_config.json`.
    pub(super) modules_to_save: Vec<String>,
    /// The same.
    pub(super) ensure_weight_tying: bool,
    /// By its name in the adapter, the name of each tensor in the model.
    names: BTreeMap<String, String>,
}

/// The whole weights of an adapter.
#[derive(Clone, Debug)]
pub(super) struct ReplacedWeights {
    pub file: PathBuf,
    /// By their names in the model.
    pub tensors: BTreeMap<String, TensorEntry>,
    /// The model that has them. They may resize the vocabulary, or untie the head.
    pub dims: Dims,
    pub saved: SavedModules,
}

impl SavedModules {
    /// The attachment of a base model that has this.
    pub const FILE: &str = "adapter_modules.json";

    /// Whether the adapter came without whole weights.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Reads the tensors from the base model.
    pub(super) fn read<E>(
        &self,
        dims: &Dims,
        read: ReadTensor<'_, E>,
    ) -> Result<Vec<PeftTensor>, E> {
        let mut tensors = Vec::new();
        for weight in weights(dims) {
            let mut first = 0;
            for part in weight.parts {
                let end = first + part.shape.iter().product::<usize>();
                for (name, _) in self.names.iter().filter(|(_, it)| **it == part.name) {
                    let mut values = vec![0.0; weight.shape.iter().product()];
                    read(&weight.name, &mut values)?;
                    values.truncate(end);
                    values.drain(..first);
                    tensors.push(PeftTensor {
                        name: name.clone(),
                        shape: part.shape.clone(),
                        metadata: None,
                        values,
                    });
                }
                first = end;
            }
        }
        Ok(tensors)
    }

    /// Whether the adapter has a whole embedding.
    pub fn has_embedding(&self) -> bool {
        self.names.values().any(|name| name == EMBEDDING)
    }

    /// Whether `modules_to_save` names a module that has the model's tensor `name`.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.modules_to_save
            .iter()
            .any(|module| format!(".{name}").contains(&format!(".{module}.")))
    }
}

impl ReplacedWeights {
    /// Takes them out of the tensors that are `left` in `file`, an adapter for a model of `base`.
    pub fn take(
        file: &Path,
        config: &Map<String, Value>,
        base: &Dims,
        left: &mut BTreeMap<String, TensorEntry>,
    ) -> Result<Self, Error> {
        let modules = config.get("modules_to_save").unwrap_or(&Value::Null);
        let modules = Option::deserialize(modules)
            .map_err(|_| Error::rejected(file, "modules_to_save is not a list of names", MERGE))?;
        let mut saved = SavedModules {
            modules_to_save: modules.unwrap_or_default(),
            ensure_weight_tying: config.get("ensure_weight_tying").is_some_and(|it| it == true),
            names: BTreeMap::new(),
        };
        // PEFT trains a copy of each module, and the copies of tied ones drift apart.
        let has_copy = saved.contains(EMBEDDING) || saved.contains(LM_HEAD);
        let mut dims =
            Dims { tied: base.tied && (saved.ensure_weight_tying || !has_copy), ..*base };
        let mut tensors = BTreeMap::new();
        for mut part in weights(&Dims { tied: false, ..dims }).into_iter().flat_map(|it| it.parts) {
            let is_table = [EMBEDDING, LM_HEAD].contains(&part.name.as_str());
            let is_named = saved.contains(&part.name);
            let target = if is_table && dims.tied { EMBEDDING } else { &part.name };
            let plain = format!("{PREFIX}{}", part.name);
            let wrapped = plain.replace(".weight", ".token_adapter.base_layer.weight");
            for name in [&plain, &wrapped].into_iter().filter(|_| is_table || is_named) {
                let Some(entry) = left.remove(name) else { continue };
                if is_table {
                    dims.vocab = entry.shape.first().copied().unwrap_or(0);
                    part.shape[0] = dims.vocab;
                }
                if entry.shape != part.shape || !is_float(entry.dtype) {
                    let what = format!("tensor {name} is not floats of the shape {:?}", part.shape);
                    return Err(Error::rejected(file, what, OWN_BASE));
                }
                saved.names.insert(name.clone(), target.to_owned());
                tensors.insert(target.to_owned(), entry);
            }
            if is_named && is_table {
                // Of a resized table, PEFT also saves a second copy and the unused original.
                for copy in [".modules_to_save.weight", ".original_module.weight"] {
                    left.remove(&plain.replace(".weight", copy));
                }
            }
            if is_named && !tensors.contains_key(target) {
                let what = format!("no tensor {plain}, which modules_to_save names");
                return Err(Error::rejected(file, what, "save the adapter again"));
            }
        }
        let rows = |name: &str| tensors.get(name).map_or(base.vocab, |entry| entry.shape[0]);
        if !dims.tied && rows(EMBEDDING) != rows(LM_HEAD) {
            let what = "the embedding and the LM head have different vocabulary sizes";
            return Err(Error::rejected(file, what, OWN_BASE));
        }
        Ok(Self { file: file.to_owned(), tensors, dims, saved })
    }
}
