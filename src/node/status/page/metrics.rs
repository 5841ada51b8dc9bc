//! The status for Prometheus, in its text format 0.0.4.

use std::fmt::{Display, Write};

use crate::node::{MemberStatus, NodePhase, NodeStatus, RoundWait};
use crate::train::resident_bytes;

/// The metrics with their help texts.
pub(super) fn render(status: &NodeStatus) -> String {
    let mut out = Metrics(String::new());
    let others = || status.members.iter().filter(|member| member.id != status.member);
    let given = &status.contribution;
    let last = status.exchanges.last();
    out.add(
        "rounds_total",
        "counter",
        "Rounds that this node has completed.",
        status.next_exchange,
    );
    out.add("block_height", "gauge", "Height of the last block.", status.height);
    let connected = others().filter(|member| member.route.is_some()).count();
    out.add("connected_members", "gauge", "Other members with a connection.", connected);
    out.add("members", "gauge", "All members, including this one.", status.members.len());
    let missing = status.missing.len();
    out.add("missing_members", "gauge", "Members that the open round waits for.", missing);
    let is_stuck = u8::from(status.phase == NodePhase::TooFewMembers);
    out.add(
        "too_few_members",
        "gauge",
        "1 if too few nodes are connected for consensus.",
        is_stuck,
    );
    add_protocol(&mut out, status);
    if let Some(loss) = last.and_then(|done| done.loss) {
        out.add("loss", "gauge", "Median loss of the last round, in nats per token.", loss);
    }
    if let Some(done) = last {
        out.add("round_seconds", "gauge", "Duration of the last round.", done.seconds);
        out.add("last_round_time_seconds", "gauge", "Unix time at which it completed.", done.time);
    }
    if let Some(own) = last.and_then(|done| done.own) {
        let batches = "Batches that this member's trainer read in an inner step of the last round.";
        out.add("batches_per_step", "gauge", batches, own.batches_per_step);
    }
    let computed = "Seconds in which this member's trainer computed.";
    out.add("computed_seconds_total", "counter", computed, given.computed_seconds);
    let waited = "Seconds in which this member's trainer waited for others.";
    out.add("waited_seconds_total", "counter", waited, given.waited_seconds);
    out.add("updates_total", "counter", "Updates of this member that counted.", given.updates);
    out.add("tokens_total", "counter", "Tokens of these updates.", given.tokens);
    let received = "Bytes of messages and blobs from a member.";
    out.add_each("received_bytes_total", received, others(), |member| member.received_bytes);
    let sent = "Bytes of messages and blobs to a member.";
    out.add_each("sent_bytes_total", sent, others(), |member| member.sent_bytes);
    out.add("status_time_seconds", "gauge", "Unix time of this status.", status.time);
    if let Some(bytes) = resident_bytes() {
        // The conventional name.
        let _ = writeln!(
            out.0,
            "# HELP process_resident_memory_bytes Resident memory of the node.\n\
             # TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes {bytes}"
        );
    }
    out.0
}

/// Adds the run's progress, what holds it up, and audits.
fn add_protocol(out: &mut Metrics, status: &NodeStatus) {
    out.add(
        "counted_tokens_total",
        "counter",
        "Counted tokens of all members.",
        status.counted_tokens,
    );
    out.add("budget_tokens", "gauge", "Counted tokens at which the run ends.", status.total_tokens);
    let audits = &status.audits;
    let disputes = audits.open.iter().filter(|audit| !audit.challenging.is_empty()).count();
    let unaudited = status.members.iter().filter(|member| member.is_unaudited).count();
    let lacks_quorum = matches!(status.wait, RoundWait::Quorum { .. });
    for (name, help, value) in [
        ("trainer_up", "1 if this member's trainer is alive.", status.has_trainer.into()),
        ("below_quorum", "1 if the open round has too few updates.", lacks_quorum.into()),
        (
            "history_full",
            "1 if rounds wait for a snapshot.",
            (status.wait == RoundWait::History).into(),
        ),
        ("unpaid_spans", "Spans that have ended and are not paid yet.", audits.ended_spans),
        ("open_audits", "Spans with an open draw or a dispute.", audits.open.len()),
        ("open_disputes", "Spans that await a jury.", disputes),
        ("unaudited_members", "Members whose work too few can replay.", unaudited),
        ("convictions", "Convictions on the ledger.", status.convictions.len()),
    ] {
        out.add(name, "gauge", help, value);
    }
}

struct Metrics(String);

impl Metrics {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ =
            writeln!(self.0, "# HELP neuroshard_{name} {help}\n# TYPE neuroshard_{name} {kind}");
    }

    fn add(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.head(name, kind, help);
        let _ = writeln!(self.0, "neuroshard_{name} {value}");
    }

    /// A counter for each member.
    fn add_each<'a>(
        &mut self,
        name: &str,
        help: &str,
        members: impl Iterator<Item = &'a MemberStatus>,
        value: impl Fn(&MemberStatus) -> u64,
    ) {
        self.head(name, "counter", help);
        for member in members {
            let (label, value) = (escape(&member.name), value(member));
            let _ = writeln!(self.0, "neuroshard_{name}{{member=\"{label}\"}} {value}");
        }
    }
}

fn escape(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::status::example;

    #[test]
    fn every_line_is_one_for_prometheus() {
        let text = render(&example());
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').unwrap();
            assert!(value.parse::<f64>().unwrap().is_finite(), "{line}");
            let plain = |c: char| c.is_ascii_lowercase() || c == '_';
            assert!(name.split('{').next().unwrap().chars().all(plain), "{line}");
        }
        for line in [
            "neuroshard_rounds_total 3",
            "neuroshard_connected_members 2",
            "neuroshard_loss 1",
            "neuroshard_counted_tokens_total 27000",
            "neuroshard_unaudited_members 1",
            "neuroshard_batches_per_step 2",
            "neuroshard_computed_seconds_total 4.5",
            "neuroshard_received_bytes_total{member=\"david\"} 16",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
        assert_eq!(escape("a\"\n\\"), "a\\\"\\n\\\\");
    }
}
