//! Runs on a device whose memory is not the host's: the same files and hashes as on the CPU.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_collective as collective;
use neuroshard_collective::Communicator;
use neuroshard_data::Loader;
use neuroshard_formats::checkpoint;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Kernels;
use neuroshard_model::{KvCache, NewTokens, PackedModel};
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Error, Plan, RunOutcome, RunSetup, SilentObserver, StartMode, StopSignal};

use crate::fake_device::{FakeDevice, FakeDeviceGroup};
use crate::run_metrics::metrics;

/// A model that trains in milliseconds; its tables have several blocks and subtrees of a
/// hash, so that slices cut them.
const MICRO: &str = r#"
[model]
width = 48
layers = 2
heads = 3
kv_heads = 1
ffn = 72
vocab = 1500
[train]
steps = 4
seq_len = 10
batch_sequences = 8
micro_batch_sequences = 1
eval_every = 2
eval_sequences = 3
checkpoint_every = 2
[parallel]
shards = 4
[optim]
lr = 3e-3
warmup_steps = 2
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Device {
    Host,
    Fake,
    /// Fake devices with a direct link.
    Linked,
}

fn kernels(device: Device) -> Arc<dyn Kernels> {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    match device {
        Device::Host => Arc::new(cpu),
        Device::Fake | Device::Linked => Arc::new(FakeDevice::new(cpu)),
    }
}

/// One rank's part of a run in `dir`, with `sets` over the micro configuration.
fn run_rank(
    world: Arc<dyn Communicator>,
    device: Device,
    (dir, sets): (&Path, &[&str]),
    start: StartMode,
) -> Result<RunOutcome, Error> {
    let mut all = vec![format!("run.dir={}", dir.display())];
    all.extend(sets.iter().map(|s| (*s).to_string()));
    let config = RunConfig::from_text("micro", MICRO, &all).unwrap_or_else(|e| panic!("{e}"));
    let dataset = crate::datasets::open(&config);
    let mut plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    // So that each resumed run tests both ways to save.
    if start == StartMode::Resume {
        plan.save_mode = neuroshard_train::parallel::SaveMode::Synchronous;
    }
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    let mesh = Mesh::new(world, plan.parallel.stages, plan.parallel.shards).unwrap();
    let kernels = kernels(device);
    let busy = Arc::default();
    let link =
        |comm: &dyn Communicator| FakeDeviceGroup::new(comm, kernels.clone(), Arc::clone(&busy));
    let linked = (device == Device::Linked && mesh.dp_group().size() > 1)
        .then(|| link(mesh.dp_group().as_ref()));
    let mesh = mesh.with_devices(linked.clone().map(|linked| linked as Arc<_>));
    let connect = |pair: &dyn Communicator| {
        let is_linked = device == Device::Linked;
        Ok(is_linked.then(|| link(pair) as Arc<_>))
    };
    let mesh = mesh.with_stage_links(connect).unwrap();
    let layers =
        crate::stages::even_stages(plan.dims.layers, mesh.stages()).swap_remove(mesh.stage());
    let setup = RunSetup {
        weight_cache_bytes: u64::MAX,
        policy: Default::default(),
        readers: Default::default(),
        has_random_start: true,
        validation: &[],
        plan: &plan,
        kernels,
        mesh,
        layers,
        loader: &loader,
        dir: RunDir::new(dir),
        config: config.to_toml().unwrap(),
        metrics: config.metrics.clone(),
        attachments: Vec::new(),
        start,
        peak_flops: None,
        stop: StopSignal::new(),
        deadline: None,
    };
    let outcome = train::run(setup, &mut SilentObserver)?;
    if let Some(linked) = linked {
        assert!(linked.calls.load(Ordering::Relaxed) > 0, "the device link was not used");
    }
    Ok(outcome)
}

fn run(
    ranks: usize,
    device: Device,
    dir: &Path,
    sets: &[&str],
    start: StartMode,
) -> Vec<RunOutcome> {
    std::thread::scope(|scope| {
        let spawn = |world| scope.spawn(move || run_rank(world, device, (dir, sets), start));
        let ranks: Vec<_> = collective::thread_ranks(ranks).into_iter().map(spawn).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap().unwrap()).collect()
    })
}

