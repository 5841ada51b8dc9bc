//! The LM head skips the rows without a target, which must change no bit.

use std::sync::{Arc, Mutex};

use neuroshard_base::crypto::Hash;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::MASKED;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::{
    ActivationMode, Activations, Config, Dims, HeadParams, Lora, MicroBatch, NeuroLlm, Params,
    TokenSet, optim,
};
use neuroshard_train::parallel::{self, Mesh};
use neuroshard_train::{
    self as train, Plan, PlanSections, PrivacyConfig, PrivacySecret, PrivateBatch, StopReasons,
    Trainer,
};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::gradients::Backward;

const SEQUENCES: usize = 2;
/// Two groups in the head's input gradient, the second one short.
const VOCAB: usize = 300;

/// Whether a row of the micro-batch has a target.
type Mask = fn(usize) -> bool;

/// Across the ends of a group, a chunk and a sequence.
const ACROSS: Mask = |row| (250..310).contains(&row);
const MASKS: [Mask; 9] = [
    |_| true,
    |_| false,
    |row| row == 0,
    |row| row == 511,
    |row| row != 0,
    |row| row < 100,
    |row| row % 2 == 1,
    ACROSS,
    |row| draw(1, row / 9, 3) == 0,
];

fn draw(stream: u64, index: usize, below: usize) -> u32 {
    let address = Address { seed: 1, purpose: Purpose::Test, step: stream, index: index as u64 };
    address.below(below as u64) as u32
}

fn tokens(rows: usize) -> Vec<u32> {
    (0..rows).map(|row| draw(2, row, VOCAB)).collect()
}

fn targets(rows: usize, mask: Mask) -> Vec<u32> {
    (0..rows).map(|row| if mask(row) { draw(3, row, VOCAB) } else { IGNORE_INDEX }).collect()
}

/// Models whose head is trained, frozen, and trained in three rows. The width fills no vector.
fn models(vocab: usize) -> [Dims; 3] {
    let usual = Config::default().dims().unwrap();
    let block = Dims { width: 22, heads: 1, kv_heads: 1, head_dim: 4, ffn: 12, ..usual };
    let lora = |tokens| Some(Lora { rank: 2, alpha: 4.0, base: None, tokens });
    [None, lora(TokenSet::default()), lora(TokenSet::covering([1, 2, 299]))].map(|lora| Dims {
        layers: 1,
        vocab,
        tied: false,
        lora,
        ..block
    })
}

fn activations(cpu: &Cpu, model: &NeuroLlm, mode: ActivationMode, skips: bool) -> Activations {
    let shape = (SEQUENCES, model.positions());
    let mut acts = Activations::new(cpu, model.dims(), model.precision(), shape, mode).unwrap();
    acts.scratch.skips_masked_rows = skips;
    acts
}

/// The bits of all results after each of `masks`, by name. The micro-batches share their buffers,
/// and add to the same gradients.
fn results(cpu: &Cpu, model: &NeuroLlm, masks: &[Mask], skips: bool) -> Vec<(String, Vec<u32>)> {
    let tokens = tokens(SEQUENCES * model.positions());
    let mut evaluation = activations(cpu, model, ActivationMode::ForwardOnly, skips);
    let mut training = activations(cpu, model, ActivationMode::Stored, skips);
    let mut grads = model.gradients(cpu).unwrap();
    let mut results = Vec::new();
    for (index, &mask) in masks.iter().enumerate() {
        let targets = targets(tokens.len(), mask);
        let batch = MicroBatch { tokens: &tokens, targets: &targets };
        model.losses(cpu, batch, &mut evaluation).unwrap();
        model.forward_backward(cpu, batch, 0.01, &mut training, &mut grads).unwrap();
        let mut all: Vec<(String, &Tensor)> = grads.params.as_ref().into_named();
        all.push(("evaluation".into(), evaluation.losses()));
        all.push(("losses".into(), training.losses()));
        all.push(("stream".into(), training.micro_batch.residuals.last().unwrap()));
        for (name, tensor) in all.into_iter().filter(|(_, it)| !it.shape().is_empty()) {
            let values = tensor.host::<f32>();
            assert!(values.iter().all(|x| x.is_finite()), "{name}");
            let bits = values.iter().map(|x| x.to_bits()).collect();
            results.push((format!("{name} after mask {index}"), bits));
        }
    }
    results
}

fn assert_skipping_is_exact(dims: Dims, precision: Profile, seq_len: usize, masks: &[Mask]) {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let params = Params::random(&cpu, &dims, 7).unwrap();
    let model = NeuroLlm::new(&cpu, dims, precision, params, seq_len).unwrap();
    let [got, want] = [true, false].map(|skips| results(&cpu, &model, masks, skips));
    for (got, want) in got.iter().zip(&want) {
        assert!(got == want, "{}: {precision:?}, {seq_len} tokens, {:?}", got.0, dims.lora);
    }
}

