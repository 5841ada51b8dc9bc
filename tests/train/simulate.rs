//! Simulations of a very small model, and the scenarios in the documentation.

use std::fs;

use neuroshard::backend;
use neuroshard::config::{ScenarioFile, load_scenario};
use neuroshard::simulate::attack::AttackKind;
use neuroshard::simulate::{Record, SimulationOutcome, simulate};

/// Three honest clusters and a sign flipper, for 20 rounds of 5 steps. The first loss is 4.18.
const SCENARIO: &str = include_str!("../../docs/scenarios/attack.toml");
const NO_ATTACKER: &str = "clusters.1.count=0";

fn run(sets: &[&str], threads: usize) -> (SimulationOutcome, Vec<Record>) {
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    let scenario = load_scenario(&ScenarioFile::from_text("scenario", SCENARIO), &sets).unwrap();
    let kernels = backend::select(&backend::Config { threads, ..backend::Config::cpu() }).unwrap();
    let mut records = Vec::new();
    let outcome = simulate(&scenario, &kernels, &mut |record| records.push(record.clone()));
    (outcome.unwrap_or_else(|error| panic!("{sets:?}: {error}")), records)
}

fn loss(sets: &[&str]) -> f64 {
    run(sets, 1).0.eval_loss.unwrap()
}

#[test]
fn overlapped_diloco_learns_and_depends_on_the_seed_but_not_on_threads() {
    let sets = ["outer.overlap_steps=1", "codec.kind=top_k"];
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
fn updates_are_weighted_by_stake() {
    let outnumbered = ["clusters.0.count=2", "clusters.1.count=3"];
    assert!(loss(&outnumbered) > 5.0);
    assert!(loss(&[&outnumbered[..], &["clusters.0.stake=5"]].concat()) < 1.5);
}

#[test]
fn a_new_span_restarts_the_optimizer_with_a_ramp() {
    let endless = run(&[NO_ATTACKER], 1).1;
    let spans = run(&[NO_ATTACKER, "protocol.span_steps=10"], 1).1;
    assert_eq!(spans[..2], endless[..2]);
    let gain = |all: &[Record]| all[1].eval_loss.unwrap() - all[2].eval_loss.unwrap();
    assert!(gain(&spans) < 0.5 * gain(&endless));
}

#[test]
fn a_single_cluster_equals_the_baseline_up_to_rounding() {
    let alone = [NO_ATTACKER, "clusters.0.count=1", "codec.kind=f32", "train.steps=20"];
    let baseline = loss(&[&alone[..], &["scenario.control=true"]].concat());
    assert!((loss(&alone) - baseline).abs() < 5e-3);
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
    for guide in ["docs/SIMULATE.md", "docs/ATTACKERS.md"] {
        let text = fs::read_to_string(guide).unwrap();
        let example = text.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        let steps = ["train.steps=100".to_owned()];
        load_scenario(&ScenarioFile::from_text(guide, example), &steps).unwrap();
    }
}
