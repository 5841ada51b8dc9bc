//! `neuroshard simulate`: grids, seeds and errors.

use crate::process::{Ran, neuroshard};

/// Simulates two rounds of three honest clusters and an attacker.
fn simulate(arguments: &str) -> Ran {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/scenarios/attack.toml");
    let mut all = vec!["simulate", scenario, "--set", "train.steps=10"];
    all.extend(arguments.split(' '));
    neuroshard(&all)
}

#[test]
fn a_sweep_matches_individual_runs() {
    let sweep = simulate("--grid aggregate.rule=mean,krum --seeds 1,2").ok().stdout;
    let single = simulate("--set aggregate.rule=krum --set scenario.seed=2").ok().stdout;
    assert_eq!((sweep.lines().count(), single.matches("counted 4").count()), (4, 2));
    let result = single.lines().last().unwrap();
    assert!(sweep.ends_with(&format!("{result}aggregate.rule=krum scenario.seed=2\n")), "{sweep}");
}

#[test]
fn a_run_without_a_quorum_does_not_end_the_sweep() {
    let ran = simulate("--set clusters.1.attack={kind=\"wire\"} --grid clusters.1.count=2,1");
    let said = ran.refused(1, &["1 of 2 runs failed"]).stdout;
    assert!(said.contains("byzantine_fraction") && said.contains("held-out loss"), "{said}");
}

#[test]
fn invalid_settings_are_reported_before_any_run() {
    for (arguments, words) in [
        ("--grid aggregate.rule=mean,krumm", "did you mean `krum`?"),
        ("--grid aggregate.rule", "key=value"),
        ("--set protocol.byzantine_fraction=0.5", "0.3333"),
        ("--set clusters.5.count=3", "there are only 2"),
        ("--set clusters.1.attack.kind=krum", "unknown variant"),
        ("--set clusters.1.attack.rounds=3", "clusters.1.attack.rounds"),
        ("--set clusters.1.attack.strength=inf", "clusters.1.attack.strength"),
        ("--set outer.inner_steps=7", "use 14"),
    ] {
        assert_eq!(simulate(arguments).refused(1, &[words]).stdout, "", "{arguments}");
    }
}