/// The hash that all ranks report.
fn hash(outcomes: &[RunOutcome]) -> Hash {
    assert!(outcomes.iter().all(|o| o.state_hash == outcomes[0].state_hash));
    outcomes[0].state_hash
}

/// Trains on both, saves and resumes on the device, on several meshes; all produce the same files.
fn check(profile: &str) {
    let temp = tempfile::tempdir().unwrap();
    let host = temp.path().join("host");
    let want = hash(&run(1, Device::Host, &host, &[profile], StartMode::New));
    for (ranks, sets) in [
        (1, &["model.recompute=true"][..]),
        (2, &["parallel.zero=0", "parallel.compare_every=1"]),
        (2, &["parallel.zero=1"]),
        (4, &["parallel.zero=2"]),
        (2, &["parallel.zero=3"]),
        (2, &["parallel.stages=2"]),
        (4, &["parallel.stages=2", "parallel.zero=3"]),
    ] {
        let dir = temp.path().join(format!("{ranks} {}", sets.join(" ")));
        let sets = [&[profile], sets].concat();
        let first = [&sets[..], &["train.stop_after=2"]].concat();
        run(ranks, Device::Fake, &dir, &first, StartMode::New);
        assert_eq!(
            hash(&run(ranks, Device::Fake, &dir, &sets, StartMode::Resume)),
            want,
            "{sets:?}"
        );
        assert_eq!(metrics(&dir), metrics(&host), "{sets:?}");
        let saved = |dir: &Path| {
            checkpoint::SavedCheckpoint::open(&dir.join("checkpoints/00000004")).unwrap()
        };
        assert_eq!(saved(&dir).manifest().state_hash, saved(&host).manifest().state_hash);
    }
}

#[test]
fn f32_device_run_matches_the_host() {
    check("numerics.profile=f32");
}

#[test]
fn grid_device_run_matches_the_host() {
    check("numerics.profile=grid");
}

#[test]
fn cuts_are_packed_from_a_device() {
    let temp = tempfile::tempdir().unwrap();
    let host = temp.path().join("host");
    let fake = temp.path().join("fake");
    let sets = ["model.cut_every=1", "parallel.stages=2"];
    let want = hash(&run(1, Device::Host, &host, &sets[..1], StartMode::New));
    assert_eq!(hash(&run(2, Device::Fake, &fake, &sets, StartMode::New)), want);
}

#[test]
fn tied_embeddings_across_stages_train_on_a_device() {
    let temp = tempfile::tempdir().unwrap();
    let host = temp.path().join("host");
    let dir = temp.path().join("device");
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let host = host.join(profile);
        let dir = dir.join(profile);
        let want =
            hash(&run(1, Device::Host, &host, &["model.tied=true", profile], StartMode::New));
        let sets = ["model.tied=true", "parallel.stages=2", "parallel.zero=1", profile];
        assert_eq!(hash(&run(4, Device::Fake, &dir, &sets, StartMode::New)), want);
    }
}

#[test]
fn device_collectives_match_the_host() {
    let temp = tempfile::tempdir().unwrap();
    for profile in ["numerics.profile=grid", "numerics.profile=f32"] {
        let host = temp.path().join(profile);
        let want = hash(&run(1, Device::Host, &host, &[profile], StartMode::New));
        for (ranks, sets) in [
            (2, &["parallel.zero=0", "parallel.compare_every=1"][..]),
            (4, &["parallel.zero=1", "model.tied=false"]),
            (2, &["parallel.zero=2"]),
            (4, &["parallel.zero=3"]),
            (4, &["parallel.stages=2", "parallel.zero=1"]),
        ] {
            let dir = temp.path().join(format!("{profile} {ranks} {}", sets.join(" ")));
            let sets = [&[profile], sets].concat();
            let got = hash(&run(ranks, Device::Linked, &dir, &sets, StartMode::New));
            assert_eq!(got, want, "{sets:?}");
            assert_eq!(metrics(&dir), metrics(&host), "{sets:?}");
        }
    }
}

