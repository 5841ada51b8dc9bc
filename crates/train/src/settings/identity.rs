//! The identity of a job: a hash of everything that determines its weights.
//!
//! The hash covers every setting with its effective value, and the version of
//! docs/internals/arithmetic.md. Only the keys whose fields say so are excluded, so a new key is
//! part of the job until someone writes down why it need not be.
//!
//! A stored job keeps its hash, because a new key enters it only with another value than the
//! `Default` of its table. That is what a file without the key means, so it never changes. A better
//! default is derived for a new run, and written into its config file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_model as model;
use neuroshard_model::{Dims, optim};
use schemars::schema_for;
use serde_json::{Value, json};

use super::config::{Config, Numerics, Run};
use super::facts::SettingFacts;
use super::plan::PlanSections;
use crate::PrivacyConfig;
use crate::parallel;
use neuroshard_kernels::ops::Profile;

/// What the fields of the tables of a job say about their keys.
static FACTS: LazyLock<SettingFacts> = LazyLock::new(|| {
    SettingFacts::new([
        ("run", schema_for!(Run)),
        ("model", schema_for!(model::Config)),
        ("data", schema_for!(neuroshard_data::Config)),
        ("numerics", schema_for!(Numerics)),
        ("parallel", schema_for!(parallel::Config)),
        ("train", schema_for!(Config)),
        ("optim", schema_for!(optim::Config)),
        ("privacy", schema_for!(PrivacyConfig)),
    ])
});

/// The tables that no plan has. A profile computes the same bits on every device that runs it, with
/// any threads and launch parameters, and a record changes no weight.
const OTHER_TABLES: [&str; 2] = ["device", "metrics"];

/// Keys that the hash covers even with their default, as it did in the first release. This list is
/// final.
const COVERED_WITH_DEFAULT: &str = "\
    run.seed numerics.profile parallel.shards \
    model.width model.layers model.heads model.kv_heads model.head_dim model.ffn model.vocab \
    model.tied model.norm_eps model.rope_base \
    train.steps train.seq_len train.batch_sequences train.guard_deviations train.guard_after \
    optim.kind optim.lr optim.betas optim.eps optim.weight_decay optim.clip optim.schedule \
    optim.warmup_steps optim.min_lr optim.decay_steps";

/// Values that the hash leaves out, and that a missing key therefore has.
const IMPLIED_VALUES: &[(&str, &str)] =
    &[("optim.kind", "\"adamw\""), ("parallel.shards", "1"), ("train.accumulation_steps", "1")];

/// Keys that an earlier release wrote into its files, and why they can be ignored there. No other
/// setting may ever take their names.
const RETIRED_KEYS: &[(&str, &str)] =
    &[("data.synthetic_seed", "the hash of the data covers it, and no dataset has that hash")];

/// Whether `key` is no setting any more, although a file may have it.
pub fn is_retired(key: &str) -> bool {
    is_listed(RETIRED_KEYS, key)
}

/// Whether a key of a config file decides results, at least in one profile.
pub fn is_part_of_job(key: &str) -> bool {
    let is_of_other_table = key.split_once('.').is_some_and(|it| OTHER_TABLES.contains(&it.0));
    !is_of_other_table && FACTS.get(key, "without_effect").is_none()
}

/// The settings that determine a job's results, by key. All values in `sections` must be resolved.
pub(crate) fn job_settings(
    sections: &PlanSections<'_>,
    dims: &Dims,
    data: Hash,
) -> Result<BTreeMap<String, String>, serde_json::Error> {
    let mut all = flatten_job(sections, dims)?;
    omit_later_defaults(&mut all, &default_settings()?);
    all.insert("data".to_owned(), data.to_string());
    all.insert(ARITHMETIC_KEY.to_owned(), ARITHMETIC.to_string());
    all.retain(|key, value| is_covered(key, value, sections.numerics.profile));
    Ok(all)
}

fn flatten_job(
    sections: &PlanSections<'_>,
    dims: &Dims,
) -> Result<BTreeMap<String, String>, serde_json::Error> {
    let mut all = flatten(&serde_json::to_value(sections)?);
    all.extend(flatten(&json!({ "model": serde_json::to_value(dims)? })));
    Ok(all)
}

/// What an empty config file means.
fn default_settings() -> Result<BTreeMap<String, String>, serde_json::Error> {
    let model = &model::Config::default();
    let Ok(dims) = model.dims() else { unreachable!("the default model is valid") };
    let (run, data, numerics, parallel, train, optim, privacy) = &Default::default();
    flatten_job(
        &PlanSections { run, model, data, numerics, parallel, train, optim, privacy },
        &dims,
    )
}

/// Leaves out the keys that the first release did not have, where they have their `defaults`.
fn omit_later_defaults(all: &mut BTreeMap<String, String>, defaults: &BTreeMap<String, String>) {
    all.retain(|key, value| {
        defaults.get(key) != Some(value) || COVERED_WITH_DEFAULT.split(' ').any(|it| it == key)
    });
}

