//! Training through the driver and NCCL, on the machines of docs/train/train-on-a-cluster.md.

use std::fs;

use super::{BF16, Host, TRAIN, is_full_run, root};

/// Gives a single GPU the batch shards that several ranks have by default.
const USUAL_SHARDS: &str = "--set parallel.shards=0";

/// Runs the documented command for `machine` with the arguments `profile`, which must end with the
/// state hash of one GPU. Except in a full run, the settings `shorter` are appended.
fn run_documented(machine: &str, host: &Host, profile: &str, shorter: &[&str]) {
    let guide = fs::read_to_string(root().join("docs/train/train-on-a-cluster.md")).unwrap();
    let command =
        guide.lines().find_map(|line| line.strip_suffix(&format!("# {machine}"))).unwrap();
    let sets = shorter.iter().filter(|_| !is_full_run()).map(|set| format!(" --set {set}"));
    let sets = format!(" {profile}{}", sets.collect::<String>());
    if command.starts_with("mpirun") && host.run("command -v mpirun").code != Some(0) {
        return println!("SKIPPED mpi: {machine}: there is no mpirun");
    }
    let phrase = if host.gpus > 1 { "from device to device" } else { "cuda:0 stand-in" };
    let ran = host.run(&format!("{command}{sets}")).expect(0, &[phrase]);
    let ran = ran.without("NCCL connects a peer");
    let has_wgmma = host.kernels("launched").iter().any(|kernel| kernel.contains("wgmma"));
    assert_eq!(has_wgmma, host.model == "h100", "{machine}");
    let shards = if host.gpus > 1 { USUAL_SHARDS } else { "" };
    assert_eq!(ran.state_hash(), host.single_gpu_hash(&format!("{sets} {shards}")), "{machine}");
}

#[test]
fn eight_h100s_match_one_gpu() {
    let Some(host) = Host::new("h100", 8) else { return };
    run_documented("8 H100s", &host, BF16, &["train.steps=1", "optim.kind=adamw"]);
}

#[test]
fn four_a100s_match_one_gpu() {
    let Some(host) = Host::new("a100", 4) else { return };
    let shorter = ["train.steps=2", "train.batch_sequences=4", "optim.kind=adamw"];
    run_documented("4 A100s", &host, "", &shorter);
}

#[test]
fn a_single_gpu_repeats_its_hash() {
    let all = ["4090", "5090", "b200", "h100"];
    for &model in &all[..if is_full_run() { all.len() } else { 1 }] {
        let Some(host) = Host::new(model, 1) else { return };
        run_documented("one RTX 4090", &host, BF16, &["train.steps=2", "train.batch_sequences=1"]);
    }
}

/// The PTX is Ampere's, in which the kernels for warp groups are empty.
#[test]
fn hopper_trains_from_ptx_without_a_self_test() {
    let Some(host) = Host::new("h100", 1) else { return };
    let sets = "--set train.steps=1 --set train.batch_sequences=1 --set optim.kind=adamw";
    let expected = host.cpu_hash(sets);
    for (variable, has_warp_groups) in [("CUDA_FORCE_PTX_JIT=1", false), ("", true)] {
        let ran = host.run(&format!("rm -rf gpu; {variable} {TRAIN} --out gpu {sets}"));
        assert_eq!(ran.state_hash(), expected, "{variable}");
        let launched = host.kernels("launched");
        assert_eq!(launched.iter().any(|name| name.ends_with("_wgmma")), has_warp_groups);
    }
}

/// Each rank is a process that sees only its own GPU, as under `srun --gpus-per-task=1`.
#[test]
fn ranks_with_one_visible_gpu_train_and_a_missing_stream_wait_is_detected() {
    let Some(host) = Host::new("a100", 2) else { return };
    let sets = "--set train.steps=1 --set train.batch_sequences=2 --set optim.kind=adamw \
                --set numerics.profile=grid";
    let train = |name: &str, variable: &str| {
        let job = format!("NEUROSHARD_RENDEZVOUS=file://$PWD/meet-{name} NEUROSHARD_RANKS=2");
        let rank =
            |r| format!("NEUROSHARD_RANK={r} CUDA_VISIBLE_DEVICES={r} {TRAIN} --out {name} {sets}");
        host.run(&format!("export {job} {variable}; {} & {} && wait $!", rank(1), rank(0)))
    };
    let expected = host.cpu_hash(sets);
    assert_eq!(train("waits", "").expect(0, &["from device to device"]).state_hash(), expected);
    // The race corrupts the replicas, which the self-checks notice.
    train("races", "STANDIN_DROP_WAITS=1; unset STANDIN_SEED").expect(1, &["hardware fault"]);
}

