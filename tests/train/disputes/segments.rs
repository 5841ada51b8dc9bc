//! Disputes about a segment of a plain run. The healthy machine is the command line.

use std::path::{Path, PathBuf};
use std::process::Command;

use neuroshard::crypto::Domain;
use neuroshard::data::{Manifest, Options, prepare};
use neuroshard::dispute::{SegmentDispute, SegmentOutcome};
use neuroshard::job::{self, RunConfig};
use neuroshard::tensor::MemMut;
use neuroshard::train::{Parent, Plan, Receipts};

use super::*;
use crate::sweep;

const CONFIG: &str = "
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, vocab = 272, tied = true }
device = { kind = 'cpu', threads = 1 }
numerics = { profile = 'f32' }
parallel = { shards = 2 }
optim = { kind = 'muon', warmup_steps = 2, schedule = 'cosine' }
[train]
steps = 4
seq_len = 12
batch_sequences = 2
micro_batch_sequences = 1
checkpoint_every = 2
receipt_every = 2
keep_checkpoints = 0
eval_every = 0
eval_sequences = 1
";

/// Runs a command in `dir`, checks its exit code, and returns all that it has printed.
#[track_caller]
fn neuroshard(dir: &Path, words: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_neuroshard"));
    let ran = command.current_dir(dir).args(words.split_whitespace()).output().unwrap();
    let text = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    assert_eq!(ran.status.code(), Some(code), "{words}: {text}");
    text
}

/// The two steps after a checkpoint of a run.
struct Segment {
    dir: PathBuf,
    name: &'static str,
    first_step: u64,
    config: RunConfig,
    plan: Plan,
    loader: Loader,
}

impl Segment {
    /// Trains the run `name` in `dir`.
    fn train(dir: &Path, name: &'static str, flags: &str, first_step: u64) -> Self {
        neuroshard(dir, &format!("train {name} --receipts {flags}"), 0);
        let text = fs::read_to_string(dir.join(name).join("config.toml")).unwrap();
        let mut config = RunConfig::from_text(name, &text, &[]).unwrap();
        config.find_inputs(&dir.join(name));
        let dataset = Arc::new(Dataset::open(&config.data, 272).unwrap());
        let mut plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let receipts = Receipts::read(&dir.join(name).join("receipts.jsonl")).unwrap();
        if let Some(parent) = Parent::from_settings(&receipts.head.plan) {
            plan = plan.with_parent(parent);
        }
        let loader = plan.loader(dataset).unwrap();
        Self { dir: dir.to_owned(), name, first_step, config, plan, loader }
    }

    fn first_run(dir: &Path, flags: &str) -> Self {
        fs::write(dir.join("config.toml"), CONFIG).unwrap();
        Self::train(dir, "run", &format!("--config config.toml {flags}"), 2)
    }

    fn begin(&self) -> SegmentDispute {
        let steps = self.first_step + 1..=self.first_step + 2;
        SegmentDispute::new(self.config.parts(), &self.plan, self.loader.dataset(), steps).unwrap()
    }

    /// The turn of a healthy machine, which ends with this exit code.
    #[track_caller]
    fn healthy_turn(&self, flags: &str, code: i32) -> String {
        let (name, step) = (self.name, self.first_step + 1);
        neuroshard(&self.dir, &format!("audit {name} --step {step} --dispute file {flags}"), code)
    }

