//! Tests the placement of layers on stages against every possible split of small models, and the
//! predicted memory and time.

use neuroshard_collective as collective;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{DeviceMemory, Profile};
use neuroshard_model as model;
use neuroshard_model::optim::{InnerOptimizer, Orthogonalizer};
use neuroshard_model::{
    ActivationMode, ActivationSizes, ActivationSpec, Dims, MicroBatchActivations, Scratch,
    WeightSizes,
};
use neuroshard_train::parallel;
use neuroshard_train::parallel::{
    Config, Forecast, HostState, JobShape, MachineSpeeds, MemoryBudget, PlacementInput, RankMemory,
    RankPosition, StageCosts, Zero, memory_of_ranks, place,
};
use proptest::prelude::*;

pub fn dims(layers: usize, vocab: usize, tied: bool) -> Dims {
    let layers = Some(layers);
    let vocab = Some(vocab);
    let tied = Some(tied);
    model::Config { layers, vocab, tied, ..Default::default() }.dims().unwrap()
}

pub fn preset(name: &str) -> Dims {
    model::Config { preset: Some(name.into()), ..Default::default() }.dims().unwrap()
}

pub fn job(dims: Dims) -> JobShape {
    JobShape {
        dims,
        batch_sequences: 16,
        accumulation_steps: 1,
        micro_batch_sequences: 1,
        seq_len: 128,
        shards: 8,
        zero: Zero::Moments,
        activation_mode: ActivationMode::Stored,
        precision: Profile::F32,
        optimizer: InnerOptimizer::AdamW,
        is_private: false,
        host_state: HostState::CheckpointCopy,
        pipeline_slack: 0.0,
        uses_nccl: true,
    }
}

fn jobs() -> impl Strategy<Value = JobShape> {
    let extents = (1usize..=9, prop_oneof![Just(64usize), Just(4096), Just(40_000)], any::<bool>());
    let rest = (0usize..4, any::<bool>(), prop_oneof![Just(1usize), Just(2)]);
    (extents, rest).prop_map(|((layers, vocab, tied), (zero, recompute, micro))| JobShape {
        zero: Zero::ALL[zero],
        activation_mode: if recompute {
            ActivationMode::Recomputed
        } else {
            ActivationMode::Stored
        },
        micro_batch_sequences: micro,
        ..job(dims(layers, vocab, tied))
    })
}

/// Every way to put `layers` layers on `stages` stages, with at least one on each.
fn divisions(layers: usize, stages: usize) -> Vec<Vec<usize>> {
    if stages == 1 {
        return vec![vec![layers]];
    }
    (1..=layers.saturating_sub(stages - 1))
        .flat_map(|first| {
            let rest = divisions(layers - first, stages - 1);
            rest.into_iter().map(move |rest| [vec![first], rest].concat())
        })
        .collect()
}

fn place_at(input: &PlacementInput, stage: usize, layers: usize) -> RankPosition {
    RankPosition { stages: input.stages, stage, layers, dp_size: input.dp_size() }
}

