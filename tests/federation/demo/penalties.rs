//! Members that cheat are slashed and suspended, and the nodes then reinstate or remove them.

use std::fs;
use std::path::Path;

use neuroshard_node::{ConvictionStatus, KeptProof, NodeStatus};
use neuroshard_protocol::Offence;
use neuroshard_view::dashboard::FederationRecord;

use super::{Federation, Signal, refused};
use crate::program::{Process, ok, program};

impl Federation {
    /// Starts all members, of which the last runs an attack. Every span has an audit rate of 100%.
    fn with_cheater(number: usize, members: usize, attack: &str, sets: &[&str]) -> Self {
        Self::with_cheater_and_flags(number, members, attack, sets, &[])
    }

    /// Every node gets these `flags`.
    fn with_cheater_and_flags(
        number: usize,
        members: usize,
        attack: &str,
        sets: &[&str],
        flags: &[&str],
    ) -> Self {
        let sets = [&["federation.audit_percent=100"], sets].concat();
        let mut federation = Self::with(number, members, &sets);
        federation.start_node_with(0, &[&[federation.publish_flag().as_str()], flags].concat());
        for index in 1..members {
            federation.start_node_with(index, flags);
        }
        for index in 0..members - 1 {
            federation.start_trainer(index);
        }
        federation.start_cheater(members - 1, &["--cheat", attack]);
        federation
    }

    /// Waits until the last member is removed. Returns the slashings, which must all be its own.
    #[track_caller]
    fn wait_for_removal(&self) -> Vec<ConvictionStatus> {
        let cheater = *self.keys.last().unwrap();
        self.wait("the cheater is removed", |this| this.shows(0, |it| it.is_removed(cheater)));
        let convictions = NodeStatus::read(&self.path(0)).unwrap().convictions;
        assert!(convictions.iter().all(|it| it.id == cheater), "{convictions:?}\n{}", self.logs());
        convictions
    }

    /// Asks a node to stop, and waits until it has.
    fn stop_node(&mut self, index: usize) {
        let mut node = self.nodes[index].take().unwrap();
        node.signal(Signal::TERM);
        node.0.wait().unwrap();
    }

