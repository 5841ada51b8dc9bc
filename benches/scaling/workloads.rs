//! The computations whose times are predicted. All use the `grid` profile.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard::config::RunConfig;
use neuroshard::job::prepare_stories;
use neuroshard_data::{self as data, Batch, Dataset, Loader, Options};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Precision;
use neuroshard_train::collective;
use neuroshard_train::model::{self, Dims, KvCache, NeuroLlm, NewTokens, PackedModel, Params};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::train::{Plan, StopReasons, Trainer};
use tempfile::TempDir;

use super::machine::Machine;
use super::recorder::record;
use super::trace::add_trace;
use super::{Prediction, Workload, WorkloadName, cpu, time};
use crate::round::{self, phases::OverheadBench};

/// The sizes of all workloads.
#[derive(Clone)]
pub struct Sizes {
    preset: String,
    dims: Dims,
    /// Tokens of a training sequence. A prompt has half as many.
    seq_len: usize,
    /// Of a training step. Only a step of two can be measured as well as predicted.
    pub micro_batches: usize,
    text_bytes: usize,
}

impl Sizes {
    pub fn new(preset: &str, megabytes: f64) -> Self {
        let config = model::Config { preset: Some(preset.into()), ..model::Config::default() };
        let text_bytes = (megabytes * 1e6) as usize;
        Self {
            preset: preset.into(),
            dims: config.dims().unwrap(),
            seq_len: 2048,
            micro_batches: 8,
            text_bytes,
        }
    }

    /// For the test.
    pub fn small() -> Self {
        let nano = Self::new("nano", 0.02);
        Self { dims: Dims { vocab: 512, ..nano.dims }, seq_len: 64, micro_batches: 2, ..nano }
    }
}

/// A workload and its description.
pub fn create(name: WorkloadName, sizes: &Sizes) -> (String, Box<dyn Workload>) {
    let Sizes { preset, seq_len, micro_batches, text_bytes, .. } = sizes;
    let prompt = seq_len / 2;
    match name {
        WorkloadName::Training => (
            format!("a training step of {preset}: {micro_batches} x {seq_len} tokens, with Muon"),
            Box::new(Training(sizes.clone())),
        ),
        WorkloadName::Prefill => (
            format!("prefill of {prompt} tokens with {preset}"),
            Box::new(Inference::new(sizes, 0, vec![prompt])),
        ),
        WorkloadName::Decoding => (
            format!("decoding {DECODED_TOKENS} tokens after {prompt} with {preset}"),
            Box::new(Inference::new(sizes, prompt, vec![1; DECODED_TOKENS])),
        ),
        WorkloadName::OuterStep => (
            format!("a trainer's outer step of {preset}, from {MEMBERS} updates"),
            Box::new(OuterStep::new(sizes)),
        ),
        WorkloadName::DataPreparation => (
            format!("preparing {text_bytes} bytes in {FILES} files, with a given tokenizer"),
            Box::new(DataPreparation::new(*text_bytes)),
        ),
    }
}

/// A step with the defaults of `125m`: Muon, and eight batch shards of one sequence each.
///
/// A whole step takes minutes on one core, so two models of one layer stand in for it. The first
/// has the real vocabulary, and counts once. The second has almost none, and counts for each other
/// layer. Both run two micro-batches, and the second of these counts for all later ones.
struct Training(Sizes);

impl Training {
    /// The vocabulary of each model, and how often it counts.
    fn models(&self) -> [(usize, f64); 2] {
        let dims = &self.0.dims;
        [(dims.vocab, 1.0), (SMALL_VOCAB, dims.layers as f64 - 1.0)]
    }

    /// A function that takes a step of a model with one layer. It has been called once, so that all
    /// memory has been touched.
    fn stepper(&self, cpu: Arc<Cpu>, vocab: usize) -> impl FnMut() + use<> {
        let Sizes { preset, seq_len, dims, .. } = &self.0;
        let settings = format!(
            "[model]\npreset = '{preset}'\nlayers = 1\nvocab = {vocab}\n\
             [train]\nseq_len = {seq_len}\nbatch_sequences = 2\nmicro_batch_sequences = 1\n\
             steps = 1000\n[parallel]\nshards = 2\n[optim]\nkind = 'muon'\n\
             [numerics]\nprofile = 'grid'\n"
        );
        let config = RunConfig::from_text("the benchmark", &settings, &[]).unwrap();
        let beside = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("run");
        let dir = prepare_stories(&beside, dims.vocab, config.train.seq_len).unwrap();
        let dataset = Arc::new(Dataset::from(data::Corpus::open(&dir).unwrap()));
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let loader = plan.loader(dataset).unwrap();
        let mesh = Mesh::new(collective::single_rank(), 1, 2).unwrap();
        let mut trainer = Trainer::new(cpu, &plan, &mesh, 0..1).unwrap();
        let mut step = move || {
            let batch = read_batch(&loader, trainer.steps_done(), vocab);
            trainer.step(&batch, StopReasons::NONE).unwrap();
        };
        step();
        step
    }
}

