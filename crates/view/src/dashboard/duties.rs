//! The answer to "Must I do anything?" for the operator of a member.

use neuroshard_node::node::{Fact, NodePhase, NodeStatus, Severity, StartCommands, list};
use neuroshard_page::Answer;

const QUESTION: &str = "Must I do anything?";

/// The most severe open notice with its command. `now` is Unix time.
pub(super) fn duty(status: &NodeStatus, commands: &StartCommands, now: u64) -> Answer {
    let duties = duties(status, commands, now);
    // Of equally severe ones, the first.
    let most_severe = duties.iter().rev().max_by_key(|duty| duty.severity);
    let Some(duty) = most_severe.cloned() else { return no_duty(status, commands) };
    match duties.len() - 1 {
        0 => duty,
        more => Answer { detail: format!("{} See {more} more below.", duty.detail), ..duty },
    }
}

/// Everything that the operator should act on, in the words of `neuroshard status`.
pub(super) fn duties(status: &NodeStatus, commands: &StartCommands, now: u64) -> Vec<Answer> {
    let is_duty = |fact: &Fact| match fact.severity {
        Severity::Good => false,
        Severity::Waiting => fact.command.is_some(),
        Severity::Warning | Severity::Critical => true,
    };
    let topics = status.pool_topic().into_iter().chain([status.volunteer_topic()]);
    let mut facts = status.node_facts(commands, now);
    facts.extend(topics.flat_map(|topic| topic.facts));
    if has_demo_ended(status) {
        // Nothing needs to run again, but its model may be false.
        facts =
            Vec::from_iter([Fact::default()].into_iter().chain(status.rollback_notice(commands)));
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
pub(super) fn has_demo_ended(status: &NodeStatus) -> bool {
    status.phase == NodePhase::Stopped && status.failure.is_none() && status.stops_at.is_some()
}

fn no_duty(status: &NodeStatus, commands: &StartCommands) -> Answer {
    let fine = Fact::default();
    let waiting = Fact::default().with_severity(Severity::Waiting);
    let essential = essential_members(status);
    if status.is_settled() || has_demo_ended(status) {
        let what = if status.is_settled() { "the run is complete" } else { "the demo has ended" };
        let detail = format!("{what}, and you can try the model");
        answer("No", &detail, &fine.fix_with(&commands.chat))
    } else if matches!(status.phase, NodePhase::Auditing | NodePhase::Removed) {
        let detail = "keep this member running until the audits that involve it have ended";
        answer("Only keep it running", detail, &waiting)
    } else if !essential.is_empty() {
        let who =
            match essential.len() == status.members.iter().filter(|it| !it.is_volunteer).count() {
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
fn essential_members(status: &NodeStatus) -> Vec<String> {
    let margins = [&status.tolerance.consensus, &status.tolerance.training];
    let is_essential = |id| margins.iter().any(|margin| margin.essential.contains(id));
    let essential = status.members.iter().filter(|member| is_essential(&member.id));
    let is_alone = margins.iter().all(|margin| margin.members <= 1);
    essential.filter(|_| !is_alone).map(|member| member.name.clone()).collect()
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

/// Starts a remark with a capital, and ends it with a full stop. It must not start with a name.
pub(super) fn sentence(remark: &str) -> String {
    let mut letters = remark.chars();
    let Some(first) = letters.next() else { return String::new() };
    let stop = if remark.ends_with(['.', '!', '?']) { "" } else { "." };
    format!("{}{}{stop}", first.to_uppercase(), letters.as_str())
}
