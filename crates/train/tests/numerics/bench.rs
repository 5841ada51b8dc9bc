//! `neuroshard bench`: its cases and steps run, count their work correctly, and detect faults. Its
//! statistics are tested on made-up times.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;

use neuroshard_base::crypto::Hash;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_collective::thread_ranks;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::cases::equal::{BitComparison, check};
use neuroshard_kernels::cases::{Case, CaseTensor, Fill, OPERATIONS, Selection, Traffic};
use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::DType;
use neuroshard_model::optim::{InnerOptimizer, NewtonSchulzOp};
use neuroshard_model::{BlockMatrix, Config, optim};
use neuroshard_train::bench::{
    Caller, Ceilings, Change, Comparison, Decoding, Effort, Estimate, Report, Row, StepTimes,
    Timing, Training, Variant, Workload, check_variants, fastest_variant, model_shapes,
    time_variants,
};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{self as train, parallel};
use neuroshard_train::{Error, Numerics, Plan, PlanSections, PrivacyConfig};

const ON_CPUS: [Profile; 2] = [Profile::F32, Profile::Grid];

fn nano(tokens: usize) -> Selection {
    let dims = Config::default().dims().unwrap();
    Selection {
        precisions: ON_CPUS.into(),
        models: vec![model_shapes("nano", &dims)],
        tokens,
        seq_len: tokens / 2,
        ..Selection::default()
    }
}

fn cpu(level: SimdLevel) -> Cpu {
    Cpu::new(level, 2).unwrap()
}

/// The case of `op` and `pass` at one shape, in f32.
fn one(op: &str, pass: &str, shape: &[usize]) -> Case {
    let mut selection = nano(2);
    selection.precisions.truncate(1);
    selection.shapes = vec![shape.to_vec()];
    let found = selection.cases().unwrap().into_iter().find(|c| (c.op, c.pass) == (op, pass));
    found.unwrap()
}

#[test]
fn every_operation_is_measured_at_a_models_shapes() {
    let cpu = cpu(SimdLevel::best());
    let effort = Effort::QUICK;
    let mut ceilings = Ceilings::new(&cpu, &effort).unwrap();
    let cases = nano(6).cases().unwrap();
    for (op, ..) in OPERATIONS {
        assert!(cases.iter().any(|case| case.op == op), "{op} has no case");
    }
    let report = Report::from_cases(&cpu, &cases, &mut ceilings, effort).unwrap();
    assert_eq!(report.rows.len(), cases.len());
    for row in &report.rows {
        assert!(row.work.bytes > 0 && row.memory_s > 0.0 && row.memory_s.is_finite(), "{row:?}");
    }
}

/// One step of `workload`, as a report.
fn report(kernels: &Arc<dyn Kernels>, workload: &mut dyn Workload) -> Report {
    let ceilings = &mut Ceilings::new(kernels.as_ref(), &Effort::QUICK).unwrap();
    Report::from_steps(kernels, workload, ceilings, Effort::QUICK).unwrap()
}

/// Two layers, and 64 tokens in two micro-batches.
fn small_plan(kind: InnerOptimizer, profile: Profile, shards: usize) -> Plan {
    let sections = PlanSections {
        run: &train::Run::default(),
        model: &Config { layers: Some(2), vocab: Some(300), ..Config::default() },
        data: &neuroshard_data::Config::default(),
        numerics: &Numerics { profile },
        parallel: &parallel::Config { shards, ..Default::default() },
        train: &train::Config {
            seq_len: 16,
            batch_sequences: 4,
            micro_batch_sequences: 2,
            ..Default::default()
        },
        optim: &optim::Config { kind, ..Default::default() },
        privacy: &PrivacyConfig::OFF,
    };
    Plan::new(&sections, Hash([0; 32])).unwrap()
}

