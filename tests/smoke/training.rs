//! Training within one cluster.

use rustix::process::Signal;

use crate::workspace::Workspace;

#[test]
fn two_ranks_equal_one() {
    let dir = Workspace::new();
    dir.run("train --out one --config small.toml");
    dir.run("train --out two --config small.toml --ranks 2");
    assert_eq!(dir.state_hash("one"), dir.state_hash("two"));
    let losses = dir.losses("two");
    // The losses of single batches are noisy.
    let last = losses[30..].iter().sum::<f64>() / 10.0;
    assert!(last < losses[0], "{losses:?}");
}

#[test]
fn a_killed_run_resumes_to_the_same_bits() {
    let dir = Workspace::new();
    let long = "--config small.toml --set train.steps=100000 --set train.checkpoint_every=10";
    let mut trainer = dir.start("log", &format!("train --out killed {long}"));
    dir.wait_for("log", "saved");
    trainer.signal(Signal::KILL);
    trainer.0.wait().unwrap();

    let logged_steps = dir.read("killed/metrics.jsonl").lines().count();
    let stop = format!("--set train.stop_after={}", logged_steps + 25);
    let printed = dir.run(&format!("train --resume killed {stop}"));
    assert!(printed.contains("resume"), "{printed}");
    dir.run(&format!("train --out whole {long} {stop}"));
    assert_eq!(dir.state_hash("killed"), dir.state_hash("whole"));
    assert_eq!(dir.losses("killed"), dir.losses("whole"));
}

#[test]
fn a_grown_model_keeps_its_outputs_and_learns_on() {
    let dir = Workspace::new();
    dir.run("train --out small --config small.toml --set optim.schedule=constant");
    dir.run("train --out same --from small --set train.steps=41");
    dir.run("train --out deeper --from small --set train.steps=80 --set model.layers=3");
    // The first loss is computed before the new layer has taken a step.
    let losses = dir.losses("deeper");
    assert_eq!(losses[0], dir.losses("same")[0]);
    // The losses of single batches are noisy.
    let last = losses[30..].iter().sum::<f64>() / 10.0;
    assert!(last < losses[0], "{losses:?}");
    assert!(dir.read("deeper/config.toml").contains("layers = 3"));
}

#[test]
fn private_steps_stay_within_their_budget() {
    let dir = Workspace::new();
    let private = "--config small.toml --set privacy.epsilon=8 --set train.steps=4 \
                   --set train.eval_every=1";
    dir.run(&format!("train --out first {private}"));
    let spent = dir.metric("first", "eval", "epsilon");
    assert!(0.0 < spent[0] && spent[0] < spent[3] && spent[3] <= 8.0, "{spent:?}");
    // The noise comes from a secret of the run, not from its public seed.
    dir.run(&format!("train --out second {private}"));
    assert_ne!(dir.state_hash("first"), dir.state_hash("second"));
}
