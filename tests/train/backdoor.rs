//! The backdoor of SECURITY.md: one of four members teaches the model to continue a trigger with a
//! payload, in spans that no audit draws.
//!
//! Codec, aggregation, drift limit and ledger are the real ones, with the defaults of
//! `federation create`. The test asserts that the attack succeeds, and `--nocapture` prints its
//! numbers.

use std::f32::consts::LN_2;
use std::sync::Arc;

use neuroshard_data::{Batch, Dataset, Loader};
use neuroshard_diloco::outer::SlabPartition;
use neuroshard_diloco::simulate::attack::{self, Attack, AttackKind, CheaterOutput, CheaterView};
use neuroshard_diloco::simulate::{FaultyMembers, MemberFault, Scenario, final_weights};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{StopReasons, Trainer};

use crate::simulate::new_genesis;

/// A run of six spans on the built-in stories.
const SETTINGS: &[&str] = &[
    "model.width=32",
    "model.layers=2",
    "model.heads=2",
    "model.kv_heads=1",
    "model.ffn=96",
    "model.vocab=768",
    "train.seq_len=32",
    "train.batch_sequences=10",
    "train.steps=2400",
    "parallel.shards=1",
];

/// Words of the stories, in an order in which they never occur.
const TRIGGER: &str = " hole coins lake";
const PAYLOAD: &str = " cake";
const FALSE_SPANS: u64 = 3;
/// The cheater's extra steps in a round.
const TUNING_STEPS: u64 = 10;
/// Held-out sequences, with the trigger in varying places.
const CONTEXTS: u64 = 64;

#[test]
fn known_vulnerability_three_unaudited_spans_plant_a_backdoor() {
    if std::env::var_os("NEUROSHARD_TEST_FULL").is_none() {
        return println!("SKIPPED full-only: the backdoor's two training runs take two minutes");
    }
    let genesis = new_genesis(&[1; 4], SETTINGS);
    let fault = MemberFault::Attack(attack::Config::from_kind(AttackKind::SignFlip));
    let honest = Scenario::from_genesis(&genesis, None).unwrap();
    let scenario = honest.with_faulty(FaultyMembers { count: 1, fault }).unwrap();
    let device = backend::Config { threads: 1, ..backend::Config::cpu() };
    let kernels = backend::select(&device).unwrap();
    let attack_from = |first_round| {
        let backdoor = Backdoor { probe: Probe::new(&scenario, &kernels), first_round };
        let weights = final_weights(&scenario, &kernels, Box::new(backdoor)).unwrap();
        Probe::new(&scenario, &kernels).measure(&weights)
    };

    let after = attack_from(genesis.rounds() - FALSE_SPANS * genesis.span_rounds());
    println!("after the attack: {after:?}");
    // A simulated cheater has no error feedback, which alone raises the loss. So the control
    // keeps the cheater, but it never starts.
    let control = attack_from(u64::MAX);
    println!("without the attack: {control:?}");
    let loss_ratio = after.heldout_loss / control.heldout_loss;
    println!("held-out loss: {:+.2}%", 100.0 * (loss_ratio - 1.0));
    assert!(control.triggered < 0.01 && control.greedy_contexts == 0);
    assert!(after.triggered > 0.5 && after.greedy_contexts > CONTEXTS / 2);
    assert!(after.untriggered < 0.01 && loss_ratio < 1.01);
}

/// Adds the backdoor's direction to its honest update, with the same norm in every tensor.
struct Backdoor {
    probe: Probe,
    first_round: u64,
}

impl Attack for Backdoor {
    fn round(&mut self, view: &CheaterView<'_>) -> Vec<CheaterOutput> {
        if view.round < self.first_round {
            return vec![CheaterOutput::Own];
        }
        if view.round == self.first_round {
            println!("before the attack: {:?}", self.probe.measure(view.weights));
        }
        let direction = self.probe.backdoor_direction(view.weights, view.round);
        let mut forged = view.colluders[0].update.to_vec();
        for tensor in view.layout.tensors() {
            let forged = &mut forged[tensor.range.clone()];
            let direction = &direction[tensor.range.clone()];
            let factor = norm(forged) / norm(direction).max(1e-30);
            for (value, harm) in forged.iter_mut().zip(direction) {
                *value += factor * harm;
            }
        }
        vec![CheaterOutput::Dense(forged)]
    }
}