/// Time of the slowest stage in the best split that fits, found by exhaustive search.
fn best_by_trying_all(input: &PlacementInput) -> Option<u128> {
    let costs = StageCosts::from_job_shape(&input.job);
    let dp_size = input.dp_size();
    let fits = |division: &Vec<usize>| {
        division.iter().enumerate().all(|(stage, &layers)| {
            let need = RankMemory::predict(&input.job, &place_at(input, stage, layers)).total();
            input.budgets[stage * dp_size..(stage + 1) * dp_size]
                .iter()
                .all(|&available| need <= available.bytes)
        })
    };
    let slowest = |division: Vec<usize>| {
        let stages = division.iter().enumerate();
        stages.map(|(stage, &layers)| costs.stage(stage, input.stages, layers)).max().unwrap()
    };
    divisions(input.job.dims.layers, input.stages).into_iter().filter(fits).map(slowest).min()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn placements_are_complete_feasible_and_optimal(
        job in jobs(),
        stages in 1usize..=4,
        dp_size in prop_oneof![Just(1usize), Just(2), Just(4)],
        scale in 0.3f64..1.6,
        shares in prop::collection::vec(0.5f64..1.5, 16),
    ) {
        prop_assume!(stages <= job.dims.layers);
        // Near the memory for an even split, so that about half of the cases fit.
        let layers = job.dims.layers.div_ceil(stages);
        let even = RankPosition { stages, stage: 0, layers, dp_size };
        let typical = RankMemory::predict(&job, &even).total() as f64 * scale;
        let memory: Vec<u64> =
            (0..stages * dp_size).map(|rank| (typical * shares[rank]) as u64).collect();
        let input = PlacementInput::new(job, stages, memory).unwrap();
        let best = best_by_trying_all(&input);
        match place(&input) {
            Ok(placement) => {
                let mut next = 0;
                for (stage, range) in placement.stages.iter().enumerate() {
                    prop_assert_eq!(range.start, next);
                    prop_assert!(!range.is_empty());
                    next = range.end;
                    let place = place_at(&input, stage, range.len());
                    let need = RankMemory::predict(&input.job, &place);
                    prop_assert_eq!(need, placement.memory[stage]);
                    prop_assert!(need.total() <= placement.available[stage].bytes);
                }
                prop_assert_eq!(next, input.job.dims.layers);
                let costs = StageCosts::from_job_shape(&input.job);
                let slowest = placement.stages.iter().enumerate()
                    .map(|(stage, range)| costs.stage(stage, stages, range.len())).max();
                prop_assert_eq!(slowest, best);
            }
            Err(why) => {
                prop_assert_eq!(best, None, "{}", why);
                let at = |bytes: u64| PlacementInput {
                    budgets: vec![bytes.into(); input.budgets.len()],
                    ..input.clone()
                };
                prop_assert!(place(&at(why.needed_bytes)).is_ok());
                prop_assert!(place(&at(why.needed_bytes - (1 << 20))).is_err());
                for remedy in &why.remedies {
                    let to = applied(&input, remedy);
                    prop_assert!(place(&to).is_ok(), "{:?}", remedy);
                    let sums = |job: &JobShape| (job.shards, job.accumulation_steps);
                    prop_assert_eq!(remedy.changes_results, sums(&to.job) != sums(&input.job));
                }
                prop_assert!(why.remedies.is_sorted_by_key(|remedy| remedy.step_s));
            }
        }
    }

    #[test]
    fn memory_is_monotonic_in_layers(job in jobs(), stages in 1usize..=4) {
        for stage in 0..stages {
            let total = |layers: usize| {
                let place = RankPosition { stages, stage, layers, dp_size: 2 };
                RankMemory::predict(&job, &place).total()
            };
            for layers in 1..6 {
                prop_assert!(total(layers) <= total(layers + 1));
            }
        }
    }
}

/// `input` with the changes of a remedy.
fn applied(input: &PlacementInput, remedy: &parallel::Remedy) -> PlacementInput {
    let mut to = input.clone();
    for change in &remedy.changes {
        if let Some(ranks) = change.strip_suffix(" ranks") {
            let least = *input.budgets.iter().min_by_key(|budget| budget.bytes).unwrap();
            to.budgets.resize(ranks.parse().unwrap(), least);
            continue;
        }
        let (key, value) = change.split_once(" = ").unwrap();
        match key {
            "parallel.stages" => to.stages = value.parse().unwrap(),
            "parallel.zero" => to.job.zero = Zero::try_from(value.parse::<u8>().unwrap()).unwrap(),
            "model.recompute" if value == "true" => {
                to.job.activation_mode = ActivationMode::Recomputed;
            }
            "model.recompute" => to.job.activation_mode = ActivationMode::Stored,
            "parallel.shards" => to.job.shards = value.parse().unwrap(),
            "train.accumulation_steps" => to.job.accumulation_steps = value.parse().unwrap(),
            "train.micro_batch_sequences" => {
                to.job.micro_batch_sequences = value.parse().unwrap();
            }
            other => panic!("what is {other}?"),
        }
    }
    PlacementInput::new(to.job, to.stages, to.budgets).unwrap()
}

