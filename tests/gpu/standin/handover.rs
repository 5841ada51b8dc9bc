//! A run that began in `bf16` on one GPU goes on elsewhere: on a CPU, or on another kind of GPU.

use std::fs;

use super::inference::SERVE_ONE_REQUEST;
use super::{BF16, Host, TRAIN};

const FIRST_STEP: &str = "--set train.stop_after=1 --set train.batch_sequences=1";

#[test]
fn a_bf16_checkpoint_is_evaluated_served_and_trained_on_in_grid_on_a_cpu() {
    let Some(host) = Host::new("a100", 1) else { return };
    host.run(&format!("{TRAIN} --out gpu {BF16} {FIRST_STEP}")).expect(0, &["profile bf16"]);
    let on_cpu = |script: &str| host.run(&format!("export STANDIN_GPUS=0; {script}"));

    let eval = on_cpu("neuroshard eval gpu --sequences 1 --json").expect(0, &["\"grid\""]);
    assert!(eval.text.contains("cpu"), "{}", eval.text);
    on_cpu("neuroshard chat gpu '' --tokens 2 --verbose").expect(0, &["profile grid on cpu"]);
    on_cpu(&format!("run=gpu; {SERVE_ONE_REQUEST}")).expect(0, &["grid on cpu"]);
    on_cpu("neuroshard audit answer.json --model gpu").expect(0, &["equal"]);

    let child = on_cpu("neuroshard train --out child --from gpu").expect(0, &["profile grid"]);
    // The command in the refusal does the same.
    let refusal = on_cpu("neuroshard train --resume gpu").expect(1, &["bf16 needs GPUs"]).text;
    let command = refusal.lines().find(|line| line.contains("--from gpu")).unwrap();
    assert_eq!(on_cpu(command).state_hash(), child.state_hash());
    let config = fs::read_to_string(host.dir.path().join("gpu/config.toml")).unwrap();
    assert!(config.contains("profile = \"bf16\""), "{config}");
}

#[test]
fn a_bf16_run_resumes_exactly_on_its_kind_of_gpu_and_with_a_warning_on_another() {
    let Some(host) = Host::new("a100", 1) else { return };
    let sets = format!("{BF16} --set train.steps=2 --set optim.kind=adamw");
    host.run(&format!("{TRAIN} --out same {sets} {FIRST_STEP} && cp -r same other")).expect(0, &[]);
    let resume = |run| format!("neuroshard train --resume {run} --set train.stop_after=0");
    let resumed = host.run(&resume("same")).without("warning").state_hash();
    assert_eq!(resumed, host.single_gpu_hash(&format!("{sets} --set train.batch_sequences=1")));
    let moved = host.run(&format!("STANDIN_GPU=h100 {}", resume("other")));
    moved.expect(0, &["warning: this run last trained on", "A100", "H100", "profile bf16"]);
}

/// Their replicas of the weights would drift apart in `bf16`.
#[test]
fn two_kinds_of_gpu_train_together_only_in_grid() {
    let Some(host) = Host::new("a100", 1) else { return };
    let sets = "--set train.steps=1 --set train.batch_sequences=2 --set optim.kind=adamw \
                --set parallel.device_link=host";
    let train = |name: &str, more: &str| {
        // Each rank sees only its own GPU.
        let more = format!("--set device.kind=cuda --set device.index=0 {more}");
        let job = format!("NEUROSHARD_RENDEZVOUS=file://$PWD/meet-{name} NEUROSHARD_RANKS=2");
        let rank = |r, gpu| {
            format!("NEUROSHARD_RANK={r} STANDIN_GPU={gpu} {TRAIN} --out {name} {sets} {more}")
        };
        host.run(&format!("export {job}; {} & {} && wait $!", rank(1, "h100"), rank(0, "a100")))
    };
    assert_eq!(train("open", "").expect(0, &["profile grid"]).state_hash(), host.cpu_hash(sets));
    train("asked", BF16).expect(1, &["these ranks have several"]);
}
