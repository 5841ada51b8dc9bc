//! A property test: under random legal settings, the trace equals the trainer after every stage,
//! and a judge recomputes sampled tiles of it.
//!
//! The settings include growth, empty rounds, amended round lengths and learning rates, mixtures,
//! loss masks, coded outer steps, and grants of several batches that are used in full or in part.
//! A second test takes one extreme at a time: large extents, unusual base models under LoRA, and
//! spans that overflow.

use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::history::{self, Bundle};
use neuroshard_kernels::tensor::DType;
use neuroshard_protocol::DataSource;
use neuroshard_train as train;

use super::*;
use crate::sweep;

#[test]
fn trainer_trace_and_judge_agree_on_random_settings() {
    let temp = tempfile::tempdir().unwrap();
    let datasets = prepare_datasets(temp.path());
    let cases = sweep::cases(1000, SAMPLE_CASES);
    // Consecutive seeds, so that the seed of a failed case can be the first of a rerun.
    let first_seed = sweep::seed();
    let mut checked = 0;
    for seed in first_seed..first_seed + 10 * cases as u64 + 20 {
        let random = &mut Random(seed << 32);
        let case = Case::random(random, &datasets);
        println!("NEUROSHARD_TEST_SEED={seed}: {case:?}");
        let Some(span) = case.train(random) else { continue };
        check(&span, random);
        checked += 1;
        if checked == cases {
            return;
        }
    }
    panic!("only {checked} of the random settings were legal");
}

const SAMPLE_CASES: usize = 12;

fn check(span: &Span, random: &mut Random) {
    let program = span.program();
    let stages = program.stages();
    let traced = span.interpret(&program, stages, &mut |_, _| (), |_, hashes| Ok(hashes)).unwrap();
    let zero = random.pick(&[Zero::Moments, Zero::Gradients, Zero::Weights]);
    let count = if span.genesis.parallel.shards.is_multiple_of(2) { 2 } else { 1 };
    let ranks = Ranks { count, stages: 1, zero };
    let trained = answered(span.play(&span.transcript, ranks));
    assert_eq!(traced.len(), trained.len());
    let first_difference = traced.iter().zip(&trained).position(|(a, b)| a != b);
    assert_eq!(first_difference, None, "the stage where trace and trainer part, on {ranks:?}");
    assert_eq!(traced.last(), Some(&program.final_hash(program.claim())));

    for stage in [0, 1 + random.below(stages - 2), stages - 1] {
        let stride = random.pick(&[5, 7, 11, 13]);
        let mut tiles = 0;
        let judged = span.interpret(&program, stage, &mut |_, _| (), |mut interpreter, _| {
            interpreter.judge_stage(&span.genesis, stage, stride, &mut |_, _, _| tiles += 1)
        });
        assert!(judged.is_ok() && tiles > 0, "stage {stage}, after {tiles} tiles: {judged:?}");
    }
}

#[derive(Debug)]
struct Case {
    sets: Vec<String>,
    /// Whether the model grows just before the span.
    grows: bool,
    /// Whether an amendment closes the round before the span without updates, as growth does.
    follows_empty_round: bool,
    /// Whether the outer steps are coded.
    has_places: bool,
    /// The most batches per step that the author may train.
    shares: u16,
    /// Datasets and their weights, which an amendment has put in place of the genesis file's.
    mixture: Vec<(PathBuf, u32)>,
}

