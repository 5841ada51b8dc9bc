//! Members that join later, leave, get a new key, or return after a long absence.

use std::fs;

use neuroshard_base::crypto::SigningKey;
use neuroshard_diloco::history::History;
use neuroshard_node::{InvitationTerms, MemberList, NodeStatus, SPOOL, invite, read_ledger};

use super::{Federation, Process, join_and_run_node, ok, program, refused, save_invitation};

impl Federation {
    /// Creates the directory of another member. Returns its index.
    pub(super) fn add_dir(&mut self) -> usize {
        let index = self.keys.len();
        let key = ok(&["key", &self.dir(index)]);
        self.keys.push(key.trim().parse().unwrap());
        self.nodes.push(None);
        self.trainers.push(None);
        index
    }

    /// Waits until the first node has deleted a round, so that others need a snapshot.
    fn wait_until_pruned(&self, round: u64) {
        self.wait("old rounds are deleted", |this| {
            this.history(0).rounds().unwrap().first().is_some_and(|first| *first > round)
        });
    }

    pub(super) fn history(&self, index: usize) -> History {
        History::new(&self.path(index).join(SPOOL).join("history"))
    }

    /// Waits until a node has written its first member list, which has its address.
    fn wait_until_running(&self, index: usize) {
        self.wait("a list of members", |this| MemberList::read(&this.path(index)).is_some());
    }

    /// Returns the path of a file with an invitation.
    pub(super) fn invite(&self, index: usize) -> String {
        self.invite_with(index, &[])
    }

    fn invite_with(&self, index: usize, args: &[&str]) -> String {
        self.wait_until_running(index);
        let text = ok(&[&["federation", "invite", "--yes", &self.dir(index)], args].concat());
        save_invitation(self.temp.path(), &text)
    }

    /// Starts the node, and waits until it is a member.
    pub(super) fn start_invitee(&mut self, index: usize, invitation: &str) {
        self.start_joining(index, invitation);
        self.wait("it is a member", |this| this.path(index).join("genesis.toml").exists());
    }

    fn start_joining(&mut self, index: usize, invitation: &str) {
        self.start_joining_with(index, invitation, &[]);
    }

    fn start_joining_with(&mut self, index: usize, invitation: &str, flags: &[&str]) {
        let dir = self.dir(index);
        let name = format!("m{index}");
        let listen = self.address(index);
        let join = [&[invitation, "--name", &name, "--advertise", &listen], flags].concat();
        let command = join_and_run_node(&dir, &join, &["--listen", &listen]);
        self.nodes[index] = Some(Process::start(&self.path(index).join("node.log"), command));
    }

    /// Has the first of the `validators` propose an amendment, and the others vote for it.
    pub(super) fn pass_amendment(&self, validators: &[usize], args: &[&str]) {
        let dir = self.dir(validators[0]);
        self.wait_until_running(validators[0]);
        let printed = ok(&[&["federation", "propose", "--yes", &dir], args].concat());
        let id = printed.split_whitespace().nth(1).unwrap();
        for index in &validators[1..] {
            self.vote_when_listed(*index, id);
        }
    }

    fn vote_when_listed(&self, index: usize, id: &str) {
        self.wait("the proposal", |this| {
            this.shows(index, |status| status.proposals.iter().any(|it| it.id == id))
        });
        ok(&["federation", "vote", &self.dir(index), id, "--yes"]);
    }

    /// Waits until an invitee has printed the amendment that would admit it. Returns its ID.
    fn awaited_amendment(&self, index: usize) -> String {
        let find = |this: &Self| {
            let log = fs::read_to_string(this.path(index).join("node.log")).unwrap();
            let id = log.split_once("federation vote DIR ")?.1.get(..32)?;
            Some(id.to_owned())
        };
        self.wait("the invitee names an amendment", |this| find(this).is_some());
        find(self).unwrap()
    }

    /// The validators' fingerprint, which a member's status and ledger both show.
    fn fingerprint(&self, index: usize) -> String {
        let ledger = ok(&["ledger", "show", &self.dir(index)]);
        let fingerprint = &ledger.split_once("fingerprint: ").unwrap().1[..32];
        let status = program(&["status", &self.dir(index)]).output().unwrap();
        assert!(String::from_utf8_lossy(&status.stdout).contains(fingerprint), "{status:?}");
        fingerprint.to_owned()
    }

    /// Waits until a node has exited with `code`, and checks that its log has `words`.
    #[track_caller]
    fn expect_exit(&mut self, index: usize, code: i32, words: &str) {
        let path = self.path(index).join("node.log");
        self.wait(words, |_| fs::read_to_string(&path).unwrap().contains(words));
        assert_eq!(self.nodes[index].take().unwrap().0.wait().unwrap().code(), Some(code));
    }
}

