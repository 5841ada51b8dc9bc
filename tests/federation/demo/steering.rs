//! Operators amend their federation, roll it back, and continue it after a lost quorum.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread::sleep;
use std::time::Duration;

use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::OuterSetup;
use neuroshard_formats::checkpoint::hash_bytes;
use neuroshard_node::{NodePhase, NodeStatus, read_ledger};

use super::{Federation, refused};
use crate::program::{Process, ok, program};

impl Federation {
    /// The first member proposes, and the second backs it.
    pub(super) fn amend(&self, change: &[&str]) {
        let proposed = ok(&[&["federation", "propose", &self.dir(0)], change].concat());
        assert!(proposed.contains("backed by m0: 1 of 2 votes"), "{proposed}");
        let id = proposed.split_whitespace().nth(1).unwrap();
        let vote = ["federation", "vote", &self.dir(1), id];
        self.wait("the proposal arrives", |_| ok(&vote[..3]).contains(id));
        let listed = ok(&[&vote[..3], &["--json"]].concat());
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        let open = listed["proposals"].as_array().unwrap().iter().find(|it| it["id"] == id);
        assert_eq!(open.unwrap()["backers"], serde_json::json!(["m0"]), "{listed}");
        let command = format!("federation vote {} {id}", self.dir(1));
        self.wait("the status and the log name the command", |this| {
            let status = program(&["status", &this.dir(1)]).output().unwrap();
            String::from_utf8_lossy(&status.stdout).contains(&command)
                && fs::read_to_string(this.path(1).join("node.log")).unwrap().contains(&command)
        });
        let mut vote = vote.to_vec();
        if change[0].starts_with("--rollback") {
            refused(&vote, "this amendment rolls the model back");
            vote.push("--yes");
        }
        assert!(ok(&vote).ends_with("accepted\n"));
    }

    /// The hash of the weights of a member's current model.
    fn model_hash(&self, index: usize, name: &str) -> String {
        let out = self.temp.path().join(name).display().to_string();
        ok(&["export", &self.dir(index), &out, "--dtype=master"]);
        let weights = fs::read(format!("{out}/model.safetensors")).unwrap();
        hash_bytes(&weights).to_string()
    }

    fn read_genesis(&self) -> Genesis {
        Genesis::parse(&fs::read_to_string(self.genesis()).unwrap()).unwrap()
    }

    /// The weights in a snapshot of the first member.
    fn weights_before(&self, round: u64) -> Vec<f32> {
        let genesis = self.read_genesis();
        let plan = genesis.member_plan(0).unwrap();
        let setup = OuterSetup::new(&genesis, &plan).unwrap();
        self.history(0).load(&setup, round..round).unwrap().slice().weights.clone()
    }

    fn open_round(&self) -> u64 {
        read_ledger(&self.path(1)).unwrap().open_round()
    }
}