#[test]
fn the_calls_of_a_training_step_have_the_models_flops_and_the_bytes_of_their_cases() {
    let plan = small_plan(InnerOptimizer::AdamW, Profile::F32, 1);
    let kernels: Arc<dyn Kernels> = Arc::new(cpu(SimdLevel::best()));
    let rows = report(&kernels, &mut Training::new(&kernels, &plan, 0).unwrap()).rows;
    assert!(rows.iter().all(|row| row.kind.caller == Caller::Model));
    let matmuls = rows.iter().filter(|row| row.kind.op == "matmul");
    let flops: u64 = matmuls.map(|row| row.work.flops).sum();
    assert_eq!(flops, plan.dims.flops_per_token_strict(0) * plan.tokens_per_step);
    let is_head = |row: &&Row| row.kind.op == "matmul" && row.kind.shape.ends_with("x300");
    let heads = rows.iter().filter(is_head).map(|row| row.labels.concat());
    assert_eq!(Vec::from_iter(heads), ["lm_head"; 3]);
    for op in ["attention", "swiglu"] {
        for pass in ["forward", "backward"] {
            let row = rows.iter().find(|row| row.kind.op == op && row.kind.pass == pass).unwrap();
            let shape = Vec::from_iter(row.kind.shape.split('x').map(|it| it.parse().unwrap()));
            let case = one(op, pass, &shape);
            // Two layers and two micro-batches.
            assert_eq!((row.work.calls, row.work.bytes), (4, 4 * case.bytes()), "{row:?}");
            assert_eq!(row.work.flops, if op == "attention" { 4 * case.flops } else { 0 });
        }
    }
}

#[test]
fn muons_calls_are_its_own_and_a_symmetric_product_counts_as_a_triangle() {
    for profile in [Profile::F32, Profile::Grid] {
        let plan = small_plan(InnerOptimizer::Muon, profile, 1);
        let kernels: Arc<dyn Kernels> = Arc::new(cpu(SimdLevel::best()));
        let mut training = Training::new(&kernels, &plan, 0).unwrap();
        let calls = training.step(&kernels, Timing::Calls).unwrap().calls;
        let flops = |caller| -> u64 {
            let own = calls.iter().filter(|(kind, _)| kind.op == "matmul" && kind.caller == caller);
            own.map(|(_, (work, _))| work.flops).sum()
        };
        assert_eq!(flops(Caller::Model), plan.dims.flops_per_token_strict(0) * 64);
        let mut layer_flops = 0;
        for [rows, columns] in BlockMatrix::all(&plan.dims).iter().map(BlockMatrix::shape) {
            let [n, k] = [rows.min(columns), rows.max(columns)].map(|it| it as u64);
            for op in plan.optim.newton_schulz().ops([rows, columns], 1.0) {
                layer_flops += match op {
                    NewtonSchulzOp::GramOfRows | NewtonSchulzOp::GramOfColumns => n * (n + 1) * k,
                    NewtonSchulzOp::Square => n * (n + 1) * n,
                    NewtonSchulzOp::MultiplyLeft | NewtonSchulzOp::MultiplyRight => 2 * n * n * k,
                    NewtonSchulzOp::ScaleAndShift(_) => 0,
                };
            }
        }
        assert_eq!(flops(Caller::Muon), 2 * layer_flops);
        let updates = calls.keys().filter(|kind| kind.op == "adamw").map(|kind| kind.caller);
        assert_eq!(Vec::from_iter(updates), [Caller::Model, Caller::Muon]);
    }
}

#[test]
fn the_collectives_of_a_step_carry_every_gradient_and_direction() {
    let plan = &small_plan(InnerOptimizer::Muon, Profile::F32, 2);
    let measure = |world| {
        let kernels: Arc<dyn Kernels> = Arc::new(Cpu::serial(SimdLevel::best(), 1));
        let mesh = Mesh::new(world, 1, 2).unwrap();
        Report::from_collectives(&kernels, plan, &mesh, 0, Effort::QUICK).unwrap()
    };
    let reports = thread::scope(|scope| {
        let spawn = |world| scope.spawn(move || measure(world));
        let ranks = Vec::from_iter(thread_ranks(2).into_iter().map(spawn));
        Vec::from_iter(ranks.into_iter().map(|rank| rank.join().unwrap()))
    });
    assert_eq!(format!("{:?}", reports[0]), format!("{:?}", reports[1]));
    let bytes = |op: &str| -> usize {
        let rows = reports[0].rows.iter().filter(|row| row.kind.op == op);
        rows.map(|row| row.work.bytes as usize).sum()
    };
    let weights: usize = model_shapes("", &plan.dims).tensor_lens.iter().sum();
    assert_eq!(bytes("reduce_scatter"), 4 * weights);
    // One more has the losses and the norms.
    assert!((4 * weights + 1..4 * weights + 8192).contains(&bytes("all_gather")));
    // Each of the two ranks sends half of both layers' directions, there and back.
    let matrices = BlockMatrix::all(&plan.dims);
    let elements = matrices.iter().map(|matrix| matrix.shape().iter().product::<usize>());
    assert_eq!(bytes("all_to_all"), 2 * 4 * elements.sum::<usize>());
}