/// Each row applies with probability 1/4, as one of its alternatives.
const OPTIONAL_SETTINGS: &[&[&str]] = &[
    &["model.tied=true"],
    &["model.recompute=true"],
    &["model.qkv_bias=true"],
    &["model.qk_norm=true"],
    &["model.cut_every=1", "model.cut_every=2"],
    &["model.norm_eps=1e-12", "model.norm_eps=0.1"],
    &["model.rope_base=1.5", "model.rope_base=1e6"],
    &[
        "model.rope_factor=8",
        "model.rope_factor=8 model.rope_original_positions=8",
        "model.rope_type=yarn model.rope_factor=8 model.rope_original_positions=8",
    ],
    &["outer.lr=0.7"],
    &["optim.lr=1e-12 optim.min_lr=0", "optim.lr=0.3", "optim.lr=5"],
    &["optim.clip=0", "optim.clip=1e-30", "optim.clip=0.01"],
    &["optim.weight_decay=0", "optim.weight_decay=3"],
    &["optim.eps=1e-30", "optim.eps=0.1"],
    &["optim.betas=[0.0,0.0]", "optim.betas=[0.5,0.9999]"],
    &["optim.embedding_lr_factor=4"],
    &["optim.embedding_scale=10"],
    &["optim.query_key_lr_factor=2"],
    &["optim.muon_momentum=0.9"],
    &["optim.newton_schulz_steps=2"],
    &["optim.finetune_from=0", "optim.finetune_from=2"],
    &["optim.decay_steps=3"],
    &["train.guard_deviations=0.01 train.guard_after=1", "train.guard_deviations=0"],
    &["train.guard_after=0"],
    &["federation.seed=77"],
];

impl Case {
    fn random(random: &mut Random, datasets: &[PathBuf]) -> Self {
        let grows = random.below(5) == 0;
        let mut sets = required_settings(random, grows);
        for alternatives in OPTIONAL_SETTINGS {
            if random.below(4) == 0 {
                sets.extend(random.pick(alternatives).split(' ').map(String::from));
            }
        }
        if grows {
            sets.push("federation.max_growths=1".into());
        }
        let mut mixture = Vec::new();
        if random.below(2) == 0 {
            let dir = random.pick(datasets);
            let hash = Manifest::load(&dir).unwrap().dataset_hash();
            sets.push(format!("data.dir={}", dir.display()));
            sets.push(format!("federation.dataset='{hash}'"));
            if random.below(2) == 0 {
                for dir in &datasets[random.below(datasets.len())..] {
                    mixture.push((dir.clone(), random.pick(&[1, 2, 7, 1000])));
                }
            }
            // Chats are packed into sequences of ten tokens, and cannot be read in longer ones.
            if dir == datasets[0] || mixture.len() == datasets.len() {
                sets.push(format!("train.seq_len={}", random.pick(&[2, 6, 10])));
            }
        }
        let follows_empty_round = grows || random.below(4) == 0;
        let shares = random.pick(&[1, 2, 3, 5]);
        let has_places = random.below(2) == 0;
        Self { sets, grows, follows_empty_round, has_places, shares, mixture }
    }

    /// Trains a span of three rounds, after up to two others. `None` if the settings are not legal
    /// or too slow, or if training diverges.
    fn train(&self, random: &mut Random) -> Option<Span> {
        let (mut span, sources) = self.found_federation()?;
        let first =
            if self.follows_empty_round { 1 + random.below(2) } else { random.below(3) } as u64;
        span.transcript.id.span.first = first;
        let settings = span.genesis.outer_settings().unwrap();
        let mut first_step = 0;
        let mut plans = Vec::new();
        for round in 0..first + 3 {
            let mut plan = plan_of(&settings, round);
            plan.first_step = first_step;
            plan.size = u8::from(self.grows && round >= first);
            plan.sources.clone_from(&sources);
            plan.is_step_coded = self.has_places;
            if random.below(4) == 0 {
                plan.steps = random.pick(&[1, 2, 5]);
            }
            if random.below(5) == 0 {
                plan.schedule.lr = Some(LearningRate::new(random.pick(&[1e-12, 0.01, 10.0])));
            }
            plan.schedule.total_batches = 3 * span.genesis.train.steps;
            first_step += plan.steps;
            let granted = self.shares;
            let slots = u64::from(granted) + 2;
            let data =
                DataShare { slot: 1, batches: granted, slots, first: slots * plan.first_step };
            let is_empty = self.follows_empty_round && round + 1 == first;
            let batches = if is_empty { 0 } else { random.pick(&[1, 1, 2, granted]).min(granted) };
            plans.push(RoundSpec { plan, data, batches, grows: self.grows && is_empty });
        }
        let (earlier, disputed) = plans.split_at(first as usize);
        let trained = span.train(earlier);
        match trained.and_then(|_| span.train(disputed)) {
            Ok(rounds) => span.transcript.rounds = rounds,
            Err(outer::Error::NonFinite { .. }) => return None,
            Err(outer::Error::Train(train::Error::NonFinite { .. })) => return None,
            Err(error) => panic!("{error}"),
        }
        Some(span)
    }