/// The batch of a step, with its tokens folded into `vocab`.
fn read_batch(loader: &Loader, step: u64, vocab: usize) -> Batch {
    let mut batch = loader.batch(step).unwrap();
    for token in batch.inputs.iter_mut().chain(&mut batch.targets) {
        *token %= vocab as u32;
    }
    batch
}

impl Workload for Training {
    fn predict(&self, machines: &[Machine]) -> Vec<Prediction> {
        let mut predictions = vec![Prediction::new(); machines.len()];
        for (vocab, times) in self.models() {
            for (machine, prediction) in machines.iter().zip(&mut predictions) {
                let trace = record(self.stepper(Arc::new(serial_cpu(machine)), vocab));
                let last = |name| trace.iter().rposition(|it| it.name == name).unwrap();
                // The sums of the last gradients precede the checksums of the weights.
                let is_checksum = |index: &usize| trace[*index].name == "checksum";
                let end = (last("embedding backward")..).find(is_checksum).unwrap();
                let second_micro_batch = &trace[last("embedding forward")..end];
                let mut of_model = Prediction::new();
                add_trace(&mut of_model, machine, &trace, 1.0);
                let more = (self.0.micro_batches - 2) as f64;
                add_trace(&mut of_model, machine, second_micro_batch, more);
                for (name, cost) in of_model {
                    // Only the first model stands for the embedding.
                    let is_counted = vocab != SMALL_VOCAB || !name.starts_with("embedding");
                    let sum = prediction.entry(name).or_default();
                    *sum = sum.plus(cost, if is_counted { times } else { 0.0 });
                }
            }
        }
        predictions
    }

    fn measure(&self, threads: usize) -> f64 {
        let step_s = |(vocab, times)| times * time(self.stepper(Arc::new(cpu(threads)), vocab));
        self.models().into_iter().map(step_s).sum()
    }
}

/// Appends some pieces of text to one sequence.
struct Inference {
    model: NeuroLlm,
    /// The sequence before the pieces.
    start: KvCache,
    /// Their numbers of tokens.
    pieces: Vec<usize>,
}

impl Inference {
    fn new(sizes: &Sizes, prompt: usize, pieces: Vec<usize>) -> Self {
        let cpu = cpu(0);
        let params = Params::random(&cpu, &sizes.dims, 1).unwrap();
        let model = NeuroLlm::new(&cpu, sizes.dims, Precision::Grid, params, sizes.seq_len);
        let model = model.unwrap();
        let packed = pack(&model, &cpu);
        let mut start = KvCache::new(&cpu, &packed, sizes.seq_len).unwrap();
        if prompt > 0 {
            append(&packed, &cpu, &mut start, prompt);
        }
        Self { model, start, pieces }
    }

    /// A function that appends the pieces to a copy of the sequence.
    fn appender<'a>(&'a self, model: &'a PackedModel, cpu: &'a Cpu) -> impl FnOnce() + 'a {
        let mut sequence = self.start.duplicate(cpu).unwrap();
        move || {
            for &tokens in &self.pieces {
                append(model, cpu, &mut sequence, tokens);
            }
        }
    }
}

/// A copy of `model` whose weights are divided among the threads of `cpu`.
fn pack(model: &NeuroLlm, cpu: &Cpu) -> PackedModel {
    let params = model.params.clone();
    let copy = NeuroLlm::new(cpu, *model.dims(), model.precision(), params, model.positions());
    PackedModel::new(cpu, copy.unwrap()).unwrap()
}

fn append(model: &PackedModel, cpu: &Cpu, sequence: &mut KvCache, tokens: usize) {
    let tokens = &Vec::from_iter((0..tokens).map(|i| (i * 7919 % model.vocab()) as u32));
    model.append(cpu, &mut [NewTokens { sequence, tokens }]).unwrap();
}

impl Workload for Inference {
    fn predict(&self, machines: &[Machine]) -> Vec<Prediction> {
        let predict = |machine| {
            let cpu = serial_cpu(machine);
            let model = pack(&self.model, &cpu);
            self.appender(&model, &cpu)();
            let trace = record(self.appender(&model, &cpu));
            let mut prediction = Prediction::new();
            add_trace(&mut prediction, machine, &trace, 1.0);
            prediction
        };
        machines.iter().map(predict).collect()
    }

    fn measure(&self, threads: usize) -> f64 {
        let cpu = cpu(threads);
        let model = pack(&self.model, &cpu);
        self.appender(&model, &cpu)();
        time(self.appender(&model, &cpu))
    }
}

/// Verifies and aggregates the updates of a round, applies them, and hashes the new weights.
struct OuterStep {
    genesis: Genesis,
}

