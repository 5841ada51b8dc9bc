//! Audits between trainers: honest updates replay bit for bit, and every attack is detected.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use neuroshard::checkpoint;
use neuroshard::crypto::Hash;
use neuroshard::diloco::{StepAssignment, own_state_files};
use neuroshard::member::TrainingAttack;
use neuroshard::protocol::{AuditFinding, Receipt, UpdateBlob};
use neuroshard::spool::{AuditOrder, StateBefore, UpdateWork};
use rustix::process::Signal;

use crate::member_trainer::{ADAMW, MUON, Member, batches, first_model_of, stop};
use crate::program::Process;

pub const STEPS: u64 = 4;
pub const SETS: &[&str] = &[
    "outer.inner_steps=4",
    "codec.kind=int8",
    "federation.audit_percent=9",
    crate::member_trainer::BY_SPEED,
    crate::member_trainer::GROWING,
];
/// The model grows with the result of this exchange.
const GROWTH: u64 = 1;
/// Tokens of a batch of the small model.
const TOKENS: u64 = 8 * 16;

fn identity(exchange: u64) -> Hash {
    Hash([exchange as u8 + 1; 32])
}

/// A trainer's claims about its update, and its starting state.
pub struct Published {
    pub work: UpdateWork,
    update: UpdateBlob,
    /// Whether its update before counted.
    is_counted: bool,
    /// The files of its own state, with this update.
    state: Vec<(PathBuf, Vec<u8>)>,
}

impl Published {
    /// Asks `auditor` for an audit.
    fn order(&self, exchange: u64, before: Option<&Self>, from: &Member, auditor: &Member) {
        let (work, id) = (&self.work, identity(exchange));
        let receipt = Receipt {
            exchange,
            previous: None,
            update: self.update,
            steps: work.steps,
            tokens: work.batches * TOKENS,
            // The third one has a forced error.
            loss_micronats: work.loss_micronats + u64::from(exchange == 2),
            epsilon_millionths: work.epsilon_millionths,
            requested_batches: 1,
            largest_size: 0,
            states: work.states.clone(),
            state: work.state,
            is_fresh: work.is_fresh,
            audit_secret: id,
        };
        let before = before.filter(|_| !work.is_fresh).map(|before| {
            for (file, bytes) in &before.state {
                let to = auditor.spool.audited_state(id).join(file);
                fs::create_dir_all(to.parent().unwrap()).unwrap();
                fs::write(to, bytes).unwrap();
            }
            let (exchange, hash) = (exchange - 1, before.work.state.unwrap());
            StateBefore { exchange, hash, is_counted: self.is_counted }
        });
        let first = (0..exchange).map(batches).sum::<u64>() * STEPS;
        let (peers, batches, since) = (batches(exchange), batches(exchange), exchange * STEPS);
        let assignment = StepAssignment { peer: 0, peers, since, first, batches };
        let order = AuditOrder {
            member: from.key,
            name: "anna".into(),
            is_disputed: true,
            receipt,
            before,
            assignments: BTreeMap::from([(exchange, assignment)]),
            growths: vec![GROWTH],
        };
        auditor.spool.write_order(id, &order).unwrap();
    }
}

/// Trains some rounds with Muon and returns the updates. `each` may alter the trainer after each.
fn train(
    attack: Option<&str>,
    rounds: u64,
    each: impl FnMut(&mut Member, u64, &mut Vec<Process>),
) -> (Member, Vec<Published>) {
    let attack: Vec<_> = attack.iter().flat_map(|attack| ["--lie", *attack]).collect();
    train_member(Member::new(&[SETS, &[MUON]].concat()), &attack, rounds, each)
}

/// The same for a member whose trainer gets these arguments.
pub fn train_member(
    mut member: Member,
    args: &[&str],
    rounds: u64,
    mut each: impl FnMut(&mut Member, u64, &mut Vec<Process>),
) -> (Member, Vec<Published>) {
    member.grows_with = Some(GROWTH);
    let mut command = member.command(&[]);
    command.args(args);
    let mut trainer = vec![member.start(command)];
    let mut published: Vec<Published> = Vec::new();
    let mut is_counted = false;
    for exchange in 0..rounds {
        let max_bytes = member.model.format().max_update_bytes()[member.model.size()];
        let look = || member.spool.read_update(exchange, max_bytes).unwrap();
        let (work, bytes) = member.wait("an update", look);
        let (hash, size_bytes) = (Hash(*blake3::hash(&bytes).as_bytes()), bytes.len() as u64);
        let step = (exchange + 1) * STEPS;
        let dir = checkpoint::path_for_step(&member.dir().join("trainer"), step);
        let names = own_state_files(&member.outer, step).into_iter();
        let state = names.map(|name| (name.clone(), fs::read(dir.join(name)).unwrap())).collect();
        let update = UpdateBlob { hash, size_bytes };
        published.push(Published { work, update, is_counted, state });
        // One update misses its exchange.
        is_counted = exchange != 2;
        if is_counted {
            member.respond(&bytes)
        } else {
            member.pass()
        }
        each(&mut member, exchange, &mut trainer);
    }
    (member, published)
}