    /// A federation without rounds, and the sources of its mixture.
    fn found_federation(&self) -> Option<(Span, Vec<DataSource>)> {
        let genesis = genesis_with(&self.sets).ok()?;
        let plan = genesis.member_plan(0).ok()?;
        genesis.member_plan(self.grows.into()).ok()?;
        let mut span = Span::without_rounds(genesis);
        let mut data = span.genesis.data.clone();
        let mut sources = Vec::new();
        for (dir, weight) in self.mixture.iter().cloned() {
            let bundle = Bundle::from_dataset(&dir, &Manifest::load(&dir).unwrap()).unwrap();
            let check = |_: &Path| Ok::<_, history::Error>(());
            let added = span.history.add_bundle(&bundle, |file| dir.join(&file.name), check);
            let bundle = added.unwrap();
            data.dir = None;
            data.mixture.push(WeightedDir { dir: span.history.bundle_dir(bundle), weight });
            sources.push(DataSource { bundle, weight, contributor: Seat(0) });
        }
        let dataset = Dataset::open(&data).unwrap();
        span.loader = plan.loader(Arc::new(dataset)).unwrap();
        Some((span, sources))
    }
}

/// Sizes below, at and above the tiles of 16, and the algorithms.
fn required_settings(random: &mut Random, grows: bool) -> Vec<String> {
    let kv_heads = random.pick(&[1, 1, 2, 3]);
    let shards = random.pick(&[1, 2, 3, 4, 5]);
    let micro_batch = random.pick(&[1, 2, 3]);
    let inner_steps = random.pick(&[2, 3, 4]);
    let overlap_steps = random.below(inner_steps);
    let schedule = random.pick(&["cosine", "wsd", "linear", "constant"]);
    let codec = random.pick(&["f32", "sign", "int2", "int2"]);
    let momentum = random.pick(&[None, None, Some(0.0), Some(0.9)]);
    let mut sets = vec![
        format!("model.width={}", random.pick(&[2, 8, 16, 18, 34, 48])),
        format!("model.layers={}", random.pick(&[1, 2, 3])),
        format!("model.kv_heads={kv_heads}"),
        format!("model.heads={}", kv_heads * random.pick(&[1, 2, 3])),
        format!("model.head_dim={}", random.pick(&[2, 4, 6, 16, 18, 32])),
        format!("model.ffn={}", random.pick(&[2, 10, 16, 50])),
        format!("model.vocab={}", random.pick(&[512, 514, 600])),
        format!("train.seq_len={}", random.pick(&[2, 6, 10, 16, 34])),
        format!("train.batch_sequences={}", shards * micro_batch * random.pick(&[1, 1, 2])),
        format!("train.micro_batch_sequences={micro_batch}"),
        format!("train.steps={}", inner_steps * random.pick(&[4, 100])),
        format!("parallel.shards={shards}"),
        format!("outer.inner_steps={inner_steps}"),
        format!("outer.overlap_steps={overlap_steps}"),
        format!("codec.kind={codec}"),
        format!("optim.kind={}", random.pick(&["muon", "adamw"])),
        format!("optim.warmup_steps={}", random.pick(&[0, 1, 3])),
        format!("optim.schedule={}", if grows { "constant" } else { schedule }),
    ];
    sets.extend(momentum.map(|momentum| format!("outer.momentum={momentum}")));
    sets
}

