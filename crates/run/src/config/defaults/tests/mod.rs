//! The values of the defaults. `laws.rs` has the properties that hold for all of them.

mod laws;

use neuroshard_data as data;
use neuroshard_model::optim;
use neuroshard_model::optim::{InnerOptimizer, Schedule};

use super::*;
use crate::config::{Error, GivenSettings};

fn owned(sets: &[&str]) -> Vec<String> {
    sets.iter().map(ToString::to_string).collect()
}

fn try_new_run(sets: &[&str]) -> Result<RunConfig, Error> {
    RunConfig::load(None, &owned(sets))
}

fn new_run(sets: &[&str]) -> RunConfig {
    try_new_run(sets).unwrap()
}

/// The checkpoint of a run with `config` after `step` steps.
fn parent(config: RunConfig, step: u64) -> ParentRun {
    let dims = config.model.dims().unwrap();
    let context = config.train.seq_len;
    ParentRun {
        config,
        dims,
        context,
        step,
        is_grown: false,
        has_other_data: false,
        precedes_tokens: false,
    }
}

/// The settings of a run on `ranks` ranks, which starts from `parent` if there is one.
fn try_derive(parent: Option<&ParentRun>, ranks: usize, sets: &[String]) -> Result<Derived, Error> {
    let mut given = GivenSettings::load(None, sets)?;
    if let Some(parent) = parent {
        given = given.over("the parent", &parent.config, |_| true)?;
    }
    given.derive(&Context {
        origin: parent.map_or(Origin::Random, Origin::Parent),
        hardware: Hardware { ranks, ..Hardware::default() },
        ..Context::default()
    })
}

fn child(parent: &ParentRun, sets: &[&str]) -> RunConfig {
    try_derive(Some(parent), 1, &owned(sets)).unwrap().config
}

#[test]
fn a_new_run_gets_a_suitable_optimizer() {
    let lr = |sets: &[&str]| new_run(sets).optim.lr;
    let optim = new_run(&[]).optim;
    assert_eq!((optim.kind, optim.schedule), (InnerOptimizer::Muon, Schedule::Linear));
    assert_eq!((optim.lr, optim.warmup_steps), (0.0048, 6));
    assert!(lr(&["model.preset=125m"]) < optim.lr);
    assert!(lr(&["train.batch_sequences=64"]) > optim.lr);
    assert_eq!(lr(&["optim.lr=0.01"]), 0.01);
    assert_eq!(new_run(&["optim.decay_steps=9"]).optim.schedule, Schedule::Wsd);
}

#[test]
fn a_private_run_has_the_constants_that_were_evaluated() {
    let unscaled = optim::Config {
        embedding_scale: Some(1.0),
        embedding_lr_factor: Some(1.0),
        ..optim::Config::default()
    };
    assert_eq!(new_run(&["privacy.noise=1"]).optim, unscaled);
    assert_eq!(new_run(&["privacy.noise=1", "optim.lr=1e-5"]).optim.min_lr, 1e-5 / 10.0);
}

/// The calibration runs only on valid settings, and `train.tokens` is not among those.
#[test]
fn a_private_run_with_a_token_budget_is_calibrated() {
    let temp = tempfile::tempdir().unwrap();
    let [text, dir] = ["text.txt", "data"].map(|name| temp.path().join(name));
    std::fs::write(&text, &data::generate_stories()[..100_000]).unwrap();
    let options = data::Options { vocab_size: data::MIN_VOCAB, ..data::Options::default() };
    data::prepare(&[text], &dir, &options, &|_| {}).unwrap();
    let dataset = format!("data.dir={}", dir.display());
    let delta = |length| new_run(&["privacy.noise=1", &dataset, length]).privacy.delta.unwrap();
    assert_eq!(delta("train.tokens=40960"), delta("train.steps=10"));
}

