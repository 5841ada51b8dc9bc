//! The settings of a run as flat values, and those that differ between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use neuroshard_train::{is_part_of_job, is_retired};
use serde_json::Value;
use toml::Table;

/// Settings by dotted key.
pub type FlatSettings = BTreeMap<String, Value>;

/// All values of a table.
pub(super) fn flatten(table: &Table) -> FlatSettings {
    let mut out = FlatSettings::new();
    for (key, value) in table {
        add(key, value, &mut out);
    }
    out.retain(|key, _| {
        !["version", "run.dir", "data.seen"].contains(&&key[..]) && !is_retired(key)
    });
    if out.contains_key("optim.betas") {
        // A complete file names only other optimizers.
        out.entry("optim.kind".into()).or_insert_with(|| "adamw".into());
    }
    out
}

fn add(key: &str, value: &toml::Value, out: &mut FlatSettings) {
    let below = |name: &str| format!("{key}.{name}");
    match value {
        toml::Value::Table(table) if key.len() < MAX_KEY_BYTES => {
            for (name, value) in table {
                add(&below(name), value, out);
            }
        }
        toml::Value::Array(all)
            if key.len() < MAX_KEY_BYTES && all.iter().any(toml::Value::is_table) =>
        {
            for (index, value) in all.iter().enumerate() {
                add(&below(&index.to_string()), value, out);
            }
        }
        other => {
            let mut value = serde_json::to_value(other).unwrap_or_default();
            shorten_paths(&mut value);
            out.insert(key.to_owned(), value);
        }
    }
}

/// Reduces absolute paths to their names, because pages and tables are for other people too.
fn shorten_paths(value: &mut Value) {
    match value {
        Value::String(text) if text.contains('/') => {
            // A base model and its adapter are joined by a plus.
            *text = Vec::from_iter(text.split("+/").enumerate().map(short_path)).join("+");
        }
        Value::Array(all) => all.iter_mut().for_each(shorten_paths),
        _ => {}
    }
}

/// The name of a file, or that of a run with its checkpoint.
fn short_path((index, text): (usize, &str)) -> String {
    if index == 0 && !text.starts_with('/') {
        return text.to_owned();
    }
    let path = Path::new(text);
    let is_checkpoint = path.parent().is_some_and(|it| it.ends_with("checkpoints"));
    path_ending(path, if is_checkpoint { 3 } else { 1 })
}

/// The last `count` parts of a path.
pub(super) fn path_ending(path: &Path, count: usize) -> String {
    let parts = path.components().filter(|part| matches!(part, Component::Normal(_)));
    let parts: Vec<_> = parts.map(|part| part.as_os_str().to_string_lossy()).collect();
    parts[parts.len().saturating_sub(count)..].join("/")
}

/// The settings in which some runs differ.
#[derive(Debug, Default)]
pub(super) struct Variation {
    /// All their keys, the factors first.
    pub keys: Vec<String>,
    factors: usize,
}

impl Variation {
    pub fn new(runs: &[&FlatSettings]) -> Self {
        let all: BTreeSet<&String> = runs.iter().flat_map(|run| run.keys()).collect();
        let varies = |key: &&String| runs.iter().any(|run| run.get(*key) != runs[0].get(*key));
        let mut keys = Vec::from_iter(all.into_iter().filter(varies).cloned());
        let rank = |key: &str| CAUSES.iter().position(|it| *it == key).unwrap_or(CAUSES.len());
        keys.sort_by_key(|key| (rank(key), key == DATA_HASH, !is_part_of_job(key)));
        // Runs with the same number agree on all factors so far.
        let mut classes = vec![0; runs.len()];
        let mut count = 1;
        let (mut factors, followers): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| {
            if !is_part_of_job(key) && rank(key) == CAUSES.len() {
                return false;
            }
            let mut numbers = BTreeMap::new();
            for (class, run) in classes.iter_mut().zip(runs) {
                let next = numbers.len();
                *class = *numbers.entry((*class, text(run.get(key)))).or_insert(next);
            }
            std::mem::replace(&mut count, numbers.len()) < numbers.len()
        });
        let count = factors.len();
        factors.extend(followers);
        Self { keys: factors, factors: count }
    }

    /// The settings that were varied on purpose. The others follow from them, as the defaults for
    /// a wider model do, or cannot affect results.
    pub fn factors(&self) -> &[String] {
        &self.keys[..self.factors]
    }
}