#[test]
fn later_members_join_with_an_invitation_and_count() {
    let mut federation = Federation::new(3, 3);
    for index in 0..3 {
        federation.start_node_with(index, &["--auto-back", "invitations"]);
        federation.start_trainer(index);
    }
    federation.wait_until_pruned(0);

    let first = federation.invite(0);
    let fourth = federation.add_dir();
    // The inviter has exactly a third of the votes. After a second one, the last node follows.
    federation.start_joining(fourth, &first);
    federation.vote_when_listed(1, &federation.awaited_amendment(fourth));
    federation.start_trainer(fourth);
    federation.wait_until_counted(fourth);
    refused(&["federation", "invite", "--yes", &federation.dir(fourth)], "no votes");
    // Its invitation comes from another validator.
    let second = federation.invite(1);
    let fifth = federation.add_dir();
    federation.start_joining(fifth, &second);
    federation.vote_when_listed(2, &federation.awaited_amendment(fifth));
    federation.start_trainer(fifth);
    federation.wait_until_counted(fifth);
    federation.check_agreement();
    let log = fs::read_to_string(federation.path(fifth).join("node.log")).unwrap();
    assert!(log.contains("back it up") && log.contains(&federation.fingerprint(0)), "{log}");

    // Members that joined later find each other, and reconnect by themselves.
    let knows_all = |this: &Federation, index| {
        let names = MemberList::read(&this.path(index)).unwrap().members.into_iter();
        names.filter(|member| member.name.starts_with('m')).count() == 5
    };
    federation.wait("all names", |this| (0..5).all(|index| knows_all(this, index)));
    // A member without votes audits, and remembers how much.
    let replayed = |this: &Federation| {
        NodeStatus::read(&this.path(fourth)).unwrap().contribution.replayed_tokens
    };
    federation.wait("its first audit", |this| replayed(this) > 0);
    let before = replayed(&federation);
    federation.nodes[fourth] = None;
    federation.wait_for_rounds(0, 1);
    federation.start_invitee(fourth, &first);
    federation.wait_until_counted(fourth);
    assert!(replayed(&federation) >= before);

    // A leaving member stays until its updates cannot be disputed. Then its node exits.
    ok(&["federation", "leave", "--yes", &federation.dir(fifth)]);
    federation.expect_exit(fifth, 0, "has left the federation");
    // Its trainer exits too, and its invitation cannot readmit it.
    assert_eq!(federation.trainers[fifth].take().unwrap().0.wait().unwrap().code(), Some(0));
    federation.wait_for_rounds(0, 6);
    assert_eq!(MemberList::read(&federation.path(0)).unwrap().members.len(), 4);
    check_refusals(&mut federation, &first, &second);
}

/// Checks that a stranger cannot join with used invitations, or with invalid ones.
fn check_refusals(federation: &mut Federation, used: &str, other_used: &str) {
    let stranger = federation.add_dir();
    let dir = federation.dir(stranger);
    let join = |file: &str, words| {
        refused(&["join", file, "--dir", &dir, "--no-start"], words);
    };
    join(used, "another node has used this invitation");
    // No command writes an invitation that has expired.
    let inviter = neuroshard::job::federation::NodeDir::new(federation.path(2));
    let key = inviter.signing_key().unwrap();
    let grant = inviter.genesis().unwrap().members[0].grant();
    let terms = InvitationTerms { hours: 0, only_for: None, grant };
    let expired = invite(inviter.path(), &inviter.genesis().unwrap(), &key, terms).unwrap();
    join(&save_invitation(federation.temp.path(), &expired.to_text(&key)), "invitation expired");
    let other_key = SigningKey::from_secret(&[1; 32]).public_key().to_string();
    join(&federation.invite_with(2, &[&other_key]), "for another key");
    let save = |text: &str| save_invitation(federation.temp.path(), text);
    let mut text = fs::read_to_string(other_used).unwrap();
    join(&text, "`ps` shows arguments");
    text.replace_range(60..61, if &text[60..61] == "a" { "b" } else { "a" });
    join(&save(&text), "corrupt or was modified");
    join(&save("hello"), "not an invitation");
    join("missing", "name the file with the invitation");
    let forgotten = federation.invite(2);
    for file in fs::read_dir(federation.path(2).join("invitations")).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
    join(&forgotten, "does not know this invitation");
}

