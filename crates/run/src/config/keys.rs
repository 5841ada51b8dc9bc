//! What the fields of a config file declare about their keys, beyond the identity of a job.
//! [`SettingFacts`] lists what a field may say.

use std::sync::LazyLock;

use neuroshard_train::SettingFacts;
use serde_json::Value;

use super::sections::RUN_SECTIONS;
use super::size;

static FACTS: LazyLock<SettingFacts> =
    LazyLock::new(|| SettingFacts::new(RUN_SECTIONS.iter().map(|it| (it.name(), it.schema()))));

/// Whether a new run takes `key` from the run that it starts from.
pub(crate) fn is_inherited(key: &str) -> bool {
    FACTS.get(key, "scope").is_none()
}

/// Whether `key` is meant for one run alone, so that another could not have the same value.
pub fn is_of_one_run(key: &str) -> bool {
    FACTS.get(key, "scope").is_some_and(|scope| scope == "run")
}

/// Whether only the training loop of a plain run reads `key`, and no member of a federation.
pub fn is_for_plain_runs(key: &str) -> bool {
    FACTS.get(key, "plain_runs_only").is_some()
}

/// Whether `key` fixes the size of the model.
pub(crate) fn is_size(key: &str) -> bool {
    key == size::KEY || replacements().any(|(by, keys)| by == size::KEY && keys.contains(&key))
}

/// Each key that replaces others, with those. They would override it from a lower layer.
pub(super) fn replacements() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    let keys = |list: &'static Value| list.as_array().into_iter().flatten().flat_map(Value::as_str);
    FACTS.all("replaces").map(move |(key, list)| (key, keys(list).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declared_fact_is_known_and_names_settings() {
        let of_json_schema = "anyOf default description format items maxItems maximum minItems \
                              minimum oneOf type uniqueItems enum";
        let mut all = Vec::new();
        for section in RUN_SECTIONS {
            let schema = section.schema().to_value();
            for (name, field) in schema["properties"].as_object().unwrap() {
                all.push(format!("{}.{name}", section.name()));
                for word in field.as_object().unwrap().keys().map(String::as_str) {
                    let mut known = of_json_schema.split(' ').chain(SettingFacts::NAMES);
                    assert!(known.any(|it| it == word), "{}.{name}: {word}", section.name());
                }
            }
        }
        for key in replacements().flat_map(|(_, keys)| keys) {
            assert!(all.iter().any(|it| it == key), "{key}");
        }
        assert!(FACTS.all("scope").all(|(_, scope)| scope == "run" || scope == "machine"));
        assert!(!is_inherited("device.kind") && !is_of_one_run("device.kind"));
        assert!(is_inherited("optim.lr") && is_of_one_run("train.stop_after"));
        assert!(is_size("model.ffn") && !is_size("model.vocab"));
    }
}