#[test]
fn only_new_runs_of_large_models_get_long_sequences() {
    let batch = |run: RunConfig| (run.train.batch_sequences, run.train.seq_len);
    for (sets, want) in [
        (&["model.preset=tiny"][..], (16, 256)),
        (&["model.preset=125m"], (8, 2048)),
        (&["model.preset=125m", "model.vocab=512", "parallel.shards=16"], (16, 2048)),
        (&["model.preset=125m", "train.seq_len=512"], (16, 512)),
        (&["model.preset=1b", "train.batch_sequences=3"], (3, 2048)),
        (&["model.preset=125m", "train.tokens=1e9"], (32, 2048)),
    ] {
        assert_eq!(batch(new_run(sets)), want, "{sets:?}");
    }
    let small = parent(new_run(&["model.preset=tiny"]), 10);
    assert_eq!(batch(child(&small, &["model.preset=125m"])), (16, 256));
    let micro_batches = [256, 1024, 2048, 8192].map(train::default_micro_batch);
    assert_eq!(micro_batches, [4, 2, 1, 1]);
}

#[test]
fn default_scales_apply_only_to_suitable_new_models() {
    let scales = |RunConfig { optim, .. }| {
        (optim.embedding_scale(), optim.embedding_lr_factor(), optim.query_key_lr_factor)
    };
    for (sets, want) in [
        (&[][..], (7.0, 1.0, Some(2.0))),
        (&["optim.lr=1e-3"], (7.0, 1.0, Some(2.0))),
        (&["optim.kind=adamw"], (7.0, 4.0, None)),
        (&["optim.kind=adamw", "optim.lr=0.0024"], (7.0, 2.0, None)),
        (&["optim.kind=adamw", "optim.lr=0.01"], (7.0, 1.0, None)),
        (&["model.tied=true"], (1.0, 2.0, Some(2.0))),
        (&["model.preset=125m", "train.tokens=2e9"], (10.0, 1.0, Some(1.0))),
    ] {
        assert_eq!(scales(new_run(sets)), want, "{sets:?}");
    }
    let small = parent(new_run(&[]), 10);
    assert_eq!(scales(child(&small, &["model.layers=8"])), (7.0, 1.0, Some(2.0)));
    assert_eq!(scales(child(&small, &["model.layers=200"])), (7.0, 1.0, Some(1.0)));
    let import = Context { origin: Origin::Import { positions: 4096 }, ..Context::default() };
    let imported = GivenSettings::load(None, &[]).unwrap().derive(&import).unwrap();
    assert_eq!(scales(imported.config), (1.0, 1.0, None));
}

#[test]
fn only_short_runs_of_small_models_take_cheap_steps() {
    let recipe = |RunConfig { train, optim, .. }| {
        (train.batch_sequences, optim.kind, optim.newton_schulz_steps, optim.betas[0])
    };
    let muon = InnerOptimizer::Muon;
    let adamw = InnerOptimizer::AdamW;
    let short = (8, muon, Some(2), 0.5);
    let usual = (16, muon, Some(5), 0.9);
    for (set, want) in [
        ("model.preset=nano", short),
        ("model.preset=tiny", short),
        ("train.tokens=2.3e6", (8, muon, Some(2), 0.69)),
        ("train.tokens=2.4e6", (8, muon, Some(2), 0.71)),
        ("train.tokens=5e6", usual),
        ("train.batch_sequences=16", usual),
        ("model.layers=1", usual),
        ("model.layers=30", usual),
        ("train.seq_len=128", (16, muon, Some(2), 0.5)),
        ("optim.newton_schulz_steps=5", (8, muon, Some(5), 0.5)),
        ("optim.kind=adamw", (8, adamw, None, 0.9)),
        ("optim.finetune_from=0", (16, adamw, None, 0.9)),
        ("privacy.noise=1", (16, adamw, None, 0.9)),
    ] {
        assert_eq!(recipe(new_run(&["train.tokens=8e5", set])), want, "{set}");
    }
    let run = new_run(&["train.tokens=8e5"]);
    assert_eq!(run.optim.lr, 5e-3);
    assert_eq!(child(&parent(run, 10), &["model.layers=8"]).optim.newton_schulz_steps, Some(5));
    // With many ranks, the batch is large again.
    assert_eq!(recipe(try_derive(None, 16, &owned(&["train.tokens=8e5"])).unwrap().config), usual);
}