#[test]
fn decoding_reads_every_weight_for_each_token_and_repeats_its_logits() {
    let dims = Config { layers: Some(2), vocab: Some(300), ..Config::default() }.dims().unwrap();
    let kernels: Arc<dyn Kernels> = Arc::new(cpu(SimdLevel::best()));
    let mut decoding = Decoding::new(&kernels, dims, 3, 5).unwrap();
    let rows = report(&kernels, &mut decoding).rows;
    let flops: u64 = rows.iter().map(|row| row.work.flops).sum();
    assert_eq!(3 * flops, dims.flops_per_token_strict(0) * decoding.tokens() as u64);
    let logits = decoding.result();
    time_variants(&mut decoding, &variants(&[1, 2]), None, Effort::QUICK).unwrap();
    assert!(logits.is_some() && decoding.result() == logits);

    let mut other = Decoding::new(&kernels, dims, 3, 6).unwrap();
    other.step(&kernels, Timing::Step).unwrap();
    assert_ne!(other.result(), logits, "the logits depend on the cache, so they are not NaN");
}

#[test]
fn bytes_and_flops_follow_the_conventions() {
    // 4 B H T T D, of which the causal half; backward 2.5 times that.
    let shape = [2, 64, 6, 2, 32];
    let forward = 4 * 2 * 6 * 64 * 64 * 32 / 2;
    assert_eq!(one("attention", "forward", &shape).flops, forward);
    assert_eq!(one("attention", "backward", &shape).flops, forward * 5 / 2);
    let matmul = one("matmul", "backward_weight", &[10, 20, 30]);
    assert_eq!((matmul.flops, matmul.bytes()), (12_000, 4 * (200 + 300 + 600)));
    // Input and output, one weight per column, one rstd per row.
    assert_eq!(one("rmsnorm", "forward", &[10, 20]).bytes(), 4 * (2 * 200 + 20 + 10));
    // Parameter and both moments are read and written, the gradient is read.
    assert_eq!(one("adamw", "update", &[100]).bytes(), 4 * 7 * 100);
}

#[test]
fn unknown_operations_and_shapes_are_rejected() {
    let named = Selection { ops: vec!["matmull".into()], ..nano(2) };
    assert!(named.cases().unwrap_err().to_string().contains("matmul (NxIxO)"));
    let shaped = Selection { shapes: vec![vec![1; 4]], ..nano(2) };
    assert!(shaped.cases().unwrap_err().to_string().contains("no operation has such a shape"));
}

#[test]
fn ragged_shapes_match_bitwise_on_two_levels() {
    let best = cpu(SimdLevel::best());
    let portable = cpu(SimdLevel::PORTABLE);
    for case in Selection::ragged(ON_CPUS.into()).cases().unwrap() {
        let verdict = check(&best, Some(&portable), &case, 2).unwrap();
        assert!(matches!(verdict, BitComparison::Equal(_)), "{case:?}: {verdict:?}");
    }
}

/// A case whose call writes the result of `value`.
fn planted(value: impl Fn(&dyn Kernels) -> f32 + 'static) -> Case {
    let spec = CaseTensor {
        dtype: DType::F32,
        shape: vec![5],
        fill: Fill::Numbers,
        traffic: Traffic::Written,
    };
    Case::new("planted", "fill", Profile::F32, &[5], [spec], move |kernels, [out]| {
        elementwise::fill(kernels, out.view_mut(), value(kernels))
    })
}

#[test]
fn nondeterministic_run_is_detected() {
    let best = cpu(SimdLevel::best());
    let calls = Cell::new(0);
    let case = planted(move |_| {
        calls.set(calls.get() + 1);
        if calls.get() == 3 { 1.0000001 } else { 1.0 }
    });
    assert_eq!(check(&best, None, &case, 4).unwrap(), BitComparison::Nondeterministic { run: 3 });
}

#[test]
fn device_mismatch_is_detected() {
    let one = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    let two = Cpu::new(SimdLevel::PORTABLE, 2).unwrap();
    let case = planted(|kernels| if kernels.describe().contains("2 threads") { 0.0 } else { -0.0 });
    assert_eq!(check(&one, Some(&two), &case, 2).unwrap(), BitComparison::Differs);
    assert!(matches!(check(&one, Some(&one), &case, 2).unwrap(), BitComparison::Equal(_)));
}

