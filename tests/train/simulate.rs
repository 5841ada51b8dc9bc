//! Simulations of a very small model, and the scenarios in the documentation.

use std::fs;

use neuroshard::config::{ScenarioFile, load_new_genesis, load_scenario};
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::simulate::attack::AttackKind;
use neuroshard_diloco::simulate::{Record, Scenario, SimulationOutcome, simulate};
use neuroshard_kernels::backend;
use neuroshard_protocol::BlobRef;

/// Three honest clusters and a sign flipper, for 20 rounds of 5 steps. The first loss is 4.18.
const SCENARIO: &str = include_str!("../../docs/scenarios/attack.toml");
const NO_ATTACKER: &str = "clusters.1.count=0";

fn scenario(sets: &[&str]) -> Scenario {
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    load_scenario(&ScenarioFile::from_text("scenario", SCENARIO), &sets).unwrap()
}

fn run(sets: &[&str], threads: usize) -> (SimulationOutcome, Vec<Record>) {
    run_scenario(&scenario(sets), threads)
}

fn run_scenario(scenario: &Scenario, threads: usize) -> (SimulationOutcome, Vec<Record>) {
    let kernels = backend::select(&backend::Config { threads, ..backend::Config::cpu() }).unwrap();
    let mut records = Vec::new();
    let outcome = simulate(scenario, &kernels, &mut |record| records.push(record.clone()));
    (outcome.unwrap_or_else(|error| panic!("{scenario:?}: {error}")), records)
}

fn loss(sets: &[&str]) -> f64 {
    run(sets, 1).0.eval_loss.unwrap()
}

#[test]
fn overlapped_diloco_learns_and_depends_on_the_seed_but_not_on_threads() {
    let sets = ["outer.overlap_steps=1", "codec.kind=sign"];
    let (outcome, records) = run(&sets, 1);
    assert!(records.len() == 20 && outcome.eval_loss.unwrap() < 2.5, "{outcome:?}");
    assert_ne!(run(&[&sets[..], &["scenario.seed=2"]].concat(), 1).0.hash, outcome.hash);
    assert_eq!(run(&sets, 3), (outcome, records));
}

#[test]
fn an_attacker_breaks_the_mean_but_no_robust_rule() {
    assert!(loss(&["protocol.byzantine_fraction=0"]) > 5.0);
    assert!(loss(&[]) < 1.1 * loss(&[NO_ATTACKER]));
    for rule in "median trimmed_mean krum multi_krum geometric_median centered_clipping".split(' ')
    {
        assert!(loss(&[&format!("aggregate.rule={rule}")]) < 2.0, "{rule}");
    }
}

#[test]
fn the_default_rule_survives_every_attack() {
    for kind in AttackKind::ALL {
        let attack = format!("clusters.1.attack={{kind=\"{}\"}}", kind.name());
        let (outcome, records) = run(&[&attack], 1);
        assert!(outcome.eval_loss.unwrap() < 1.5, "{kind:?}: {outcome:?}");
        // The others make up the tokens of a malformed update.
        let expected = if kind == AttackKind::Wire { vec![3; 27] } else { vec![4; 20] };
        assert_eq!(records.iter().map(|it| it.counted).collect::<Vec<_>>(), expected, "{kind:?}");
    }
}

#[test]
fn updates_are_weighted_by_granted_batches() {
    let outnumbered = ["clusters.0.count=2", "clusters.1.count=3"];
    assert!(loss(&outnumbered) > 5.0);
    assert!(loss(&[&outnumbered[..], &["clusters.0.batches=4"]].concat()) < 1.5);
}

#[test]
fn a_new_span_restarts_the_optimizer_and_warms_it_up() {
    let endless = run(&[NO_ATTACKER], 1).1;
    let spans = run(&[NO_ATTACKER, "protocol.span_steps=10"], 1).1;
    assert_eq!(spans[..2], endless[..2]);
    let gain = |all: &[Record]| all[1].eval_loss.unwrap() - all[2].eval_loss.unwrap();
    assert!(gain(&spans) < 0.5 * gain(&endless));
}

#[test]
fn a_single_cluster_equals_the_baseline_up_to_rounding() {
    let cluster = [NO_ATTACKER, "clusters.0.count=1", "codec.kind=f32", "outer.momentum=0"];
    // Without moving averages, a span's AdamW is the usual one.
    let alone =
        [cluster, ["train.steps=20", "optim.betas=[0,0]", "optim.eps=1e-2", "optim.kind=adamw"]]
            .concat();
    let baseline = loss(&[&alone[..], &["scenario.control=true"]].concat());
    assert!(baseline < 4.0 && (loss(&alone) - baseline).abs() < 5e-3, "{baseline}");
}

/// The scenario with an honest cluster that is `rounds` late, instead of the attacker.
fn with_late_cluster(rounds: u64, sets: &[&str]) -> Scenario {
    let mut late = scenario(sets);
    late.clusters[1].attack = None;
    late.clusters[1].late_rounds = rounds;
    late
}

