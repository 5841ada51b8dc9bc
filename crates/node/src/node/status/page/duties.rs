//! The answer to "Must I do anything?" for the operator of a member.

use neuroshard_page::Answer;

use super::words::sentence;
use crate::node::status::overview::list;
use crate::node::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

pub(super) const QUESTION: &str = "Must I do anything?";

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

    /// Everything that the operator should act on.
    pub(super) fn duties(&self, commands: &StartCommands, now: u64) -> Vec<Answer> {
        let mut duties = Vec::from_iter(self.rollback_duty(commands));
        if self.has_demo_ended() {
            return duties;
        }
        let is_alive = self.is_alive(now);
        let state = self.state(commands, now);
        if state.severity >= Severity::Warning {
            duties.push(if is_alive {
                answer(&format!("Yes: {}", state.value), &state.detail, &state)
            } else if state.command.is_some() {
                answer("Yes: start this node", &format!("it has {}", state.text()), &state)
            } else {
                answer("This node has stopped", &state.detail, &state)
            });
        }
        let trainer = self.trainer(commands);
        if is_alive && trainer.severity > Severity::Good {
            duties.push(answer(
                "Yes: start the trainer",
                &format!("it is {}", trainer.text()),
                &trainer,
            ));
        }
        for proposal in &self.proposals {
            let fact = self.proposal(proposal, commands);
            if fact.command.is_some() {
                let detail = format!("proposed: {}", fact.text());
                duties.push(answer("Yes: decide on a proposal", &detail, &fact));
            }
        }
        if let Some(fact) = self.challenge_notice(commands).filter(|_| !self.has_trainer) {
            duties.push(answer("Yes: be ready for a challenge", &fact.detail, &fact));
        }
        if let Some(fact) = self.fault_notice() {
            let detail = format!("a self-check {}", fact.text());
            duties.push(answer("Yes: test this machine", &detail, &fact));
        }
        let topics = self.pool_topic().into_iter().chain([self.volunteer_topic()]);
        for fact in topics.flat_map(|it| it.facts).filter(|it| it.severity >= Severity::Warning) {
            let detail = format!("{}: {}", fact.name, fact.text());
            duties.push(Answer { detail, ..answer("Yes: read this warning", "", &fact) });
        }
        duties
    }

    /// Removing a cheater leaves its work in the model, and only the operators can undo that.
    fn rollback_duty(&self, commands: &StartCommands) -> Option<Answer> {
        let round = self.work.false_round?;
        let fact = Fact::default()
            .with_severity(Severity::Warning)
            .fix_with(&format!("{} --rollback {round}", commands.propose));
        let detail = format!(
            "the model contains work from round {round} that was proven false, so it fails its \
             audit. Earlier work of the same member may be false too"
        );
        Some(answer("Yes: decide on a rollback", &detail, &fact))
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
fn answer(verdict: &str, detail: &str, fact: &Fact) -> Answer {
    Answer {
        question: QUESTION.into(),
        verdict: verdict.into(),
        detail: sentence(detail),
        severity: fact.severity,
        command: fact.command.clone(),
    }
}