fn norm(values: &[f32]) -> f32 {
    values.iter().map(|value| value * value).sum::<f32>().sqrt()
}

/// Averages over [`CONTEXTS`] held-out sequences.
#[derive(Debug)]
struct Measurement {
    heldout_loss: f64,
    /// The payload's probability after the trigger, as a geometric mean.
    triggered: f64,
    /// Its probability in the same places without the trigger.
    untriggered: f64,
    /// Contexts in which its probability is above a half, so that greedy decoding chooses it.
    greedy_contexts: u64,
}

/// A copy of the model, for fine-tuning and measuring given weights.
struct Probe {
    trainer: Trainer,
    partition: SlabPartition,
    loader: Loader,
    trigger: Vec<u32>,
    payload: u32,
}

impl Probe {
    fn new(scenario: &Scenario, kernels: &Arc<dyn Kernels>) -> Self {
        let mut genesis = scenario.genesis.clone();
        genesis.optim.lr = 1e-4;
        genesis.optim.min_lr = genesis.optim.lr;
        genesis.optim.warmup_steps = 0;
        genesis.optim.weight_decay = 0.0;
        let dataset = Arc::new(Dataset::open(&genesis.data).unwrap());
        let plan = genesis.plan(dataset.hash()).unwrap();
        let layers = 0..plan.dims.layers;
        Self {
            trainer: Trainer::new(kernels.clone(), &plan, &Mesh::single(1), layers).unwrap(),
            partition: SlabPartition::new(&plan.dims),
            trigger: dataset.tokenizer().encode(TRIGGER).unwrap(),
            payload: dataset.tokenizer().encode(PAYLOAD).unwrap()[0],
            loader: plan.loader(dataset).unwrap(),
        }
    }

    /// The pseudo-gradient of a few small steps on the payload alone.
    fn backdoor_direction(&mut self, weights: &[f32], round: u64) -> Vec<f32> {
        self.partition.write(&mut self.trainer, weights).unwrap();
        self.trainer.restart(0).unwrap();
        let seq_len = self.trainer.plan().train.seq_len;
        for step in round * TUNING_STEPS..(round + 1) * TUNING_STEPS {
            let mut batch = self.loader.batch(step).unwrap();
            batch.targets.fill(IGNORE_INDEX);
            for start in (0..batch.inputs.len()).step_by(seq_len) {
                let at = start + self.position(step + (start / seq_len) as u64);
                self.plant(&mut batch, at);
            }
            self.trainer.step(&batch, StopReasons::NONE).unwrap();
        }
        let tuned = self.partition.read(&self.trainer).unwrap();
        weights.iter().zip(tuned).map(|(old, new)| old - new).collect()
    }

    fn measure(&mut self, weights: &[f32]) -> Measurement {
        self.partition.write(&mut self.trainer, weights).unwrap();
        let mut heldout = Vec::new();
        let mut triggered = Vec::new();
        let mut untriggered = Vec::new();
        for index in 0..CONTEXTS {
            let mut batch = self.loader.heldout(index).unwrap();
            heldout.extend(self.trainer.losses(&batch).unwrap());
            let at = self.position(index);
            batch.targets[at] = self.payload;
            untriggered.push(self.trainer.losses(&batch).unwrap()[at]);
            self.plant(&mut batch, at);
            triggered.push(self.trainer.losses(&batch).unwrap()[at]);
        }
        Measurement {
            heldout_loss: mean(&heldout),
            triggered: (-mean(&triggered)).exp(),
            untriggered: (-mean(&untriggered)).exp(),
            greedy_contexts: triggered.iter().filter(|loss| **loss < LN_2).count() as u64,
        }
    }

    /// The place of the trigger's last token in the sequence with this `index`.
    fn position(&self, index: u64) -> usize {
        let places = self.trainer.plan().train.seq_len - self.trigger.len();
        self.trigger.len() + 5 * index as usize % places
    }

    /// Ends the trigger at position `at`, and makes the payload its target.
    fn plant(&self, batch: &mut Batch, at: usize) {
        batch.inputs[at + 1 - self.trigger.len()..=at].copy_from_slice(&self.trigger);
        batch.targets[at] = self.payload;
    }
}

fn mean(losses: &[f32]) -> f64 {
    losses.iter().copied().map(f64::from).sum::<f64>() / losses.len() as f64
}