#[test]
fn skipping_changes_no_bit() {
    // In `grid`, sequences of whole groups share a chunk, and others each have their own.
    let cases = [(Profile::Grid, 256), (Profile::Grid, 300), (Profile::F32, 300)];
    for dims in models(VOCAB) {
        for (precision, seq_len) in cases {
            assert_skipping_is_exact(dims, precision, seq_len, &MASKS);
        }
    }
}

#[test]
fn skipping_changes_no_bit_in_several_chunks_of_a_sequence() {
    // The smallest vocabulary whose chunks have only 256 rows.
    for dims in models(16_385) {
        assert_skipping_is_exact(dims, Profile::Grid, 260, &[ACROSS]);
    }
}

/// A NaN in the head reaches the gradient of every row that is computed, and of no other.
#[test]
fn only_rows_with_targets_are_computed_but_a_nan_is_never_missed() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let tokens = tokens(512);
    for dims in models(VOCAB) {
        let mut params = Params::random(&cpu, &dims, 7).unwrap();
        params.lm_head.as_mut().unwrap().host_mut::<f32>()[7] = f32::NAN;
        let model = NeuroLlm::new(&cpu, dims, Profile::Grid, params, 256).unwrap();
        let computed_rows = |mask: Mask, skips| {
            let mut acts = activations(&cpu, &model, ActivationMode::Stored, skips);
            let batch = MicroBatch { tokens: &tokens, targets: &targets(512, mask) };
            let pass = model.forward(&cpu, batch, &mut acts).unwrap();
            let Params { final_norm, lm_head, .. } = &mut model.gradients(&cpu).unwrap().params;
            let grads = HeadParams { final_norm, lm_head: lm_head.as_mut().unwrap() };
            let Activations { micro_batch, scratch } = &mut acts;
            let start = AccumulatorInit::Zero;
            pass.head_backward(model.head_weights(), 1.0, micro_batch, scratch, grads, start)
                .unwrap();
            let rows = micro_batch.residuals.last().unwrap().host::<f32>().chunks(dims.width);
            rows.filter(|row| row.iter().any(|x| x.is_nan())).count()
        };
        assert_eq!(computed_rows(ACROSS, false), 512);
        assert_eq!(computed_rows(ACROSS, true), 60);
        assert_eq!(computed_rows(|_| false, true), 1);
    }
}

#[test]
fn the_work_of_a_private_run_does_not_depend_on_its_mask() {
    let dir = tempfile::tempdir().unwrap();
    let secret = PrivacySecret::read_or_make(&dir.path().join("secret")).unwrap();
    let sections = PlanSections {
        run: &train::Run::default(),
        model: &Config { layers: Some(1), vocab: Some(VOCAB), ..Config::default() },
        data: &neuroshard_data::Config::default(),
        numerics: &train::Numerics::default(),
        parallel: &parallel::Config { shards: 1, ..Default::default() },
        train: &train::Config { seq_len: 64, batch_sequences: 1, ..Default::default() },
        optim: &optim::Config { kind: optim::InnerOptimizer::AdamW, ..Default::default() },
        privacy: &PrivacyConfig::OFF,
    };
    let mut plan = Plan::new(&sections, Hash([0; 32])).unwrap();
    let mesh = Mesh::single(1);
    for noise in [None, Some(1.0)] {
        plan.privacy.noise = noise;
        let [short, long] = [1, 64].map(|unmasked| {
            let mut sequence = tokens(65);
            for token in &mut sequence[..65 - unmasked] {
                *token |= MASKED;
            }
            let mut batch = neuroshard_data::Batch::default();
            batch.push(&sequence);
            let private = PrivateBatch::new(1, 64, &mesh, |_| Ok(sequence.clone())).unwrap();
            let cpu = Arc::new(Cpu::serial(SimdLevel::best(), 16));
            let mut trainer = Trainer::new(cpu, &plan, &mesh, 0..1).unwrap();
            let evaluation = parallel_loops(|| trainer.losses(&batch).unwrap());
            let step = parallel_loops(|| match noise {
                Some(_) => trainer.private_step(&private, secret, StopReasons::NONE).unwrap(),
                None => trainer.step(&batch, StopReasons::NONE).unwrap(),
            });
            [evaluation, step]
        });
        let is_same = [0, 1].map(|i| short[i] == long[i]);
        assert_eq!(is_same, [noise.is_some(); 2], "{noise:?}");
    }
}

/// The parallel loops of `work` on a serial CPU, each with its number of tasks.
fn parallel_loops<R>(work: impl FnOnce() -> R) -> Vec<String> {
    let log = Arc::new(LoopLog::default());
    tracing::subscriber::with_default(log.clone(), work);
    std::mem::take(&mut log.0.lock().unwrap())
}

#[derive(Default)]
struct LoopLog(Mutex<Vec<String>>);

impl Subscriber for LoopLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.name() == "parallel_for"
    }
    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.lock().unwrap().push(span.values().to_string());
        Id::from_u64(1)
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
}
