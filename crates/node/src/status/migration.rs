//! The earlier versions of `status.json`.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::format::Fields;
use serde_json::{Value, json};

/// From version 1 to 2. The release fa846d0b lacks some fields, which the node's next start fills
/// in, and gave the reasons for missing updates as sentences.
pub(super) fn complete(mut status: Fields) -> Result<Fields, Diagnostic> {
    let process = status.get_mut("process").and_then(Value::as_object_mut);
    let process = process.ok_or("it names no process")?;
    if process.contains_key("dir") {
        return Ok(status);
    }
    process.insert("dir".into(), json!(""));
    for list in ["missing", "convicted_work", "rounds_in_model", "events"] {
        status.insert(list.into(), json!([]));
    }
    let members = status.get_mut("members").and_then(Value::as_array_mut);
    for member in members.into_iter().flatten().filter_map(Value::as_object_mut) {
        for flag in ["is_silent", "withholds_vote", "lacks_update"] {
            member.insert(flag.into(), json!(false));
        }
    }
    Ok(status)
}

/// From version 2 to 3. The history had only the false updates, so the reader takes it from the
/// node's log.
pub(super) fn drop_history(mut status: Fields) -> Result<Fields, Diagnostic> {
    if let Some(fraud) = status.get_mut("fraud").and_then(Value::as_object_mut) {
        fraud.shift_remove("history");
    }
    Ok(status)
}
