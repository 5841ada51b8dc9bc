//! The answer to "Must I do anything?" for the operator of a member.

use neuroshard_page::Answer;

use super::words::sentence;
use crate::node::status::overview::list;
use crate::node::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

const QUESTION: &str = "Must I do anything?";

impl NodeStatus {
    /// The most severe open notice with its command. `now` is Unix time.
    pub(super) fn duty(&self, commands: &StartCommands, now: u64) -> Answer {
        let duties = self.duties(commands, now);
        // Of equally severe ones, the first.
        let most_severe = duties.iter().rev().max_by_key(|duty| duty.severity);
        let Some(duty) = most_severe.cloned() else { return self.no_duty(commands) };
        match duties.len() - 1 {
            0 => duty,
            more => Answer { detail: format!("{} See {more} more below.", duty.detail), ..duty },
        }
    }

    /// Everything that the operator should act on, in the words of `neuroshard status`.
    pub(super) fn duties(&self, commands: &StartCommands, now: u64) -> Vec<Answer> {
        let is_duty = |fact: &Fact| match fact.severity {
            Severity::Good => false,
            Severity::Waiting => fact.command.is_some(),
            Severity::Warning | Severity::Critical => true,
        };
        let topics = self.pool_topic().into_iter().chain([self.volunteer_topic()]);
        let mut facts = self.node_facts(commands, now);
        facts.extend(topics.flat_map(|topic| topic.facts));
        if self.has_demo_ended() {
            // Nothing needs to run again, but its model may be false.
            facts =
                Vec::from_iter([Fact::default()].into_iter().chain(self.rollback_notice(commands)));
        }
        let duty = |(index, fact): (usize, Fact)| {
            // The first one is the node's own state.
            let subject = if index == 0 { String::new() } else { format!("{} ", fact.name) };
            let verdict = format!("Yes: {subject}{}", fact.value);
            is_duty(&fact).then(|| answer(&verdict, &fact.detail, &fact))
        };
        facts.into_iter().enumerate().filter_map(duty).collect()
    }

    /// Whether `demo` has stopped this node, so that nobody needs to start it again.
    pub(super) fn has_demo_ended(&self) -> bool {
        self.phase == NodePhase::Stopped && self.failure.is_none() && self.stops_at.is_some()
    }

    fn no_duty(&self, commands: &StartCommands) -> Answer {
        let fine = Fact::default();
        let waiting = Fact::default().with_severity(Severity::Waiting);
        let essential = self.essential_members();
        if self.is_settled() || self.has_demo_ended() {
            let what = if self.is_settled() { "the run is complete" } else { "the demo has ended" };
            let detail = format!("{what}, and you can try the model");
            answer("No", &detail, &fine.fix_with(&commands.chat))
        } else if matches!(self.phase, NodePhase::Auditing | NodePhase::Removed) {
            let detail = "keep this member running until the audits that involve it have ended";
            answer("Only keep it running", detail, &waiting)
        } else if !essential.is_empty() {
            let who = match essential.len()
                == self.members.iter().filter(|it| !it.is_volunteer).count()
            {
                true => "any member".to_owned(),
                false => format!("any one of {}", list(essential.into_iter())),
            };
            let detail = format!("the run pauses if {who} goes offline. You could invite another");
            answer("No, but there is no spare", &detail, &waiting.fix_with(&commands.invite))
        } else {
            answer("No", "nothing is waiting for you", &fine)
        }
    }

    /// The members whose absence alone stops the run, unless there is only one.
    fn essential_members(&self) -> Vec<String> {
        let margins = [&self.tolerance.consensus, &self.tolerance.training];
        let is_essential = |id| margins.iter().any(|margin| margin.essential.contains(id));
        let essential = self.members.iter().filter(|member| is_essential(&member.id));
        let is_alone = margins.iter().all(|margin| margin.members <= 1);
        essential.filter(|_| !is_alone).map(|member| member.name.clone()).collect()
    }
}

/// An answer with the severity and the command of a `fact`.
pub(super) fn answer(verdict: &str, detail: &str, fact: &Fact) -> Answer {
    Answer {
        question: QUESTION.into(),
        verdict: verdict.into(),
        detail: sentence(detail),
        severity: fact.severity,
        command: fact.command.clone(),
    }
}