#[test]
fn uneven_memory_gives_uneven_stages() {
    let job = JobShape { shards: 1, batch_sequences: 4, ..job(dims(9, 64, false)) };
    let need = |stage: usize, layers: usize| {
        RankMemory::predict(&job, &RankPosition { stages: 3, stage, layers, dp_size: 1 }).total()
    };
    let counts = |memory: Vec<u64>| -> Vec<usize> {
        let input = PlacementInput::new(job.clone(), 3, memory).unwrap();
        place(&input).unwrap().stages.iter().map(|range| range.len()).collect()
    };
    assert_eq!(counts(vec![u64::MAX; 3]), [3, 3, 3]);
    assert_eq!(counts(vec![need(0, 1), u64::MAX, u64::MAX]), [1, 4, 4]);
    assert_eq!(counts(vec![u64::MAX, need(1, 2) + 5, need(2, 2)]), [5, 2, 2]);
    // The head costs as much as many blocks, so the last stage has few blocks.
    let heavy = JobShape { dims: dims(9, 40_000, false), ..job.clone() };
    let input = PlacementInput::new(heavy, 3, vec![u64::MAX; 3]).unwrap();
    assert_eq!(place(&input).unwrap().stages, [0..4, 4..8, 8..9]);
}

#[test]
fn stage_memory_is_the_minimum_over_its_ranks() {
    let job = JobShape { shards: 2, ..job(dims(4, 64, false)) };
    let place_of = RankPosition { stages: 2, stage: 1, layers: 1, dp_size: 2 };
    let small = RankMemory::predict(&job, &place_of).total();
    let input = PlacementInput::new(job, 2, vec![u64::MAX, u64::MAX, u64::MAX, small]).unwrap();
    let placement = place(&input).unwrap();
    assert_eq!(placement.stages, [0..3, 3..4]);
    assert_eq!(placement.available, [u64::MAX.into(), small.into()]);
}

#[test]
fn oversized_model_is_rejected_with_a_table_and_suggestions() {
    let mut job = JobShape { shards: 1, batch_sequences: 8, ..job(preset("1b")) };
    let refuse = |job: &JobShape, ranks: usize, bytes: u64| {
        let input = PlacementInput::new(job.clone(), 1, vec![bytes; ranks]).unwrap();
        place(&input).unwrap_err()
    };
    let alone = refuse(&job, 1, 8 << 30);
    let text = alone.to_string();
    for word in ["moments (f32)", "short by", "ranks", "parallel.stages", "every rank needs"] {
        assert!(text.contains(word), "no {word} in {text}");
    }
    assert!(alone.table.memory[0].total() > 8 << 30);
    assert!(
        alone.remedies.iter().all(|remedy| remedy.changes[0].contains(" ranks")),
        "{:?}",
        alone.remedies
    );
    job.shards = 8;
    let eight = refuse(&job, 8, 9 << 30);
    assert!(
        eight.remedies.iter().any(|remedy| remedy.changes == ["parallel.stages = 2"]),
        "{eight}"
    );
    let nothing = refuse(&job, 1, 1 << 20);
    assert!(
        nothing.remedies.is_empty() && nothing.to_string().contains("no choice of stages"),
        "{nothing}"
    );
}

#[test]
fn several_batches_need_a_second_copy_of_the_gradients() {
    let job = job(dims(4, 4096, true));
    let one = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
    for (extra, fits) in [(one.gradients - 1, false), (one.gradients, true)] {
        let input = PlacementInput::new(job.clone(), 1, vec![one.total() + extra]).unwrap();
        assert_eq!(place(&input).unwrap().fits_accumulation(), fits);
    }
}

#[test]
fn invalid_sizes_are_rejected() {
    for (stages, ranks, word) in [
        (0, 4, "not within 1..=6"),
        (7, 7, "not within 1..=6"),
        (3, 4, "a multiple of 3"),
        (2, 0, "a multiple of 2"),
        (1, 3, "3 ranks do not divide the 8 shards"),
        (2, 32, "16 ranks in each stage do not divide the 8 shards"),
    ] {
        let refused = PlacementInput::new(job(preset("nano")), stages, vec![1 << 40; ranks]);
        let why = refused.unwrap_err().to_string();
        assert!(why.contains(word), "{why}");
    }
}

