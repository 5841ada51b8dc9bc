//! Training through the driver and NCCL, on the machines of docs/CLUSTERS.md.

use std::fs;

use super::{Host, TRAIN, is_full_run, root};

/// Runs the documented command for `machine`, which must end with the CPU's state hash. Except in
/// a full run, the settings `shorter` are appended.
fn run_documented(machine: &str, host: &Host, core: &str, shorter: &[&str]) {
    let guide = fs::read_to_string(root().join("docs/CLUSTERS.md")).unwrap();
    let command =
        guide.lines().find_map(|line| line.strip_suffix(&format!("# {machine}"))).unwrap();
    let sets = shorter.iter().filter(|_| !is_full_run()).map(|set| format!(" --set {set}"));
    let sets = sets.collect::<String>();
    if command.starts_with("mpirun") && host.run("command -v mpirun").code != Some(0) {
        return println!("SKIPPED LOUDLY: {machine}: there is no mpirun");
    }
    let phrase = if host.gpus > 1 { "from device to device" } else { "cuda:0 stand-in" };
    let ran =
        host.run(&format!("{command}{sets}")).expect(0, &[phrase]).without("warning: on GPUs");
    let has_wgmma = host.kernels("launched").iter().any(|kernel| kernel.contains("wgmma"));
    assert_eq!(has_wgmma, host.model == "h100", "{machine}");
    assert_eq!(ran.state_hash(), host.cpu_hash(core, &sets), "{machine}");
}

#[test]
fn eight_h100s_have_the_hash_of_the_cpu() {
    let Some(host) = Host::new("h100", 8) else { return };
    run_documented("8 H100s", &host, "hopper", &["train.steps=1", "optim.kind=adamw"]);
}

#[test]
fn four_a100s_have_the_hash_of_the_cpu() {
    let Some(host) = Host::new("a100", 4) else { return };
    let shorter = ["train.steps=2", "train.batch_sequences=4", "optim.kind=adamw"];
    run_documented("4 A100s", &host, "ampere", &shorter);
}

#[test]
fn a_single_gpu_has_the_hash_of_the_cpu() {
    let all = [("4090", "ampere"), ("5090", "hopper"), ("b200", "hopper"), ("h100", "hopper")];
    for &(model, core) in &all[..if is_full_run() { all.len() } else { 1 }] {
        let Some(host) = Host::new(model, 1) else { return };
        run_documented("one RTX 4090", &host, core, &["train.steps=2", "train.batch_sequences=1"]);
    }
}

/// Each rank is a process that sees only its own GPU, as under `srun --gpus-per-task=1`.
#[test]
fn ranks_that_see_one_gpu_each_train_and_a_missing_stream_wait_shows() {
    let Some(host) = Host::new("a100", 2) else { return };
    let sets = "--set train.steps=1 --set train.batch_sequences=2 --set optim.kind=adamw";
    let train = |name: &str, variable: &str| {
        let job = format!("NEUROSHARD_RENDEZVOUS=file://$PWD/meet-{name} NEUROSHARD_RANKS=2");
        let rank =
            |r| format!("NEUROSHARD_RANK={r} CUDA_VISIBLE_DEVICES={r} {TRAIN} {name} {sets}");
        host.run(&format!("export {job} {variable}; {} & {} && wait $!", rank(1), rank(0)))
    };
    let expected = host.cpu_hash("ampere", sets);
    assert_eq!(train("waits", "").expect(0, &["from device to device"]).state_hash(), expected);
    assert_ne!(train("races", "STANDIN_DROP_WAITS=1").state_hash(), expected);
}