/// A stage in the middle has five groups. There are more micro-batches than stages, and fewer.
#[test]
fn the_groups_of_pipeline_stages_launch_in_one_order() {
    let train = |ranks, device, layout: &str| {
        let temp = tempfile::tempdir().unwrap();
        let sets = format!("model.layers=4 model.vocab=300 train.steps=2 train.seq_len=2 {layout}");
        let sets: Vec<_> = sets.split_whitespace().collect();
        hash(&run(ranks, device, temp.path(), &sets, StartMode::New))
    };
    let want = train(1, Device::Host, "");
    for (stages, replicas, zero) in
        [(4, 1, 1), (3, 2, 0), (4, 2, 1), (3, 4, 1), (3, 2, 2), (4, 2, 3)]
    {
        let layout = format!("parallel.stages={stages} parallel.zero={zero}");
        assert_eq!(train(stages * replicas, Device::Linked, &layout), want, "{replicas} {layout}");
    }
}

/// Matrices that start at blocks of 4,096 elements send their directions in bf16, others in f32.
#[test]
fn muon_with_partitioned_masters_matches_a_single_rank() {
    let common = "optim.kind=muon train.steps=2 model.layers=3 train.seq_len=2 \
                  model.cut_every=2 parallel.compare_every=1";
    for model in [
        "model.width=64 model.heads=2 model.head_dim=64 model.ffn=192",
        "model.ffn=200 model.tied=true",
    ] {
        let train = |ranks, device, layout: &str| {
            let temp = tempfile::tempdir().unwrap();
            let sets = format!("{common} {model} {layout}");
            let sets: Vec<_> = sets.split_whitespace().collect();
            hash(&run(ranks, device, temp.path(), &sets, StartMode::New))
        };
        let want = train(1, Device::Host, "");
        for (ranks, device, layout) in [
            (2, Device::Host, "parallel.zero=0"),
            (4, Device::Host, "parallel.zero=1"),
            (4, Device::Fake, "parallel.zero=2"),
            (4, Device::Linked, "parallel.zero=3"),
            (6, Device::Linked, "parallel.stages=3"),
            (3, Device::Linked, "parallel.stages=3 parallel.zero=2"),
        ] {
            assert_eq!(train(ranks, device, layout), want, "{model}, {ranks} ranks, {layout}");
        }
    }
}

#[test]
fn device_logits_match_the_host() {
    let temp = tempfile::tempdir().unwrap();
    let logits = |device: Device, dir: &str, profile: &str| {
        let dir = temp.path().join(dir).join(profile);
        let outcome = run(1, device, &dir, &[profile], StartMode::New).remove(0);
        let kernels = outcome.trainer.kernels();
        let model = outcome.trainer.model().unwrap().unwrap();
        let tokens = [7, 199, 0, 3, 50];
        let whole = model.logits(kernels, &tokens).unwrap();
        let model = PackedModel::new(kernels, model).unwrap();
        let mut sequences = [8, 5].map(|room| KvCache::new(kernels, &model, room).unwrap());
        let [first, second] = &mut sequences;
        let last = model
            .append(
                kernels,
                &mut [
                    NewTokens { sequence: first, tokens: &tokens[1..] },
                    NewTokens { sequence: second, tokens: &tokens },
                ],
            )
            .unwrap();
        [whole, last].concat().iter().map(|x| x.to_bits()).collect::<Vec<_>>()
    };
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let want = logits(Device::Host, "host", profile);
        assert_eq!(logits(Device::Fake, "fake", profile), want, "{profile}");
    }
}

/// NaN is located on the device too.
#[test]
fn non_finite_value_is_located_on_a_device() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["optim.lr=1e30", "optim.warmup_steps=0"];
    let place = |device: Device, dir: &str| {
        let dir = temp.path().join(dir);
        let world = collective::single_rank();
        run_rank(world, device, (&dir, &sets), StartMode::New).unwrap_err().to_string()
    };
    let want = place(Device::Host, "host");
    assert!(want.contains("layer") || want.contains("blocks"), "{want}");
    assert_eq!(place(Device::Fake, "fake"), want);
}
