//! Simulations of a very small model, and the scenarios in the documentation.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use neuroshard::config::{GenesisFile, load_genesis, load_new_genesis};
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_data::{Batch, Dataset, Loader};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::simulate::attack::{self, AttackKind};
use neuroshard_diloco::simulate::{
    FaultyMembers, MemberFault, Record, Scenario, SimulationOutcome, simulate,
};
use neuroshard_federation::prepare_private_text;
use neuroshard_kernels::backend;
use neuroshard_protocol::BlobRef;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{self as train, EvalOutcome, StopReasons, StopSignal, Trainer};

/// Four members, for 20 rounds of 5 steps. The first loss is about 6.0, and the last 3.5.
const GENESIS: &str = include_str!("../../docs/scenarios/attack.toml");
/// Below the 4.1 that one member reaches alone.
const TRAINED_LOSS: f64 = 4.0;
/// Well above the first loss.
const RUINED_LOSS: f64 = 7.0;

fn honest(members: Option<usize>, sets: &[&str]) -> Scenario {
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    let genesis = load_genesis(&GenesisFile::from_text("genesis", GENESIS), &sets).unwrap();
    Scenario::from_genesis(&with_stories(genesis), members).unwrap()
}

/// `genesis` with the data that `federation simulate` gives it.
fn with_stories(mut genesis: Genesis) -> Genesis {
    let dataset = crate::datasets::frozen(genesis.model.dims().unwrap().vocab);
    genesis.data.dir = Some(dataset.corpus().dir().to_owned());
    genesis
}

fn faulty(count: usize, fault: MemberFault, sets: &[&str]) -> Scenario {
    honest(None, sets).with_faulty(FaultyMembers { count, fault }).unwrap()
}

/// The last `count` members send ten times their negated updates.
fn attacked(count: usize, sets: &[&str]) -> Scenario {
    let attack = attack::Config { kind: AttackKind::SignFlip, strength: Some(10.0), payload: None };
    faulty(count, MemberFault::Attack(attack), sets)
}

fn run(scenario: &Scenario, threads: usize) -> (SimulationOutcome, Vec<Record>) {
    let kernels = backend::select(&backend::Config { threads, ..backend::Config::cpu() }).unwrap();
    let mut records = Vec::new();
    let outcome = simulate(scenario, &kernels, &mut |record| records.push(record.clone()));
    (outcome.unwrap_or_else(|error| panic!("{scenario:?}: {error}")), records)
}

fn loss(scenario: &Scenario) -> f64 {
    run(&Scenario { eval_every: 0, ..scenario.clone() }, 1).0.eval_loss.unwrap()
}

/// The held-out loss of an ordinary trainer with the settings of `genesis`.
fn loss_without_outer_loop(genesis: &Genesis) -> f64 {
    let dataset = Arc::new(Dataset::open(&genesis.data).unwrap());
    let plan = genesis.plan(dataset.hash()).unwrap();
    let train::Config { seq_len, batch_sequences, steps, eval_sequences, .. } = plan.train;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch_sequences).unwrap();
    let kernels = backend::select(&backend::Config::cpu()).unwrap();
    let mesh = Mesh::single(plan.parallel.shards);
    let mut trainer = Trainer::new(kernels, &plan, &mesh, 0..plan.dims.layers).unwrap();
    for step in 0..steps {
        trainer.step(&loader.batch(step).unwrap(), StopReasons::NONE).unwrap();
    }
    let mut losses = |batch: &Batch| trainer.losses(batch);
    let outcome = train::evaluate(&loader, eval_sequences, &mesh, &StopSignal::new(), &mut losses);
    let Ok(EvalOutcome::Done(found)) = outcome else { panic!("no held-out loss") };
    found.loss
}

/// This covers the inner steps, the default codec, the aggregation rules and the outer step.
#[test]
fn outer_states_match_their_golden_hashes() {
    for (rule, expected) in [
        ("filtered_mean", "455a0794"),
        ("median", "3fd957af"),
        ("krum", "44f09835"),
        ("multi_krum", "8babe27d"),
    ] {
        let scenario = attacked(1, &[&format!("aggregate.rule={rule}")]);
        let hash = run(&Scenario { eval_every: 0, ..scenario }, 1).0.hash.to_string();
        assert!(hash.starts_with(expected), "{rule}: {hash}");
    }
}