#[test]
fn the_updates_of_a_late_cluster_count_in_later_rounds() {
    let (outcome, records) = run_scenario(&with_late_cluster(4, &[]), 1);
    let counted: Vec<_> = records.iter().map(|it| it.counted).collect();
    assert_eq!(counted, [vec![3; 4], vec![4; 17]].concat());
    assert!(outcome.eval_loss.unwrap() < 1.5, "{outcome:?}");
}

#[test]
fn the_default_momentum_follows_the_counted_updates() {
    let second_loss = |sets: &[&str]| {
        let sets = [sets, &["train.steps=15", "protocol.byzantine_fraction=0"]].concat();
        run_scenario(&with_late_cluster(2, &sets), 1).1[1].eval_loss
    };
    // The second round has a momentum, on which the number of late members has no effect.
    let with_two = second_loss(&["clusters.1.count=2"]);
    assert_ne!(with_two, second_loss(&["clusters.1.count=2", "outer.momentum=0"]));
    assert_eq!(with_two, second_loss(&["clusters.1.batches=2"]));
}

#[test]
fn a_token_budget_stretches_the_schedule_as_on_real_nodes() {
    let sets = ["train.steps=1000", "optim.warmup_steps=100", "optim.decay_steps=500"];
    let mut genesis = new_genesis(&[1; 4], &sets);
    genesis.federation.tokens = Some(4.0 * 200.0 * genesis.tokens_per_batch() as f64);
    let Scenario { train, optim, .. } = Scenario::from_genesis(&genesis, None).unwrap();
    assert_eq!((train.steps, optim.warmup_steps, optim.decay_steps), (200, 20, 100));
}

/// What `genesis new` writes for founders with these batches.
pub fn new_genesis(batches: &[u16], sets: &[&str]) -> Genesis {
    let member = |(index, batches): (usize, &u16)| {
        let key = SigningKey::from_secret(&[index as u8; 32]).public_key();
        format!("[[members]]\nname = 'm{index}'\nkey = '{key}'\nbatches = {batches}\n")
    };
    let text: String = batches.iter().enumerate().map(member).collect();
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    load_new_genesis(&ScenarioFile::from_text("genesis", &text), &sets).unwrap()
}

#[test]
fn the_scenario_of_a_genesis_file_has_its_settings() {
    let sets = [
        "federation.seed=7",
        "federation.span_steps=90",
        "federation.byzantine_fraction=0.2",
        "train.tokens=1e8",
        "parallel.shards=2",
        "data.synthetic_seed=5",
        "model.layers=2",
        "codec.kind=sign",
        "aggregate.rule=median",
    ];
    let genesis = new_genesis(&[2, 0, 2, 3], &sets);
    for (members, batches) in [(None, &[2, 2, 3][..]), (Some(4), &[1; 4])] {
        let found = Scenario::from_genesis(&genesis, members).unwrap();
        assert_eq!(Vec::from_iter(found.members().map(|it| it.config.batches)), batches);
        assert_eq!(found.steps(), genesis.rounds() * genesis.outer.inner_steps);
        // This includes the length of the run, on which the default momentum depends.
        assert_eq!(found.outer, genesis.outer);
        assert_eq!(found.train, genesis.train);
        assert_eq!(found.optim, genesis.optim);
        assert_eq!(found.model, genesis.model);
        assert_eq!(found.data, genesis.data);
        assert_eq!(found.numerics, genesis.numerics);
        assert_eq!(found.codec, genesis.codec);
        assert_eq!(found.aggregate, genesis.aggregate);
        assert_eq!((found.scenario.seed, found.parallel.shards), (7, 2));
        assert_eq!((found.protocol.span_steps, found.protocol.byzantine_fraction), (90, Some(0.2)));
    }
}

#[test]
fn a_genesis_file_with_initial_weights_growth_or_private_data_has_no_scenario() {
    let mut genesis = new_genesis(&[1, 1], &["federation.max_growths=1"]);
    genesis.federation.initial_weights = Some(BlobRef { hash: Hash([1; 32]), size_bytes: 63 });
    genesis.members[1].private = true;
    let error = Scenario::from_genesis(&genesis, None).unwrap_err().to_string();
    for key in ["federation.initial_weights", "federation.max_growths", "members.private"] {
        assert!(error.contains(key), "no {key} in {error}");
    }
}

#[test]
fn a_run_can_outlast_the_ledgers_history() {
    let alone = [NO_ATTACKER, "clusters.0.count=1", "scenario.eval_every=0"];
    let sets = [&alone[..], &["outer.inner_steps=1", "train.steps=1000"]].concat();
    assert_eq!(run(&sets, 1).1.len(), 1000);
}

#[test]
fn the_scenarios_in_the_docs_are_valid() {
    for entry in fs::read_dir("docs/scenarios").unwrap() {
        load_scenario(&ScenarioFile::read(&entry.unwrap().path()).unwrap(), &[]).unwrap();
    }
    for guide in ["docs/how-to/simulate-a-federation.md", "docs/reference/simulated-attacks.md"] {
        let text = fs::read_to_string(guide).unwrap();
        let example = text.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        let steps = ["train.steps=100".to_owned()];
        load_scenario(&ScenarioFile::from_text(guide, example), &steps).unwrap();
    }
}
