//! The trainer of a private member, whose dataset must not leak.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use crate::chat_data::in_letters;
use crate::member_trainer::{Member, ok, refused, stop};
use crate::program::Process;

/// The text of the federation, and that of its private member.
struct Texts(tempfile::TempDir);

impl Texts {
    fn new() -> Self {
        let texts = Self(tempfile::tempdir().unwrap());
        texts.prepare("public", 1, &["--vocab-size", "270"]);
        let tokenizer = texts.dir("public").join("tokenizer.json");
        texts.prepare("private", 2, &["--private", "--tokenizer", tokenizer.to_str().unwrap()]);
        texts
    }

    /// Records of made-up words.
    fn prepare(&self, name: &str, seed: u64, args: &[&str]) {
        let file = self.0.path().join(format!("{name}.jsonl"));
        let number = |i: u64| (i * i * 31 + i * seed * 7) % 9973;
        let words: Vec<_> = (0..6000).map(|i| in_letters(&format!("word{}", number(i)))).collect();
        let record = |words: &[String]| format!("{{\"text\": \"{}\"}}\n", words.join(" "));
        fs::write(&file, String::from_iter(words.chunks(10).map(record))).unwrap();
        let dir = self.dir(name);
        let prepare = ["prepare", file.to_str().unwrap(), "--out", dir.to_str().unwrap()];
        ok(&[&prepare, args].concat());
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The argument for the trainer of the private member.
    fn argument(&self, name: &str) -> String {
        format!("--private-text={}", self.dir(name).display())
    }

    /// A member of a federation that trains on the public text. It is private itself.
    fn member(&self, sets: &[&str]) -> Member {
        self.member_with("privacy.noise=4", sets)
    }

    fn member_with(&self, budget: &str, sets: &[&str]) -> Member {
        let data = format!("data.dir={}", self.dir("public").display());
        let private = ["members.0.private=true", budget, "train.steps=18", "optim.warmup_steps=2"];
        Member::new(&[&["model.vocab=270", &data][..], &private, sets].concat())
    }

    /// The command of the private member's trainer.
    fn command(&self, member: &Member, args: &[&str]) -> Command {
        let mut command = member.command(&[]);
        command.arg(self.argument("private")).args(args);
        command
    }

    fn start(&self, member: &Member, args: &[&str]) -> Vec<Process> {
        vec![member.start(self.command(member, args))]
    }
}

#[test]
fn a_private_member_stops_at_its_budget_and_cannot_be_replayed() {
    let texts = Texts::new();
    let mut member = texts.member(&["outer.inner_steps=3", "outer.overlap_steps=1"]);
    let trainer = texts.start(&member, &["--ranks", "2", "--set", "parallel.zero=1"]);
    member.round(6);
    member.wait_for_words("the privacy budget is spent");
    assert!(member.spooled().is_none());
    stop(trainer, Signal::KILL);
    let results = member.receipts.iter().map(|receipt| &receipt.result);
    assert!(results.clone().all(|it| it.losses.is_empty() && it.execution_key.is_none()));
    let spent: Vec<_> = results.map(|result| result.epsilon_millionths.unwrap()).collect();
    assert!(spent[0] > 0 && spent.is_sorted_by(|a, b| a < b), "{spent:?}");
    assert_eq!(member.audit(&[]), [None, None]);
    member.wait_for_words("not in a public span");
}

#[test]
fn a_successor_goes_on_with_the_same_noise_until_the_same_budget_is_spent() {
    let texts = Texts::new();
    let spent = |sets: &[&str], rounds| {
        let mut member =
            texts.member_with("privacy.epsilon=8", &[&["outer.inner_steps=3"], sets].concat());
        let _trainer = texts.start(&member, &[]);
        member.round(rounds);
        member.wait_for_words("the privacy budget is spent");
        Vec::from_iter(member.receipts.iter().map(|it| it.result.epsilon_millionths.unwrap()))
    };
    let first = spent(&[], 6);
    let steps = "federation.privacy_steps={total=18,spent=12}";
    assert_eq!(spent(&[steps, "privacy.unit=document", "train.steps=12"], 2), first[4..]);
    // The successor of a stored federation keeps a weaker unit, which the default does not allow.
    let stored = texts.member_with("privacy.epsilon=8", &[steps]);
    refused(texts.command(&stored, &[]), "not whole documents");
}

#[test]
fn a_private_member_refuses_a_weaker_budget_than_its_owner_has_named() {
    let texts = Texts::new();
    let weak = texts.member_with("privacy.epsilon=20", &[]);
    refused(texts.command(&weak, &[]), "your limit is 8");
    // A large delta makes a weak budget look strict.
    let disguised = texts.member_with("privacy.epsilon=1", &["privacy.delta=0.05"]);
    refused(texts.command(&disguised, &["--max-epsilon=1"]), "your limit is 1");
    refused(texts.command(&disguised, &[]), "your limit is 1");
    assert!(weak.spooled().is_none() && disguised.spooled().is_none());
    let _trainer = texts.start(&weak, &["--max-epsilon=20"]);
    weak.update();
}

#[test]
fn a_private_update_depends_on_the_secret_but_not_on_the_ranks() {
    let texts = Texts::new();
    let federation = texts.member(&[]);
    let update = |secret: u8, ranks: &str| {
        let member = federation.twin();
        let dir = member.dir().join("trainer");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("privacy-secret"), [secret; 32]).unwrap();
        let _trainer = texts.start(&member, &["--ranks", ranks]);
        member.update().receipt.result
    };
    let first = update(7, "1");
    assert_eq!(update(7, "2"), first);
    assert_ne!(update(8, "1").update, first.update);
}