    /// Without a rollback, the status, the page, `export` and the card name the same rounds.
    fn check_that_all_tell_of_the_conviction(&self) {
        let status = NodeStatus::read(&self.path(0)).unwrap();
        let [work] = &status.convicted_work[..] else { panic!("{:?}", status.convicted_work) };
        assert!(work.has_false_update(), "{work:?}");
        let printed = |args: &[&str]| {
            let output = program(args).output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        let export = self.file("with-false-work");
        let warning = printed(&["export", &self.dir(0), &export, "--unchecked"]);
        let card = fs::read_to_string(format!("{export}/README.md")).expect(&warning);
        let of_node = [printed(&["status", &self.dir(0)]), self.get("/")];
        for text in of_node.iter().chain([&warning, &card]) {
            let text = Vec::from_iter(text.split_whitespace()).join(" ");
            assert!(text.contains(&work.describe_remains()), "{work:?} is not in {text}");
        }
        for text in of_node {
            assert!(text.contains(" --rollback "), "{text}");
        }
    }

    /// Neither the running first member nor its site hands out weights with the cheater's work.
    fn check_that_only_clean_weights_are_offered(&self) {
        let status = NodeStatus::read(&self.path(0)).unwrap();
        let first = status.convicted_work[0].first_round().unwrap();
        let output = program(&["export", &self.dir(0), &self.file("clean"), "--json"]).output();
        let output = output.unwrap();
        let warning = String::from_utf8(output.stderr).unwrap();
        if output.status.success() {
            let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            assert!((1..=first).contains(&result["rounds"].as_u64().unwrap()), "{result}");
            assert!(warning.contains("Taking the last clean weights"), "{warning}");
        } else {
            assert!(warning.contains("no clean, trained weights"), "{warning}");
        }
        for entry in fs::read_dir(self.site().join("weights")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let rounds = name.split('-').nth(1).and_then(|it| it.parse::<u64>().ok());
            assert!(rounds.is_none_or(|rounds| rounds <= first), "{name}");
        }
    }

    /// After the vote to keep the cheater's work, the export, its card and its audit say so.
    fn check_that_the_operators_can_keep_the_work(&self) {
        self.pass_amendment(&[0, 1, 2], &["--keep", "m3"]);
        self.wait_for_clean_model(0);
        let export = self.file("kept");
        ok(&["export", &self.dir(0), &export]);
        let card = fs::read_to_string(format!("{export}/README.md")).unwrap();
        assert!(card.contains("have voted to keep") && !card.contains("unchecked"), "{card}");
        assert!(ok(&["verify", &export]).contains("have voted to keep"));
    }

    /// Waits until the first member's model is clean after so many `rollbacks`.
    #[track_caller]
    fn wait_for_clean_model(&self, rollbacks: usize) {
        let is_clean = |status: NodeStatus| {
            let history = status.model_history();
            history.rollbacks.len() == rollbacks && history.is_clean(status.round)
        };
        self.wait("the model is clean", |this| this.shows(0, is_clean));
    }

    /// The slashings that `verify` finds in the first node's chain.
    fn verified_slashings(&self) -> Vec<String> {
        let chain = self.temp.path().join("chain").display().to_string();
        ok(&["ledger", "export", &self.dir(0), &chain]);
        let verified = ok(&["verify", &chain]);
        verified
            .lines()
            .filter(|line| line.contains("the slashing of"))
            .map(str::to_owned)
            .collect()
    }
}

/// The offence of each conviction, and whether it rests on a fraud proof.
fn offences(convictions: &[ConvictionStatus]) -> Vec<(Offence, bool)> {
    convictions.iter().map(|it| (it.offence, it.proof_hash.is_some())).collect()
}

#[test]
fn a_fraud_proof_removes_a_lazy_member_and_the_others_continue() {
    let opt_out = ["--no-rollback"];
    let mut federation = Federation::with_cheater_and_flags(6, 4, "fewer_steps", &[], &opt_out);
    let convictions = federation.wait_for_removal();
    assert_eq!(offences(&convictions), [(Offence::FalseTraining, true)]);
    assert!(convictions[0].lost.0 > 0, "{convictions:?}");
    assert!(matches!(convictions[0].caught_by.as_deref(), Some("m0" | "m1" | "m2")));
    federation.wait("all nodes keep the fraud proof", |this| {
        let is_kept = |proof: &KeptProof| Path::new(&proof.path).exists();
        let has_proof =
            |status: NodeStatus| status.convictions.iter().flat_map(|it| &it.proof).any(is_kept);
        (0..3).all(|index| this.shows(index, has_proof))
    });
    let slashings = federation.verified_slashings();
    assert!(matches!(&slashings[..], [only] if only.contains("m3 for round")), "{slashings:?}");
    federation.check_public_proof("m3");
    for index in 0..3 {
        federation.wait_for_rounds(index, 2);
    }
    federation.check_agreement();
    // Its own node reports this too, and does not restart.
    let log = federation.path(3).join("node.log");
    let has_stopped = |_: &_| fs::read_to_string(&log).unwrap().contains("slashed and removed");
    federation.wait("the cheater knows", has_stopped);
    federation.nodes[3] = None;
    let dir = federation.dir(3);
    let genesis = federation.genesis();
    refused(&["join", &genesis, "--dir", &dir], "slashed and removed");

    // A node that has restarted still declines the rollback, and its page tells all this.
    federation.stop_node(0);
    federation.start_node_with(0, &[]);
    federation.wait_for_rounds(0, 1);
    assert!(NodeStatus::read(&federation.path(0)).unwrap().proposals.is_empty());
    let frauds = FederationRecord::read(&federation.path(0)).unwrap().frauds();
    let [fraud] = &frauds[..] else { panic!("{frauds:?}") };
    let round = convictions[0].round;
    let headline = format!("m3 was caught cheating in round {round}, and has been removed.");
    assert_eq!(fraud.headline, headline);
    assert!(fraud.proof.is_some() && federation.get("/").contains(&headline));
    federation.check_that_all_tell_of_the_conviction();
    federation.check_that_only_clean_weights_are_offered();
    federation.check_that_the_operators_can_keep_the_work();
    federation.stop_node(0);
    let record = federation.check_picture();
    assert_eq!(record.picture().rows[3].state, "removed for fraud");
}

#[test]
fn a_false_accuser_is_slashed_and_removed() {
    let federation = Federation::with_cheater(15, 2, "false_accusation", &[]);
    let convictions = federation.wait_for_removal();
    assert_eq!(offences(&convictions), [(Offence::FalseChallenge, false)]);
    assert_eq!(convictions[0].caught_by.as_deref(), Some("m0"));
    assert!(!federation.path(0).join("proofs").exists());
}

#[test]
fn a_staller_loses_its_weight_and_then_times_out() {
    // A move has twelve seconds. The honest member never owes one.
    let federation = Federation::with_cheater(40, 2, "staller", &["federation.audit_window_s=6"]);
    let staller = federation.keys[1];
    let is_challenged = |status: NodeStatus| {
        status.audits.open.iter().flat_map(|it| &it.disputes).any(|it| it.turn == Some(staller))
    };
    federation.wait("a challenge", |this| this.shows(0, is_challenged));
    // Only the span that it has already begun can still count.
    let first_without = NodeStatus::read(&federation.path(0)).unwrap().round + SPAN_ROUNDS;
    federation.wait("the timeout", |this| this.shows(0, |status| !status.convictions.is_empty()));
    // A timeout proves nothing, so the nodes leave the decision to their operators.
    let suspended_in = federation.next(0);
    federation.wait("another round", |this| this.next(0) > suspended_in);
    let status = NodeStatus::read(&federation.path(0)).unwrap();
    assert!(status.proposals.is_empty() && !status.is_removed(staller));
    federation.pass_amendment(&[0, 1], &["--remove", "m1"]);
    assert_eq!(offences(&federation.wait_for_removal()), [(Offence::TimedOut, false)]);

    federation.wait("further rounds", |this| this.next(0) > first_without);
    let rounds = NodeStatus::read(&federation.path(0)).unwrap().rounds;
    let mut later = rounds.iter().filter(|done| done.round >= first_without);
    assert!(later.all(|done| !done.counted.contains(&staller)), "{rounds:?}");
    let slashings = federation.verified_slashings();
    assert!(matches!(&slashings[..], [only] if only.contains("out of time")), "{slashings:?}");
}

#[test]
fn a_conceder_is_reinstated_only_once() {
    let federation = Federation::with_cheater(41, 2, "conceder", &[]);
    let convictions = federation.wait_for_removal();
    assert_eq!(offences(&convictions), [(Offence::Conceded, false); 2]);
    assert!(convictions.iter().all(|it| it.caught_by.as_deref() == Some("m0")), "{convictions:?}");
    // A slashing ends all its spans, so it has trained again in between.
    assert!(convictions[0].round < convictions[1].round, "{convictions:?}");
    assert!(convictions.iter().all(|it| it.lost.0 > 0), "{convictions:?}");
    // The first rollback undoes only the false span, and the second all that is left.
    federation.wait_for_clean_model(2);
    federation.wait_for_rounds(0, 2);
}

#[test]
fn all_work_of_a_cheater_is_undone_for_a_running_server_and_for_a_later_member() {
    let mut federation = Federation::with(42, 2, &["federation.audit_percent=100"]);
    federation.start_node_with(0, &["--archive"]);
    federation.start_node(1);
    // Nobody audits it until the other trainer runs, so its first spans settle.
    federation.start_cheater(1, &["--cheat", "false_step"]);
    federation.wait_for_rounds(0, 2 * SPAN_ROUNDS);
    let log = federation.temp.path().join("serve.log");
    let serve = ["serve", &federation.dir(0), "--address=127.0.0.1:0", "--set=device.threads=1"];
    let mut server = Process::start(&log, program(&serve));
    let has_logged = |words| fs::read_to_string(&log).unwrap().contains(words);
    federation.wait("the server runs", |_| has_logged("http://"));
    federation.start_trainer(0);
    federation.wait("the server ends", |_| has_logged("no longer clean"));
    assert_eq!(server.0.wait().unwrap().code(), Some(1));
    federation.wait_for_removal();
    federation.wait_for_clean_model(1);

    federation.trainers.fill_with(|| None);
    federation.pass_amendment(&[0], &["--rollback=0", "--set=optim.lr=0.002"]);
    federation.wait_for_clean_model(2);
    let invitation = federation.invite(0);
    let late = federation.add_dir();
    federation.start_invitee(late, &invitation);
    let [dir, export] = [federation.dir(late), federation.file("export")];
    federation.wait("it has a status", |this| this.shows(late, |status| status.round > 0));
    // It may still be fetching the dataset.
    federation.wait("it refuses the initial weights", |_| {
        let output = program(&["export", &dir, &export]).output().unwrap();
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).contains("initial weights")
    });
    federation.start_trainer(0);
    federation.wait_for_rounds(0, 2);
    let end = federation.next(0);
    federation.wait("it follows", |this| this.next(late) >= end);
    federation.trainers.fill_with(|| None);
    ok(&["export", &dir, &export]);
    let card = fs::read_to_string(format!("{export}/README.md")).unwrap();
    assert!(card.contains("has none of that member's work"), "{card}");
}

/// The rounds of a span, with the fixture's settings.
const SPAN_ROUNDS: u64 = 4;
