//! The text of a member's status.

use neuroshard_base::units::format_duration;
pub(super) use neuroshard_federation::shown_name;
use neuroshard_node::validator_fingerprint;
use neuroshard_protocol::Validator;

use super::statement::OwnStatement;
use crate::cli::terminal::ScreenLine;
use crate::job::federation::NodeDir;
use crate::job::federation::status::{Answer, NodeStatus, Severity};

/// The status that the node in `dir` has written, as of the Unix time `now`. Anybody may have made
/// that file, so nothing of it is printed but as a [`ScreenLine`].
pub fn lines(status: &NodeStatus, dir: &NodeDir, now: u64) -> Vec<ScreenLine> {
    let validators = status.members.iter().filter(|member| member.votes > 0);
    let validators = validators.map(|it| Validator { id: it.id, votes: it.votes.into() });
    let mut lines = vec![
        format!("{}: {}", status.title(), status.model),
        format!("member: {} ({})", status.name(&status.member), status.member),
        format!("validators' fingerprint: {}", validator_fingerprint(&Vec::from_iter(validators))),
    ];
    if let Some(page) = status.page.filter(|_| status.is_alive(now)) {
        lines.push(format!("dashboard: http://{page}"));
    }
    let own = OwnStatement::read(status, dir);
    let commands = own.commands.clone();
    let judgment = status.judgment(&commands, now);
    lines.extend([String::new(), judgment.summary.clone()]);
    for answer in judgment.answers() {
        let mark = if answer.severity >= Severity::Warning { '!' } else { ' ' };
        let Answer { question, verdict, detail, command, .. } = answer;
        lines.push(format!("{mark} {question:QUESTION_COLUMNS$}  {verdict}. {detail}"));
        lines.extend(command.map(|command| format!("  {:QUESTION_COLUMNS$}  {command}", "")));
    }
    for topic in status.topics(&commands, now) {
        let Some(width) = topic.facts.iter().map(|it| it.name.chars().count()).max() else {
            continue;
        };
        // A wider column would make `format!` panic.
        let width = width.min(MAX_NAME_COLUMNS);
        lines.extend([String::new(), topic.title.to_owned()]);
        for fact in topic.facts {
            let mark = if fact.severity >= Severity::Warning { '!' } else { ' ' };
            let age = fact.time.map(|time| format_duration(now.saturating_sub(time) as f64));
            let age = age.map_or(String::new(), |age| format!(", {age} ago"));
            lines.push(format!("{mark} {:width$}  {}{age}", fact.name, fact.text()));
            lines.extend(fact.command.map(|command| format!("  {:width$}  {command}", "")));
        }
    }
    lines.extend([String::new(), "Recent rounds".to_owned()]);
    let recent = &status.rounds[status.rounds.len().saturating_sub(SHOWN_ROUNDS)..];
    lines.extend(recent.iter().map(|round| round.line(|id| status.name(id))));
    lines.extend(own.lines(status));
    lines.into_iter().map(ScreenLine::Text).collect()
}

const QUESTION_COLUMNS: usize = 19;
const MAX_NAME_COLUMNS: usize = 80;
const SHOWN_ROUNDS: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::federation::example_status::example;
    use crate::cli::terminal::Appearance;

    #[test]
    fn a_forged_status_cannot_control_the_terminal() {
        let mut status = example();
        let hostile = "\x1b[2J\u{9b}\nphase";
        status.federation_name = hostile.into();
        status.model = hostile.into();
        status.members[0].name = hostile.into();
        status.members[1].name = "x".repeat(100_000);
        let lines = lines(&status, &NodeDir::new("member"), status.time);
        let text = String::from_iter(lines.iter().map(|line| line.render(&Appearance::PLAIN)));
        assert!(!text.contains(['\x1b', '\u{9b}']) && !text.contains("\nphase"));
        assert!(text.contains("\n  phase    training"));
    }
}