#[test]
fn a_private_member_never_releases_two_updates_for_one_round() {
    let texts = Texts::new();
    let mut member = texts.member(&[]);
    let trainer = texts.start(&member, &[]);
    member.round(2);
    member.update();
    stop(trainer, Signal::KILL);
    // The node may have broadcast that update, but the ledger does not have it.
    fs::remove_file(member.dir().join("spool/update")).unwrap();
    let trainer = texts.start(&member, &[]);
    member.wait_for_words("round 2: left out");
    assert!(member.spooled().is_none());
    member.close(None);
    let released = member.update();
    stop(trainer, Signal::KILL);
    // A span that starts here repeats the same update, which reveals nothing new.
    fs::remove_file(member.dir().join("spool/update")).unwrap();
    let trainer = texts.start(&member, &[]);
    assert_eq!(member.update().bytes, released.bytes);
    stop(trainer, Signal::KILL);
    // Without its secret, it must not go on: nothing accounts for what two secrets leak.
    let dir = member.dir().join("trainer");
    fs::remove_dir_all(&dir).unwrap();
    refused(texts.command(&member, &[]), "privacy-secret is lost; restore it from a backup");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("privacy-secret"), [7; 32]).unwrap();
    let _trainer = texts.start(&member, &[]);
    member.wait_for_words("round 3: left out");
    member.close(None);
    member.update();
}

#[test]
fn private_members_need_their_text_and_the_same_tokenizer() {
    let texts = Texts::new();
    let other = Texts::new();
    let member = texts.member(&[]);
    refused(member.command(&[]), "--private-text PATH");
    other.prepare("own", 3, &["--private"]);
    let mut command = member.command(&[]);
    command.arg(other.argument("own"));
    refused(command, "prepare it again with --tokenizer");
    let mut command = member.command(&[]);
    command.arg(texts.argument("public"));
    refused(command, "has read files of this text without noise");
}

#[test]
fn an_amendment_makes_a_member_private_without_differential_privacy() {
    let texts = Texts::new();
    let data = format!("data.dir={}", texts.dir("public").display());
    let mut member = Member::new(&["model.vocab=270", &data]);
    let mut trainer = member.start(member.command(&[]));
    member.round(1);
    member.grant.is_private = true;
    member.close(None);
    assert_eq!(member.wait("the end", || trainer.0.try_wait().unwrap()).code(), Some(1));
    member.wait_for_words("restart with --private-text");
    refused(member.command(&[]), "--private-text PATH");
    refused(texts.command(&member, &[]), "--max-epsilon unlimited");
    refused(texts.command(&member, &["--max-epsilon=1000"]), "--max-epsilon unlimited");
    assert!(member.spooled().is_none());
    let mut trainer = texts.start(&member, &["--max-epsilon=unlimited"]);
    let result = member.update().receipt.result;
    assert!(result.losses.is_empty() && result.epsilon_millionths.is_none());
    // Its private text must not enter a public span.
    member.grant.is_private = false;
    member.close(None);
    assert_eq!(member.wait("the end", || trainer[0].0.try_wait().unwrap()).code(), Some(1));
    member.wait_for_words("restart without --private-text");
    member.assert_correct(&[]);
}
