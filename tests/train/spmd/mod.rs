//! A run is bitwise identical on any mesh of ranks.
//!
//! Ranks are threads of this process, each with its own kernels.

mod documents;
mod faults;
mod lora;
mod masks;
mod recovery;
mod segments;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_collective as collective;
use neuroshard_data::{Batch, Loader};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::norm;
use neuroshard_model as model;
use neuroshard_model::{ActivationMode, Activations, NeuroLlm, Params};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Error, Plan, StepOutcome, StopReasons, Trainer};

use crate::gradients::{Backward, Gradients};
use crate::stages::even_stages;

/// A model with odd dimensions that trains in milliseconds. Its tables span several blocks of 4,096
/// elements, so slices split them.
const MICRO: &str = r#"
[model]
width = 48
layers = 3
heads = 3
kv_heads = 1
ffn = 160
vocab = 400
[device]
level = "auto"
threads = 1
[train]
steps = 8
seq_len = 10
batch_sequences = 16
micro_batch_sequences = 1
[optim]
lr = 3e-3
warmup_steps = 2
"#;

/// A mesh, and settings over the micro configuration.
#[derive(Clone, Debug)]
struct Case {
    dp_size: usize,
    stages: Vec<Range<usize>>,
    sets: Vec<String>,
    slack: f64,
}

fn case(dp_size: usize, stages: usize, sets: &[&str]) -> Case {
    let sets = sets.iter().map(|s| (*s).to_owned()).collect();
    Case { dp_size, stages: even_stages(3, stages), sets, slack: 0.0 }
}

/// A rank's final report.
struct Reported {
    outcomes: Vec<StepOutcome>,
    heldout: Vec<f32>,
    state: Hash,
}

fn plan_of(case: &Case) -> (RunConfig, Plan, Loader) {
    let stages = format!("parallel.stages={}", case.stages.len());
    let sets: Vec<String> = case.sets.iter().cloned().chain([stages]).collect();
    let config = RunConfig::from_text("micro", MICRO, &sets).unwrap_or_else(|e| panic!("{e}"));
    let dataset = crate::datasets::open_frozen(&config);
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let plan = Plan { pipeline_slack: case.slack, ..plan };
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    (config, plan, loader)
}

/// Runs `body` on every rank of the mesh, with its trainer; results in the order of world ranks.
fn on_mesh<R: Send>(
    case: &Case,
    from: Option<&Path>,
    body: impl Fn(&mut Trainer, &Mesh, &Loader) -> R + Sync,
) -> Vec<R> {
    let device = plan_of(case).0.device;
    on_devices(case, from, &|_| backend::select(&device).unwrap(), body)
}

/// Opens the device of a rank.
type Devices<'a> = &'a (dyn Fn(usize) -> Arc<dyn neuroshard_kernels::ops::Kernels> + Sync);

fn on_devices<R: Send>(
    case: &Case,
    from: Option<&Path>,
    devices: Devices<'_>,
    body: impl Fn(&mut Trainer, &Mesh, &Loader) -> R + Sync,
) -> Vec<R> {
    let (_, plan, loader) = plan_of(case);
    let world = collective::thread_ranks(case.dp_size * case.stages.len());
    thread::scope(|scope| {
        let start = |comm| {
            scope.spawn(|| {
                let mesh = Mesh::new(comm, case.stages.len(), plan.parallel.shards).unwrap();
                let kernels = devices(mesh.world().rank());
                let layers = case.stages[mesh.stage()].clone();
                let trainer = match from {
                    Some(path) => Trainer::from_checkpoint(kernels, &plan, &mesh, layers, path),
                    None => Trainer::new(kernels, &plan, &mesh, layers),
                };
                let mut trainer = trainer.unwrap();
                body(&mut trainer, &mesh, &loader)
            })
        };
        let ranks: Vec<_> = world.into_iter().map(start).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    })
}

fn batch_of(trainer: &Trainer, loader: &Loader) -> Batch {
    let mine = trainer.sequences();
    loader.sequences(trainer.steps_done(), mine.start, mine.len()).unwrap()
}