#[test]
fn state_estimate_matches_the_model() {
    for tied in [false, true] {
        let mut job = job(dims(6, 4096, tied));
        let bytes = 4 * job.dims.parameters();
        let table = 4 * (job.dims.vocab * job.dims.width) as u64;
        let gradients = bytes + if tied { table } else { 0 };
        let of = |job: &JobShape, dp_size: usize| {
            RankMemory::predict(
                job,
                &RankPosition { dp_size, ..RankPosition::single_rank(&job.dims) },
            )
        };
        let one = of(&job, 1);
        assert_eq!((one.weights, one.gradients, one.moments), (bytes, gradients, 2 * bytes));
        assert_eq!((one.gathered, one.communication), (0, 0));
        assert_eq!(of(&JobShape { batch_sequences: 1024, ..job.clone() }, 1).tree, 3 * gradients);
        assert_eq!(one.checkpoint, 3 * bytes);
        assert_eq!(of(&job, 8).tree, 0);
        let two = JobShape { zero: Zero::Gradients, ..job.clone() };
        let block = (bytes - 4 * job.dims.width as u64 - table * if tied { 1 } else { 2 }) / 6;
        // For four shards: trees of three values for the embedding, a block and the head, and a
        // block that is being sent.
        let head = table + 4 * job.dims.width as u64;
        assert_eq!(of(&two, 2).tree, 3 * (table + block + head) + block);
        // The parts of all ranks together are everything, up to rounding to blocks of 16 KiB.
        let slack = 8 * (6 * 6 + 3) * (16 << 10);
        for (zero, divided) in
            [(Zero::Moments, [1, 1, 8]), (Zero::Gradients, [1, 8, 8]), (Zero::Weights, [8, 8, 8])]
        {
            job.zero = zero;
            let eight = of(&job, 8);
            let held = [eight.weights, eight.gradients, eight.moments];
            for ((held, all), parts) in
                held.into_iter().zip([bytes, gradients, 2 * bytes]).zip(divided)
            {
                let sum = held * parts;
                assert!((all..=all + 2 * slack).contains(&sum), "{zero:?}: {sum} of {all}");
            }
        }
    }
}

#[test]
fn rounded_weight_estimate_matches_the_model() {
    for tied in [false, true] {
        let dims = dims(6, 4096, tied);
        let mixed = JobShape { precision: Profile::Bf16, ..job(dims) };
        let of = |zero: Zero, dp_size: usize| {
            let job = JobShape { zero, ..mixed.clone() };
            RankMemory::predict(
                &job,
                &RankPosition { dp_size, ..RankPosition::single_rank(&job.dims) },
            )
        };
        let norms = (13 * dims.width) as u64;
        let all = 2 * (dims.parameters() - norms) + 4 * norms;
        for (zero, dp_size) in [(Zero::Nothing, 1), (Zero::Gradients, 8), (Zero::Weights, 1)] {
            let memory = of(zero, dp_size);
            assert_eq!((memory.rounded, memory.gathered), (all, 0), "{zero:?}");
        }
        let divided = of(Zero::Weights, 8);
        let blocks = WeightSizes::new(&dims).block.iter().sum::<u128>() as u64;
        let two_blocks = 2 * (2 * (blocks - 2 * dims.width as u64) + 8 * dims.width as u64);
        assert_eq!(divided.rounded, 0);
        assert_eq!(divided.gathered, all - 3 * two_blocks + two_blocks);
        // Half as many bytes go from stage to stage.
        let sent = |job: &JobShape| forecast(job, 2, 2, &MACHINE).traffic[0].pipeline;
        assert_eq!(2 * sent(&mixed), sent(&JobShape { precision: Profile::F32, ..mixed.clone() }));
    }
}

#[test]
fn activation_estimate_matches_allocations() {
    let kernels = backend::select(&backend::Config::cpu()).unwrap();
    for (nth, activation_mode) in
        [ActivationMode::Stored, ActivationMode::Recomputed, ActivationMode::ForwardOnly]
            .repeat(2)
            .into_iter()
            .enumerate()
    {
        let precision = if nth < 3 { Profile::F32 } else { Profile::Bf16 };
        for (stages, stage, layers) in [(1, 0, 0..3), (2, 0, 0..2), (2, 1, 2..3)] {
            let job = JobShape {
                activation_mode,
                precision,
                micro_batch_sequences: 2,
                batch_sequences: 2,
                shards: 1,
                ..job(Dims {
                    qkv_bias: stages == 2 && stage == 0,
                    qk_norm: stage == 1,
                    ..dims(3, 40_000, false)
                })
            };
            let sequences = job.micro_batch_sequences;
            let seq_len = job.seq_len;
            let spec = ActivationSpec {
                sequences,
                seq_len,
                layers: layers.clone(),
                activation_mode,
                precision,
                fusions: neuroshard_model::Fusions::FORWARD,
            };
            let acts = MicroBatchActivations::new(kernels.as_ref(), &job.dims, &spec).unwrap();
            let scratch = Scratch::new(kernels.as_ref(), &job.dims, &spec).unwrap();
            let layers = layers.len();
            let need =
                RankMemory::predict(&job, &RankPosition { stages, stage, layers, dp_size: 1 });
            assert_eq!(
                need.activations + need.logits + need.scratch,
                (acts.size_bytes() + scratch.size_bytes()) as u64,
                "{activation_mode:?} {stage} of {stages}"
            );
        }
    }
}