#[test]
fn amendments_and_rollbacks_reach_trainers_and_auditors() {
    // A restored momentum would move the weights even with the tiny learning rate below.
    let sets = [
        "federation.audit_percent=100",
        "outer.inner_steps=4",
        "outer.overlap_steps=2",
        "outer.momentum=0",
    ];
    let mut federation = Federation::with(60, 2, &sets);
    for index in 0..2 {
        federation.start_node_with(index, &["--archive"]);
    }
    for index in 0..2 {
        federation.start_trainer(index);
    }
    federation.wait_for_rounds(0, 5);
    let propose = ["federation", "propose", &federation.dir(0)];
    for (change, words) in [
        ("--set=model.width=8", "only these can be amended: optim.lr"),
        ("--set=optim.lr=fast", "expected a number"),
        ("--set=outer.inner_steps=0", "inner_steps is 0"),
        ("--set=federation.byzantine_fraction=0.3", "add --yes"),
        ("--grant=m7.votes=1", "neither a member"),
        ("--grant=m1.shares=many", "MEMBER.shares=N"),
        ("--rollback=1000000", "is in the future"),
    ] {
        refused(&[&propose[..], &[change]].concat(), words);
    }

    // Rounds become shorter than the overlap, and then everything runs on through a rollback.
    federation.amend(&["--set=optim.lr=0.0005", "--set=outer.inner_steps=2"]);
    federation.wait_for_rounds(0, 5);
    let open = read_ledger(&federation.path(0)).unwrap().open_round();
    federation.amend(&[&format!("--rollback={open}")]);
    for index in 0..2 {
        federation.wait_until_counted(index);
    }

    // After a divergence there are no trainers. A tiny rate then shows that both changes apply.
    federation.wait_for_rounds(0, 6);
    federation.trainers = vec![None, None];
    let before = federation.model_hash(0, "before");
    // One more snapshot may be agreed meanwhile. That rotates out every other restore point.
    let round = (federation.open_round() - 4) / 8 * 8;
    federation.amend(&[&format!("--rollback={round}"), "--set=optim.lr=1e-12"]);
    let point = format!("m1/spool/history/snapshots/{:012}", federation.open_round());
    federation.wait("the snapshot is restored", |this| this.temp.path().join(&point).exists());
    let restored = federation.model_hash(1, "restored");
    assert_ne!(restored, before);
    let listed = ok(&["federation", "vote", &federation.dir(1)]);
    assert!(listed.contains("optim.lr = 1e-12\n  "), "{listed}");
    for index in 0..2 {
        federation.start_trainer(index);
    }
    federation.wait_for_rounds(0, 6);
    // A round that closes while the archive is read is not missing.
    for _ in 0..4 {
        let listed = ok(&["audit", &federation.dir(1), "--sample=0"]);
        assert!(!listed.contains("missing"), "{listed}");
    }
    federation.trainers = vec![None, None];
    federation.model_hash(0, "after");
    let export = federation.temp.path().join("after");
    let [archive, genesis] = [federation.dir(0), federation.genesis()];
    let audit = ["audit", export.to_str().unwrap(), "--data", &archive, "--trust", &genesis];
    ok(&audit);
    let nothing = program(&[&audit[..], &["--sample=0"]].concat()).output().unwrap();
    assert_eq!(nothing.status.code(), Some(2), "an export must not pass without a replay");
    assert!(String::from_utf8_lossy(&nothing.stderr).contains("--sample 0 lists the spans"));
    let weights = |run: &str| {
        let bytes = fs::read(federation.temp.path().join(run).join("model.safetensors")).unwrap();
        let floats = bytes[bytes.len() - 4000..].chunks(4);
        Vec::from_iter(floats.map(|bytes| f32::from_le_bytes(bytes.try_into().unwrap())))
    };
    let distance =
        |a, b| weights(a).iter().zip(weights(b)).map(|(a, b)| (a - b).abs()).sum::<f32>();
    assert!(distance("restored", "after") < 1e-3 * distance("restored", "before"));

    for words in ["amendment accepted: optim.lr = 0.0005", "rollback: round"] {
        federation.wait_for_log("node.log", 0, words);
    }
    let page = federation.get("/");
    for (number, words) in [(1, "optim.lr = 0.0005"), (3, "roll back to round")] {
        assert!(page.contains(&format!(">{number}</text></svg><span>{words}")), "{words}");
    }
    assert!(federation.shows(0, |it| it.rounds.last().unwrap().lr <= 1.1e-12));

    // Every span on either side of the rollbacks replays from the archive and the chain.
    ok(&["audit", &federation.dir(1)]);
    federation.check_agreement();
    assert!(federation.shows(0, |it| it.convictions.is_empty() && it.audits.attestations > 0));
    assert!(!federation.logs().contains("the archive lacks"), "{}", federation.logs());
}

#[test]
fn an_offline_invitee_does_not_halt_its_founder() {
    let mut federation = Federation::new(61, 1);
    federation.start_all();
    federation.wait_for_rounds(0, 1);
    let founder = federation.dir(0);
    let with_vote = ["federation", "invite", &founder, "--votes=1"];
    refused(&with_vote, "they halt if m0 or the invitee is offline");
    refused(&with_vote, "add --yes");
    assert_eq!(ok(&[&with_vote[..], &["--yes"]].concat()).lines().count(), 1);
    let path = federation.temp.path().join("redirected");
    let file = fs::File::create(&path).unwrap();
    file.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
    assert!(program(&with_vote[..3]).stdout(file).status().unwrap().success());
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let invitation = federation.invite(0);
    let invitee = federation.add_dir();
    federation.start_invitee(invitee, &invitation);
    federation.start_trainer(invitee);
    federation.wait_until_counted(invitee);
    federation.nodes[invitee] = None;
    federation.trainers[invitee] = None;
    federation.wait_for_rounds(0, 4);

    let remove = ["federation", "propose", &founder, "--remove=m1"];
    refused(&remove, "add --yes");
    assert!(ok(&[&remove[..], &["--yes"]].concat()).ends_with("accepted\n"));
    federation.wait_for_rounds(0, 2);
    refused(&["federation", "leave", &founder, "--yes"], "keep one validator");
}