const STEPS: usize = 2;

/// Trains on the mesh, checks that the ranks agree, and returns their reports.
fn train(case: &Case) -> Vec<Reported> {
    let reported = on_mesh(case, None, |trainer, mesh, loader| {
        let stop = StopReasons(1 << mesh.world().rank());
        let step = |_| trainer.next_step(loader, stop).unwrap();
        let outcomes: Vec<_> = (0..STEPS).map(step).collect();
        let heldout = trainer.losses(&loader.heldout(2).unwrap()).unwrap();
        trainer.verify_state().unwrap();
        Reported { outcomes, heldout, state: trainer.state_hash().unwrap() }
    });
    let everybody = (1u64 << reported.len()) - 1;
    for rank in &reported {
        assert_eq!(rank.state, reported[0].state, "{case:?}");
        for (mine, theirs) in rank.outcomes.iter().zip(&reported[0].outcomes) {
            assert_eq!(mine.stop, StopReasons(everybody), "{case:?}");
            let bits = |o: &StepOutcome| (o.step, o.loss.to_bits(), o.grad_norm.to_bits());
            assert_eq!(bits(mine), bits(theirs), "{case:?}");
        }
    }
    reported
}

/// Asserts that `case` yields the state, losses and held-out losses of a single rank.
fn assert_same(want: &Reported, case: &Case) {
    let got = train(case).remove(0);
    let bits = |x: &[f32]| x.iter().map(|x| x.to_bits()).collect::<Vec<_>>();
    for (got, want) in got.outcomes.iter().zip(&want.outcomes) {
        assert_eq!(got.loss.to_bits(), want.loss.to_bits(), "loss, {case:?}");
        assert_eq!(got.grad_norm.to_bits(), want.grad_norm.to_bits(), "norm, {case:?}");
    }
    assert_eq!(bits(&got.heldout), bits(&want.heldout), "{case:?}");
    assert_eq!(got.state, want.state, "{case:?}");
}

fn one_rank(sets: &[&str]) -> Reported {
    train(&case(1, 1, sets)).remove(0)
}

/// Every profile with every kind of head, as two settings.
fn models() -> impl Iterator<Item = [&'static str; 2]> {
    let profiles = ["numerics.profile=f32", "numerics.profile=grid"];
    let heads = ["model.tied=false", "model.tied=true"];
    profiles.into_iter().flat_map(move |profile| heads.map(|head| [profile, head]))
}

#[test]
fn results_are_independent_of_data_parallelism() {
    for (nth, [profile, head]) in models().enumerate() {
        let want = one_rank(&[profile, head]);
        for (zero, ranks) in [(0, 2), (1, 2), (0, 4), (1, 4), (1, 8)] {
            // Eight threads are slow on few cores, so only some models use them.
            if ranks < 8 || nth % 3 == 0 {
                let zero = format!("parallel.zero={zero}");
                assert_same(&want, &case(ranks, 1, &[profile, head, &zero]));
            }
        }
    }
}

#[test]
fn results_are_independent_of_zero_stage() {
    for (nth, [profile, head]) in models().enumerate() {
        let want = one_rank(&[profile, head]);
        for (zero, ranks) in [(2, 1), (3, 1), (2, 2), (3, 2), (3, 4), (2, 8), (3, 8)] {
            if ranks < 8 || nth % 3 == 0 {
                let zero = format!("parallel.zero={zero}");
                assert_same(&want, &case(ranks, 1, &[profile, head, &zero]));
            }
        }
    }
}

