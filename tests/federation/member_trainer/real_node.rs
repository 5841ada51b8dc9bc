//! A trainer with a real node, as the only member of a federation.

use std::fs;

use neuroshard_node::NodeStatus;
use rustix::process::Signal;

use crate::member_trainer::{Member, OVERLAP, THREE_BATCHES, slowdown, stop};
use crate::program::{Process, program};

/// Starts the node and then a trainer, which sees only the node's orders.
fn start(member: &Member, ranks: usize) -> (Process, Vec<Process>) {
    let mut node = program(&[]);
    let mut trainer = member.command(&[]);
    node.args(["federation", "start", "--only=node", "--listen=127.0.0.1:0", "--auto-back=growth"])
        .arg(member.dir());
    trainer.args(["--ranks", &ranks.to_string()]);
    (Process::start(&member.log(), node), vec![Process::start(&member.log(), trainer)])
}

#[test]
fn rounds_overlap_with_training_through_a_real_node() {
    let member = Member::new(&[OVERLAP, &[THREE_BATCHES]].concat());
    let _running = start(&member, 2);
    member.wait("six rounds, with the granted batches", || {
        let done = NodeStatus::read(&member.dir())?.rounds;
        let counted = done.iter().filter(|done| done.counted == [member.key]);
        let most = done.iter().filter_map(|done| done.own).map(|own| own.batches_per_step).max();
        (counted.count() >= 6 && most == Some(3)).then_some(())
    });
}

#[test]
fn the_model_of_a_real_node_grows_and_training_resumes_after_a_restart() {
    let sets = [
        "outer.inner_steps=2",
        "outer.overlap_steps=1",
        &format!("federation.round_s={}", 2 * slowdown()),
        "federation.growth_rounds=1",
        "federation.span_steps=6",
    ];
    let member = Member::new(&[&sets[..], &["federation.max_growths=2"]].concat());
    // The trainer has an update of the larger model.
    let grown = |times: u8, after: u64| {
        let done = NodeStatus::read(&member.dir())?.rounds;
        let mut counted = done.iter().filter(|done| done.round > after && !done.counted.is_empty());
        Some(counted.find(|done| done.own.is_some_and(|own| own.model_size >= times))?.round)
    };
    let (node, trainer) = start(&member, 1);
    member.wait("the first growth", || grown(1, 0));
    stop(trainer, Signal::TERM);
    stop(vec![node], Signal::KILL);
    let killed_in = NodeStatus::read(&member.dir()).unwrap().round;
    let (_node, _trainer) = start(&member, 1);
    member.wait("the second growth", || grown(2, killed_in));
}

#[test]
fn a_single_node_survives_a_kill_and_rebuilds_corrupt_files() {
    let member = Member::new(&["federation.snapshot_rounds=2", "federation.draw_window_s=3600"]);
    let history = member.spool.history();
    let newest = || history.snapshots().unwrap().pop();
    let (node, trainer) = start(&member, 1);
    let stale = member.wait("a status", || NodeStatus::read(&member.dir()));
    let before = member.wait("two snapshots", || newest().filter(|next| *next >= stale.round + 4));
    stop(vec![node], Signal::KILL);
    stop(trainer, Signal::KILL);
    // The status is saved periodically, so it can be older than the chain.
    stale.write(&member.dir()).unwrap();
    let path = history.snapshot_path(newest().unwrap());
    let mut bytes = fs::read(&path).unwrap();
    bytes[100] ^= 1;
    // In place, as a disk would: the node's own file is another link to it.
    fs::write(&path, bytes).unwrap();
    let (_node, mut trainer) = start(&member, 1);
    member.wait("more snapshots", || {
        // The trainer may read the snapshot before the node has replaced it.
        if trainer[0].0.try_wait().unwrap().is_some() {
            member.wait_for_words("is damaged");
            trainer = member.start_ranks(1, &[]);
        }
        newest().filter(|next| *next >= before + 8)
    });
    let status = member.wait("a newer status", || {
        NodeStatus::read(&member.dir()).filter(|status| status.round > before)
    });
    let rounds = Vec::from_iter(status.rounds.iter().map(|done| done.round));
    // The status keeps 256 rounds.
    assert_eq!(rounds, Vec::from_iter(status.round.saturating_sub(256)..status.round));
}