/// A time near `seconds`, with 2% of noise. One in eight is disturbed, and takes 50% longer.
fn noisy(seconds: f64, seed: u64, index: u64) -> f64 {
    let random = Address { seed, purpose: Purpose::Sampling, step: 0, index };
    let disturbance = if (Address { step: 1, ..random }).uniform_f64() < 0.125 { 1.5 } else { 1.0 };
    seconds * disturbance * (1.0 + 0.02 * f64::from(random.normal_f32()))
}

#[test]
fn a_tenth_more_time_is_a_change_and_noise_is_none() {
    let measure = |seconds, seed| Estimate::from_samples((0..48).map(|i| noisy(seconds, seed, i)));
    for (factor, change) in [(1.1, Change::Slower), (1.0, Change::Unproven), (0.9, Change::Faster)]
    {
        let judge = |seed| Comparison::new(measure(factor, seed), measure(1.0, !seed)).change;
        let right = (0..100).filter(|&seed| judge(seed) == change).count();
        assert!(right >= 95, "{factor}: {right} of 100");
    }
}

#[test]
fn nothing_follows_from_one_sample_or_from_a_machine_whose_speed_drifts() {
    let steady = Estimate::from_samples([1.0; 100]);
    let drifting = (0..1000).map(|i| 0.9 + 0.0004 * f64::from(i));
    for time in [Estimate::from_samples([5.0]), Estimate::from_samples(drifting)] {
        assert_eq!(Comparison::new(time, steady).change, Change::Unproven, "{time:?}");
        assert_eq!(Comparison::new(steady, time).change, Change::Unproven, "{time:?}");
    }
}

/// Uses the thread count as a stand-in launch parameter.
fn variants(threads: &[usize]) -> Vec<Variant> {
    let variant = |&threads: &usize| Variant {
        name: format!("threads = {threads}"),
        kernels: Arc::new(Cpu::serial(SimdLevel::best(), threads)),
    };
    threads.iter().map(variant).collect()
}

/// Steps that are a tenth faster with 3 threads, and have another result with 4.
#[derive(Default)]
struct MadeUp {
    /// Of each step so far.
    threads: Vec<usize>,
}

impl Workload for MadeUp {
    fn describe(&self) -> String {
        "made-up steps".into()
    }
    fn precision(&self) -> Profile {
        Profile::Grid
    }
    fn tokens(&self) -> usize {
        1
    }
    fn step(&mut self, kernels: &Arc<dyn Kernels>, _: Timing) -> Result<StepTimes, Error> {
        let threads = kernels.describe().split(' ').nth(2).unwrap().parse().unwrap();
        self.threads.push(threads);
        let seconds = noisy(if threads == 3 { 0.9 } else { 1.0 }, 1, self.threads.len() as u64);
        Ok(StepTimes { seconds, ..StepTimes::default() })
    }
    fn result(&self) -> Option<Hash> {
        Some(Hash([u8::from(self.threads.last() == Some(&4)); 32]))
    }
}

#[test]
fn variants_take_turns_and_only_a_real_gain_wins() {
    let effort = Effort { min_rounds: 48, ..Effort::QUICK };
    for (threads, winner) in [([1, 2, 3], Some(2)), ([1, 2, 5], None), ([3, 1, 2], None)] {
        let mut workload = MadeUp::default();
        let ratios = time_variants(&mut workload, &variants(&threads), None, effort).unwrap();
        assert_eq!(fastest_variant(&ratios), winner, "{ratios:?}");
        assert_eq!(workload.threads, threads.repeat(1 + 48));
    }
}

#[test]
fn a_variant_that_changes_a_bit_is_named() {
    let error = time_variants(&mut MadeUp::default(), &variants(&[1, 4]), None, Effort::QUICK);
    assert!(error.unwrap_err().message().starts_with("threads = 4 changes"));
    let case = planted(|kernels| if kernels.describe().contains("4 threads") { 0.0 } else { -0.0 });
    check_variants(&case, &variants(&[1, 2])).unwrap();
    let error = check_variants(&case, &variants(&[1, 2, 4]));
    assert!(error.unwrap_err().message().starts_with("threads = 4 changes"));
}