#[test]
fn overlapped_diloco_learns_and_depends_on_the_seed_but_not_on_threads() {
    let sets = ["outer.overlap_steps=1", "codec.kind=sign"];
    let scenario = attacked(1, &sets);
    let (outcome, records) = run(&scenario, 1);
    assert!(records.len() == 20 && outcome.eval_loss.unwrap() < TRAINED_LOSS, "{outcome:?}");
    let reseeded = attacked(1, &[&sets[..], &["federation.seed=2"]].concat());
    assert_ne!(run(&reseeded, 1).0.hash, outcome.hash);
    assert_eq!(run(&scenario, 3), (outcome, records));
}

#[test]
fn a_cheater_breaks_the_mean_but_no_robust_rule() {
    assert!(loss(&attacked(1, &["federation.byzantine_fraction=0"])) > RUINED_LOSS);
    assert!(loss(&attacked(1, &[])) < 1.1 * loss(&honest(Some(3), &[])));
    for rule in ["median", "trimmed_mean", "krum", "multi_krum"] {
        assert!(loss(&attacked(1, &[&format!("aggregate.rule={rule}")])) < TRAINED_LOSS, "{rule}");
    }
}

#[test]
fn the_default_rule_survives_every_attack() {
    for kind in AttackKind::ALL {
        let fault = MemberFault::Attack(attack::Config::from_kind(kind));
        let (outcome, records) = run(&faulty(1, fault, &[]), 1);
        assert!(outcome.eval_loss.unwrap() < TRAINED_LOSS, "{kind:?}: {outcome:?}");
        // The others make up the tokens of a malformed update.
        let expected = if kind == AttackKind::Wire { vec![3; 27] } else { vec![4; 20] };
        assert_eq!(records.iter().map(|it| it.counted).collect::<Vec<_>>(), expected, "{kind:?}");
    }
}

#[test]
fn updates_are_weighted_by_granted_batches() {
    let outnumbered = |batches| {
        let mut scenario = attacked(3, &[]);
        scenario.genesis.members = honest(Some(5), &[]).genesis.members;
        scenario.genesis.members[0].shares = batches;
        scenario.genesis.members[1].shares = batches;
        loss(&scenario)
    };
    assert!(outnumbered(1) > RUINED_LOSS);
    assert!(outnumbered(4) < TRAINED_LOSS);
}

#[test]
fn a_new_span_restarts_the_optimizer_and_warms_it_up() {
    let endless = run(&honest(Some(3), &[]), 1).1;
    let spans = run(&honest(Some(3), &["federation.span_steps=10"]), 1).1;
    assert_eq!(spans[..2], endless[..2]);
    let gain = |all: &[Record]| all[1].eval_loss.unwrap() - all[2].eval_loss.unwrap();
    assert!(gain(&spans) < 0.5 * gain(&endless));
}

#[test]
fn a_single_cluster_equals_the_baseline_up_to_rounding() {
    let outer = ["codec.kind=f32", "outer.momentum=0", "train.steps=20"];
    // Without moving averages, a span's AdamW is the usual one.
    let inner = ["optim.betas=[0,0]", "optim.eps=1e-2", "optim.kind=adamw"];
    let alone = honest(Some(1), &[outer, inner].concat());
    let baseline = loss_without_outer_loop(&alone.genesis);
    assert!(baseline < 5.8 && (loss(&alone) - baseline).abs() < 5e-3, "{baseline}");
}

#[test]
fn coded_outer_steps_change_the_bits_but_hardly_the_loss_on_any_threads() {
    let plain = Scenario { eval_every: 0, ..honest(None, &["outer.overlap_steps=2"]) };
    let coded = Scenario { has_places: true, ..plain.clone() };
    let [plain, coded, parallel] =
        [(&plain, 1), (&coded, 1), (&coded, 2)].map(|it| run(it.0, it.1).0);
    assert!(plain.hash != coded.hash && coded == parallel);
    let excess = coded.eval_loss.unwrap() - plain.eval_loss.unwrap();
    assert!(excess.abs() < 0.05, "{excess}");
}

#[test]
fn the_updates_of_a_late_cluster_count_in_later_rounds() {
    let (outcome, records) = run(&faulty(1, MemberFault::Late { rounds: 4 }, &[]), 1);
    let counted: Vec<_> = records.iter().map(|it| it.counted).collect();
    assert_eq!(counted, [vec![3; 4], vec![4; 17]].concat());
    assert!(outcome.eval_loss.unwrap() < TRAINED_LOSS, "{outcome:?}");
}