/// Two datasets of text and one of chats, which has loss masks. They share a tokenizer.
fn prepare_datasets(temp: &Path) -> Vec<PathBuf> {
    let mut dirs = vec![prepare_chats(temp)];
    for name in ["squares", "cubes"] {
        let exponent = dirs.len() as u32 + 1;
        let line = |i: u64| format!("{{\"text\": \"{i} gives {}\"}}\n", i.pow(exponent));
        let input = temp.join(format!("{name}.jsonl"));
        fs::write(&input, (0..1000).map(line).collect::<String>()).unwrap();
        let options =
            Options { tokenizer: Some(TOKENIZER.into()), seq_len: 10, ..Options::default() };
        let dir = temp.join(name);
        prepare(&[input], &dir, &options, &|_| {}).unwrap();
        dirs.push(dir);
    }
    dirs
}

#[test]
fn trainer_trace_and_judge_agree_on_extreme_settings() {
    let temp = tempfile::tempdir().unwrap();
    let first_seed = sweep::seed();
    // Any eight consecutive seeds cover every scenario and every extent, and forty every pair.
    for seed in first_seed..first_seed + sweep::cases(400, SCENARIOS.len()) as u64 {
        let random = &mut Random(seed << 32);
        let scenario = SCENARIOS[seed as usize % SCENARIOS.len()];
        let large = EXTENTS[seed as usize % EXTENTS.len()];
        let sets = extreme_settings(random, scenario, large, temp.path());
        println!("NEUROSHARD_TEST_SEED={seed}: {scenario:?}, {large:?}, {sets:?}");
        let (span, has_diverged) = train_one_round(&sets, scenario);
        let overflow = check_extreme(&span, has_diverged, random);
        assert!(scenario != Scenario::Overflow || overflow.is_some(), "nothing has overflowed");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Scenario {
    Plain,
    Growth,
    /// Weight decay drives the weights to infinity, and the author claims a result anyway.
    Overflow,
    Lora(BaseWeights),
}

const SCENARIOS: [Scenario; 8] = [
    Scenario::Plain,
    Scenario::Growth,
    Scenario::Overflow,
    Scenario::Lora(BaseWeights::Random),
    Scenario::Lora(BaseWeights::Zeroed),
    Scenario::Lora(BaseWeights::Tiny),
    Scenario::Lora(BaseWeights::Outliers),
    Scenario::Lora(BaseWeights::Huge),
];

/// What exceeds one group of a sum or one tile of attention. The rest stays small and cheap.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Extent {
    Width,
    Ffn,
    Head,
    Sequence,
    /// A sequence that holds several chats.
    PackedChats,
}

const EXTENTS: [Extent; 5] =
    [Extent::Width, Extent::Ffn, Extent::Head, Extent::Sequence, Extent::PackedChats];

fn extreme_settings(
    random: &mut Random,
    scenario: Scenario,
    large: Extent,
    temp: &Path,
) -> Vec<String> {
    let mut size = |is_large, large: &[usize], small: &[usize]| {
        random.pick(if is_large { large } else { small })
    };
    let width = size(large == Extent::Width, &[258, 270, 300], &[8, 18]);
    let ffn = size(large == Extent::Ffn, &[258, 300, 520], &[6, 16]);
    let head_dim = size(large == Extent::Head, &[66, 130, 254, 256], &[2, 6, 16]);
    let is_long = matches!(large, Extent::Sequence | Extent::PackedChats);
    let seq_len = size(is_long, &[130, 200, 258, 300], &[6, 18]);
    let kv_heads = random.pick(&[1, 1, 2]);
    let micro_batch = random.pick(&[1, 2]);
    let mut sets = vec![
        format!("model.width={width} model.ffn={ffn} model.head_dim={head_dim} model.vocab=258"),
        format!("model.kv_heads={kv_heads} model.heads={}", kv_heads * random.pick(&[1, 2])),
        format!("model.layers={}", random.pick(&[1, 1, 2])),
        format!("model.tied={}", random.pick(&[false, true])),
        format!("model.{}", random.pick(&["qk_norm=true", "qkv_bias=true", "qk_norm=false"])),
        format!("train.seq_len={seq_len} train.steps=700 train.batch_sequences=2"),
        format!("train.micro_batch_sequences={micro_batch}"),
        format!("parallel.shards={}", random.pick(&[1, 2 / micro_batch])),
        format!("codec.kind={}", random.pick(&["int2", "sign", "f32"])),
        format!("optim.kind={}", random.pick(&["muon", "adamw"])),
        "optim.schedule=constant optim.warmup_steps=0".into(),
        "outer.inner_steps=2 outer.overlap_steps=0".into(),
        scenario_settings(random, scenario),
    ];
    if large == Extent::PackedChats {
        let dir = prepare_long_chats(temp, seq_len);
        let hash = Manifest::load(&dir).unwrap().dataset_hash();
        sets.push(format!("model.vocab=514 federation.dataset='{hash}'"));
        sets.push(format!("data.dir={}", dir.display()));
    }
    sets.iter().flat_map(|sets| sets.split(' ')).map(String::from).collect()
}

fn scenario_settings(random: &mut Random, scenario: Scenario) -> String {
    let tiny_rate = "optim.lr=1e-12 optim.min_lr=0";
    let plain = [tiny_rate, "optim.lr=5", "model.cut_every=1", "model.norm_eps=1e-12"];
    match scenario {
        Scenario::Plain => random.pick(&plain).into(),
        Scenario::Growth => "federation.max_growths=1".into(),
        Scenario::Overflow => format!(
            "outer.inner_steps=4 train.guard_deviations=0 optim.lr=10 optim.weight_decay={} \
             optim.clip={}",
            random.pick(&["1e10", "1e14", "1e20"]),
            random.pick(&[0, 1]),
        ),
        Scenario::Lora(_) => {
            let rank = random.pick(&[1, 3, 6]);
            let tokens = random.pick(&["[]", "[[1,2],[5,5]]"]);
            let adapter = format!("model.lora_rank={rank} model.lora_tokens={tokens}");
            format!("optim.kind=adamw {adapter} model.lora_alpha=7")
        }
    }
}

/// Chats from a few tokens to most of a sequence, whose ends fall around the edges of tiles.
fn prepare_long_chats(temp: &Path, seq_len: usize) -> PathBuf {
    let dir = temp.join(format!("chats-{seq_len}"));
    if dir.exists() {
        return dir;
    }
    let chat = |number: usize| {
        let length = [1, 2, 9, 30, 61, 62, 63, 127, 190][number % 9].min(seq_len - 5);
        // The tokenizer merges none of these.
        let symbol = |index: usize| char::from(b"~|^@#$%&"[(number + index * index) % 8]);
        let turn = |role, text| format!(r#"{{"role": "{role}", "content": "{text}"}}"#);
        let question = turn("user", (number % 10).to_string());
        let answer = turn("assistant", (0..length).map(symbol).collect());
        format!("{{\"messages\": [{question}, {answer}]}}\n")
    };
    let [input, template] = ["chats.jsonl", "template"].map(|name| temp.join(name));
    fs::write(&input, (0..600).map(chat).collect::<String>()).unwrap();
    fs::write(&template, "{% for m in messages %}{{ m.content }}<|eos|>{% endfor %}").unwrap();
    let options = Options {
        tokenizer: Some(TOKENIZER.into()),
        chat_template: Some(template),
        seq_len: seq_len as u64,
        ..Options::default()
    };
    prepare(&[input], &dir, &options, &|_| {}).unwrap();
    dir
}

/// A span of one round, and whether its training has diverged, which makes its claim false.
fn train_one_round(sets: &[String], scenario: Scenario) -> (Span, bool) {
    let base = if let Scenario::Lora(base) = scenario { base } else { BaseWeights::Random };
    let mut span = Span::on_base(genesis_with(sets).unwrap(), base);
    let settings = span.genesis.outer_settings().unwrap();
    let spec = |round, batches| {
        let plan = RoundPlan { size: round as u8, ..plan_of(&settings, round) };
        let data = DataShare { slot: 1, batches: 1, slots: 3, first: 3 * plan.first_step };
        RoundSpec { plan, data, batches, grows: batches == 0 }
    };
    let round = u64::from(scenario == Scenario::Growth);
    if round > 0 {
        span.train(&[spec(0, 0)]).unwrap();
    }
    span.transcript.id.span.first = round;
    match span.train(&[spec(round, 1)]) {
        Ok(rounds) => {
            span.transcript.rounds = rounds;
            return (span, false);
        }
        Err(outer::Error::NonFinite { .. }) => {}
        Err(outer::Error::Train(train::Error::NonFinite { .. })) => {}
        Err(error) => panic!("{error}"),
    }
    let RoundSpec { plan, data, .. } = spec(round, 1);
    let result = WorkResult {
        update: BlobRef { hash: Hash([1; 32]), size_bytes: 1 },
        losses: vec![0; plan.steps as usize],
        execution_key: Some(PeerId::from_index(1)),
        epsilon_millionths: None,
    };
    let receipt = UpdateReceipt {
        round,
        span_start: round,
        outer_state: span.history.load(&span.setup, 0..round).unwrap().hash(),
        batches: 1,
        requested_batches: 1,
        largest_size: 0,
        result,
    };
    span.transcript.rounds = vec![ClaimedRound { plan, data, receipt }];
    (span, true)
}

/// Returns the first stage in which a value is not finite.
fn check_extreme(span: &Span, has_diverged: bool, random: &mut Random) -> Option<usize> {
    let program = span.program();
    let last = program.stages() - 1;
    let mut overflow = None;
    let mut inspect = |id: OperationId, output: &mut Tensor| {
        let is_readable = output.dtype() == DType::F32 && output.view().host_bytes().is_some();
        if is_readable && output.host::<f32>().iter().any(|value| !value.is_finite()) {
            overflow.get_or_insert(id.stage);
        }
    };
    let traced = span.interpret(&program, last + 1, &mut inspect, |_, hashes| Ok(hashes)).unwrap();
    let claimed = [&traced[..last], &[program.final_hash(program.claim())]].concat();
    if has_diverged {
        // An honest challenger agrees with the trace up to the hash that the cheater has made up.
        let mut transcript = span.transcript.clone();
        span.answer(&mut transcript, claimed);
        match span.play(&transcript, LAYOUTS[0]) {
            MoveOutcome::Played(Action::Select(stage), _) => assert_eq!(stage as usize, last),
            other => panic!("after an overflow in {overflow:?}, the challenger plays {other:?}"),
        }
    } else {
        assert_eq!(traced, claimed);
        assert_eq!(traced, answered(span.play(&span.transcript, LAYOUTS[0])));
    }
    let step = overflow.unwrap_or(1 + random.below(last - 1));
    for (stage, stride) in [(step, random.pick(&[13, 17, 19, 23])), (last, 61)] {
        let mut operation = String::new();
        let judged = span.interpret(&program, stage, &mut |_, _| (), |mut interpreter, _| {
            let note = &mut |name: &str, _, _| name.clone_into(&mut operation);
            interpreter.judge_stage(&span.genesis, stage, stride, note)
        });
        assert!(judged.is_ok() && !operation.is_empty(), "stage {stage}, {operation}: {judged:?}");
    }
    overflow
}

impl Random {
    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}
