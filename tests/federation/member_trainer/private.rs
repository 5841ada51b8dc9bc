//! The trainer of a private member, whose dataset must not leak.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard::protocol::AuditFinding;
use rustix::process::Signal;

use crate::member_trainer::audits::{STEPS, copy_files, findings, train_member};
use crate::member_trainer::{Member, audits, ok, stop};

/// The text of the federation, and that of its private member.
struct Texts(tempfile::TempDir);

impl Texts {
    fn new() -> Self {
        let texts = Self(tempfile::tempdir().unwrap());
        texts.prepare("public", 1, &["--vocab-size", "270"]);
        let tokenizer = texts.dir("public").join("tokenizer.json");
        texts.prepare("private", 2, &["--tokenizer", tokenizer.to_str().unwrap()]);
        texts
    }

    /// A text of made-up words.
    fn prepare(&self, name: &str, seed: u64, args: &[&str]) {
        let file = self.0.path().join(format!("{name}.txt"));
        let number = |i: u64| (i * i * 31 + i * seed * 7) % 9973;
        let words: Vec<_> = (0..6000).map(|i| format!("word{}", number(i))).collect();
        fs::write(&file, words.join(" ")).unwrap();
        let dir = self.dir(name);
        let prepare = ["data", "prepare", file.to_str().unwrap(), "--out", dir.to_str().unwrap()];
        ok(&[&prepare, args].concat());
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The argument for the trainer of the private member.
    fn argument(&self, name: &str) -> String {
        format!("--private-text=anna={}", self.dir(name).display())
    }

    /// A member of a federation that trains on the public text. It is private itself.
    fn member(&self, sets: &[&str]) -> Member {
        let data = format!("data.dir={}", self.dir("public").display());
        let private = ["members.0.private=true", "privacy.epsilon=8", "train.steps=80"];
        Member::new(&[audits::SETS, &["model.vocab=270", &data], &private, sets].concat())
    }
}

/// What an auditor needs beside the text.
fn copy_secret(member: &Member, to: &Path) {
    for name in ["privacy-secret", "privacy-rounds.json"] {
        fs::copy(member.dir().join("trainer").join(name), to.join(name)).unwrap();
    }
}

#[test]
fn who_has_text_and_secret_can_audit_a_private_member_and_nobody_else() {
    use AuditFinding::{Equal, ForcedError};
    let texts = Texts::new();
    let restart = |member: &mut Member, exchange, trainer: &mut Vec<_>| {
        if exchange == 1 {
            stop(std::mem::take(trainer), Signal::KILL);
            let mut command = member.command(&["parallel.zero=1"]);
            command.args(["--ranks", "2", &texts.argument("private")]);
            trainer.push(member.start(command));
        }
    };
    let trained = train_member(texts.member(&[]), &[&texts.argument("private")], 4, restart);
    for published in &trained.1 {
        let work = &published.work;
        assert_eq!((work.steps, work.batches, work.loss_micronats), (STEPS, STEPS, 0));
    }
    let log = fs::read_to_string(trained.0.log()).unwrap();
    let spent = log.split("  epsilon ").skip(1).map(|rest| rest[..6].parse::<f64>().unwrap());
    let spent: Vec<_> = spent.collect();
    assert!(spent.len() >= 2 && spent.is_sorted() && spent.iter().all(|e| *e > 0.0 && *e <= 8.0));
    assert_eq!(findings(&trained, &[]), [None; 4]);
    let copy = texts.dir("copy");
    fs::create_dir(&copy).unwrap();
    copy_files(&texts.dir("private"), &copy);
    copy_secret(&trained.0, &copy);
    let expected = [Equal, Equal, ForcedError, Equal].map(Some);
    assert_eq!(findings(&trained, &[&texts.argument("copy")]), expected);
}

#[test]
fn attacks_by_a_private_member_are_detected() {
    let texts = Texts::new();
    let args = [&texts.argument("private")[..], "--lie", "false_step"];
    let trained = train_member(texts.member(&[]), &args, 2, |_, _, _| ());
    copy_secret(&trained.0, &texts.dir("private"));
    let training = AuditFinding::Training { right_steps: 0 };
    assert_eq!(findings(&trained, &[&texts.argument("private")]), [Some(training); 2]);
}

#[test]
fn auditors_compute_the_noise_of_updates_and_the_epsilon_of_receipts() {
    let texts = Texts::new();
    let member = texts.member(&["privacy.update_noise=10", "privacy.update_clip=0.1"]);
    let args = [&texts.argument("private")[..]];
    let mut trained = train_member(member, &args, 2, |_, _, _| ());
    copy_secret(&trained.0, &texts.dir("private"));
    let weights = trained.0.model.outer(0).weights();
    // Without noise, only the weights of norms are so large.
    assert!(weights.iter().filter(|weight| weight.abs() > 0.4).count() > weights.len() / 4);
    *trained.1[1].work.epsilon_millionths.as_mut().unwrap() -= 1;
    assert_eq!(findings(&trained, &args), [AuditFinding::Equal, AuditFinding::Work].map(Some));
}

#[test]
fn a_private_member_does_no_round_twice_from_two_states() {
    let texts = Texts::new();
    let mut member = texts.member(&[]);
    let start = |member: &Member| {
        let mut command = member.command(&[]);
        command.arg(texts.argument("private"));
        vec![member.start(command)]
    };
    let trainer = start(&member);
    member.exchange(2);
    member.update();
    stop(trainer, Signal::KILL);
    // Its states are lost, and its last update.
    let dir = member.dir().join("trainer");
    for entry in fs::read_dir(&dir).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            fs::remove_dir_all(entry.path()).unwrap();
        }
    }
    fs::remove_file(member.dir().join("spool/updates/000000000002")).unwrap();
    let trainer = start(&member);
    let log = member.log();
    let is_left_out = |round: u64| {
        let words = format!("round {round:>4}  left out: it may have started");
        fs::read_to_string(&log).unwrap().contains(&words).then_some(())
    };
    member.wait("a refusal", || is_left_out(2));
    member.pass();
    member.update();
    assert_eq!(member.spool.updates().unwrap(), [0, 1, 3]);
    stop(trainer, Signal::KILL);
    // Without its secret, it needs another one, which its auditors know.
    fs::remove_dir_all(&dir).unwrap();
    let mut command = member.command(&[]);
    command.arg(texts.argument("private"));
    crate::member_trainer::refused(command, "privacy-secret is lost; restore it from a backup");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("privacy-secret"), [7; 32]).unwrap();
    let _trainer = start(&member);
    member.wait("a refusal", || is_left_out(3));
    member.pass();
    member.update();
}

#[test]
fn private_members_need_their_text_and_the_same_tokenizer() {
    let (texts, other) = (Texts::new(), Texts::new());
    let member = texts.member(&[]);
    crate::member_trainer::refused(member.command(&[]), "--private-text anna=DIR");
    other.prepare("own", 3, &["--vocab-size", "270"]);
    let mut command = member.command(&[]);
    command.arg(other.argument("own"));
    crate::member_trainer::refused(command, "prepare it again with --tokenizer");
    let mut command = member.command(&[]);
    command.arg("--private-text=berta=x");
    crate::member_trainer::refused(command, "berta is not a private member");
}