#[test]
fn a_node_catches_up_after_a_long_absence() {
    let mut federation = Federation::new(4, 4);
    federation.start_all();
    federation.wait_for_rounds(3, 1);
    federation.nodes[3] = None;
    federation.trainers[3] = None;
    federation.wait_until_pruned(federation.next(3) + 1);
    federation.start_node(3);
    federation.start_trainer(3);
    federation.wait_until_counted(3);

    // The same after a bit flip in its snapshots.
    federation.nodes[3] = None;
    federation.trainers[3] = None;
    let history = federation.history(3);
    let snapshots = history.snapshots().unwrap();
    assert!(!snapshots.is_empty());
    for path in snapshots.into_iter().map(|round| history.snapshot_path(round)) {
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 5;
        bytes[middle] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
    federation.start_node(3);
    federation.wait_for_rounds(3, 2);
    let log = federation.path(3).join("node.log");
    federation.wait("the warning", |_| fs::read_to_string(&log).unwrap().contains("is damaged"));

    // A member can learn the current validators from an invitation, which gives it no second seat.
    federation.nodes[3] = None;
    federation.wait_for_rounds(0, 1);
    let invitation = federation.invite(0);
    federation.start_joining(3, &invitation);
    federation.start_trainer(3);
    federation.wait_until_counted(3);
    assert!(federation.path(3).join("redeemed").exists());
    assert!(federation.shows(0, |status| status.amendments == 0 && status.proposals.is_empty()));
    federation.check_agreement();
}

#[test]
fn a_departing_validator_serves_its_last_block_even_after_a_crash() {
    let mut federation = Federation::with_grants(49, &[], &["votes = 3", "votes = 1"]);
    federation.start_node(0);
    federation.wait("its status", |this| this.shows(0, |_| true));
    ok(&["federation", "leave", "--yes", &federation.dir(0)]);
    federation.wait("the handover", |this| this.path(0).join("handover").exists());
    federation.nodes[0] = None;
    federation.start_node(0);
    federation.wait("its reason", |this| this.logs().contains("keeps running until"));
    federation.start_node(1);
    federation.expect_exit(0, 0, "has left the federation");
    federation.wait("the last block", |this| this.shows(1, |status| status.members.len() == 1));
    assert!(!federation.path(0).join("handover").exists());
}

#[test]
fn a_minority_without_the_old_blocks_can_prove_that_a_node_is_behind() {
    // The first two are a quorum. The first alone is not, or it would fork from its old chain.
    let grants = ["votes = 8", "votes = 1", "votes = 2", "votes = 1"];
    let mut federation = Federation::with_grants(48, &[], &grants);
    let chain = federation.path(0).join("chain.redb");
    let backup = fs::read(&chain).unwrap();
    federation.start_node(0);
    federation.start_node(2);
    federation.wait("their status", |this| this.shows(0, |_| true) && this.shows(2, |_| true));
    let change = format!("m3={}", SigningKey::from_secret(&[1; 32]).public_key());
    federation.pass_amendment(&[0, 2], &["--key", &change]);
    federation.wait("the amendment", |this| this.shows(0, |status| status.amendments == 1));
    // A validator has a key that this member does not know, so it takes the ledger, not the blocks.
    federation.start_joining(1, &federation.invite(0));
    federation.wait("the ledger", |this| this.shows(1, |status| status.amendments == 1));
    federation.nodes[0] = None;
    federation.nodes[2] = None;
    fs::write(chain, backup).unwrap();
    federation.start_node(0);
    federation.wait("state sync", |this| this.logs().contains("synced the ledger from block 0"));
}

#[test]
fn a_trainer_that_could_not_start_uses_up_no_invitation() {
    let mut federation = Federation::new(99, 1);
    federation.start_node(0);
    let text = federation.write_text("notes.txt", ["a ", "new ", "queen "]);
    let invitee = federation.add_dir();
    let dir = federation.dir(invitee);
    let public = federation.invite(0);
    let join = |invitation: &str, flags: &[&str], words: &str| {
        refused(&[&["join", invitation, "--dir", &dir], flags].concat(), words);
        assert!(!federation.path(invitee).join("genesis.toml").exists());
        assert_eq!(read_ledger(&federation.path(0)).unwrap().members().len(), 1);
    };
    join(&public, &["--private-text", &text], "admits a private member");
    join(&public, &["--set=optim.lr=1"], "optim.lr");
    join(&public, &[&format!("{text}=30%")], "no valid weight");
    join(&public, &["--listen", &federation.address(0)], "choose another port with --listen");
    join(&public, &["--trust", &"0".repeat(32)], "do not have the fingerprint");
    let private = federation.invite_with(0, &["--private", "--without-noise"]);
    join(&private, &[], "--private-text PATH");
    join(&private, &[&text, "--no-start"], "--private-text PATH");
    join(&private, &["--private-text", &text], "--max-epsilon unlimited");
    federation.start_invitee(invitee, &private);
}

#[test]
fn a_node_that_misses_the_end_of_its_membership_stops() {
    let mut federation = Federation::new(9, 4);
    federation.start_all();
    federation.wait_for_rounds(3, 1);
    federation.nodes[3] = None;
    federation.pass_amendment(&[0, 1, 2], &["--remove", "m3"]);
    let is_gone =
        |this: &Federation, index| MemberList::read(&this.path(index)).unwrap().members.len() == 3;
    federation.wait("it has left", |this| (0..3).all(|index| is_gone(this, index)));
    // After a restart, nodes send no more blocks to a former member.
    for index in 0..3 {
        federation.nodes[index] = None;
        federation.start_node(index);
    }
    for index in 0..3 {
        federation.wait_for_rounds(index, 1);
    }
    federation.start_node(3);
    federation.expect_exit(3, 1, "while its node was offline");
    assert_eq!(federation.trainers[3].take().unwrap().0.wait().unwrap().code(), Some(0));
}

/// Each of two validators is needed for every block, so neither may ever abstain.
#[test]
fn a_new_validator_and_a_replaced_key_vote_at_once() {
    let mut federation = Federation::new(10, 1);
    federation.start_all();
    federation.wait_for_rounds(0, 1);
    let invitation = federation.invite_with(0, &["--votes", "1"]);
    let restored = federation.add_dir();
    let dir = federation.dir(restored);
    fs::remove_file(federation.path(restored).join("chain.redb")).unwrap();
    let join = ["join", &invitation, "--dir", &dir, "--no-start"];
    refused(&join, "has no record of what its key has signed");
    let second = federation.add_dir();
    // Its admission changes the fingerprint, and it can only know the earlier one.
    federation.start_joining_with(second, &invitation, &["--trust", &federation.fingerprint(0)]);
    federation.wait("it is a member", |this| this.path(second).join("genesis.toml").exists());
    federation.start_trainer(second);
    federation.wait_until_counted(second);

    // The founder's new key asks before the vote, and gets no seat of its own.
    let successor = federation.add_dir();
    let change = format!("m0={}", federation.keys[successor]);
    ok(&["federation", "propose", "--yes", &federation.dir(second), "--key", &change]);
    let invitation = federation.invite(second);
    federation.start_joining(successor, &invitation);
    federation.vote_when_listed(0, &federation.awaited_amendment(successor));
    let replaced = "has replaced this member's key";
    federation.expect_exit(0, 1, replaced);
    refused(&["federation", "start", &federation.dir(0), "--only=node"], replaced);
    federation.wait("it has the seat", |this| this.path(successor).join("genesis.toml").exists());
    federation.start_trainer(successor);
    federation.wait_until_counted(successor);
    let members = MemberList::read(&federation.path(second)).unwrap().members;
    let seats = Vec::from_iter(members.iter().map(|member| (member.key, member.name.as_str())));
    assert_eq!(seats, [(federation.keys[successor], "m0"), (federation.keys[second], "m2")]);

    // Without votes, a key from a backup does no harm.
    let invitation = federation.invite(second);
    federation.start_joining(restored, &invitation);
    federation.vote_when_listed(successor, &federation.awaited_amendment(restored));
    // But it may have a seat to lose, and no founder has signed the ledger.
    federation.expect_exit(restored, 1, "`--trust FINGERPRINT`");
    let join = ["join", &invitation, "--dir", &dir, "--no-start"];
    refused(&[&join[..], &["--trust", &"0".repeat(32)]].concat(), "do not have the fingerprint");
    let fingerprint = federation.fingerprint(successor);
    federation.start_joining_with(restored, &invitation, &["--trust", &fingerprint]);
    federation.wait("it is a member", |this| this.path(restored).join("genesis.toml").exists());
    federation.wait_for_rounds(restored, 2);
    federation.check_agreement();
}

/// The new key has signed nothing, and no block can follow without it.
#[test]
fn the_new_key_of_a_sole_validator_joins_from_the_old_node() {
    let mut federation = Federation::new(12, 1);
    federation.start_node(0);
    federation.wait("its status", |this| this.shows(0, |_| true));
    let signers = federation.fingerprint(0);
    let successor = federation.add_dir();
    let key = federation.keys[successor];
    federation.pass_amendment(&[0], &["--key", &format!("m0={key}")]);
    federation.wait("the new key", |this| {
        MemberList::read(&this.path(0)).unwrap().members[0].key == key
            && this.shows(0, |status| status.amendments == 1)
    });
    assert!(ok(&["ledger", "show", &federation.dir(0)]).contains(&signers));
    let invitation = federation.invite_with(0, &[&key.to_string()]);

    // A retired key could forge a last block that seats the true validators.
    federation.start_joining_with(successor, &invitation, &["--trust", &federation.fingerprint(0)]);
    federation.expect_exit(successor, 1, "do not have the fingerprint");
    // The old node may end before it has served the dataset.
    let genesis = fs::read_to_string(federation.path(0).join("genesis.toml")).unwrap();
    let genesis: toml::Table = genesis.parse().unwrap();
    let data = format!("--set=data.dir={}", genesis["data"]["dir"].as_str().unwrap());
    federation.start_joining_with(successor, &invitation, &["--trust", &signers, &data]);
    federation.expect_exit(0, 1, "has replaced this member's key");
    federation.start_trainer(successor);
    federation.wait_until_counted(successor);
}

/// To the absent member, this is the same as a ledger that its inviter has forged.
#[test]
fn a_member_keeps_its_chain_unless_it_trusts_the_new_validators() {
    let mut federation = Federation::with_grants(27, &[], &["", "votes = 0", "votes = 0"]);
    for index in 0..3 {
        federation.start_node(index);
    }
    federation.wait("all nodes run", |this| (0..3).all(|index| this.shows(index, |_| true)));
    federation.nodes[2] = None;
    federation.pass_amendment(&[0], &["--grant=m0.votes=0", "--grant=m1.votes=1"]);
    federation.wait("m1 has the vote", |this| this.shows(1, |status| status.amendments == 1));
    federation.pass_amendment(&[1], &["--set=optim.lr=0.001"]);
    let known = read_ledger(&federation.path(2)).unwrap().height();
    let invitation = federation.invite(1);
    federation.start_joining(2, &invitation);
    federation.expect_exit(2, 1, "could have forged it");
    assert_eq!(read_ledger(&federation.path(2)).unwrap().height(), known);
    federation.wait("m0 follows", |this| this.shows(0, |status| status.amendments == 2));
    federation.start_joining_with(2, &invitation, &["--trust", &federation.fingerprint(0)]);
    federation.wait("m2 follows", |this| this.shows(2, |status| status.amendments == 2));
    // A later start adopts no ledger, and must not seem to confirm other validators.
    federation.nodes[2] = None;
    federation.start_joining_with(2, &invitation, &["--trust", &"0".repeat(32)]);
    federation.expect_exit(2, 1, "which it did not get from validators with the fingerprint");
}

#[test]
fn validators_vote_on_an_invitee_and_its_inviter_can_withdraw() {
    let mut federation = Federation::new(5, 2);
    for index in 0..2 {
        federation.start_node(index);
    }
    let invitee = federation.add_dir();
    let invitation = federation.invite(0);
    federation.start_joining(invitee, &invitation);
    let id = federation.awaited_amendment(invitee);
    let listed = |this: &Federation| ok(&["federation", "vote", &this.dir(1)]);
    federation.wait("its name", |this| listed(this).contains("admit m2"));
    assert!(listed(&federation).contains(&id));
    ok(&["federation", "vote", &federation.dir(0), &id, "--withdraw"]);
    federation.expect_exit(invitee, 1, "expired or was withdrawn");
    federation.wait("no proposal", |this| this.shows(1, |status| status.proposals.is_empty()));

    let invitation = federation.invite(0);
    federation.start_joining(invitee, &invitation);
    federation.vote_when_listed(1, &id);
    federation.wait("it is a member", |this| {
        this.shows(invitee, |status| status.own().is_some_and(|it| (it.votes, it.shares) == (0, 1)))
    });
}

/// The trainer runs elsewhere, so a login node must not be refused for it.
#[test]
fn a_node_joins_from_a_machine_that_could_not_train() {
    let terabytes = ["seq_len=16384", "batch_sequences=65536", "micro_batch_sequences=65536"];
    let terabytes = terabytes.map(|set| format!("train.{set}"));
    let sets: Vec<_> = terabytes.iter().map(String::as_str).collect();
    let mut federation = Federation::with(22, 1, &sets);
    federation.start_node(0);
    let invitation = federation.invite(0);
    let invitee = federation.add_dir();
    federation.start_invitee(invitee, &invitation);
}