    /// The turn of a machine that interprets all steps, and flips a bit in the output of `fault`.
    fn interpreted_turn(&self, fault: Option<OperationId>) -> SegmentOutcome {
        let file = self.dir.join("file");
        let read = |bytes: Vec<u8>| SegmentDispute::from_bytes(&bytes).unwrap();
        let mut dispute = fs::read(&file).map_or_else(|_| self.begin(), read);
        let (program, plan, loader) = (&dispute.program().unwrap(), &self.plan, &self.loader);
        let saved = self.dir.join(format!("{}/checkpoints/{:08}", self.name, self.first_step));
        let (mesh, layers) = (Mesh::single(plan.parallel.shards), 0..plan.dims.layers);
        let mut trainer = Trainer::from_checkpoint(cpu(), plan, &mesh, layers, &saved).unwrap();
        let start = dispute.replay::<job::Error>(program, &Need::State(0), &mut trainer, loader);
        let inspect = &mut |id, output: &mut Tensor| {
            if let (true, MemMut::Host(bytes)) = (Some(id) == fault, output.view_mut().into_mem()) {
                bytes[0] ^= 1;
            }
            Ok(())
        };
        let setup = InterpreterSetup {
            program,
            kernels: cpu(),
            loader,
            history: None,
            snapshot: 0,
            inspect,
        };
        let mut interpreter = Interpreter::new(setup, start.unwrap().1.unwrap());
        let mut run =
            |stages| Vec::from_iter((0..stages).map(|it| interpreter.run_stage(it).unwrap()));
        let replayed = match dispute.need(program).unwrap() {
            Need::Nothing => Replayed::Nothing,
            Need::Hashes(all) => Replayed::Hashes(run(all.len())),
            Need::State(stages) => {
                run(stages);
                Replayed::State(interpreter)
            }
        };
        let outcome = dispute.play(program, replayed, cpu()).unwrap();
        fs::write(file, dispute.to_bytes()).unwrap();
        outcome
    }

    /// The first operation of the second step with this name.
    fn operation(&self, name: &str) -> Option<OperationId> {
        let program = self.begin().program().unwrap();
        let find = |cell| {
            let operation = program.operations(1, cell).iter().position(|it| it == name)?;
            Some(OperationId { stage: 1, cell, operation })
        };
        Some((0..program.cells(1)).find_map(find).unwrap())
    }

    fn assert_program_equals_trainer(&self, flags: &str) {
        assert!(self.healthy_turn(flags, 0).contains("the second machine's turn"));
        assert_eq!(self.interpreted_turn(None), SegmentOutcome::Agreed, "{}", self.name);
        fs::remove_file(self.dir.join("file")).unwrap();
    }

    /// Plays against a first machine that miscomputes an output of one tile, and returns the proof.
    fn convict(&self, operation: &str, flags: &str) -> Vec<u8> {
        let fault = self.operation(operation);
        // It selects a step and a cell, and then proves an operation wrong.
        for (code, says) in
            [(0, "first machine's turn"), (0, "first machine's turn"), (1, "PROVED")]
        {
            assert_eq!(self.interpreted_turn(fault), SegmentOutcome::Answered);
            assert!(neuroshard(&self.dir, "audit verify file", 1).contains("is not finished"));
            assert!(self.healthy_turn(flags, code).contains(says));
        }
        let verified = neuroshard(&self.dir, "audit verify file", 0);
        let sentence = format!("the first machine miscomputed {operation} (");
        let step = format!("step {}", self.first_step + 2);
        assert!(verified.contains(&sentence) && verified.contains(&step), "{verified}");
        let proof = fs::read(self.dir.join("file")).unwrap();
        fs::remove_file(self.dir.join("file")).unwrap();
        proof
    }
}

const TOKENS: &str = "the tokens of its batch";

