//! [`SettingFacts`]: what is true of a setting, as its field declares it.

use std::collections::BTreeMap;

use schemars::Schema;
use serde_json::Value;

/// What the fields of some tables say about their keys, beside their documentation:
/// `#[schemars(extend("without_effect" = "a path"))]`.
///
/// | fact | value | meaning |
/// |---|---|---|
/// | `without_effect` | why | It cannot affect results, and may change when a run resumes. |
/// | `only_in_bf16` | why | It decides results only in that profile. |
/// | `covered_by` | what | It is a name or a path, and the hash of a job covers this instead. |
/// | `scope` | `"run"`, `"machine"` | A new run does not inherit it from its parent. |
/// | `replaces` | keys | A new value discards these in a config file or a parent below it. |
/// | `plain_runs_only` | `true` | No member of a federation reads it. |
#[derive(Debug)]
pub struct SettingFacts(BTreeMap<String, Value>);

impl SettingFacts {
    /// The facts that a field may declare.
    pub const NAMES: [&str; 6] =
        ["without_effect", "only_in_bf16", "covered_by", "scope", "replaces", "plain_runs_only"];

    /// Reads the schemas of `tables`, by their names.
    pub fn new(tables: impl IntoIterator<Item = (&'static str, Schema)>) -> Self {
        let mut all = BTreeMap::new();
        for (table, mut schema) in tables {
            let Some(Value::Object(fields)) = schema.remove("properties") else { continue };
            all.extend(fields.into_iter().map(|(name, field)| (format!("{table}.{name}"), field)));
        }
        Self(all)
    }

    /// The value of `fact` for `table.key`, if its field declares one.
    pub fn get(&self, key: &str, fact: &str) -> Option<&Value> {
        self.0.get(key)?.get(fact)
    }

    /// Every key that declares `fact`, with its value.
    pub fn all(&self, fact: &'static str) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().filter_map(move |(key, field)| Some((key.as_str(), field.get(fact)?)))
    }
}
