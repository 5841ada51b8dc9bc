//! The status for Prometheus, in its text format 0.0.4.

use std::fmt::{Display, Write};

use neuroshard_node::{MemberStatus, NodePhase, NodeStatus, RoundWait, StartCommands};
use neuroshard_protocol::participant::CheckCounts;
use neuroshard_protocol::{ATOMS_PER_NEURO, Amount};
use neuroshard_train::resident_bytes;

/// The metrics with their help texts.
pub(super) fn render(status: &NodeStatus) -> String {
    let mut out = Metrics(String::new());
    let given = &status.contribution;
    let last = status.rounds.last();
    out.add("rounds_total", "counter", "Rounds that this node has completed.", status.next_round);
    out.add("block_height", "gauge", "Height of the last block.", status.height);
    let connected = status.others().filter(|member| member.route.is_some()).count();
    out.add("connected_members", "gauge", "Other members with a connection.", connected);
    out.add("members", "gauge", "All members, including this one.", status.members.len());
    add_health(&mut out, status);
    add_training(&mut out, status);
    add_protocol(&mut out, status);
    add_membership(&mut out, status);
    add_volunteers(&mut out, status);
    if let Some(done) = status.rounds.iter().rev().find(|done| done.is_timed) {
        out.add("round_seconds", "gauge", "Duration of the last timed round.", done.seconds);
    }
    if let Some(done) = last {
        let help = "Unix time at which this node saw the last round close.";
        out.add("last_round_time_seconds", "gauge", help, done.time);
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
    out.add_each("received_bytes_total", received, status, |member| member.received_bytes);
    let sent = "Bytes of messages and blobs to a member.";
    out.add_each("sent_bytes_total", sent, status, |member| member.sent_bytes);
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

/// Adds the metrics for alerts, which are all 0 while a healthy federation trains.
fn add_health(out: &mut Metrics, status: &NodeStatus) {
    let is_over = status.wait == RoundWait::Nothing;
    let absent =
        status.others().filter(|it| status.is_offline(it) || (it.is_silent && it.votes > 0));
    let offline = if is_over { 0 } else { absent.count() };
    out.add("missing_members", "gauge", "Validators that are offline during the run.", offline);
    let commands = &StartCommands::default();
    let is_in = |phase| status.phase == phase;
    for (name, when, is_so) in [
        ("too_few_members", "there is no consensus quorum", is_in(NodePhase::TooFewMembers)),
        ("abstaining", "the node abstains after losing its files", is_in(NodePhase::Abstaining)),
        ("suspended", "this member is slashed and suspended", is_in(NodePhase::Suspended)),
        ("stalled", "a round is overdue despite its trainers", status.stalled_seconds.is_some()),
        ("diverged", "the model has diverged", status.divergence(commands).is_some()),
        ("wasting_work", "most of this member's work is in vain", status.wasted_work().is_some()),
        ("hardware_fault", "a self-check has failed within a day", status.fault_notice().is_some()),
        ("finished", "training is complete", is_over),
    ] {
        out.add(name, "gauge", &format!("1 if {when}."), u8::from(is_so));
    }
}

/// Adds the losses and the speed, where they are known.
fn add_training(out: &mut Metrics, status: &NodeStatus) {
    let last = status.rounds.last();
    let heldout = status.heldout.as_ref();
    for (name, help, value) in [
        ("loss", "Median claimed loss of the last round.", last.and_then(|done| done.loss)),
        (
            "heldout_loss",
            "Last held-out loss of the outer weights.",
            heldout.and_then(|it| it.loss),
        ),
        ("learning_rate", "Learning rate of the last round.", last.map(|done| done.lr)),
        ("tokens_per_second", "Recent throughput, without volunteers.", status.throughput()),
        ("remaining_seconds", "Estimated time to the end of the run.", status.seconds_left()),
    ] {
        if let Some(value) = value {
            out.add(name, "gauge", help, value);
        }
    }
    out.head("source_heldout_loss", "gauge", "The same for each dataset of a mixture.");
    for (source, loss) in heldout.into_iter().flat_map(|it| &it.sources) {
        out.add_labeled("source_heldout_loss", "source", source, loss);
    }
    out.head("member_training", "gauge", "1 if a member has a trainer that rounds wait for.");
    for member in &status.members {
        let is_training = u8::from(member.is_training && !status.is_offline(member));
        out.add_labeled("member_training", "member", &label(status, member), is_training);
    }
}

/// A member's name, made unique: Prometheus rejects duplicate series.
fn label(status: &NodeStatus, member: &MemberStatus) -> String {
    match status.members.iter().any(|other| other.id != member.id && other.name == member.name) {
        true => format!("{} {}", member.name, member.id),
        false => member.name.clone(),
    }
}

/// Adds the run's progress, what holds it up, and audits.
fn add_protocol(out: &mut Metrics, status: &NodeStatus) {
    out.add(
        "counted_tokens_total",
        "counter",
        "Counted tokens, without volunteers. A rollback lowers it.",
        status.counted_tokens,
    );
    out.add("budget_tokens", "gauge", "Counted tokens at which the run ends.", status.total_tokens);
    let audits = &status.audits;
    let disputes = audits.open.iter().map(|audit| audit.disputes.len()).sum();
    let proven = status.convictions.iter().filter(|it| it.proof_hash.is_some()).count();
    let unaudited = status.members.iter().filter(|member| member.is_unaudited).count();
    for (name, help, value) in [
        ("trainer_up", "1 if this member's trainer is alive.", status.has_trainer.into()),
        ("waiting_for_trainers", "1 if too few trainers run.", status.lacks_trainers().into()),
        (
            "history_full",
            "1 if rounds wait for a snapshot.",
            (status.wait == RoundWait::History).into(),
        ),
        ("unpaid_spans", "Spans that have ended and have not settled.", audits.ended_spans),
        ("open_proposals", "Amendments that are open for votes.", status.proposals.len()),
        ("open_audits", "Spans with an open draw or a dispute.", audits.open.len()),
        ("open_disputes", "Disputes that are being played or await a verdict.", disputes),
        ("due_moves", "Disputes in which this member is to move.", audits.due_moves),
        ("unaudited_members", "Trainers whose spans nobody can draw.", unaudited),
        ("convictions", "Slashings on the ledger, also for timeouts.", status.convictions.len()),
        ("proven_convictions", "Those that rest on a fraud proof.", proven),
    ] {
        out.add(name, "gauge", help, value);
    }
}

/// Adds this member's grant, funds and coverage, and the federation's fault tolerance.
fn add_membership(out: &mut Metrics, status: &NodeStatus) {
    let neuro = |amount: Amount| amount.0 as f64 / ATOMS_PER_NEURO as f64;
    let own = status.own();
    let funds = status.funds;
    for (name, help, value) in [
        ("granted_votes", "This member's votes.", own.map(|own| own.votes.into())),
        (
            "shares",
            "Its shares: the batches per step that it may train.",
            own.map(|own| own.shares.into()),
        ),
        ("audit_rate", "The chance that its next span is drawn.", own.map(|own| own.audit_rate)),
        ("deposit_neuro", "Its deposit.", Some(neuro(funds.deposit))),
        ("reserve_neuro", "What that keeps besides unsettled pay.", Some(neuro(funds.reserve))),
        ("balance_neuro", "The balance of its owner.", Some(neuro(funds.balance))),
        ("coverage_ratio", "The share of others' tokens that it has replayed.", status.coverage()),
    ] {
        if let Some(value) = value {
            out.add(name, "gauge", help, value);
        }
    }
    out.add("amendments", "gauge", "Amendments that have been accepted.", status.amendments);
    let tolerance = &status.tolerance;
    for (kind, margin) in [("validators", &tolerance.consensus), ("trainers", &tolerance.training)]
    {
        let help = format!("How many {kind} may be offline.");
        out.add(&format!("tolerated_offline_{kind}"), "gauge", &help, margin.offline);
        let help = format!("How many {kind} may cheat.");
        out.add(&format!("tolerated_byzantine_{kind}"), "gauge", &help, margin.byzantine);
    }
}

/// Adds the volunteers' part in the model, and a host's checks and debts.
fn add_volunteers(out: &mut Metrics, status: &NodeStatus) {
    let totals = status.volunteer_totals;
    out.add("volunteer_updates_total", "counter", "Counted updates of volunteers.", totals.updates);
    let public = "Those that came with a public code, according to the hosts.";
    out.add("public_volunteer_updates_total", "counter", public, totals.public_updates);
    let Some(checks) = &status.checks else { return };
    let CheckCounts { passed, failed, void } = checks.counts;
    out.head("checks_total", "counter", "This host's checks of volunteers, by their outcome.");
    for (outcome, count) in [("passed", passed), ("failed", failed), ("void", void)] {
        out.add_labeled("checks_total", "outcome", outcome, count);
    }
    let lots = "Updates among which this host has yet to check one.";
    out.add("updates_in_lots", "gauge", lots, checks.updates_in_lots);
    let owed = checks.owed.0 as f64 / ATOMS_PER_NEURO as f64;
    out.add("owed_neuro", "gauge", "What this host has yet to pay its volunteers.", owed);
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

    fn add_labeled(&mut self, name: &str, key: &str, label: &str, value: impl Display) {
        let _ = writeln!(self.0, "neuroshard_{name}{{{key}=\"{}\"}} {value}", escape(label));
    }

    /// A counter for each other member.
    fn add_each(
        &mut self,
        name: &str,
        help: &str,
        status: &NodeStatus,
        value: impl Fn(&MemberStatus) -> u64,
    ) {
        self.head(name, "counter", help);
        for member in status.others() {
            self.add_labeled(name, "member", &label(status, member), value(member));
        }
    }
}

fn escape(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::example::example;

    #[test]
    fn the_format_is_valid_and_has_every_deployed_series() {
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
            "neuroshard_missing_members 1",
            "neuroshard_source_heldout_loss{source=\"books\"} 1.25",
            "neuroshard_counted_tokens_total 27000",
            "neuroshard_unaudited_members 1",
            "neuroshard_coverage_ratio 0.25",
            "neuroshard_tolerated_offline_validators 1",
            "neuroshard_public_volunteer_updates_total 5",
            "neuroshard_checks_total{outcome=\"failed\"} 1",
            "neuroshard_owed_neuro 100",
            "neuroshard_batches_per_step 2",
            "neuroshard_computed_seconds_total 4.5",
            "neuroshard_received_bytes_total{member=\"david\"} 16",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
        let deployed = [
            include_str!("../../../../deploy/grafana-dashboard.json"),
            include_str!("../../../../deploy/prometheus-alerts.yml"),
        ];
        let names = deployed.iter().flat_map(|file| file.split("neuroshard_").skip(1));
        for rest in names {
            let name = rest.split(|c: char| !c.is_ascii_lowercase() && c != '_').next().unwrap();
            let has = |end| text.contains(&format!("\nneuroshard_{name}{end}"));
            assert!(has(' ') || has('{'), "deploy/ names neuroshard_{name}, which does not exist");
        }
        assert_eq!(escape("a\"\n\\"), "a\\\"\\n\\\\");
    }
}