#[test]
fn small_batches_get_a_larger_beta2() {
    for (sets, beta2) in [
        (&["train.batch_sequences=16"][..], 0.999),
        (&["train.batch_sequences=256"], 0.9938),
        (&["train.batch_sequences=4096"], 0.95),
        (&["optim.kind=adamw", "train.steps=150"], 0.95),
        (&["optim.kind=adamw", "train.steps=5000"], 0.99),
        (&["optim.kind=muon", "optim.betas=[0.9, 0.8]"], 0.8),
    ] {
        assert_eq!(new_run(sets).optim.betas, [0.9, beta2], "{sets:?}");
    }
}

#[test]
fn a_continued_schedule_scales_its_rates_with_the_batch() {
    let first = parent(new_run(&["optim.lr=0.01", "optim.schedule=cosine"]), 10);
    let same = optim::Config { schedule_from: Some(0), ..first.config.optim.clone() };
    assert_eq!(child(&first, &[]).optim, same);
    assert_eq!(child(&first, &["train.steps=900", "optim.schedule_from=0"]).optim, same);
    let larger = child(&first, &["train.batch_sequences=64"]).optim;
    assert_eq!((larger.lr, larger.min_lr), (0.015, 0.0015));
}

#[test]
fn a_new_schedule_begins_at_the_parents_rate_unless_that_has_decayed() {
    for (schedule, step, rate, warmup, then) in [
        ("wsd", 100, 0.01, 0, Schedule::Linear),
        ("constant", 300, 0.01, 0, Schedule::Constant),
        ("linear", 150, 0.005, 0, Schedule::Linear),
        // An eighth of the default rate.
        ("linear", 290, 0.00059, 2, Schedule::Linear),
        ("wsd", 300, 0.00059, 2, Schedule::Linear),
    ] {
        let schedule = format!("optim.schedule={schedule}");
        let first = parent(new_run(&["optim.lr=0.01", "optim.warmup_steps=0", &schedule]), step);
        let optim = child(&first, &[&format!("train.steps={}", step + 100)]).optim;
        assert!((optim.lr / rate - 1.0).abs() < 0.03, "{schedule} at {step}: {optim:?}");
        let found = (optim.first_step(), optim.warmup_steps, optim.schedule, optim.kind);
        assert_eq!(found, (step, warmup, then, InnerOptimizer::Muon), "{schedule} at {step}");
    }
    let constant = parent(new_run(&["optim.schedule=constant"]), 100);
    assert_eq!(child(&constant, &["optim.schedule=linear"]).optim.min_lr, 0.0);
}

#[test]
fn shards_are_derived_from_ranks_only_when_required() {
    let on = |ranks, sets: &[&str]| {
        let config = try_derive(None, ranks, &owned(sets)).unwrap().config;
        (config.parallel.shards, config.train.batch_sequences)
    };
    for ranks in [1, 2, 4, 8] {
        assert_eq!(on(ranks, &[]), (0, 16), "{ranks}");
    }
    assert_eq!(on(3, &[]), (3, 18));
    assert_eq!(on(24, &[]), (24, 24));
    assert_eq!(on(64, &[]), (64, 64));
    assert_eq!(on(24, &["parallel.stages=3"]), (0, 16));
    assert_eq!(on(24, &["train.batch_sequences=48"]), (24, 48));
    // Explicit settings are kept, even if these ranks cannot train with them.
    assert_eq!(on(24, &["train.batch_sequences=16"]), (0, 16));
    assert_eq!(on(24, &["parallel.shards=8"]), (8, 16));
    assert_eq!(on(1, &["parallel.shards=32"]), (32, 32));
}

