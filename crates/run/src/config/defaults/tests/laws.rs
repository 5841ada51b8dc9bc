//! Properties of all defaults, for random runs, runs that start from another, and federations.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use toml::{Table, Value};

use super::*;

/// A run or federation, without its token budget.
#[derive(Clone, Debug)]
struct Case {
    sets: Vec<String>,
    start: Start,
    ranks: usize,
}

#[derive(Clone, Debug)]
enum Start {
    Random,
    Parent(Box<ParentRun>),
    /// A federation with this many members.
    Genesis(u64),
}

/// The settings of a [`Case`].
#[derive(Debug, PartialEq)]
struct Outcome {
    /// As they are stored, by `section.key`.
    values: BTreeMap<String, Value>,
    /// The reasons that a run prints when it starts, by key.
    announced: BTreeMap<&'static str, String>,
}

impl Case {
    fn derive(&self, more: &[String]) -> Result<Outcome, Error> {
        let sets = [&self.sets, more].concat();
        let parent = match &self.start {
            Start::Random => None,
            Start::Parent(parent) => Some(&**parent),
            Start::Genesis(members) => return genesis(*members, &sets),
        };
        let Derived { config, explanations } = try_derive(parent, self.ranks, &sets)?;
        let announced = explanations.into_iter().filter(|it| it.is_announced);
        let announced = announced.map(|it| (it.key, it.reason)).collect();
        Ok(Outcome { values: values(&config.to_toml()?), announced })
    }
}

fn genesis(members: u64, sets: &[String]) -> Result<Outcome, Error> {
    let member = |i| {
        let key = PeerId::from_index(i);
        format!("[[members]]\nname = 'm{i}'\nkey = '{key}'\naddresses = ['host:{i}']\n")
    };
    let text: String = (1..=members).map(member).collect();
    let file = crate::config::GenesisFile::from_text("genesis", &text);
    let genesis = crate::config::load_new_genesis(&file, sets)?;
    let values = values(&genesis.to_toml());
    // `federation create` prints the optimizer, the batch and the rounds.
    let announced = ["optim.kind", "train.batch_sequences", "outer.inner_steps"];
    let announced = announced.map(|key| (key, String::new()));
    Ok(Outcome { values, announced: announced.into() })
}

fn values(text: &str) -> BTreeMap<String, Value> {
    let mut values = BTreeMap::new();
    for (section, table) in text.parse::<Table>().unwrap() {
        for (key, value) in table.as_table().into_iter().flatten() {
            values.insert(format!("{section}.{key}"), value.clone());
        }
    }
    values
}

/// Settings on which other defaults depend.
const SETTINGS: [&str; 15] = [
    "train.seq_len=640",
    "model.lora_rank=8",
    "model.tied=true",
    "model.layers=40",
    "privacy.noise=1",
    "optim.kind=adamw",
    "optim.lr=0.003",
    "optim.schedule=cosine",
    "optim.decay_steps=3",
    "optim.embedding_scale=1",
    "optim.finetune_from=0",
    "train.seq_len=128",
    "train.batch_sequences=3",
    "parallel.shards=12",
    "parallel.stages=2",
];

fn settings() -> impl Strategy<Value = Vec<String>> {
    subsequence(&SETTINGS[..], 0..3).prop_map(|sets| owned(&sets))
}

/// The settings of a new model. Most rules are about the two smallest presets.
fn new_model() -> impl Strategy<Value = Vec<String>> {
    let presets = select(&["nano", "nano", "nano", "tiny", "tiny", "125m", "1b"][..]);
    (presets, settings())
        .prop_map(|(name, sets)| [vec![format!("model.preset={name}")], sets].concat())
}

/// A parent before its first step, in the middle of its schedule, or at its end.
fn parents() -> impl Strategy<Value = ParentRun> {
    let inputs = (new_model(), select(&[1, 6][..]), select(&[0, 2, 300][..]), any::<[bool; 2]>());
    inputs.prop_filter_map("a parent is valid and public", |(sets, ranks, step, flags)| {
        let config = try_derive(None, ranks, &sets).ok()?.config;
        let [is_grown, has_other_data] = flags;
        let is_public = !config.privacy.is_on();
        is_public.then(|| ParentRun { is_grown, has_other_data, ..parent(config, step) })
    })
}

fn cases() -> impl Strategy<Value = Case> {
    let random = new_model().prop_map(|sets| (sets, Start::Random));
    let from = (settings(), parents()).prop_map(|(sets, it)| (sets, Start::Parent(Box::new(it))));
    let outer = ["outer.momentum=0.5", "outer.inner_steps=200", "federation.max_growths=1"];
    let genesis = (new_model(), subsequence(outer.to_vec(), 0..3), 1..9u64);
    let genesis = genesis.prop_map(|(sets, outer, members)| {
        ([sets, owned(&outer)].concat(), Start::Genesis(members))
    });
    let starts = prop_oneof![2 => random, 1 => from, 1 => genesis];
    let ranks = select(&[1, 1, 2, 6, 16][..]);
    (starts, ranks).prop_map(|((sets, start), ranks)| Case { sets, start, ranks })
}

