//! Members that come later, and one that comes back after a long time.

use std::fs;

use neuroshard::history::History;
use neuroshard::node::{MemberList, SPOOL};

use super::{Federation, Process, ok, program, refused, save_invitation};

const AUTOMATIC: &[&str] = &["federation.admission=automatic"];

impl Federation {
    /// Creates the directory of another member. Returns its index.
    pub(super) fn add_dir(&mut self) -> usize {
        let index = self.keys.len();
        let key = ok(&["node", "key", "--dir", &self.dir(index)]);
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

    /// Returns the path of a file with an invitation.
    pub(super) fn invite(&self, index: usize) -> String {
        self.invite_with(index, &[])
    }

    fn invite_with(&self, index: usize, args: &[&str]) -> String {
        // Its first member list has its address.
        self.wait("a list of members", |this| MemberList::read(&this.path(index)).is_some());
        let text = ok(&[&["node", "invite", "--dir", &self.dir(index)], args].concat());
        save_invitation(self.temp.path(), &text)
    }

    /// Starts the node, and waits until it is a member.
    pub(super) fn start_newcomer(&mut self, index: usize, invitation: &str) {
        self.start_joining(index, invitation);
        self.wait("it is a member", |this| this.path(index).join("genesis.toml").exists());
    }

    fn start_joining(&mut self, index: usize, invitation: &str) {
        let (dir, name, listen) = (self.dir(index), format!("m{index}"), self.address(index));
        let args =
            ["node", "--dir", &dir, "--join", invitation, "--name", &name, "--listen", &listen];
        self.nodes[index] =
            Some(Process::start(&self.path(index).join("node.log"), program(&args)));
    }
}

#[test]
fn later_members_join_with_an_invitation_and_count() {
    let mut federation = Federation::with(3, 3, AUTOMATIC);
    federation.start_all();
    federation.wait_until_pruned(0);

    let first = federation.invite(0);
    let fourth = federation.add_dir();
    federation.start_newcomer(fourth, &first);
    federation.start_trainer(fourth);
    federation.wait_until_counted(fourth);
    // Its invitation comes from another member.
    let second = federation.invite(1);
    let fifth = federation.add_dir();
    federation.start_newcomer(fifth, &second);
    federation.start_trainer(fifth);
    federation.wait_until_counted(fifth);
    federation.check_agreement();
    let log = fs::read_to_string(federation.path(fifth).join("node.log")).unwrap();
    assert!(log.contains("back it up"), "{log}");

    // Those that came later find each other, and come back by themselves.
    let knows_all = |this: &Federation, index| {
        let names = MemberList::read(&this.path(index)).unwrap().members.into_iter();
        names.filter(|member| member.name.starts_with('m')).count() == 5
    };
    federation.wait("all names", |this| (0..5).all(|index| knows_all(this, index)));
    federation.nodes[fourth] = None;
    federation.wait_for_rounds(0, 1);
    federation.start_newcomer(fourth, &first);
    federation.wait_until_counted(fourth);

    // A leaving member stays until its updates cannot be disputed. Then its node exits.
    ok(&["ledger", "leave", "--dir", &federation.dir(fifth)]);
    let mut leaving = federation.nodes[fifth].take().unwrap();
    assert_eq!(leaving.0.wait().unwrap().code(), Some(0));
    // Its trainer too, and its invitation does not bring it back.
    assert_eq!(federation.trainers[fifth].take().unwrap().0.wait().unwrap().code(), Some(0));
    federation.wait_for_rounds(0, 6);
    assert_eq!(MemberList::read(&federation.path(0)).unwrap().members.len(), 4);

    // What a stranger cannot do.
    let (stranger, listen) = (federation.add_dir(), "127.0.0.1:0");
    let dir = federation.dir(stranger);
    let join = |file: &str, words| {
        refused(&["node", "--dir", &dir, "--join", file, "--listen", listen], words);
    };
    join(&first, "another node has used this invitation");
    join(&federation.invite_with(2, &["--hours", "0"]), "invitation expired");
    let other_key = neuroshard::crypto::PeerId::from_index(1).to_string();
    join(&federation.invite_with(2, &[&other_key]), "for another key");
    let save = |text: &str| save_invitation(federation.temp.path(), text);
    let mut text = fs::read_to_string(&second).unwrap();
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
fn a_node_that_was_away_for_long_comes_back_by_itself() {
    let mut federation = Federation::with(4, 4, AUTOMATIC);
    federation.start_all();
    federation.wait_for_rounds(3, 1);
    (federation.nodes[3], federation.trainers[3]) = (None, None);
    federation.wait_until_pruned(federation.next(3) + 1);
    federation.start_node(3);
    federation.start_trainer(3);
    federation.wait_until_counted(3);

    // The same if a bit of its snapshots has changed on disk.
    (federation.nodes[3], federation.trainers[3]) = (None, None);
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
    assert!(federation.logs().contains("is damaged"), "{}", federation.logs());
    federation.start_trainer(3);
    federation.wait_until_counted(3);
    federation.check_agreement();
}

#[test]
fn a_node_that_misses_the_end_of_its_membership_stops() {
    let mut federation = Federation::with(9, 4, AUTOMATIC);
    federation.start_all();
    federation.wait_for_rounds(3, 1);
    ok(&["ledger", "leave", "--dir", &federation.dir(3)]);
    federation.nodes[3] = None;
    let is_gone =
        |this: &Federation, index| MemberList::read(&this.path(index)).unwrap().members.len() == 3;
    federation.wait("it has left", |this| (0..3).all(|index| is_gone(this, index)));
    // After a restart, nodes send no more blocks to a former member.
    for index in 0..3 {
        federation.nodes[index] = None;
        federation.start_node(index);
    }
    (0..3).for_each(|index| federation.wait_for_rounds(index, 1));
    federation.start_node(3);
    federation.wait("it hears of it", |this| this.logs().contains("while its node was offline"));
    assert_eq!(federation.nodes[3].take().unwrap().0.wait().unwrap().code(), Some(1));
    assert_eq!(federation.trainers[3].take().unwrap().0.wait().unwrap().code(), Some(0));
}

#[test]
fn a_third_member_with_a_key_from_a_backup_does_not_stop_the_others() {
    let mut federation = Federation::with(10, 2, AUTOMATIC);
    federation.start_all();
    federation.wait_for_rounds(0, 1);
    let (invitation, third) = (federation.invite(0), federation.add_dir());
    fs::remove_file(federation.path(third).join("chain.redb")).unwrap();
    federation.start_newcomer(third, &invitation);
    federation.start_trainer(third);
    federation.wait_until_counted(third);
    federation.wait_for_rounds(0, 2);
    federation.check_agreement();
}

#[test]
fn operators_accept_a_newcomer() {
    let sets = ["federation.admission=confirmed"];
    let mut federation = Federation::with(5, 3, &sets);
    federation.start_all();
    federation.wait_for_rounds(0, 1);
    let invitation = federation.invite(0);
    let newcomer = federation.add_dir();
    federation.start_joining(newcomer, &invitation);
    let key = federation.keys[newcomer].to_string();
    let accept = |this: &Federation| ok(&["node", "accept", "--dir", &this.dir(1)]);
    let listed = format!("{key}  calls itself m{newcomer}");
    federation.wait("it waits", |this| accept(this).lines().next() == Some(&listed));
    ok(&["node", "accept", "--dir", &federation.dir(1), &key]);
    federation.wait("it is a member", |this| this.path(newcomer).join("genesis.toml").exists());
    federation.start_trainer(newcomer);
    federation.wait_until_counted(newcomer);
}

/// The trainer runs elsewhere, so a login node must not be refused for it.
#[test]
fn a_node_joins_from_a_machine_that_could_not_train() {
    let terabytes = ["seq_len=16384", "batch_sequences=65536", "micro_batch_sequences=65536"];
    let terabytes = terabytes.map(|set| format!("train.{set}"));
    let sets: Vec<_> = terabytes.iter().map(String::as_str).chain([AUTOMATIC[0]]).collect();
    let mut federation = Federation::with(22, 1, &sets);
    federation.start_node(0);
    let (invitation, newcomer) = (federation.invite(0), federation.add_dir());
    federation.start_newcomer(newcomer, &invitation);
}

#[test]
fn a_stranger_with_the_genesis_file_joins_and_earns_its_stake() {
    // So audited work of two spans is enough.
    let sets = ["federation.admission=open", "federation.audit_percent=100"];
    let mut federation = Federation::with(8, 3, &sets);
    federation.start_all();
    federation.wait_for_rounds(0, 3);
    let stranger = federation.add_dir();
    federation.start_node(stranger);
    federation.start_trainer(stranger);
    let shown = |this: &Federation| fs::read_to_string(this.path(0).join("status.json")).unwrap();
    federation.wait("it works", |this| shown(this).contains("earning its first stake"));
    federation.wait_until_counted(stranger);
    // It comes back as any other member.
    federation.nodes[stranger] = None;
    federation.start_node(stranger);
    federation.wait_until_counted(stranger);
    federation.check_agreement();
}
