//! Finds the settings that differ between runs.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_train::train::is_retired;
use toml::{Table, Value};

/// Settings by dotted key, as text.
pub(super) type FlatSettings = BTreeMap<String, String>;

/// All values of a table.
pub(super) fn flatten(table: &Table) -> FlatSettings {
    let mut out = FlatSettings::new();
    for (key, value) in table {
        add(key, value, &mut out);
    }
    out.retain(|key, _| key != "version" && !is_retired(key));
    if out.contains_key("optim.betas") {
        // A complete file names only other optimizers.
        out.entry("optim.kind".into()).or_insert_with(|| "adamw".into());
    }
    out
}

fn add(key: &str, value: &Value, out: &mut FlatSettings) {
    let below = |name: &str| format!("{key}.{name}");
    match value {
        Value::Table(table) if key.len() < MAX_KEY_BYTES => {
            for (name, value) in table.iter() {
                add(&below(name), value, out);
            }
        }
        Value::Array(all) if key.len() < MAX_KEY_BYTES && all.iter().any(Value::is_table) => {
            let numbered = all.iter().enumerate();
            for (i, value) in numbered {
                add(&below(&i.to_string()), value, out);
            }
        }
        Value::String(text) => {
            out.insert(key.to_owned(), text.clone());
        }
        other => {
            out.insert(key.to_owned(), other.to_string());
        }
    }
}

/// The keys whose values differ between `runs`. A missing key has the value [`NONE`].
pub(super) fn varying(runs: &[&FlatSettings]) -> Vec<String> {
    let keys: BTreeSet<&String> = runs.iter().flat_map(|run| run.keys()).collect();
    let varies = |key: &&String| {
        let first = runs.first().and_then(|run| run.get(*key));
        runs.iter().any(|run| run.get(*key) != first)
    };
    keys.into_iter().filter(varies).cloned().collect()
}

/// The value of a key.
pub(super) fn value<'a>(run: &'a FlatSettings, key: &str) -> &'a str {
    run.get(key).map_or(NONE, String::as_str)
}

/// `a=1 b=2` for the given keys, each shortened to its distinguishing suffix.
pub(super) fn label(run: &FlatSettings, keys: &[String]) -> String {
    let name = |key: &String| {
        let last = short(key);
        let same = keys.iter().filter(|k| short(k) == last).count();
        if same > 1 { key.clone() } else { last.to_owned() }
    };
    let all: Vec<_> = keys.iter().map(|k| format!("{}={}", name(k), value(run, k))).collect();
    all.join(" ")
}

/// The last segment of a key, or its table if the key selects that table's kind.
fn short(key: &str) -> &str {
    let key = key.strip_suffix(".kind").unwrap_or(key);
    key.rsplit('.').next().unwrap_or(key)
}

/// The placeholder for a missing value.
pub(super) const NONE: &str = "–";

/// A table with a longer key is shown as text, because each of its values would repeat the key.
const MAX_KEY_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> FlatSettings {
        flatten(&text.parse().unwrap())
    }

    #[test]
    fn only_differing_settings_are_listed() {
        let a = of("[run]\nseed = 1\ndir = \"x\"\n[[c]]\nn = 2\n[[c]]\nn = 3\n");
        let b = of("[run]\nseed = 2\ndir = \"x\"\n[[c]]\nn = 2\n[[c]]\nn = 4\nk.z = true\n");
        let keys = varying(&[&a, &b]);
        assert_eq!(keys, ["c.1.k.z", "c.1.n", "run.seed"]);
        assert_eq!(label(&a, &keys), "z=– n=3 seed=1");
        assert_eq!(label(&b, &["c.0.n".into(), "c.1.n".into()]), "c.0.n=2 c.1.n=4");
        assert_eq!((short("codec.kind"), short("seed")), ("codec", "seed"));
        assert!(varying(&[&a]).is_empty() && varying(&[]).is_empty());
    }

    #[test]
    fn long_keys_are_not_repeated() {
        let count = |key: &str| flatten(&format!("{key} = [{{}}, 1, 2, 3]").parse().unwrap()).len();
        assert_eq!((count("k"), count(&"k".repeat(512))), (3, 1));
    }
}