/// Every rank has several communicators, and loads its kernels while others transfer.
#[test]
fn pipeline_stages_and_muon_over_nccl_match_one_gpu() {
    let Some(host) = Host::new("a100", 4) else { return };
    let sets = format!("{BF16} --set train.steps=1 --set model.layers=2 --set optim.kind=muon");
    let ran = host.run(&format!("{TRAIN} --out gpus --ranks 4 --set parallel.stages=2 {sets}"));
    assert!(host.kernels("stream").contains("high priority"));
    let hash =
        ran.without("NCCL connects a peer").expect(0, &["from device to device"]).state_hash();
    assert_eq!(hash, host.single_gpu_hash(&format!("{sets} {USUAL_SHARDS}")));
}

#[test]
fn bench_times_the_collectives_between_gpus_and_those_of_their_hosts() {
    let Some(host) = Host::new("a100", 2) else { return };
    let bench = "STANDIN_DRY=1 neuroshard bench --config run.toml --quick --ranks 2 \
                 --set optim.kind=muon";
    let rows =
        ["reduce_scatter device", "all_gather device", "all_to_all device", "all_gather host"];
    host.run(bench).expect(0, &rows);
    let staged = host.run(&format!("{bench} --set parallel.device_link=host"));
    staged.expect(0, &["reduce_scatter host"]).without("reduce_scatter device");
}

/// The ranks are threads, so one process counts all downloads. Those of the checkpoint are the same
/// for any number of ranks.
#[test]
fn any_number_of_gpus_match_one_and_use_the_host_only_if_nccl_fails() {
    // For losses and norms. The gradients of one rank have 82 kB.
    const SLACK_BYTES: u64 = 20_000;
    let Some(host) = Host::new("a100", 12) else { return };
    let sets = "--set train.steps=1 --set train.batch_sequences=12 --set parallel.shards=12 \
                --set train.seq_len=2 --set optim.kind=adamw --set numerics.profile=bf16";
    let downloaded_bytes =
        || host.kernels("downloaded").iter().map(|it| it.parse::<u64>().unwrap()).max().unwrap();
    let expected = host.single_gpu_hash(sets);
    let most_bytes = downloaded_bytes() + SLACK_BYTES;
    for (ranks, zero) in [(3, 0), (6, 3), (12, 1)] {
        let layout = format!("--ranks {ranks} --set parallel.zero={zero}");
        let ran = host.run(&format!("{TRAIN} --out on-{ranks} {layout} {sets}"));
        let ran = ran.expect(0, &["from device to device"]).without("NCCL connects a peer");
        assert_eq!(ran.state_hash(), expected, "{layout}");
        assert!(downloaded_bytes() < most_bytes, "{layout}: {}", downloaded_bytes());
    }

    let failing = format!("STANDIN_NCCL_FAILS=1 {TRAIN} --out failing --ranks 3 {sets}");
    let cause = "ncclSend: refused by the stand-in";
    host.run(&format!("{failing} --set parallel.device_link=nccl")).expect(1, &[cause]);
    let ran = host.run(&failing).expect(0, &[cause, "% longer", "--gpus-per-node"]);
    assert_eq!(ran.without("from device to device").state_hash(), expected);
    assert!(downloaded_bytes() > most_bytes, "{}", downloaded_bytes());
}

/// Each process sees only its own instance.
#[test]
fn mig_instances_of_one_card_are_separate_gpus() {
    let Some(host) = Host::new("a100", 2) else { return };
    let job = "NEUROSHARD_RENDEZVOUS=file://$PWD/meet NEUROSHARD_RANKS=2";
    let rank = |r| {
        format!(
            "NEUROSHARD_RANK={r} CUDA_VISIBLE_DEVICES={r} {TRAIN} --out run --set device.kind=cuda"
        )
    };
    // Each has room for one rank, but not for two.
    let mig = format!("STANDIN_DRY=1 STANDIN_MIG=1 STANDIN_MEMORY={}", 400 << 20);
    let ran = host.run(&format!("export {job} {mig}; {} & {} && wait $!", rank(1), rank(0)));
    // NCCL identifies a GPU by its PCI address.
    ran.expect(0, &["through host memory", "share GPU 0000:18:00.0"]);
}
