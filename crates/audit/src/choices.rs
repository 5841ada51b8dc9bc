//! Lists the author's choices that are not the default.
//!
//! The lists come from comparing serialized values, so no new setting or option can be missing.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::error_chain::abbreviate;
use serde::Serialize;
use serde_json::Value;

/// `section.key=value` for every value of `actual` that differs from that of `default`.
pub(crate) fn changed_values<T: Serialize>(actual: &T, default: &T) -> Vec<String> {
    let [actual, default] = [actual, default].map(|it| {
        let mut leaves = BTreeMap::new();
        // Unlike `to_value`, this gives an f32 its shortest digits.
        let json = serde_json::to_string(it).and_then(|json| serde_json::from_str(&json));
        let Ok(json) = json else { unreachable!("settings and options are plain JSON") };
        collect_leaves(String::new(), json, &mut leaves);
        leaves
    });
    let keys = BTreeSet::from_iter(actual.keys().chain(default.keys()));
    let changed = keys.into_iter().filter(|&key| actual.get(key) != default.get(key));
    let describe = |key: &String| match actual.get(key) {
        None => format!("{key}=none"),
        // Only a hostile author writes this much, to push other lines off the screen.
        Some(Value::String(text)) => format!("{key}={:?}", abbreviate(text, MAX_STRING_CHARS)),
        Some(value) => format!("{key}={value}"),
    };
    changed.map(describe).collect()
}

fn collect_leaves(path: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (key, value) in fields {
                let path = if path.is_empty() { key } else { format!("{path}.{key}") };
                collect_leaves(path, value, leaves);
            }
        }
        leaf => _ = leaves.insert(path, leaf),
    }
}

const MAX_STRING_CHARS: usize = 200;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_added_and_removed_values_are_listed() {
        let default = json!({ "a": { "same": 1, "other": 2, "gone": 3, "unset": null } });
        let actual = json!({ "a": { "same": 1, "other": [2], "new": { "b": "x\ny" } } });
        let expected = ["a.gone=none", r#"a.new.b="x\ny""#, "a.other=[2]"];
        assert_eq!(changed_values(&actual, &default), expected);
    }
}