/// The version of the arithmetic of the job with these `settings`.
pub(crate) fn arithmetic_of(settings: &BTreeMap<String, String>) -> u32 {
    settings.get(ARITHMETIC_KEY).and_then(|it| it.parse().ok()).unwrap_or(ARITHMETIC)
}

/// Checks that this program can continue or replay the job with these `settings`. Its weights can
/// be read in any case.
pub fn check_arithmetic(settings: &BTreeMap<String, String>) -> Result<(), OtherVersion> {
    OtherVersion::check(arithmetic_of(settings), ARITHMETIC)
}

/// The key under which a job's settings have the version of its arithmetic.
pub const ARITHMETIC_KEY: &str = "arithmetic";

/// Whether the hash of a job in `profile` covers `key`, which has `value`.
fn is_covered(key: &str, value: &str, profile: Profile) -> bool {
    is_part_of_job(key)
        && (!profile.is_exact() || FACTS.get(key, "only_in_bf16").is_none())
        && FACTS.get(key, "covered_by").is_none()
        && implied_value(key) != Some(value)
}

/// The hash of settings: each key and value, with its length as u64 before it.
pub fn hash_settings(settings: &BTreeMap<String, String>) -> Hash {
    let mut hasher = Hasher::new(Domain::Plan);
    for text in settings.iter().flat_map(|(key, value)| [key, value]) {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    }
    hasher.finish()
}

/// Describes the settings that differ between two jobs.
pub fn differing_settings(
    then: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> Vec<String> {
    let keys: BTreeSet<_> = then.keys().chain(now.keys()).collect();
    keys.into_iter()
        .filter_map(|key| {
            let value = |settings: &BTreeMap<String, String>| {
                let known = settings.get(key).map(String::as_str);
                known.or(implied_value(key)).unwrap_or("not there").to_owned()
            };
            let was = value(then);
            let is = value(now);
            let why = if key == "data" { " (another text, or another tokenizer)" } else { "" };
            (was != is).then(|| format!("{key} was {was}, is {is}{why}"))
        })
        .collect()
}

/// Every key of every table, as `table.key`, with its value as text.
fn flatten(tables: &Value) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for (table, keys) in tables.as_object().into_iter().flatten() {
        for (key, value) in keys.as_object().into_iter().flatten() {
            all.insert(format!("{table}.{key}"), value_text(table, value));
        }
    }
    all
}

/// A value as text. Checkpoints have JSON for `[model]` and `[optim]`; all other tables have
/// strings without quotes, and whole floats without a point.
fn value_text(table: &str, value: &Value) -> String {
    // The order of a struct's fields is not part of the job.
    let mut value = value.clone();
    value.sort_all_objects();
    match &value {
        _ if ["model", "optim"].contains(&table) => value.to_string(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => {
            number.as_f64().map_or_else(|| number.to_string(), |float| float.to_string())
        }
        _ => value.to_string(),
    }
}

fn is_listed(list: &[(&str, &str)], key: &str) -> bool {
    list.iter().any(|(listed, _)| *listed == key)
}

fn implied_value(key: &str) -> Option<&'static str> {
    IMPLIED_VALUES.iter().find(|(listed, _)| *listed == key).map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(tables: &Value) -> Hash {
        let mut settings = flatten(tables);
        settings.retain(|key, value| is_covered(key, value, Profile::Grid));
        hash_settings(&settings)
    }

    #[test]
    fn a_new_key_changes_the_hash_and_a_listed_one_does_not() {
        let tables = |optim: Value| json!({ "optim": optim, "train": { "stop_after": 3 } });
        let before = hash(&tables(json!({ "lr": 0.1 })));
        assert_ne!(before, hash(&tables(json!({ "lr": 0.1, "new": false }))));
        let mut other = tables(json!({ "lr": 0.1 }));
        other["train"]["stop_after"] = 4.into();
        other["parallel"] = json!({ "shards": 1, "stages": 2 });
        assert_eq!(before, hash(&other));
        other["new"] = json!({ "key": "" });
        assert_ne!(before, hash(&other));
    }

    #[test]
    fn a_later_key_is_covered_only_if_it_differs_from_its_default() {
        let settings = |new| flatten(&json!({ "optim": { "lr": 0.1, "new": new } }));
        let covered = |new| {
            let mut all = settings(new);
            omit_later_defaults(&mut all, &settings(1));
            Vec::from_iter(all.into_keys())
        };
        assert_eq!(covered(1), ["optim.lr"]);
        assert_eq!(covered(2), ["optim.lr", "optim.new"]);
    }

    #[test]
    fn a_missing_key_has_its_implied_value() {
        let settings = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let then = settings(&[("optim.lr", "0.1")]);
        assert!(differing_settings(&then, &settings(&[("optim.lr", "0.1")])).is_empty());
        let explicit = settings(&[("optim.lr", "0.1"), ("parallel.shards", "1")]);
        assert!(differing_settings(&then, &explicit).is_empty());
        let now = settings(&[("optim.new", "2"), ("parallel.shards", "8"), ("optim.lr", "0.1")]);
        let words = ["optim.new was not there, is 2", "parallel.shards was 1, is 8"];
        assert_eq!(differing_settings(&then, &now), words);
    }
}