/// The sizes follow from the model's program. This catches a buffer plan that wastes memory.
#[test]
fn activation_sizes_match_their_closed_forms() {
    for (qkv_bias, qk_norm) in [(false, false), (true, false), (false, true)] {
        let dims = Dims { qkv_bias, qk_norm, head_dim: 10, ..dims(3, 40_000, false) };
        let c = dims.width;
        let f = dims.ffn;
        let w = dims.qkv_width();
        let hd = dims.heads_width();
        let normed_heads = if qk_norm { dims.heads + dims.kv_heads } else { 0 };
        for (precision, each) in [(Profile::F32, 4), (Profile::Bf16, 2)] {
            let block = each * (3 * c + w + hd + 3 * f + normed_heads * dims.head_dim)
                + 4 * (2 + dims.heads + normed_heads);
            let per_token = [block, each * c + 4, each * c, each * (c + w + hd + 3 * f)];
            let sizes = ActivationSizes::new(&dims, precision, 3, 7);
            assert_eq!(
                [sizes.block, sizes.head, sizes.temporaries, sizes.gradients],
                per_token.map(|bytes| 3 * 7 * bytes as u128),
                "{precision:?} {dims:?}"
            );
        }
    }
}

#[test]
fn inference_memory_is_weights_plus_kv_cache() {
    let dims = dims(6, 4096, false);
    let need = RankMemory::predict_generation(&dims, Profile::F32, 256);
    assert_eq!(need.weights, 4 * dims.parameters());
    // One more layer only adds its KV cache.
    let deeper = RankMemory::predict_generation(&Dims { layers: 7, ..dims }, Profile::F32, 256);
    let kept = 4 * 256 * (2 * dims.kv_heads * dims.head_dim) as u64;
    assert_eq!(deeper.activations - need.activations, kept);
    assert_eq!((need.gradients, need.moments, need.tree, need.checkpoint), (0, 0, 0, 0));
}

#[test]
fn ranks_share_the_available_host_memory() {
    let memory_of = |gib: &[f64], devices: [Option<u128>; 4]| {
        let config = Config { memory_gib: gib.to_vec(), stages: 2, ..Config::default() };
        let ranks = collective::thread_ranks(4).into_iter().zip(devices).map(|(world, device)| {
            let config = config.clone();
            let memory =
                |uuid| DeviceMemory { bus_id: "0000:1b:00.0".into(), uuid, free_bytes: 80 << 30 };
            let device = device.map(memory);
            std::thread::spawn(move || {
                memory_of_ranks(world.as_ref(), &config, device.as_ref()).unwrap()
            })
        });
        let ranks: Vec<_> = ranks.collect();
        let all: Vec<_> = ranks.into_iter().map(|rank| rank.join().unwrap()).collect();
        assert!(all.iter().all(|memory| *memory == all[0] && memory.len() == 4), "{all:?}");
        all[0].clone()
    };
    assert_eq!(memory_of(&[1.5], [None; 4]), [MemoryBudget::from(3 << 29); 4]);
    let gib = |budgets: &[MemoryBudget]| budgets.iter().map(|b| b.bytes >> 30).collect::<Vec<_>>();
    assert_eq!(gib(&memory_of(&[1.0, 2.0], [None; 4])), [1, 1, 2, 2]);
    let measured = memory_of(&[], [None; 4]);
    assert!(measured.iter().all(|&budget| budget == measured[0] && budget.bytes > 1 << 20));
    // A GPU for one rank, and one that two ranks share. Both are MIG instances of one card.
    let gpus = [Some(1), Some(2), Some(2), None];
    let measured = memory_of(&[], gpus);
    assert_eq!(gib(&measured[..3]), [80, 40, 40]);
    // All four share the host, whatever is declared for their GPUs.
    assert_eq!([measured[0].host_bytes, measured[3].host_bytes], [Some(measured[3].bytes), None]);
    let declared = memory_of(&[1e6], gpus)[0];
    assert!(declared.host_bytes.is_some_and(|host| host < declared.bytes));
}

