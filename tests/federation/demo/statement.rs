//! All members have the same statement for the same weights, in all three of its forms.

use std::fs;

use neuroshard_node::NodeStatus;
use neuroshard_train::provenance::Statement;
use serde_json::Value;

use super::{Federation, refused};
use crate::program::{ok, program};

impl Federation {
    /// The statement of a member, once nothing in it can change.
    fn final_statement(&self, index: usize) -> Statement {
        let read = || {
            let status = NodeStatus::read(&self.path(index)).filter(NodeStatus::is_settled)?;
            status.statement.filter(|it| !it.awaits_audits && it.unmeasured().next().is_none())
        };
        self.wait("the statement is final", |_| read().is_some());
        read().unwrap()
    }

    fn card(&self, index: usize) -> String {
        let out = self.file(&format!("export-{index}"));
        ok(&["export", &self.dir(index), &out]);
        fs::read_to_string(format!("{out}/README.md")).unwrap()
    }

    fn status_text(&self, index: usize, flags: &[&str]) -> String {
        let output = program(&[&["status", &self.dir(index)], flags].concat()).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn a_member_without_logs_or_trainer_states_the_same_after_a_rollback() {
    let sets = ["train.steps=48", "federation.audit_percent=100"];
    let mut federation = Federation::with(NUMBER, 2, &sets);
    federation.start_all();
    federation.wait_for_rounds(0, 3);
    federation.trainers = vec![None, None];
    federation.amend(&["--rollback=0"]);
    federation.start_trainer(0);
    federation.start_trainer(1);
    let statement = federation.final_statement(0);
    assert_eq!(federation.final_statement(1), statement);

    // The rounds that were rolled back are not in the weights.
    let work = Vec::from_iter(statement.members.iter().map(|it| it.contribution.unwrap()));
    let trained: u64 = work.iter().map(|it| it.trained_tokens).sum();
    let rounds = NodeStatus::read(&federation.path(0)).unwrap().losses.since..statement.rounds;
    assert!(rounds.start >= 3 && trained <= (rounds.end - rounds.start) * 2 * 2 * 2 * 16);
    assert_eq!([work[0].supplied_tokens, work[1].supplied_tokens], [trained, 0]);
    assert!(work.iter().all(|it| it.trained_tokens > 0 && it.audited_tokens > 0), "{work:?}");
    assert!((work[0].neuro_share + work[1].neuro_share - 1.0).abs() < 1e-9);

    federation.trainers = vec![None, None];
    federation.nodes[1] = None;
    for log in ["status.json", "work.jsonl", "metrics.jsonl", "spool/evaluation.json"] {
        fs::remove_file(federation.path(1).join(log)).unwrap();
    }
    federation.start_node(1);
    assert_eq!(federation.final_statement(1), statement);
    let card = federation.card(0);
    assert_eq!(federation.card(1), card);

    let page = federation.file("page.html");
    federation.status_text(1, &["--out", &page]);
    let views = [card, federation.status_text(1, &[]), fs::read_to_string(page).unwrap()];
    for cell in statement.tables().into_iter().flatten().flatten() {
        assert!(views.iter().all(|view| view.contains(&cell)), "no {cell} in {views:?}");
    }

    let json: Value = serde_json::from_str(&federation.status_text(0, &["--json"])).unwrap();
    assert_eq!(json["statement"], serde_json::to_value(&statement).unwrap());
    let command = json["adapt_command"].as_str().unwrap();
    assert!(federation.status_text(0, &[]).trim_end().ends_with(command));
    let args = Vec::from_iter(command.split(' ').skip(1).chain(["--steps=2"]));
    let output = program(&args).current_dir(federation.temp.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_private_member_has_the_others_loss_on_a_mixture_and_its_card_promises_no_audit() {
    let mut federation =
        Federation::with(NUMBER + 1, 2, &["train.steps=8", "members.1.private=true"]);
    let public = federation.write_text("sagas.txt", ["the ", "old ", "king "]);
    let private = federation.write_text("notes.txt", ["a ", "new ", "queen "]);
    let missing = ["join", &federation.genesis(), "--dir", &federation.dir(1), "--private-text=no"];
    let refusal = program(&missing).output().unwrap();
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("cannot read no"), "{refusal:?}");
    assert!(!federation.path(1).join("genesis.toml").exists());
    federation.start_node(0);
    federation.start_node(1);
    federation.amend(&["--data", &public]);
    federation.start_trainer(0);
    federation.start_cheater(1, &["--private-text", &private, "--max-epsilon=unlimited"]);
    let statement = federation.final_statement(0);
    assert_eq!((statement.corpora.len(), &federation.final_statement(1)), (2, &statement));
    let loss = |index| {
        let heldout = NodeStatus::read(&federation.path(index))?.heldout?;
        heldout.loss.filter(|_| heldout.rounds == statement.rounds)
    };
    federation.wait("both have the last loss", |_| loss(0).and(loss(1)).is_some());
    assert_eq!(loss(1), loss(0));
    assert!(federation.card(0).contains("No audit of this model can pass"));
    let [run, export] = ["adapted", "adapted-hf"].map(|name| federation.file(name));
    ok(&["train", &public, "--from", &federation.dir(0), "--out", &run, "--steps=2"]);
    ok(&["export", &run, &export]);
    let card = fs::read_to_string(format!("{export}/README.md")).unwrap();
    assert!(card.contains("Private members of a federation may have trained"), "{card}");
}

#[test]
fn no_run_claims_a_privacy_budget_after_a_member_that_became_private() {
    let mut federation = Federation::with(NUMBER + 3, 2, &["train.steps=8"]);
    let private = federation.write_text("notes.txt", ["a ", "new ", "queen "]);
    federation.start_node(0);
    federation.start_node(1);
    federation.pass_amendment(&[0, 1], &["--grant=m1.private=true"]);
    federation.start_trainer(0);
    federation.start_cheater(1, &["--private-text", &private, "--max-epsilon=unlimited"]);
    federation.final_statement(0);
    let records = federation.temp.path().join("records");
    fs::create_dir(&records).unwrap();
    for number in 0..200 {
        let text = format!("record {number} of a new queen. ").repeat(8);
        fs::write(records.join(format!("{number}.txt")), text).unwrap();
    }
    let [records, run, export] = ["records", "run", "hf"].map(|name| federation.file(name));
    let check = |parent: &str| {
        let train = ["train", &records, "--from", parent, "--out", &run, "--steps=2"];
        refused(&[&train[..], &["--set=privacy.epsilon=8"]].concat(), "no guarantee of privacy");
    };
    let founder = federation.dir(0);
    check(&founder);
    ok(&["export", &founder, &export]);
    check(&export);
    federation.nodes = vec![None, None];
    fs::remove_file(federation.path(0).join("status.json")).unwrap();
    check(&founder);
}

const NUMBER: usize = 97;