/// Prepares the datasets `text` and `chats`, which has a loss mask.
fn prepare_datasets(dir: &Path) {
    let dataset = |input: &str, name: &str, text: String, options: Options| {
        fs::write(dir.join(input), text).unwrap();
        prepare(&[dir.join(input)], &dir.join(name), &options, &|_| {}).unwrap();
    };
    let text = (0..300).map(|i| format!("say {} now\n", i * i)).collect();
    let options = Options { vocab_size: 270, block_tokens: Some(97), ..Options::default() };
    dataset("text.txt", "text", text, options);
    let chat = |i| {
        let turn = |role| format!(r#"{{"role": "{role}", "content": "{i}"}}"#);
        format!("{{\"messages\": [{}, {}]}}\n", turn("user"), turn("assistant"))
    };
    let jinja = "{% for m in messages %}{{ m.content + '<|endoftext|>' }}{% endfor %}";
    fs::write(dir.join("template"), jinja).unwrap();
    let tokenizer = Some(dir.join("text").join(Manifest::TOKENIZER_FILE));
    let chat_template = Some(dir.join("template"));
    let options = Options { tokenizer, chat_template, seq_len: 12, ..Options::default() };
    dataset("chats.jsonl", "chats", (0..300).map(chat).collect(), options);
}

#[test]
fn a_grown_run_on_a_mixture_equals_its_program_and_its_tokens_are_opened() {
    let temp = tempfile::tempdir().unwrap();
    prepare_datasets(temp.path());
    let mixture = "--set data.mixture=[{dir='text',weight=1},{dir='chats',weight=2}]";
    let flags = format!("{mixture} --set numerics.profile=bf16 --set optim.schedule=constant");
    let parent = Segment::first_run(temp.path(), &flags);
    parent.assert_program_equals_trainer("--ranks 2");
    // With another batch size, the position in the data does not follow from the step.
    let flags = "--from run --set train.steps=6 --set model.layers=2 --set train.batch_sequences=4";
    let grown = Segment::train(temp.path(), "grown", flags, 4);
    assert!(grown.plan.growth.is_some() && grown.plan.next_sequence(4) == 8);
    grown.assert_program_equals_trainer("--ranks 2 --set parallel.stages=2");
    assert_no_mutation_panics(&grown.convict(TOKENS, ""));
}

#[test]
fn the_machine_with_a_fault_loses_in_either_role() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, segment) = (temp.path(), Segment::first_run(temp.path(), "--set optim.kind=adamw"));
    segment.assert_program_equals_trainer("");
    assert_no_mutation_panics(&segment.convict(TOKENS, "--ranks 2"));

    let fault = segment.operation("the embedding lookup");
    for outcome in [SegmentOutcome::Selected, SegmentOutcome::Selected, SegmentOutcome::Refuted] {
        segment.healthy_turn("", 0);
        assert_eq!(segment.interpreted_turn(fault), outcome);
    }
    let other_steps = neuroshard(dir, "audit run --step 1 --dispute file", 2);
    assert!(other_steps.contains("it is about steps 3 to 4"), "{other_steps}");

    // A fault that does not recur.
    fs::remove_file(dir.join("file")).unwrap();
    segment.interpreted_turn(fault);
    segment.healthy_turn("", 0);
    assert!(segment.healthy_turn("", 1).contains("UNSTABLE"));

    fs::write(dir.join("file"), "a letter").unwrap();
    assert!(segment.healthy_turn("", 2).contains("it is not a dispute"));
    let mut private = segment;
    private.config.privacy.noise = Some(1.0);
    assert!(matches!(private.begin().program(), Err(dispute::Error::Private)));
}

/// A forger also repairs the checksum. Nothing is signed, so some of its files are valid.
fn assert_no_mutation_panics(proof: &[u8]) {
    let (mut random, kernels, mut rejected) = (Random(sweep::seed() << 24), cpu(), 0);
    let cases = sweep::cases(100_000, 500);
    for _ in 0..cases {
        let mut bytes = proof[..proof.len() - 32].to_vec();
        let at = random.below(bytes.len() - 8);
        match random.below(4) {
            0 => bytes[at..at + 8].fill(255),
            1 => bytes[at..at + 4].fill(0),
            _ => bytes[at] ^= 1 << random.below(8),
        }
        bytes.extend(Hash::digest(Domain::Dispute, &bytes).0);
        if let Err(error) =
            SegmentDispute::from_bytes(&bytes).and_then(|it| it.verify(kernels.clone()))
        {
            assert!(error.is_verdict(), "{error}");
            rejected += 1;
        }
    }
    assert!(rejected > cases / 4, "{rejected}");
}