#[test]
fn gpu_and_host_memory_are_checked_separately() {
    let job = JobShape { shards: 2, ..job(preset("1b")) };
    let need = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
    let device = need.total() - need.checkpoint + need.gpu_reserve;
    let host = 12 * job.dims.parameters();
    let on = |job: &JobShape, ranks: usize, bytes: u64, host: u64| {
        let budgets = vec![MemoryBudget { bytes, host_bytes: Some(host) }; ranks];
        place(&PlacementInput::new(job.clone(), 1, budgets).unwrap()).map_err(|e| e.to_string())
    };
    assert!(on(&job, 1, device, host).is_ok());
    assert!(on(&job, 1, device - 1, u64::MAX).unwrap_err().contains("  short by"));
    assert!(on(&job, 1, u64::MAX, host - 1).unwrap_err().contains("host is short by"));
    assert!(!MemoryBudget::from(device).fits(&need), "a CPU holds both");
    // A member has a slice of the outer state instead of a checkpoint copy.
    let host_state = HostState::OuterState { bytes_per_parameter: 8 };
    let member = JobShape { host_state, ..job };
    let slice = host / 12 * 8 / 2;
    assert!(on(&member, 2, device, slice).is_ok() && on(&member, 2, device, slice - 1).is_err());
}

#[test]
fn micro_batches_in_flight_match_the_schedule() {
    let slots = |zero: Zero, stages: usize, stage: usize, dp_size: usize| {
        let job = JobShape { zero, ..job(dims(6, 64, false)) };
        job.micro_batches_in_flight(&RankPosition { stages, stage, layers: 1, dp_size })
    };
    assert_eq!(slots(Zero::Moments, 1, 0, 2), 1);
    assert_eq!(slots(Zero::Gradients, 1, 0, 2), 8);
    assert_eq!(slots(Zero::Weights, 1, 0, 8), 2);
    assert_eq!([0, 1, 2].map(|stage| slots(Zero::Moments, 3, stage, 1)), [3, 2, 1]);
    assert_eq!([0, 1, 2].map(|stage| slots(Zero::Gradients, 3, stage, 1)), [16, 16, 16]);
    // Never more than the existing memory.
    assert_eq!(slots(Zero::Moments, 6, 0, 8), 2);
}

#[test]
fn huge_dimensions_do_not_overflow() {
    let most = Some(1 << 20);
    let model = model::Config {
        width: most,
        layers: most,
        heads: Some(1 << 10),
        kv_heads: Some(1 << 10),
        head_dim: Some(1 << 10),
        ffn: most,
        vocab: most,
        ..Default::default()
    };
    let huge = JobShape {
        pipeline_slack: 0.0,
        uses_nccl: true,
        dims: model.dims().unwrap(),
        batch_sequences: 1 << 20,
        accumulation_steps: 1,
        micro_batch_sequences: 1 << 20,
        seq_len: 1 << 20,
        shards: 1,
        zero: Zero::Gradients,
        activation_mode: ActivationMode::Stored,
        precision: Profile::F32,
        optimizer: InnerOptimizer::Muon,
        is_private: true,
        host_state: HostState::CheckpointCopy,
    };
    assert_eq!(
        RankMemory::predict(&huge, &RankPosition::single_rank(&huge.dims)).total(),
        u64::MAX
    );
    assert!(StageCosts::from_job_shape(&huge).stage(0, 1, 1 << 20) > 1 << 64);
}

const MACHINE: MachineSpeeds = MachineSpeeds {
    flops_per_s: 1e14,
    memory_bytes_per_s: 1e12,
    network_bytes_per_s: 1e10,
    host_bytes_per_s: 1e11,
    latency_s: 0.0,
    host_ranks: 4,
    staging_bytes_per_s: None,
};

fn forecast(job: &JobShape, stages: usize, ranks: usize, machine: &MachineSpeeds) -> Forecast {
    let input = PlacementInput::new(job.clone(), stages, vec![u64::MAX; ranks]).unwrap();
    Forecast::new(&input, &place(&input).unwrap(), machine)
}

