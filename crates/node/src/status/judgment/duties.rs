//! The answers to "Must I do anything?"

use std::cmp::Reverse;

use neuroshard_base::shell::quote;
use neuroshard_page::Answer;

use super::training::names;
use crate::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

impl NodeStatus {
    /// What the operator should act on, and then what it should know. If there is nothing, this
    /// says so.
    pub(super) fn duties(&self, commands: &StartCommands, now: u64) -> Vec<Answer> {
        let mut duties = Vec::new();
        let mut facts = self.node_facts(commands, now).into_iter();
        let state = facts.next().unwrap_or_default();
        let mut facts = Vec::from_iter(facts);
        if self.has_demo_ended() {
            // Nothing needs to run again, but its model may be false.
            facts = Vec::from_iter(self.rollback_notice(commands, now));
        } else {
            duties.extend(self.state_duty(state));
            facts.extend(self.pool_topic().into_iter().flat_map(|topic| topic.facts));
            facts.extend(self.volunteer_topic().facts);
            facts.extend(self.dismissals(commands, now));
        }
        for fact in facts.into_iter().filter(|fact| fact.severity > Severity::Good) {
            let what = format!("{} {}", fact.name, fact.value);
            if fact.command.is_some() || fact.severity >= Severity::Warning {
                duties.push(self.answer(&format!("Yes: {what}"), fact));
            } else if fact.name == "challenges" {
                duties.push(
                    self.answer(KEEP_RUNNING, Fact { detail: what + " " + &fact.detail, ..fact }),
                );
            } else if ["proposal", "rollback"].contains(&fact.name.as_str()) {
                duties.push(self.answer(&format!("Only wait: a {what}"), fact));
            }
        }
        duties.sort_by_key(|duty| Reverse((duty.severity, duty.command.is_some())));
        duties.dedup_by(|a, b| a.verdict == KEEP_RUNNING && b.verdict == KEEP_RUNNING);
        if duties.is_empty() {
            duties.push(self.no_duty(commands, now));
        }
        duties
    }

    /// What follows from the node's own `state`.
    fn state_duty(&self, state: Fact) -> Option<Answer> {
        let verdict = match state.severity {
            Severity::Warning | Severity::Critical => format!("Yes: {}", state.value),
            _ if matches!(self.phase, NodePhase::Auditing | NodePhase::Removed) => {
                return Some(self.answer(KEEP_RUNNING, state.with_severity(Severity::Waiting)));
            }
            Severity::Good => return None,
            Severity::Waiting if self.phase == NodePhase::Training && self.lacks_trainers() => {
                let absent = self.absent_trainers();
                // The members' audits end by themselves.
                if absent.is_empty() {
                    return None;
                }
                let mut detail = self.sentence(&state.detail);
                if absent.iter().all(|member| member.id != self.member) {
                    let ask =
                        format!("Ask {} to train again, unless a job is queued.", names(&absent));
                    detail = format!("{ask} {detail}");
                }
                return Some(
                    self.answer(
                        &format!("The run {}", self.describe_pause()),
                        state.detail(detail),
                    ),
                );
            }
            Severity::Waiting => {
                let detail = format!("this member is {} {}", state.value, state.detail);
                return Some(self.answer("Only wait", state.detail(detail.trim_end())));
            }
        };
        Some(self.answer(&verdict, state))
    }

    /// The personal codes whose volunteers this host has dismissed, until it has decided on them.
    fn dismissals(&self, commands: &StartCommands, now: u64) -> Vec<Fact> {
        let codes = self.hosting.iter().flat_map(|hosting| &hosting.codes);
        let dismissed = codes.filter(|code| code.has_failed_check && self.is_alive(now));
        let facts = dismissed.map(|code| {
            let name = quote(&code.name);
            let detail = format!(
                "an update of this volunteer has failed your check, so it was dismissed. \
                 `{} --revoke {name}` ends its address. If its machine is repaired, readmit it",
                commands.invite
            );
            let fact =
                Fact::new("decide", format!("on the volunteer {}", code.name)).detail(detail);
            let readmit = format!("{} --volunteer {name}", commands.invite);
            fact.with_severity(Severity::Warning).fix_with(&readmit)
        });
        facts.collect()
    }

    fn no_duty(&self, commands: &StartCommands, now: u64) -> Answer {
        let saying = |detail: &str| Fact::default().detail(detail);
        if self.is_settled() || self.has_demo_ended() {
            let what = if self.is_settled() { "the run is complete" } else { "the demo has ended" };
            let fact = saying(&format!("{what}, and you can try the model"));
            return self.answer("No", fact.fix_with(&commands.chat));
        }
        let margins = [&self.tolerance.consensus, &self.tolerance.training];
        let is_essential = |id| margins.iter().any(|margin| margin.essential.contains(id));
        let essential = Vec::from_iter(self.members.iter().filter(|it| is_essential(&it.id)));
        if essential.is_empty() || margins.iter().all(|margin| margin.members <= 1) {
            return self.answer("No", saying("nothing is waiting for you"));
        }
        let who = match essential[..] {
            [only] => only.name.clone(),
            _ => format!("any one of {}", names(&essential)),
        };
        let risk = format!("the run pauses if {who} goes offline");
        let fact = match self.may_propose(now) {
            true => saying(&format!("{risk}. You could invite another")).fix_with(&commands.invite),
            false => saying(&format!("{risk}. A member with votes could invite another")),
        };
        self.answer("No, but there is no spare", fact.with_severity(Severity::Waiting))
    }

    /// An answer with the detail, the severity and the command of a `fact`.
    fn answer(&self, verdict: &str, fact: Fact) -> Answer {
        Answer {
            question: "Must I do anything?".into(),
            verdict: verdict.into(),
            detail: self.sentence(&fact.detail),
            severity: fact.severity,
            command: fact.command,
        }
    }
}

const KEEP_RUNNING: &str = "Only keep it running";