#[test]
fn accumulation_is_that_of_a_member_on_any_mesh() {
    // With three sub-batches, the order of their sum matters. Every step is spot-checked.
    let common = ["model.tied=true", "parallel.shards=4", "parallel.compare_every=1"];
    let with = |more: &[&'static str]| [&common, more].concat();
    let sets = with(&["train.batch_sequences=12", "train.accumulation_steps=3"]);
    let want = one_rank(&sets);
    for (ranks, stages, zero) in [(1, 1, 2), (2, 1, 0), (4, 1, 2), (2, 1, 3), (1, 3, 1), (2, 2, 3)]
    {
        let zero = format!("parallel.zero={zero}");
        assert_same(&want, &case(ranks, stages, &[&sets[..], &[&zero]].concat()));
    }
    let member = case(1, 1, &with(&["train.batch_sequences=4"]));
    let heldout = on_mesh(&member, None, |trainer, _, loader| {
        for (step, want) in (0..).zip(&want.outcomes) {
            let read = |index| loader.batch(3 * step + index);
            let got = trainer.accumulated_step(3, &read, StopReasons::NONE).unwrap();
            assert_eq!((got.loss, got.grad_norm), (want.loss, want.grad_norm));
        }
        // The state hash would differ in the position of the data, which the plan counts.
        trainer.losses(&loader.heldout(2).unwrap()).unwrap()
    });
    assert_eq!(heldout[0], want.heldout);
    let at_once = one_rank(&with(&["train.batch_sequences=12"]));
    assert_ne!(at_once.state, want.state);
    assert!((at_once.outcomes[0].grad_norm / want.outcomes[0].grad_norm - 1.0).abs() < 1e-3);
}

#[test]
fn qwen_results_are_independent_of_rank_count() {
    for (architecture, profile, optimizer) in [
        ("model.qkv_bias=true", "numerics.profile=grid", "optim.kind=adamw"),
        ("model.qkv_bias=true", "numerics.profile=f32", "optim.kind=muon"),
        ("model.qk_norm=true", "numerics.profile=grid", "optim.kind=adamw"),
        ("model.qk_norm=true", "numerics.profile=grid", "optim.kind=muon"),
    ] {
        let sets = [architecture, profile, optimizer, "model.width=24", "model.ffn=16"];
        let want = one_rank(&sets);
        for (zero, stages) in [("parallel.zero=1", 1), ("parallel.zero=3", 2)] {
            assert_same(&want, &case(2, stages, &[&sets[..], &[zero]].concat()));
        }
    }
}

#[test]
fn results_are_independent_of_micro_batches_in_flight() {
    let sets = ["model.cut_every=1", "train.batch_sequences=8", "train.micro_batch_sequences=1"];
    let want = one_rank(&sets);
    // Some stages run further ahead, all do, and all run every forward pass first.
    for slack in [0.4, 2.0, 100.0] {
        assert_same(&want, &Case { slack, ..case(1, 3, &sets) });
    }
}

#[test]
fn results_are_independent_of_stage_alignment_with_cuts() {
    let profiles = ["numerics.profile=f32", "numerics.profile=grid", "numerics.profile=grid"];
    let cuts = ["model.cut_every=1", "model.cut_every=1", "model.cut_every=2"];
    for (profile, cuts) in profiles.into_iter().zip(cuts) {
        let sets = [profile, "model.ffn=16", "train.batch_sequences=4", cuts];
        let want = one_rank(&sets);
        let uncut = one_rank(&sets[..3]);
        assert_ne!(want.outcomes[0].loss, uncut.outcomes[0].loss, "{sets:?}");
        assert!((want.outcomes[0].grad_norm / uncut.outcomes[0].grad_norm - 1.0).abs() < 0.01);
        for (ranks, stages, set) in [
            (1, vec![0..1, 1..3], "parallel.zero=0"),
            (1, vec![0..2, 2..3], "model.recompute=true"),
            (1, even_stages(3, 3), "parallel.zero=1"),
            (1, even_stages(3, 1), "parallel.zero=2"),
            (2, even_stages(3, 3), "parallel.zero=3"),
        ] {
            let sets = [&sets[..], &[set]].concat();
            assert_same(&want, &Case { stages, ..case(ranks, 1, &sets) });
        }
    }
}

#[test]
fn evaluation_ignores_cuts() {
    let losses = |cuts| {
        on_mesh(&case(1, 2, &[cuts]), None, |trainer, _, loader| {
            trainer.losses(&loader.heldout(0).unwrap()).unwrap()
        })
    };
    assert_eq!(losses("model.cut_every=1"), losses("model.cut_every=0"));
}

#[test]
fn results_are_independent_of_pipeline_stages() {
    for (nth, [profile, head]) in models().enumerate() {
        let want = one_rank(&[profile, head]);
        for (ranks, stages) in [(1, 2), (1, 3), (2, 2)] {
            let zero = format!("parallel.zero={}", (nth + ranks) % 2);
            assert_same(&want, &case(ranks, stages, &[profile, head, &zero]));
        }
        let ranks = [2, 1, 4, 2, 2, 4][nth];
        let zero = format!("parallel.zero={}", 2 + nth % 2);
        assert_same(&want, &case(ranks, 2, &[profile, head, &zero]));
        let sets = [profile, head].map(str::to_owned).to_vec();
        let stages = [vec![0..2, 2..3], vec![0..1, 1..3]][nth % 2].clone();
        assert_same(&want, &Case { dp_size: 2, stages, sets, slack: 0.0 });
    }
}

#[test]
fn multi_rank_results_are_independent_of_micro_batch_threads_level_and_recompute() {
    let want = one_rank(&[]);
    for (ranks, stages) in [(1, 1), (2, 1), (2, 2)] {
        for (zero, sets) in [
            ("parallel.zero=0", &["train.micro_batch_sequences=2"][..]),
            ("parallel.zero=1", &["model.recompute=true"]),
            ("parallel.zero=2", &["device.level=portable", "device.threads=2"]),
            ("parallel.zero=3", &["train.micro_batch_sequences=2", "model.recompute=true"]),
        ] {
            assert_same(&want, &case(ranks, stages, &[sets, &[zero]].concat()));
        }
    }
}

/// Loss and gradient norm of a first step by the definition: a chain per shard, then the tree,
/// level by level.
fn by_definition(sets: &[&str]) -> (f64, f64) {
    let (config, plan, loader) = plan_of(&case(1, 1, sets));
    let kernels = backend::select(&config.device).unwrap();
    let k = kernels.as_ref();
    let dims = plan.dims;
    let seq_len = plan.train.seq_len;
    let precision = plan.precision;
    let params = Params::random(k, &dims, plan.seed).unwrap();
    let model = NeuroLlm::new(k, dims, precision, params, seq_len).unwrap();
    let each = plan.train.batch_sequences / plan.parallel.shards;
    let scale = (1.0 / plan.tokens_per_step as f64) as f32;
    let mut level: Vec<(f64, Gradients)> = (0..plan.parallel.shards)
        .map(|shard| {
            let extent = (each, seq_len);
            let mut acts =
                Activations::new(k, &dims, precision, extent, ActivationMode::Stored).unwrap();
            let mut grads = model.gradients(k).unwrap();
            let mut sum = 0.0;
            let batch = loader.sequences(0, shard * each, each).unwrap();
            let batch = model::MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
            model.forward_backward(k, batch, scale, &mut acts, &mut grads).unwrap();
            let losses = acts.losses().host::<f32>();
            sum = losses.iter().fold(sum, |sum, &l| sum + f64::from(l));
            (sum, grads)
        })
        .collect();
    while level.len() > 1 {
        let mut pairs = level.into_iter();
        level = Vec::new();
        while let (Some((loss, mut left)), Some((other, right))) = (pairs.next(), pairs.next()) {
            left.add(k, &right).unwrap();
            level.push((loss + other, left));
        }
    }
    let (loss, mut grads) = level.remove(0);
    grads.add_tied_head(k).unwrap();
    let norm = grads
        .params
        .as_ref()
        .into_named()
        .into_iter()
        .fold(0.0, |sum, (_, grad)| norm::sum_squares(k, sum, grad.view()).unwrap());
    (loss / plan.tokens_per_step as f64, norm.sqrt())
}

#[test]
fn step_sums_sequentially_per_shard_then_by_tree() {
    for [profile, head] in models() {
        for shards in ["parallel.shards=1", "parallel.shards=2", "parallel.shards=8"] {
            let sets = [profile, head, shards];
            let (loss, norm) = by_definition(&sets);
            let got = &one_rank(&sets).outcomes[0];
            assert_eq!(got.loss.to_bits(), loss.to_bits(), "{sets:?}");
            assert_eq!(got.grad_norm.to_bits(), norm.to_bits(), "{sets:?}");
        }
    }
}

#[test]
fn shard_count_determines_results_and_ranks_must_divide_it() {
    let hash = |shards: usize, ranks| {
        let shards = format!("parallel.shards={shards}");
        train(&case(ranks, 1, &[&shards])).remove(0).state
    };
    let all: Vec<Hash> = [1, 2, 4, 8, 16].map(|shards| hash(shards, 1)).to_vec();
    let distinct: std::collections::BTreeSet<_> = all.iter().collect();
    // Even a shard of two sequences differs from two shards of one: the embedding's gradient is one
    // chain over all tokens of a shard, and the stories repeat tokens.
    assert_eq!(distinct.len(), all.len(), "each shard count gives different sums");
    assert_eq!(hash(2, 2), all[1]);
    assert_eq!(hash(16, 4), all[4]);
    let refused = Mesh::new(collective::thread_ranks(4).remove(0), 1, 2).unwrap_err().to_string();
    assert!(refused.contains("4 ranks") && refused.contains("2 shards"), "{refused}");
}

#[test]
fn non_finite_value_gives_all_ranks_the_same_error() {
    let sets = ["optim.lr=1e30", "optim.warmup_steps=0"];
    let places = |ranks, stages, zero: &str| {
        let case = case(ranks, stages, &[&sets[..], &[zero]].concat());
        on_mesh(&case, None, |trainer, _, loader| {
            let hash = |t: &mut Trainer| t.state_hash().unwrap();
            loop {
                let before = (trainer.steps_done(), hash(trainer));
                match trainer.step(&batch_of(trainer, loader), StopReasons::NONE) {
                    Ok(_) => assert!(trainer.steps_done() < 8, "it never failed"),
                    Err(Error::NonFinite { step, place }) => {
                        assert_eq!(step, before.0 + 1);
                        assert_eq!(hash(trainer), before.1, "weights untouched");
                        return (step, place);
                    }
                    Err(other) => panic!("{other}"),
                }
            }
        })
    };
    let want = places(1, 1, "parallel.zero=1").remove(0);
    assert!(want.1.contains("layer") || want.1.contains("blocks"), "{want:?}");
    for (ranks, stages, zero) in [(2, 1, 3), (4, 1, 1), (1, 3, 1), (2, 2, 3)] {
        for got in places(ranks, stages, &format!("parallel.zero={zero}")) {
            assert_eq!(got, want, "{ranks} x {stages}, zero {zero}");
        }
    }
}

#[test]
fn stages_that_do_not_partition_the_layers_are_rejected() {
    let (config, plan, _) = plan_of(&case(1, 2, &[]));
    for wrong in [[0..1, 2..3], [0..2, 1..3], [0..3, 3..3], [0..2, 2..4]] {
        let world = collective::thread_ranks(2);
        let refused = thread::scope(|scope| {
            let ranks: Vec<_> = world
                .into_iter()
                .zip(wrong.clone())
                .map(|(comm, layers)| {
                    scope.spawn(|| {
                        let kernels = backend::select(&config.device).unwrap();
                        let mesh = Mesh::new(comm, 2, plan.parallel.shards).unwrap();
                        Trainer::new(kernels, &plan, &mesh, layers).unwrap_err().to_string()
                    })
                })
                .collect();
            ranks.into_iter().map(|rank| rank.join().unwrap()).collect::<Vec<_>>()
        });
        assert!(refused.iter().all(|text| text.contains("3 layers")), "{refused:?}");
    }
}