#[test]
fn flop_estimate_matches_the_model() {
    let job = job(preset("tiny"));
    let costs = StageCosts::from_job_shape(&job);
    let look_up = 2 * job.dims.width as u128;
    let strict = u128::from(job.dims.flops_per_token_strict(job.seq_len));
    assert_eq!(costs.stage(0, 1, job.dims.layers), strict + look_up);
    let again = StageCosts::from_job_shape(&JobShape {
        activation_mode: ActivationMode::Recomputed,
        ..job.clone()
    });
    assert_eq!((3 * again.block, again.head), (4 * costs.block, costs.head));
    let one = forecast(&job, 1, 1, &MACHINE);
    let tokens = (job.batch_sequences * job.seq_len) as f64;
    let want = tokens * (strict + look_up) as f64 / MACHINE.flops_per_s;
    assert!((one.compute_s / want - 1.0).abs() < 1e-9);
    assert_eq!((one.bubble.abs() < 1e-9, one.exposed_s, one.communication_s), (true, 0.0, 0.0));
}

#[test]
fn balanced_pipeline_has_the_textbook_bubble() {
    // With one token in the vocabulary, embedding and head cost almost nothing, so all stages are
    // equal.
    let mut job = JobShape { shards: 1, ..job(dims(8, 1, false)) };
    let machine = MachineSpeeds { network_bytes_per_s: 1e30, host_bytes_per_s: 1e30, ..MACHINE };
    for micro in [1, 2, 4] {
        job.micro_batch_sequences = micro;
        for stages in [1, 2, 4, 8] {
            let m = job.micro_batches(1) as f64;
            let p = stages as f64;
            let got = forecast(&job, stages, stages, &machine).bubble;
            let want = (p - 1.0) / (m + p - 1.0);
            assert!((got - want).abs() < 1e-3, "{stages} stages, {m}: {got}, not {want}");
        }
    }
}

#[test]
fn layer_by_layer_stages_hardly_overlap() {
    let job = JobShape { shards: 1, ..job(dims(8, 1, false)) };
    let machine = MachineSpeeds { network_bytes_per_s: 1e30, host_bytes_per_s: 1e30, ..MACHINE };
    let of = |zero| forecast(&JobShape { zero, ..job.clone() }, 2, 2, &machine);
    let depth = of(Zero::Moments);
    let breadth = of(Zero::Gradients);
    // Four layers per stage: the second stage waits for the first three layers of the first one.
    let m = 16.0;
    let t = depth.micro_batch_s[0];
    assert!((depth.compute_s / ((m + 1.0) * t) - 1.0).abs() < 1e-3);
    assert!((breadth.compute_s / ((m * 1.75 + 0.25) * t) - 1.0).abs() < 1e-3);
    assert!(breadth.bubble > depth.bubble);
}

#[test]
fn a_rank_sends_all_parts_but_its_own() {
    let mut job = job(dims(6, 4096, false));
    let all = 4 * job.dims.parameters();
    let sent = |job: &JobShape, stages: usize, ranks: usize| {
        forecast(job, stages, ranks, &MACHINE).traffic
    };
    let tables = 4 * (2 * job.dims.vocab + 1) as u64 * job.dims.width as u64;
    // If a rank does not store the weights, it gathers the blocks for forward and again for
    // backward.
    for (zero, gathered) in [(0, all), (1, all), (2, all), (3, 2 * all - tables)] {
        job.zero = Zero::ALL[zero];
        let traffic = sent(&job, 1, 8)[0];
        assert_eq!(traffic.reduce_scatter, all / 8 * 7);
        assert_eq!(traffic.all_gather, gathered / 8 * 7);
        assert_eq!(traffic.pipeline, 0);
    }
    job.zero = Zero::Moments;
    let stream = 4 * (job.rows() as u64) * job.dims.width as u64 * job.micro_batches(2) as u64;
    let traffic = sent(&job, 3, 6);
    assert_eq!([0, 1, 2].map(|s: usize| traffic[s].pipeline), [stream, 2 * stream, stream]);
    assert_eq!(traffic.iter().map(|t| t.reduce_scatter).sum::<u64>(), all / 2);
}

