//! Which modules the config of a PEFT adapter targets. PEFT ignores the tensors of all others.

use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The selection of `target_modules`, `exclude_modules`, `layers_to_transform` and
/// `layers_pattern`.
pub(super) struct PeftTargets {
    included: Modules,
    excluded: Modules,
    /// Empty means all layers.
    layers: Vec<i64>,
    /// The modules in whose names `layers_pattern` finds the index of a layer.
    indexed: Modules,
}

/// A key whose value has the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub(super) struct InvalidTargets(&'static str, serde_json::Error);

enum Modules {
    /// Whole names, or their last components.
    Names(Vec<String>),
    /// Matches whole names.
    Pattern(Regex),
    /// A pattern that is too large, or needs Python's engine. The adapter's tensors then decide.
    Unknown,
}

impl PeftTargets {
    /// Reads the keys of an `adapter_config.json`.
    pub fn from_config(config: &Map<String, Value>) -> Result<Self, InvalidTargets> {
        let layers = list(config, "layers_to_transform")?;
        let included = match config.get("target_modules").unwrap_or(&Value::Null) {
            // PEFT's default for every architecture that we import.
            Value::Null => Modules::Names(vec!["q_proj".into(), "v_proj".into()]),
            _ => Modules::read(config, "target_modules")?,
        };
        let excluded = Modules::read(config, "exclude_modules")?;
        Ok(Self { included, excluded, layers, indexed: Modules::read_indexed(config)? })
    }

    /// Whether `module` of block `layer` is adapted.
    pub fn contains(&self, layer: usize, module: &str) -> bool {
        // The layers restrict only partial names.
        let is_in_layers = match &self.included {
            Modules::Names(names) if !self.layers.is_empty() => {
                self.layers.contains(&(layer as i64))
                    && self.indexed.contains(module) != Some(false)
                    || names.iter().any(|name| name == module)
            }
            _ => true,
        };
        is_in_layers
            && self.included.contains(module) != Some(false)
            && self.excluded.contains(module) != Some(true)
    }
}

impl Modules {
    fn read(config: &Map<String, Value>, key: &'static str) -> Result<Self, InvalidTargets> {
        let pattern = match config.get(key).and_then(Value::as_str) {
            None => return list(config, key).map(Self::Names),
            Some("all-linear") => ".*",
            Some(pattern) => pattern,
        };
        Ok(Self::from_pattern(key, pattern))
    }

    fn read_indexed(config: &Map<String, Value>) -> Result<Self, InvalidTargets> {
        let key = "layers_pattern";
        let mut names: Vec<String> = list(config, key)?;
        if names.iter().all(String::is_empty) {
            names = vec!["[^.]*".into()];
        }
        // As in PEFT, a name is inserted without parentheses.
        let patterns = names.iter().map(|name| format!(r"(?:.*\.)?{name}\.\d+\..*"));
        Ok(Self::from_pattern(key, &Vec::from_iter(patterns).join("|")))
    }

    fn from_pattern(key: &str, pattern: &str) -> Self {
        let compile = |pattern: &str| {
            let mut builder = RegexBuilder::new(pattern);
            builder.unicode(false).size_limit(MAX_COMPILED_BYTES);
            (pattern.len() <= MAX_PATTERN_BYTES).then(|| builder.build().ok()).flatten()
        };
        // First by itself, because unbalanced parentheses would escape the anchors.
        let Some(regex) = compile(pattern).and_then(|_| compile(&format!("^(?:{pattern})$")))
        else {
            tracing::warn!(
                "cannot evaluate the adapter's pattern in {key}, so it excludes no tensors; that \
                 differs from PEFT only if the pattern was edited after saving"
            );
            return Self::Unknown;
        };
        Self::Pattern(regex)
    }

    fn contains(&self, module: &str) -> Option<bool> {
        match self {
            Self::Names(names) => {
                let mut prefixes = names.iter().filter_map(|name| module.strip_suffix(name));
                Some(prefixes.any(|prefix| prefix.is_empty() || prefix.ends_with('.')))
            }
            Self::Pattern(regex) => Some(regex.is_match(module.as_bytes())),
            Self::Unknown => None,
        }
    }
}

/// The value of `key`, which may be a list, a single item, or absent.
fn list<'a, T: Deserialize<'a>>(
    config: &'a Map<String, Value>,
    key: &'static str,
) -> Result<Vec<T>, InvalidTargets> {
    let items = match config.get(key) {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => &items[..],
        Some(item) => std::slice::from_ref(item),
    };
    items.iter().map(|item| T::deserialize(item).map_err(|why| InvalidTargets(key, why))).collect()
}

/// Bounds the time and memory to compile a pattern.
const MAX_PATTERN_BYTES: usize = 8 << 10;
/// Bounds the time to match one.
const MAX_COMPILED_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn layers_count_only_where_their_pattern_matches() {
        for (pattern, expected) in [
            (json!(""), true),
            (json!("layers"), true),
            (json!(["h", "model.lay.*"]), true),
            (json!("h"), false),
            (json!(["ayers", "mlp"]), false),
        ] {
            let config = json!({"layers_to_transform": 1, "layers_pattern": pattern});
            let targets = PeftTargets::from_config(config.as_object().unwrap()).unwrap();
            let is_adapted = targets.contains(1, "model.layers.1.self_attn.q_proj");
            assert_eq!(is_adapted, expected, "{config}");
        }
    }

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
            (json!({"target_modules": ["up_proj"], "layers_to_transform": [-1, 1]}), true),
            (json!({"target_modules": "((?=.)){4000000000}"}), true),
            (json!({"target_modules": ".*", "exclude_modules": "(.?){999}{999}"}), true),
            (json!({"target_modules": ".*", "exclude_modules": "x)|(.*"}), true),
            (json!({"target_modules": ["up_proj"], "layers_to_transform": 0}), false),
            (json!({"target_modules": [module], "layers_to_transform": 0}), true),
        ] {
            let targets = PeftTargets::from_config(config.as_object().unwrap()).unwrap();
            assert_eq!(targets.contains(1, module), expected, "{config}");
        }
    }
}