/// Token budgets, evenly spread on a logarithmic scale.
fn budgets() -> impl Strategy<Value = f64> {
    prop_oneof![5.0..7.5f64, 7.5..11.0f64].prop_map(|exponent| 10f64.powf(exponent))
}

/// Checks what 1% more than `tokens` does to the defaults of `case`.
fn check_one_percent_more(case: &Case, tokens: f64) -> Result<(), TestCaseError> {
    let budget = |tokens: f64| vec![format!("train.tokens={tokens}")];
    let Ok(before) = case.derive(&budget(tokens)) else { return Ok(()) };
    let mut sets = budget(1.01 * tokens);
    let mut after = case.derive(&sets)?;
    // A switch may flip if it is announced. The others are then compared with it held in place.
    for key in SWITCHES {
        let Some(old) = before.values.get(key) else { continue };
        if after.values.get(key) != Some(old) {
            prop_assert!(after.announced.contains_key(key), "{key} changes silently at {tokens}");
            sets.push(format!("{key}={old}"));
            after = case.derive(&sets)?;
        }
    }
    prop_assert!(before.values.keys().eq(after.values.keys()));
    let integer = |outcome: &Outcome, key| outcome.values.get(key).and_then(Value::as_integer);
    let round = integer(&before, "outer.inner_steps").unwrap_or(1) as f64;
    let [old_steps, new_steps] =
        [&before, &after].map(|it| integer(it, "train.steps").unwrap() as f64);
    prop_assert!((old_steps..=1.01 * old_steps + round).contains(&new_steps));
    // The rates of a federation follow its rounds. With few of them, one more is a large change.
    if round > 1.0 && new_steps > 1.03 * old_steps {
        return Ok(());
    }
    let [old_lr, new_lr] = [&before, &after].map(|it| &it.values["optim.lr"]);
    prop_assert!(is_close(old_lr, new_lr), "optim.lr jumps from {old_lr} to {new_lr} at {tokens}");
    // The final rate is a share of the rounded peak, so it would have both rounding errors.
    sets.push(format!("optim.lr={old_lr}"));
    let after = case.derive(&sets)?;
    for (key, old) in before.values.iter().filter(|(key, _)| *key != "train.steps") {
        let new = &after.values[key];
        prop_assert!(is_close(old, new), "{key} jumps from {old} to {new} at {tokens} tokens");
    }
    Ok(())
}

/// The switches that docs/internals/default-hyperparameters.md lists, in the order of derivation.
const SWITCHES: [&str; 5] = [
    "train.batch_sequences",
    "parallel.shards",
    "outer.inner_steps",
    "optim.kind",
    "optim.newton_schulz_steps",
];

/// Whether two values differ by no more than 3% and their rounding.
fn is_close(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Integer(old), Value::Integer(new)) => (new - old).abs() <= 1 + old * 3 / 100,
        (Value::Float(old), Value::Float(new)) => {
            // Rates have two significant digits.
            let last_digit = 10f64.powf(old.max(*new).log10().floor() - 1.0);
            (new - old).abs() <= 0.03 * old + last_digit
        }
        (Value::Array(old), Value::Array(new)) => old.iter().zip(new).all(|(a, b)| is_close(a, b)),
        _ => old == new,
    }
}

proptest! {
    #[test]
    fn setting_keys_to_the_values_that_they_get_anyway_changes_nothing(
        case in cases(),
        tokens in proptest::option::of(budgets()),
        picks in proptest::collection::vec(any::<bool>(), 1..100),
    ) {
        let mut sets = Vec::from_iter(tokens.map(|tokens| format!("train.tokens={tokens}")));
        let derived = case.derive(&sets);
        prop_assume!(derived.is_ok());
        let derived = derived?;
        // The one exception: a stage that is given a rate or a length begins a new schedule.
        let first_step = derived.values.get("optim.schedule_from");
        sets.extend(first_step.map(|step| format!("optim.schedule_from={step}")));
        let all = derived.values.iter().map(|(key, value)| format!("{key}={value}"));
        let all = Vec::from_iter(all);
        prop_assert_eq!(&case.derive(&[&sets[..], &all].concat())?, &derived);
        sets.extend(all.into_iter().zip(picks.iter().cycle()).filter(|it| *it.1).map(|it| it.0));
        prop_assert_eq!(&case.derive(&sets)?, &derived, "{:?}", sets);
    }

    #[test]
    fn one_percent_more_tokens_moves_only_announced_switches(case in cases(), tokens in budgets()) {
        check_one_percent_more(&case, tokens)?;
    }
}

/// A random budget rarely falls within 1% of a threshold, so this crosses all of them.
#[test]
fn no_budget_of_a_small_model_is_at_a_cliff() {
    for sets in [["model.preset=nano"], ["model.preset=tiny"], ["model.width=288"]] {
        let case = Case { sets: owned(&sets), start: Start::Random, ranks: 1 };
        for step in 0..480 {
            check_one_percent_more(&case, 3e5 * 1.01f64.powi(step)).unwrap();
        }
    }
}
