//! A property test: under random legal settings, the trace equals the trainer after every stage,
//! and a judge recomputes sampled tiles of it.
//!
//! The settings include growth, empty rounds, amended round lengths and learning rates, mixtures,
//! loss masks, coded outer steps, and grants of several batches that are used in full or in part.

use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::history::{self, Bundle};
use neuroshard_protocol::DataSource;
use neuroshard_train::train;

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
    &["model.rope_factor=8", "model.rope_factor=8 model.rope_original_positions=8"],
    &["outer.lr=0.7"],
    &["optim.lr=1e-12", "optim.lr=0.3", "optim.lr=5"],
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
    &["data.synthetic_seed=9"],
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
            Err(diloco::Error::NonFinite { .. }) => return None,
            Err(diloco::Error::Train(train::Error::NonFinite { .. })) => return None,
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
        let dataset = Dataset::open(&data, plan.dims.vocab).unwrap();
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

impl Random {
    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}
