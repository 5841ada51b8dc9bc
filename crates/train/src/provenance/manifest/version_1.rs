//! Version 1 of an export's manifest. It lists the card among the files, and has no recipes. Of a
//! federation, it names neither the initial weights, nor the datasets, nor the convictions.

use serde_json::{Map, Value, json};

use super::{ExportManifest, GGUF_NAME};
use crate::is_retired;
use crate::provenance::CARD_FILE;

pub(super) fn read(bytes: &[u8]) -> serde_json::Result<ExportManifest> {
    let mut fields: Map<String, Value> = serde_json::from_slice(bytes)?;
    let gguf_name = fields.remove("gguf_name");
    let mut json = Value::Object(fields);
    if let Some(files) = object(&mut json, "/files") {
        files.remove(CARD_FILE);
        if let Some(Value::String(name)) = gguf_name
            && let Some(model) = files.remove(&name)
        {
            files.remove(&format!("{name}.{CARD_FILE}"));
            files.insert(GGUF_NAME.into(), model);
        }
    }
    // The log has the hash of their tokens.
    if let Some(run) = object(&mut json, "/origin/run") {
        run.insert("datasets".into(), json!([]));
    }
    if let Some(settings) = object(&mut json, "/origin/run/settings") {
        settings.retain(|key, _| !is_retired(key));
    }
    if let Some(chain) = object(&mut json, "/origin/federation/chain") {
        chain.entry("datasets").or_insert(json!([]));
        chain.entry("convictions").or_insert(json!([]));
    }
    super::version_3::from_json(json)
}

fn object<'a>(json: &'a mut Value, pointer: &str) -> Option<&'a mut Map<String, Value>> {
    json.pointer_mut(pointer)?.as_object_mut()
}
