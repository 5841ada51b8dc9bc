//! Tests of the status in words.

use super::*;
use crate::crypto::PeerId;
use crate::node::OpenAudit;
use crate::node::status::example;
use crate::protocol::SpanId;

/// A fact's text and command.
fn told(status: &NodeStatus, now: u64, name: &str) -> (String, Condition, Option<String>) {
    let commands = StartCommands { node: "start node".into(), trainer: "start trainer".into() };
    let facts = status.topics(&commands, now).into_iter().flat_map(|topic| topic.facts);
    let fact = facts.into_iter().find(|fact| fact.name == name).unwrap();
    (fact.value, fact.condition, fact.command)
}

#[test]
fn what_is_wrong_is_told_with_its_remedy() {
    let (mut status, now) = (example(), 1_000_004);
    let good = |value: &str| (value.to_owned(), Condition::Good, None);
    assert_eq!(told(&status, now, "alive"), good("yes"));
    assert_eq!(
        told(&status, now, "waiting for"),
        good("stragglers, for a limited time: david (its update)")
    );
    assert_eq!(told(&status, now, "speed, all members"), good("4.5 k tokens/s"));
    let (value, condition, _) = told(&status, now, "david");
    assert!(value.starts_with("no connection (the peer is silent), last update for round 0"));
    assert_eq!(condition, Condition::Attention);
    assert_eq!(told(&status, now, "reachable").1, Condition::Good);

    let (value, _, command) = told(&status, now + 60, "alive");
    assert_eq!(
        (value.as_str(), command.as_deref()),
        ("no, it crashed or hangs", Some("start node"))
    );
    status.failure = Some("the disk is full".into());
    status.phase = NodePhase::Stopped;
    assert_eq!(told(&status, now, "alive").0, "no, it failed: the disk is full");

    // A step may take minutes, so only the heartbeat tells whether the trainer runs.
    status = NodeStatus { time: now + 600, ..example() };
    assert_eq!(told(&status, now + 600, "trainer").1, Condition::Good);
    status.has_trainer = false;
    let (value, _, command) = told(&status, now + 600, "trainer");
    assert!(value.ends_with("it is not running"), "{value}");
    assert_eq!(command.as_deref(), Some("start trainer"));

    // No inbound connection, although there is something to fetch.
    status.members.iter_mut().for_each(|member| member.reached_us = None);
    let (value, condition, _) = told(&status, now, "reachable");
    assert!(value.contains("UDP port 4919") && condition == Condition::Attention, "{value}");
}

#[test]
fn a_node_without_anything_has_a_status_too() {
    let status = NodeStatus {
        exchanges: vec![],
        members: vec![],
        missing: vec![],
        wait: RoundWait::Nothing,
        ..example()
    };
    assert_eq!(told(&status, 0, "waiting for").0, "nobody");
    assert_eq!(told(&status, 0, "trainer").0, "has submitted no update yet");
    assert_eq!(told(&status, 0, "reachable").0, "there is no other member");
}

#[test]
fn a_missing_quorum_a_dispute_and_an_unaudited_member_are_shown() {
    let (mut status, now, id) = (example(), 1_000_004, PeerId::from_index);
    assert_eq!(told(&status, now, "progress").0, "27 k of 90 k tokens (30.0%)");
    let (value, ..) = told(&status, now, "<!-- sections -->");
    assert!(value.contains("round 2 in bf16; UNAUDITED"), "{value}");

    (status.wait, status.missing) = (RoundWait::Quorum { ready: 0.5, needed: 2.0 / 3.0 }, vec![]);
    status.members[3].is_training = false;
    let (value, ..) = told(&status, now, "waiting for");
    assert!(value.contains("50% of the stake are in, more than 67% are needed"), "{value}");
    assert!(value.ends_with("without a trainer: david"), "{value}");

    let (span, challenging) = (SpanId { first: 0, author: id(4) }, vec![id(3)]);
    let audit = OpenAudit { span, end: 2, replaying: vec![], attesting: vec![], challenging };
    status.audits.open.push(audit);
    let (value, condition, _) = told(&status, now, "david, rounds 0 to 1");
    assert_eq!(value, "challenged by <!-- sections -->; awaiting the jury");
    assert_eq!(condition, Condition::Attention);
}