/// A value as a person reads it.
pub(super) fn text(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => NONE.to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// `a=1 b=2` for the given keys, each shortened to its distinguishing suffix.
pub(super) fn label(run: &FlatSettings, keys: &[String]) -> String {
    let name = |key: &String| {
        let last = short(key);
        let same = keys.iter().filter(|k| short(k) == last).count();
        if same > 1 { key.clone() } else { last.to_owned() }
    };
    Vec::from_iter(keys.iter().map(|key| format!("{}={}", name(key), text(run.get(key))))).join(" ")
}

/// The last segment of a key, or its table if the key selects that table's kind.
fn short(key: &str) -> &str {
    let key = key.strip_suffix(".kind").unwrap_or(key);
    key.rsplit('.').next().unwrap_or(key)
}

/// The placeholder for a missing value.
pub(super) const NONE: &str = "–";
/// The keys that stand for a run's paths of datasets: their names and weights, and their hashes.
pub(super) const DATA: &str = "data";
pub(super) const DATA_HASH: &str = "data.hash";

/// Settings that defaults follow from. Each comes before those that may follow from it.
const CAUSES: [&str; 13] = [
    "run.parent",
    DATA,
    "model.width",
    "model.layers",
    "model.vocab",
    "model.lora_rank",
    "train.seq_len",
    "train.batch_sequences",
    "train.steps",
    "optim.kind",
    "optim.schedule",
    "optim.lr",
    "run.seed",
];

/// A table with a longer key is one value, because each of its values would repeat the key.
const MAX_KEY_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> FlatSettings {
        flatten(&text.parse().unwrap())
    }

    #[test]
    fn only_differing_settings_are_listed() {
        let a = parse("[run]\nseed = 1\ndir = \"x\"\n[[c]]\nn = 2\n[[c]]\nn = 3\n");
        let b = parse("[run]\nseed = 2\ndir = \"y\"\n[[c]]\nn = 2\n[[c]]\nn = 4\nk.z = true\n");
        let keys = Variation::new(&[&a, &b]).keys;
        assert_eq!(keys, ["run.seed", "c.1.k.z", "c.1.n"]);
        assert_eq!(label(&a, &keys), "seed=1 z=– n=3");
        assert_eq!(label(&b, &["c.0.n".into(), "c.1.n".into()]), "c.0.n=2 c.1.n=4");
        assert_eq!((short("codec.kind"), short("seed")), ("codec", "seed"));
        assert!(Variation::new(&[&a]).keys.is_empty() && Variation::new(&[]).keys.is_empty());
    }

    #[test]
    fn settings_that_follow_from_others_are_no_factors() {
        let run = |width: u32, lr: u32, threads: u32| {
            let ffn = 4 * width;
            parse(&format!(
                "model = {{ width = {width}, ffn = {ffn} }}\ndevice.threads = {threads}\n\
                 optim = {{ lr = {lr}, min_lr = 0.{lr} }}"
            ))
        };
        let grid = [run(8, 1, 1), run(8, 2, 1), run(16, 1, 1), run(16, 2, 1), run(16, 2, 4)];
        let variation = Variation::new(&Vec::from_iter(&grid));
        assert_eq!(variation.factors(), ["model.width", "optim.lr"]);
        assert_eq!(variation.keys[2..], ["model.ffn", "optim.min_lr", "device.threads"]);
        assert_eq!(Variation::new(&[&grid[0], &grid[3]]).factors(), ["model.width"]);
    }

    #[test]
    fn paths_lose_their_directories() {
        for (path, shown) in [
            ("/home/anna/runs/a/checkpoints/00000004", "a/checkpoints/00000004"),
            ("/home/anna/base+/home/anna/adapter", "base+adapter"),
            ("owner/model@abc+/home/anna/adapter", "owner/model@abc+adapter"),
        ] {
            assert_eq!(parse(&format!("parent = '{path}'"))["parent"], shown);
        }
    }

    #[test]
    fn long_keys_are_not_repeated() {
        let count = |key: &str| parse(&format!("{key} = [{{}}, 1, 2, 3]")).len();
        assert_eq!((count("k"), count(&"k".repeat(512))), (3, 1));
    }
}