impl OuterStep {
    fn new(Sizes { preset, dims, .. }: &Sizes) -> Self {
        let overrides = [
            format!("model.preset={preset}"),
            format!("model.vocab={}", dims.vocab),
            "federation.snapshot_rounds=2".into(),
        ];
        Self { genesis: round::genesis(MEMBERS, &overrides) }
    }

    /// Calls `observe` with a function that takes the step.
    fn with_step<R>(&self, observe: impl FnOnce(&mut (dyn FnMut() + Send)) -> R) -> R {
        let dir = scratch_dir();
        let bench = OverheadBench::new(&self.genesis, dir.path()).unwrap();
        let mut model = None;
        bench.catch_up(&mut model, 1..1);
        observe(&mut || bench.catch_up(&mut model, 1..2))
    }
}

impl Workload for OuterStep {
    fn predict(&self, machines: &[Machine]) -> Vec<Prediction> {
        let parameters = self.genesis.model.dims().unwrap().parameters() as usize;
        self.with_step(|step| predict_on_rayon(machines, parameters * OUTER_BYTES_PER_WEIGHT, step))
    }

    fn measure(&self, threads: usize) -> f64 {
        self.with_step(|step| time_on_threads(threads, step))
    }
}

/// Checks, tokenizes and writes some files of JSON lines.
struct DataPreparation {
    dir: TempDir,
    files: Vec<PathBuf>,
}

impl DataPreparation {
    fn new(text_bytes: usize) -> Self {
        let dir = scratch_dir();
        let write = |name: String, documents: std::ops::Range<usize>| {
            let line = |number| format!("{}\n", serde_json::json!({ "text": document(number) }));
            let path = dir.path().join(name);
            fs::write(&path, documents.map(line).collect::<String>()).unwrap();
            path
        };
        let each = text_bytes.div_ceil(FILES * DOCUMENT_BYTES);
        let file = |i| write(format!("{i}.jsonl"), i * each..(i + 1) * each);
        let files: Vec<_> = (0..FILES).map(file).collect();
        let sample = write("sample.jsonl".into(), 0..(FILES * each).min(64));
        data::prepare(&[sample], &dir.path().join("sample"), &Options::default(), &|_| {}).unwrap();
        Self { dir, files }
    }

    fn prepare(&self) {
        let tokenizer = Some(self.dir.path().join("sample/tokenizer.json"));
        let out = tempfile::tempdir_in(self.dir.path()).unwrap();
        let options = Options { tokenizer, ..Options::default() };
        data::prepare(&self.files, &out.path().join("dataset"), &options, &|_| {}).unwrap();
    }
}

/// A text of made-up words, which differs for each `number`.
fn document(number: usize) -> String {
    let mut text = format!("{number}.");
    while text.len() < DOCUMENT_BYTES {
        let mut word = (number * 7919 + text.len()).pow(2) % 8191;
        text.push(' ');
        while word > 0 {
            text += ["ka", "lo", "mi", "ne", "ru", "s", "t", "ve", "a", "in"][word % 10];
            word /= 10;
        }
    }
    text
}

impl Workload for DataPreparation {
    fn predict(&self, machines: &[Machine]) -> Vec<Prediction> {
        // A core tokenizes a few megabytes a second, so memory is no limit.
        predict_on_rayon(machines, 0, || self.prepare())
    }

    fn measure(&self, threads: usize) -> f64 {
        time_on_threads(threads, || self.prepare())
    }
}

/// Kernels that split their work for `machine`, and run it where the recorder sees it.
fn serial_cpu(machine: &Machine) -> Cpu {
    Cpu::serial(SimdLevel::best(), machine.cores)
}

/// Predictions for `work` that calls rayon itself, and reads and writes `bytes`.
fn predict_on_rayon(
    machines: &[Machine],
    bytes: usize,
    work: impl FnOnce() + Send,
) -> Vec<Prediction> {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(1).build().unwrap();
    let mut trace = pool.install(|| record(work));
    let [whole] = &mut trace[..] else { panic!("the work uses no kernels") };
    assert!(!whole.work.regions.is_empty(), "the work marks its regions");
    whole.bytes = bytes;
    let predict = |machine| {
        let mut prediction = Prediction::new();
        add_trace(&mut prediction, machine, &trace, 1.0);
        prediction
    };
    machines.iter().map(predict).collect()
}

fn time_on_threads(threads: usize, work: impl FnOnce() + Send) -> f64 {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
    time(|| pool.install(work))
}

fn scratch_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// The head of a model with this vocabulary costs next to nothing.
const SMALL_VOCAB: usize = 32;
const DECODED_TOKENS: usize = 16;
const MEMBERS: u64 = 4;
/// Weights and momentum are read for two checksums, and read and written in the step. The aggregate
/// is written and read, and the weights are hashed.
const OUTER_BYTES_PER_WEIGHT: usize = 4 * 11;
const FILES: usize = 8;
const DOCUMENT_BYTES: usize = 4000;