#[test]
fn only_the_sums_of_a_group_cross_the_network() {
    // The ranks, how many a host has, and the parts that one of them sends to other hosts.
    for (ranks, host_ranks, remote) in [(6, 8, 0), (8, 4, 1), (24, 8, 2), (12, 8, 2), (6, 3, 3)] {
        let job = JobShape { shards: ranks, batch_sequences: 24, ..job(dims(6, 4096, false)) };
        let machine = MachineSpeeds { host_ranks, ..MACHINE };
        let seconds = forecast(&job, 1, ranks, &machine).communication_s;
        let part = 4.0 * job.dims.parameters() as f64 / ranks as f64;
        let transfer_s = (ranks - 1 - remote) as f64 * part / 1e11 + remote as f64 * part / 1e10;
        let want = 2.0 * transfer_s + 3.0 * (ranks - 1) as f64 * part / 1e12;
        assert!((seconds / want - 1.0).abs() < 1e-9, "{ranks} ranks: {seconds}, not {want}");
    }
}

#[test]
fn muon_memory_covers_communication_and_matmul_buffers() {
    // Both stages have four blocks.
    let adamw = job(dims(8, 1, false));
    let all = &parallel::matrix_groups(&adamw.dims, 0..1, 1)[0];
    let block = all.iter().map(|it| 4 * it.elements().len() as u64).sum::<u64>();
    for zero in Zero::ALL {
        let adamw = JobShape { zero, ..adamw.clone() };
        let muon = JobShape { optimizer: InnerOptimizer::Muon, ..adamw.clone() };
        let forecasts = |ranks| [&adamw, &muon].map(|job| forecast(job, 2, ranks, &MACHINE));
        let [without, with] = forecasts(8);
        // Each of four ranks has a quarter of four blocks, and sends 3/4 of that there and back.
        assert_eq!(with.traffic[0].all_to_all, 2 * block * 3 / 4, "{zero:?}");
        assert_eq!(with.traffic[0].reduce_scatter, without.traffic[0].reduce_scatter, "{zero:?}");
        assert!(with.exposed_s > without.exposed_s, "{zero:?}");
        // A single rank orthogonalizes all matrices of its blocks.
        let [without, with] = forecasts(2);
        let flops = all.iter().map(|it| Orthogonalizer::flops(it.matrix.shape()));
        let seconds = 4.0 * flops.sum::<u128>() as f64 / MACHINE.flops_per_s;
        let more = with.step_s - without.step_s;
        assert!((more / seconds - 1.0).abs() < 1e-6, "{zero:?}: {more} s, not {seconds}");
        assert_eq!(with.traffic, without.traffic, "{zero:?}");
    }
}

#[test]
fn private_steps_hold_one_extra_gradient() {
    let usual = job(dims(8, 1, false));
    let memory = |job: &JobShape| {
        RankMemory::predict(
            job,
            &RankPosition { stages: 1, stage: 0, layers: job.dims.layers, dp_size: 2 },
        )
    };
    let private = JobShape { is_private: true, ..usual.clone() };
    assert_eq!(memory(&private).total() - memory(&usual).total(), memory(&usual).gradients);
}

#[test]
fn muon_work_is_split_across_ranks() {
    let dims = preset("1b");
    for ranks in [2, 4, 64] {
        let mut flops = vec![0; ranks];
        for group in parallel::matrix_groups(&dims, 0..dims.layers, ranks) {
            for (owner, it) in group.iter().enumerate() {
                flops[owner] += Orthogonalizer::flops(it.matrix.shape());
            }
        }
        let most = *flops.iter().max().unwrap() as f64;
        // At worst, a rank has one matrix of the largest kind more than others.
        let largest = Orthogonalizer::flops([dims.ffn, dims.width]) as f64;
        let even = flops.iter().sum::<u128>() as f64 / ranks as f64;
        assert!(most <= even + largest, "{ranks} ranks: {flops:?}");
    }
}

#[test]
fn forecast_charges_for_host_staging_and_pipeline_round_trips() {
    let job = job(preset("350m"));
    let direct = forecast(&job, 1, 4, &MACHINE);
    let staged = forecast(&job, 1, 4, &MACHINE.staged_through_host());
    assert!(direct.exposed_s < direct.communication_s);
    assert!(direct.communication_s < staged.communication_s);
    assert_eq!(staged.exposed_s, staged.communication_s);
    // Two micro-batches are in flight, and each needs two seconds there and back.
    let slow = forecast(&job, 2, 2, &MachineSpeeds { latency_s: 1.0, ..MACHINE });
    assert!(slow.compute_s > job.micro_batches(1) as f64);
}
