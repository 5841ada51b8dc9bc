//! The `adapter_config.json` of an export, which keeps the keys of an imported adapter's.

use neuroshard_base::naming::named;
use serde_json::{Map, Value};

use super::kept::{KeptFile, SOURCE_ADAPTER};
use super::listing::ADAPTER_CONFIG;
use super::peft_targets::PeftTargets;
use super::settings::{keep_exported, non_null, short_json};
use super::side_files::object;

/// The modules that the imported adapter among `files` targeted, if there is one.
pub(super) fn source_targets(files: &[KeptFile]) -> Option<PeftTargets> {
    let source = Some(object(files, SOURCE_ADAPTER)).filter(|it| !it.is_empty())?;
    PeftTargets::from_config(&source).ok()
}

/// Lays the keys that describe the exported tensors, `own`, over those of the imported adapter.
/// `has_source_targets` says that they adapt just the modules of [`source_targets`].
pub(super) fn merge(own: &Value, files: &[KeptFile], has_source_targets: bool) -> Value {
    let mut source = object(files, SOURCE_ADAPTER);
    keep_exported(ADAPTER_CONFIG, &mut source);
    let mut config = source.clone();
    config.retain(|key, value| match &key[..] {
        "target_modules" | "exclude_modules" | "layers_to_transform" | "layers_pattern" => {
            has_source_targets || value.is_null()
        }
        "trainable_token_indices" | "modules_to_save" => value.is_null(),
        _ => true,
    });
    // No run can change the rank or the scale of an adapter, and rsLoRA spells the scale its way.
    for (key, value) in own.as_object().into_iter().flatten() {
        if non_null(&config, key).is_none() || BASE_KEYS.contains(&&key[..]) {
            config.insert(key.clone(), value.clone());
        }
    }
    warn_of_changes(&source, &config);
    config.into()
}

fn warn_of_changes(source: &Map<String, Value>, config: &Map<String, Value>) {
    for (key, old) in source.iter().filter(|(_, old)| !old.is_null()) {
        let new = config.get(key).unwrap_or(&Value::Null);
        if new != old {
            let [old, new] = [old, new].map(short_json);
            tracing::warn!("the adapter's {key} was {old}, and is now {new}");
        }
    }
    if non_null(config, BASE_KEYS[0]).is_none() {
        tracing::warn!(
            "the adapter names no base model, because that is not in the Hugging Face format. \
             Export the base model to BASE with {master}, and then BASE+ADAPTER with \
             {adapter}",
            adapter = named("ExportFormat::Adapter"),
            master = named("ExportedWeights::Master")
        );
    }
}

const BASE_KEYS: [&str; 2] = ["base_model_name_or_path", "revision"];