#[test]
fn a_successor_continues_after_a_lost_quorum() {
    let sets = [
        "optim.lr=0.02",
        "optim.warmup_steps=4",
        "federation.audit_percent=50",
        "federation.max_growths=1",
    ];
    let mut old = Federation::with_grants(62, &sets, &["", "", "votes = 0\nshares = 2"]);
    old.start_all();
    old.amend(&["--set=optim.lr=0.01", "--set=outer.inner_steps=4", "--grow"]);
    old.wait_for_rounds(0, 14);
    // One of the two validators is gone for good.
    old.nodes[1] = None;
    old.trainers.fill_with(|| None);
    let old_losses = losses(&old);

    let mut new = successor_of(&old);
    let ledger = read_ledger(&old.path(0)).unwrap();
    let (round, point) = ledger.restore_points().last_key_value().unwrap();
    let genesis = new.read_genesis();
    assert!(new.weights_before(0) == old.weights_before(*round));
    let settings = (genesis.optim.lr, genesis.optim.warmup_steps, genesis.outer.inner_steps);
    assert_eq!((settings, genesis.federation.seed), ((0.01, 0, 4), 2));
    assert_eq!(genesis.model_sizes().unwrap(), old.read_genesis().model_sizes().unwrap()[1..]);
    assert_eq!(genesis.total_batches() + point.batches, ledger.charter().total_batches);
    let grants = genesis.members.iter().map(|it| (&*it.name, it.votes, it.shares));
    assert_eq!(Vec::from_iter(grants), [("m0", 1, 1), ("m2", 1, 2)]);

    old.nodes.fill_with(|| None);
    let log = new.path(0).join("node.log");
    let founder =
        program(&["federation", "start", &new.dir(0), "--only=node", "--listen", &new.address(0)]);
    new.nodes[0] = Some(Process::start(&log, founder));
    fs::create_dir(new.path(1)).unwrap();
    new.start_founder(1, &["--continue", &old.dir(2)], &[]);
    new.wait("both nodes run", |this| (0..2).all(|index| this.shows(index, |_| true)));
    let log = fs::read_to_string(new.path(1).join("node.log")).unwrap();
    let grant = "has votes = 1, shares = 2 instead of votes = 0, shares = 2";
    assert!(log.contains(grant) && log.contains("is left out"), "{log}");
    let balances = ledger.final_balances();
    assert!(balances[&old.keys[0]] > 0 && balances[&old.keys[1]] > 0, "{balances:?}");
    assert_eq!(read_ledger(&new.path(1)).unwrap().final_balances(), balances);
    // Both are validators, so this block also shows that neither abstains.
    ok(&["ledger", "transfer", &new.dir(0), "m2", "100"]);

    // The second member fetches the weights from the founder.
    for index in 0..2 {
        new.start_trainer(index);
    }
    new.wait_until_counted(1);
    new.wait("a snapshot", |this| {
        this.shows(0, |it| it.rounds.iter().any(|r| r.outer_state.is_some()))
    });
    let first = losses(&new)[0];
    let last = old_losses[old_losses.len() - 1];
    assert!(first < last.midpoint(old_losses[0]), "{first} after {old_losses:?}");
    new.check_agreement();

    // The key has voted by now, so another copy of it must abstain.
    new.trainers[1] = None;
    new.nodes[1] = None;
    fs::remove_dir_all(new.path(1)).and_then(|()| fs::create_dir(new.path(1))).unwrap();
    new.start_founder(1, &["--continue", &old.dir(2)], &[]);
    new.wait("it abstains", |this| this.shows(1, |it| it.phase == NodePhase::Abstaining));
}

/// Founds a successor of the first and the third member of `old`, whose nodes still run.
fn successor_of(old: &Federation) -> Federation {
    let new = Federation {
        nodes: vec![None, None],
        trainers: vec![None, None],
        keys: vec![old.keys[0], old.keys[2]],
        temp: tempfile::tempdir().unwrap(),
        number: old.number + 1,
    };
    let file = new.genesis();
    let from = ["federation", "create", "--archive", "--out", &file, "--continue", &old.dir(0)];
    refused(&[&from[..], &["--dir", &old.dir(0)]].concat(), "use another directory");
    let member = format!("--member=m2@{}", new.address(1));
    let dir = new.dir(0);
    let address = format!("--advertise={}", new.address(0));
    let found =
        [&from[..], &["--dir", &dir, &address, &member, "--set=members.1.votes=1"]].concat();
    refused(&[&found[..], &["--set=model.layers=7"]].concat(), "--continue determines the model");
    assert!(!new.path(0).exists());
    old.wait("the chain has halted", |this| {
        let height = read_ledger(&this.path(0)).unwrap().height();
        sleep(Duration::from_secs(1));
        read_ledger(&this.path(0)).unwrap().height() == height
    });
    let shown = ok(&found);
    assert!(shown.contains("the weights before round") && shown.contains("OLD_DIR"), "{shown}");
    new
}

/// The training loss of each round with updates that the first node knows.
fn losses(federation: &Federation) -> Vec<f64> {
    let rounds = NodeStatus::read(&federation.path(0)).unwrap().rounds;
    rounds.iter().filter_map(|round| round.loss).collect()
}