/// What another trainer finds.
fn audit(trained: (Member, Vec<Published>), ranks: usize) -> Vec<AuditFinding> {
    let found = findings(&trained, &["--ranks", &ranks.to_string()]).into_iter();
    found.map(|finding| finding.expect("the audit was possible")).collect()
}

/// The same for a trainer with these arguments. `None`: it cannot replay.
pub fn findings(
    (member, published): &(Member, Vec<Published>),
    args: &[&str],
) -> Vec<Option<AuditFinding>> {
    let auditor = Member::new(SETS);
    fs::copy(member.dir().join("genesis.toml"), auditor.dir().join("genesis.toml")).unwrap();
    let results = |member: &Member| member.dir().join("spool/results");
    copy_files(&results(member), &results(&auditor));
    auditor.spool.write_growths(&[GROWTH]).unwrap();
    for (exchange, update) in (0..).zip(published) {
        let before = (exchange as usize).checked_sub(1).map(|before| &published[before]);
        update.order(exchange, before, member, &auditor);
    }
    assert_eq!(first_model_of(&auditor.dir()).hash(), first_model_of(&member.dir()).hash());
    let mut command = auditor.command(&[]);
    command.args(args);
    let _trainer = auditor.start(command);
    let finding = |exchange| {
        let look = || auditor.spool.finding(identity(exchange)).unwrap();
        auditor.wait("a finding", look)
    };
    (0..published.len() as u64).map(finding).collect()
}

pub fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn honest_updates_are_right_on_any_ranks_and_across_restarts() {
    use AuditFinding::{Equal, ForcedError};
    let expected = [Equal, Equal, ForcedError, Equal, Equal];
    let adamw = train_member(Member::new(&[SETS, &[ADAMW]].concat()), &[], 5, |_, _, _| ());
    assert_eq!(audit(adamw, 2), expected);
    let restart = |member: &mut Member, exchange: u64, trainer: &mut Vec<Process>| match exchange {
        0 => {
            stop(std::mem::take(trainer), Signal::TERM);
            *trainer = member.start_ranks(2, &["parallel.zero=3"]);
        }
        1 | 3 => {
            stop(std::mem::take(trainer), Signal::KILL);
            *trainer = member.start_ranks(1, &[]);
        }
        _ => {}
    };
    assert_eq!(audit(train(None, 5, restart), 1), expected);
}

#[test]
fn a_state_with_another_part_is_no_state() {
    let (member, mut published) = train(None, 3, |_, _, _| ());
    let is_residual =
        |(name, _): &&mut (PathBuf, Vec<u8>)| name.starts_with("residuals.safetensors");
    let newer = published[1].state.iter_mut().find(is_residual).unwrap().1.clone();
    published[0].state.iter_mut().find(is_residual).unwrap().1 = newer;
    let found = audit((member, published), 2);
    assert_eq!(found, [AuditFinding::Equal, AuditFinding::NoState, AuditFinding::ForcedError]);
}

#[test]
fn every_training_attack_is_detected() {
    use AuditFinding::{Equal, Update, Work};
    // A short round has one segment.
    const TRAINING: AuditFinding = AuditFinding::Training { right_steps: 0 };
    for (attack, expected) in [
        ("sign_flip", [Update; 3]),
        (TrainingAttack::FewerSteps.name(), [TRAINING; 3]),
        (TrainingAttack::SameBatch.name(), [TRAINING; 3]),
        (TrainingAttack::FalseStep.name(), [TRAINING; 3]),
        (TrainingAttack::ForgedLoss.name(), [Work; 3]),
        // In the beginning there is nothing to forge.
        (TrainingAttack::ForgedMoments.name(), [Equal, TRAINING, TRAINING]),
        (TrainingAttack::ForgedResidual.name(), [Equal, Update, Update]),
    ] {
        assert_eq!(audit(train(Some(attack), 3, |_, _, _| ()), 1), expected, "{attack}");
    }
}