#[test]
fn the_default_momentum_follows_the_counted_updates() {
    let second_loss = |members, late, sets: &[&str]| {
        let sets = [sets, &["train.steps=15", "federation.byzantine_fraction=0"]].concat();
        let faulty = FaultyMembers { count: late, fault: MemberFault::Late { rounds: 2 } };
        run(&honest(members, &sets).with_faulty(faulty).unwrap(), 1).1[1].eval_loss
    };
    // The second round has a momentum, on which the number of late members has no effect.
    let with_two = second_loss(Some(5), 2, &[]);
    assert_ne!(with_two, second_loss(Some(5), 2, &["outer.momentum=0"]));
    assert_eq!(with_two, second_loss(None, 1, &["members.3.shares=2"]));
}

#[test]
fn a_token_budget_stretches_the_schedule_as_on_real_nodes() {
    let sets = ["train.steps=1000", "optim.warmup_steps=100", "optim.decay_steps=500"];
    let mut genesis = new_genesis(&[1; 4], &sets);
    genesis.federation.tokens = Some(4.0 * 200.0 * genesis.tokens_per_batch() as f64);
    let Genesis { train, optim, .. } = Scenario::from_genesis(&genesis, None).unwrap().genesis;
    assert_eq!((train.steps, optim.warmup_steps, optim.decay_steps), (200, 20, 100));
}

/// What `federation create` writes for founders with these batches.
pub fn new_genesis(batches: &[u16], sets: &[&str]) -> Genesis {
    let member = |(index, batches): (usize, &u16)| {
        let key = SigningKey::from_secret(&[index as u8; 32]).public_key();
        format!("[[members]]\nname = 'm{index}'\nkey = '{key}'\nshares = {batches}\n")
    };
    let text: String = batches.iter().enumerate().map(member).collect();
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    with_stories(load_new_genesis(&GenesisFile::from_text("genesis", &text), &sets).unwrap())
}

#[test]
fn the_scenario_of_a_genesis_file_has_its_settings() {
    let sets = [
        "federation.seed=7",
        "federation.span_steps=90",
        "federation.byzantine_fraction=0.2",
        "train.tokens=1e8",
        "parallel.shards=2",
        "model.layers=2",
        "codec.kind=sign",
        "aggregate.rule=median",
    ];
    let genesis = new_genesis(&[2, 0, 2, 3], &sets);
    for (members, batches) in [(None, &[2, 2, 3][..]), (Some(4), &[1; 4])] {
        let found = Scenario::from_genesis(&genesis, members).unwrap().genesis;
        assert_eq!(Vec::from_iter(found.members.iter().map(|it| it.shares)), batches);
        assert_eq!(found.rounds(), genesis.rounds());
        // This includes the length of the run, on which the default momentum depends.
        assert_eq!(found.outer, genesis.outer);
        assert_eq!(found.train, genesis.train);
        assert_eq!(found.optim, genesis.optim);
        assert_eq!(found.model, genesis.model);
        assert_eq!(found.data, genesis.data);
        assert_eq!(found.numerics, genesis.numerics);
        assert_eq!(found.codec, genesis.codec);
        assert_eq!(found.aggregate, genesis.aggregate);
        assert_eq!((found.federation.seed, found.parallel.shards), (7, 2));
        assert_eq!(found.federation.span_steps, 90);
        assert_eq!(found.federation.byzantine_fraction, Some(0.2));
    }
}

#[test]
fn a_genesis_file_with_initial_weights_growth_or_noise_has_no_scenario() {
    let mut genesis = new_genesis(&[1, 1], &["federation.max_growths=1"]);
    genesis.federation.initial_weights = Some(BlobRef { hash: Hash([1; 32]), size_bytes: 63 });
    genesis.members[1].private = true;
    genesis.privacy.epsilon = Some(8.0);
    let error = Scenario::from_genesis(&genesis, None).unwrap_err().to_string();
    for key in ["federation.initial_weights", "federation.max_growths", "privacy"] {
        assert!(error.contains(key), "no {key} in {error}");
    }
}

