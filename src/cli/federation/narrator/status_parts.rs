//! The status line of a federation: loss, progress, time left, and who does what.

use std::collections::BTreeMap;

use neuroshard_base::units::format_si;
use neuroshard_node::{NodePhase, NodeStatus, Severity, StartCommands};

use super::Narrator;
use crate::cli::terminal::{StatusPart, Tone, count};

impl Narrator {
    /// `now` is the Unix time on the node's host.
    pub fn status_parts(&self, status: &NodeStatus, now: u64) -> Vec<StatusPart> {
        let mut parts = vec![StatusPart::new(3, format!("round {}", status.round))];
        parts.extend(self.losses(status).map(|(first, last)| StatusPart::loss(0, first, last)));
        // A demo ends long before its federation would.
        if status.stops_at.is_none() {
            parts.push(StatusPart::progress(3, status.progress()));
        }
        let seconds_left = status.seconds_left().filter(|it| *it > 0.0 && status.is_alive(now));
        if let Some(mut part) = seconds_left.map(|seconds| StatusPart::time_left(2, seconds)) {
            if status.stops_at.is_some() {
                part.text.insert_str(0, "up to ");
            }
            parts.push(part);
        }
        parts.extend(trouble(status, now).or_else(|| dispute(status)));
        parts.push(activities(status));
        let volunteers = status.members.iter().filter(|member| member.is_volunteer).count();
        if volunteers > 0 {
            let volunteers = StatusPart::new(6, count(volunteers as u64, "volunteer"));
            parts.push(volunteers.with_tone(Tone::Faint));
        }
        parts
    }
}

/// The node's state, unless it is training.
fn trouble(status: &NodeStatus, now: u64) -> Option<StatusPart> {
    let state = status.state(&StartCommands::default(), now);
    let is_starting = now < status.started + STARTUP_SECONDS;
    let part = match (status.phase, state.severity) {
        (NodePhase::TooFewMembers, _) if is_starting => StatusPart::new(1, "connecting"),
        (NodePhase::CatchingUp, Severity::Waiting) if status.missing_snapshot_bytes > 0 => {
            let missing = format_si(status.missing_snapshot_bytes as f64, "B");
            StatusPart::new(1, format!("catching up, {missing} to go")).or_shorter("catching up")
        }
        (NodePhase::Training, Severity::Good) => return None,
        // The members' activities say it better, and a dispute must not be hidden.
        (NodePhase::Training | NodePhase::Auditing, Severity::Good | Severity::Waiting)
            if !status.audits.open.is_empty() =>
        {
            return None;
        }
        (_, Severity::Good | Severity::Waiting) => StatusPart::new(1, state.value),
        _ => StatusPart::new(1, state.value).with_tone(Tone::Warning),
    };
    Some(part)
}

/// Whose move it is in the oldest dispute.
fn dispute(status: &NodeStatus) -> Option<StatusPart> {
    let dispute = status.audits.open.iter().find_map(|audit| audit.disputes.first())?;
    let text = match &dispute.turn {
        Some(party) => format!("dispute: {}'s move", status.name(party)),
        None => "dispute: checking the proof".to_owned(),
    };
    Some(StatusPart::new(1, text).or_shorter("dispute").with_tone(Tone::Bad))
}

/// Such as `anna training · ben auditing`, or `60 training · 4 auditing`.
fn activities(status: &NodeStatus) -> StatusPart {
    let mut each = Vec::new();
    let mut counts = BTreeMap::<String, usize>::new();
    for member in status.members.iter().filter(|member| !member.is_volunteer) {
        let activity = status.member_activity(member);
        let verb = match activity.split_once(' ') {
            Some((verb, _)) if verb != "not" => verb,
            _ => &activity,
        };
        each.push(format!("{} {verb}", member.name));
        *counts.entry(verb.to_owned()).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let counts = Vec::from_iter(counts.iter().map(|(verb, count)| format!("{count} {verb}")));
    StatusPart::new(5, each.join(" · ")).or_shorter(counts.join(" · ")).with_tone(Tone::Faint)
}

const STARTUP_SECONDS: u64 = 10;
