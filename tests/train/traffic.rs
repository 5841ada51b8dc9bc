//! Compares the bytes that a training step sends with the prediction of `neuroshard plan`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use neuroshard::config::RunConfig;
use neuroshard_collective as collective;
use neuroshard_collective::{Link, Request};
use neuroshard_data::Loader;
use neuroshard_kernels::backend;
use neuroshard_train::parallel::{Forecast, MachineSpeeds, Mesh, Placement, PlacementInput, place};
use neuroshard_train::{Plan, StopReasons, Trainer};

/// A link that counts its bytes.
#[derive(Debug)]
struct Counting {
    link: Arc<dyn Link>,
    bytes: Arc<AtomicU64>,
}

impl Link for Counting {
    fn rank(&self) -> usize {
        self.link.rank()
    }
    fn size(&self) -> usize {
        self.link.size()
    }
    fn describe(&self) -> String {
        "counted".into()
    }
    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        self.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.link.send(to, tag, bytes)
    }
    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        self.link.receive(from, tag, len)
    }
    fn abort(&self, code: i32) -> ! {
        self.link.abort(code)
    }
}

const SMALL: &str = r#"
[model]
width = 128
layers = 4
heads = 4
kv_heads = 2
ffn = 512
vocab = 2048
[device]
threads = 1
[train]
steps = 8
seq_len = 32
batch_sequences = 8
micro_batch_sequences = 1
[parallel]
shards = 4
"#;

const MACHINE: MachineSpeeds = MachineSpeeds {
    flops_per_s: 1e12,
    memory_bytes_per_s: 1e12,
    network_bytes_per_s: 1e9,
    host_bytes_per_s: 1e9,
    latency_s: 0.0,
    host_ranks: 1,
    staging_bytes_per_s: None,
};

/// The plan of a job with `ranks` ranks, its data, and its placement.
fn planned(sets: &[&str], ranks: usize) -> (RunConfig, Plan, Loader, PlacementInput, Placement) {
    let sets: Vec<String> = sets.iter().map(|s| (*s).to_owned()).collect();
    let config = RunConfig::from_text("small", SMALL, &sets).unwrap();
    let dataset = crate::datasets::open(&config);
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    let memory = vec![u64::MAX; ranks];
    let input = PlacementInput::new(plan.job_shape(), plan.parallel.stages, memory).unwrap();
    let placement = place(&input).unwrap();
    (config, plan, loader, input, placement)
}

/// The bytes that each rank sends in its second step.
fn counted(sets: &[&str], ranks: usize) -> Vec<u64> {
    let (config, plan, loader, _, placement) = planned(sets, ranks);
    // Each rank has its own host, so all data goes over the link.
    let hosts: Vec<u64> = (0..ranks as u64).collect();
    let run = |link: Arc<dyn Link>| {
        let bytes = Arc::new(AtomicU64::new(0));
        let counting = Arc::new(Counting { link, bytes: bytes.clone() });
        let world = collective::new_group(counting, hosts.clone()).unwrap();
        let kernels = backend::select(&config.device).unwrap();
        let mesh = Mesh::new(world, plan.parallel.stages, plan.parallel.shards).unwrap();
        let layers = placement.stages[mesh.stage()].clone();
        let mut trainer = Trainer::new(kernels, &plan, &mesh, layers).unwrap();
        let mut step = || {
            let mine = trainer.sequences();
            let batch = loader.sequences(trainer.steps_done(), mine.start, mine.len()).unwrap();
            trainer.step(&batch, StopReasons::NONE).unwrap();
            bytes.load(Ordering::Relaxed)
        };
        let first = step();
        step() - first
    };
    thread::scope(|scope| {
        let links = collective::thread_links(ranks).into_iter();
        let ranks: Vec<_> = links.map(|link| scope.spawn(|| run(link))).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    })
}

#[test]
fn step_traffic_matches_the_plan() {
    for (ranks, sets) in [
        (2, &["parallel.zero=0"][..]),
        (4, &["parallel.zero=0"]),
        (4, &["parallel.zero=1"]),
        (2, &["parallel.zero=2"]),
        (2, &["parallel.zero=1", "numerics.profile=f32"]),
        (2, &["parallel.zero=0", "optim.kind=muon"]),
        (4, &["parallel.zero=3"]),
        (4, &["parallel.zero=3", "model.recompute=true"]),
        (2, &["parallel.stages=2"]),
        (4, &["parallel.stages=2"]),
        (8, &["parallel.stages=2", "parallel.zero=3"]),
        (4, &["parallel.stages=4", "train.seq_len=64"]),
    ] {
        let (.., input, placement) = planned(sets, ranks);
        let forecast = Forecast::new(&input, &placement, &MACHINE);
        let counted = counted(sets, ranks);
        let stages = counted.chunks(placement.dp_size).zip(&forecast.traffic);
        for (stage, (counted, said)) in stages.enumerate() {
            // Small tensors are whole blocks, so single ranks differ, but their sum is right.
            let counted = counted.iter().sum::<u64>() as f64;
            let said = said.reduce_scatter + said.all_gather + said.all_to_all + said.pipeline;
            let said = (said * placement.dp_size as u64) as f64;
            // Headers and the small all-gather of losses and norms are added to this.
            let ratio = counted / said;
            // Muon's forecast assumes that a rank has an average piece of its own matrices.
            let least = if sets.contains(&"optim.kind=muon") { 0.98 } else { 0.999 };
            assert!((least..1.03).contains(&ratio), "{sets:?}, stage {stage}: {counted} of {said}");
        }
    }
}

#[test]
fn stages_that_meet_at_a_cut_send_nine_bits_per_element() {
    let sent = |cuts| counted(&["parallel.stages=4", "model.ffn=32", "model.vocab=256", cuts], 4);
    let raw = sent("model.cut_every=0");
    let cut = sent("model.cut_every=2");
    let saved = Vec::from_iter(raw.iter().zip(cut).map(|(raw, cut)| raw - cut));
    let each = 8 * 32 * 128 * (32 - 9) / 8;
    assert_eq!(saved, [0, each, each, 0]);
}

#[test]
fn single_rank_sends_nothing() {
    assert_eq!(counted(&["parallel.zero=3"], 1), [0]);
}