/// Seven members, of which the first is private and has Rust code. The others read the stories.
fn with_private_member(dir: &Path, sets: &[&str]) -> Scenario {
    let mut scenario = honest(Some(7), &[&["train.steps=60"], sets].concat());
    scenario.genesis.members[0].private = true;
    scenario.eval_every = 0;
    let text = dir.join("code.txt");
    let line = |i: usize| format!("let x{} = self.rows({})?;\n", i * i % 7, i % 5);
    fs::write(&text, String::from_iter((0..3000).map(line))).unwrap();
    let public = scenario.genesis.data.dir.clone().unwrap();
    let dataset = prepare_private_text(&scenario.genesis, &text, &public, &dir.join("run"));
    Scenario { private_text: Some(dataset.unwrap()), ..scenario }
}

const EXEMPT: &str = "aggregate.exempt_private=true";

#[test]
fn a_private_text_that_differs_is_learned_while_private_shares_are_at_most_f() {
    let temp = tempfile::tempdir().unwrap();
    let outcome = |sets: &[&str]| run(&with_private_member(temp.path(), sets), 1).0;
    let bits = |sets: &[&str]| outcome(sets).private_bits_per_byte.unwrap();
    let [filtered, exempt, unfiltered] = [&[][..], &[EXEMPT], &["aggregate.rule=mean"]].map(bits);
    assert!(
        exempt < 0.9 * filtered && exempt < 1.1 * unfiltered,
        "{filtered} {exempt} {unfiltered}"
    );
    // Three of fourteen shares are more than a tenth.
    let tenth = "federation.byzantine_fraction=0.1";
    let mut heavy =
        [&[tenth][..], &[tenth, EXEMPT]].map(|sets| with_private_member(temp.path(), sets));
    for scenario in &mut heavy {
        // With equal weights, so small an f would be rounded down to none.
        for (member, shares) in scenario.genesis.members.iter_mut().zip([3, 1, 2, 2, 2, 2, 2]) {
            member.shares = shares;
        }
        scenario.genesis.train.stop_after = 15;
    }
    assert_eq!(run(&heavy[0], 1).0.hash, run(&heavy[1], 1).0.hash);
}

/// I3: the exemption is of no use to a member that can be audited.
#[test]
fn audited_cheaters_gain_nothing_from_the_exemption() {
    let without_private = [&[][..], &[EXEMPT]].map(|sets| run(&attacked(1, sets), 1).0.hash);
    assert_eq!(without_private[0], without_private[1]);

    let temp = tempfile::tempdir().unwrap();
    let loss = |sets: &[&str], kind| {
        let fault = MemberFault::Attack(attack::Config::from_kind(kind));
        let scenario = with_private_member(temp.path(), sets);
        loss(&scenario.with_faulty(FaultyMembers { count: 1, fault }).unwrap())
    };
    // Learning the private text costs some loss on the public one, so each has its own baseline.
    let [before, after] = [&[][..], &[EXEMPT]].map(|sets| {
        let idle = loss(sets, AttackKind::Zero);
        [AttackKind::SignFlip, AttackKind::Camouflage].map(|kind| loss(sets, kind) / idle)
    });
    for (before, after) in before.into_iter().zip(after) {
        assert!(after < before + 0.01, "{before} {after}");
    }
}

/// I3: the two are below f together.
#[test]
fn a_private_cheater_and_an_audited_one_cannot_ruin_the_model() {
    let attack = attack::Config { kind: AttackKind::SignFlip, strength: Some(10.0), payload: None };
    let faulty = FaultyMembers { count: 2, fault: MemberFault::Attack(attack) };
    let mut scenario = honest(Some(7), &[EXEMPT]).with_faulty(faulty).unwrap();
    scenario.genesis.members[6].private = true;
    let loss = loss(&scenario);
    assert!(loss < TRAINED_LOSS, "{loss}");
}

#[test]
fn a_run_can_outlast_the_ledgers_history() {
    let alone = honest(Some(1), &["outer.inner_steps=1", "train.steps=1000"]);
    assert_eq!(run(&Scenario { eval_every: 0, ..alone }, 1).1.len(), 1000);
}

#[test]
fn the_genesis_files_in_the_docs_are_valid() {
    for entry in fs::read_dir("docs/scenarios").unwrap() {
        let genesis = load_genesis(&GenesisFile::read(&entry.unwrap().path()).unwrap(), &[]);
        Scenario::from_genesis(&genesis.unwrap(), None).unwrap();
    }
}
