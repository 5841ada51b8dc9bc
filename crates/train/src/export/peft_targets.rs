//! Which modules the config of a PEFT adapter targets. PEFT ignores the tensors of all others.

use fancy_regex::Regex;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The selection of `target_modules`, `exclude_modules` and `layers_to_transform`.
pub(super) struct PeftTargets {
    included: Modules,
    excluded: Modules,
    /// `None` means all layers.
    layers: Option<Vec<usize>>,
}

enum Modules {
    /// Whole names, or their last components.
    Names(Vec<String>),
    /// Matches whole names.
    Pattern(Regex),
}

impl PeftTargets {
    /// Reads the keys of an `adapter_config.json`. An error names the invalid one.
    pub fn from_config(config: &Map<String, Value>) -> Result<Self, String> {
        let mut layers = Some(list(config, "layers_to_transform")?).filter(|it| !it.is_empty());
        let containers: Vec<String> = list(config, "layers_pattern")?;
        if !containers.is_empty() && !containers.iter().any(|name| name == "layers") {
            layers = layers.map(|_| Vec::new());
        }
        let included = match config.get("target_modules").unwrap_or(&Value::Null) {
            // PEFT's default for every architecture that we import.
            Value::Null => Modules::Names(vec!["q_proj".into(), "v_proj".into()]),
            _ => Modules::read(config, "target_modules")?,
        };
        Ok(Self { included, excluded: Modules::read(config, "exclude_modules")?, layers })
    }

    /// Whether `module` of block `layer` is adapted. Fails if a pattern backtracks too much.
    pub fn contains(&self, layer: usize, module: &str) -> Result<bool, String> {
        // The layers restrict only partial names.
        let is_in_layers = match (&self.included, &self.layers) {
            (Modules::Names(names), Some(layers)) => {
                layers.contains(&layer) || names.iter().any(|name| name == module)
            }
            _ => true,
        };
        Ok(is_in_layers && self.included.contains(module)? && !self.excluded.contains(module)?)
    }
}

impl Modules {
    fn read(config: &Map<String, Value>, key: &str) -> Result<Self, String> {
        let pattern = match config.get(key).and_then(Value::as_str) {
            None => return list(config, key).map(Self::Names),
            Some("all-linear") => ".*",
            Some(pattern) if pattern.len() <= MAX_PATTERN_BYTES => pattern,
            Some(_) => return Err(format!("{key} is longer than {MAX_PATTERN_BYTES} bytes")),
        };
        let regex = Regex::new(&format!("^(?:{pattern})$"));
        regex.map(Self::Pattern).map_err(|error| format!("{key}: {error}"))
    }

    fn contains(&self, module: &str) -> Result<bool, String> {
        match self {
            Self::Names(names) => {
                let mut prefixes = names.iter().filter_map(|name| module.strip_suffix(name));
                Ok(prefixes.any(|prefix| prefix.is_empty() || prefix.ends_with('.')))
            }
            Self::Pattern(regex) => regex.is_match(module).map_err(|why| format!("{regex}: {why}")),
        }
    }
}

/// The value of `key`, which may be a list, a single item, or absent.
fn list<'a, T: Deserialize<'a>>(
    config: &'a Map<String, Value>,
    key: &str,
) -> Result<Vec<T>, String> {
    let items = match config.get(key) {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => &items[..],
        Some(item) => std::slice::from_ref(item),
    };
    items.iter().map(|item| T::deserialize(item).map_err(|why| format!("{key}: {why}"))).collect()
}

/// Bounds the time and memory to compile a pattern.
const MAX_PATTERN_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_patterns_and_layers_select_modules() {
        let module = "model.layers.1.mlp.up_proj";
        for (config, expected) in [
            (json!({}), false),
            (json!({"target_modules": "all-linear"}), true),
            (json!({"target_modules": ["mlp.up_proj"]}), true),
            (json!({"target_modules": ["proj"]}), false),
            (json!({"target_modules": "up_proj"}), false),
            (json!({"target_modules": "^(?!.*vision).*(q|up)_proj"}), true),
            (json!({"target_modules": ["up_proj"], "exclude_modules": ".*mlp.*"}), false),
            (json!({"target_modules": ["up_proj"], "layers_to_transform": [0, 1]}), true),
            (json!({"target_modules": ["up_proj"], "layers_to_transform": 0}), false),
            (json!({"target_modules": [module], "layers_to_transform": 0}), true),
        ] {
            let targets = PeftTargets::from_config(config.as_object().unwrap()).unwrap();
            assert_eq!(targets.contains(1, module), Ok(expected), "{config}");
        }
    }
}