#[test]
fn a_stored_config_leaves_nothing_to_derive() {
    for kind in ["adamw", "muon"] {
        let first = new_run(&[&format!("optim.kind={kind}"), "train.tokens=2e6"]);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), first.to_toml().unwrap()).unwrap();
        // For this model and length, nearly every default would be different.
        let other = owned(&["model.preset=125m", "train.steps=1000000"]);
        let second = RunConfig::load(Some(file.path()), &other).unwrap();
        assert_eq!(second.optim, first.optim, "{kind}");
        assert_eq!(train::Config { steps: first.train.steps, ..second.train }, first.train);
    }
}

#[test]
fn a_genesis_file_names_its_optimizer() {
    // Otherwise a federation that is founded with this file would derive another one.
    let genesis = neuroshard_diloco::genesis::Genesis::default();
    assert!(genesis.to_toml().contains("[optim]\nkind = \"adamw\"\n"));
}

#[test]
fn naming_the_default_preset_keeps_the_sizes_of_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "model.layers = 1").unwrap();
    let layers = |set| RunConfig::load(Some(file.path()), &owned(&[set])).unwrap().model.layers;
    assert_eq!(layers("model.preset=nano"), Some(1));
    assert_ne!(layers("model.preset=tiny"), Some(1));
}

#[test]
fn the_length_on_the_command_line_overrides_the_file() {
    let steps = |text: &str, set: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        RunConfig::load(Some(file.path()), &[set.to_owned()]).unwrap().train.steps
    };
    assert_eq!(steps("[train]\nsteps = 7\n", "train.tokens=1e6"), 489);
    assert_eq!(steps("[train]\ntokens = 1e6\n", "train.steps=7"), 7);
}

#[test]
fn a_token_budget_sets_the_steps_and_the_default_batch() {
    let length = |sets: &[&str]| {
        let train = new_run(sets).train;
        (train.steps, train.batch_sequences)
    };
    assert_eq!(length(&["train.tokens=1e6"]), (489, 8));
    assert_eq!(length(&["train.tokens=1e9"]), (15_259, 256));
    assert_eq!(length(&["train.tokens=1000000", "train.batch_sequences=1"]), (3907, 1));
    for (wrong, why) in [
        (&["train.tokens=0"][..], "is not within 1..=1e15"),
        (&["train.tokens=nan"], "is not within"),
        (&["train.tokens=1e6", "train.steps=5"], "set only one"),
        (&["train.tokens=1e15", "train.batch_sequences=1"], "tokens need too many"),
    ] {
        let error = try_new_run(wrong).unwrap_err().to_string();
        assert!(error.contains(why), "{wrong:?}: {error}");
    }
}

#[test]
fn fine_tuning_on_text_suits_the_parent_and_the_amount_of_text() {
    let temp = tempfile::tempdir().unwrap();
    let [text, dir] = ["text.txt", "data"].map(|name| temp.path().join(name));
    std::fs::write(&text, &data::generate_stories()[..100_000]).unwrap();
    let options = data::Options { vocab_size: data::MIN_VOCAB, ..data::Options::default() };
    data::prepare(&[text], &dir, &options, &|_| {}).unwrap();
    let seq_len = |preset: &str, context, sets: &[&str]| {
        let import = new_run(&[preset, "train.seq_len=256", "optim.finetune_from=0"]);
        let import = ParentRun { context, ..parent(import, 0) };
        let derived = try_derive(Some(&import), 1, &owned(sets)).unwrap();
        let reason = derived.explanations.iter().find(|it| it.key == "train.seq_len");
        (derived.config.train.seq_len, reason.map(|it| it.is_announced))
    };
    let large = "model.preset=125m";
    assert_eq!(seq_len(large, 40960, &[]), (2048, Some(true)));
    assert_eq!(seq_len(large, 1000, &[]), (1000, Some(true)));
    assert_eq!(seq_len(large, 40960, &[&format!("data.dir={}", dir.display())]), (512, Some(true)));
    assert_eq!(seq_len(large, 40960, &["privacy.noise=1"]), (256, None));
    assert_eq!(seq_len("model.preset=tiny", 40960, &[]), (256, Some(false)));
}
