//! The text of a member's status, and the lines of a node's log.

use neuroshard_base::plot::format_duration;
use neuroshard_node::node::validator_fingerprint;
use neuroshard_protocol::Validator;

use super::narrator::show_log_line;
use crate::cli::events::utc_time;
use crate::cli::output::{Stdout, printable};
use crate::cli::{Failure, terminal};
use crate::job::federation::NodeDir;
use crate::job::federation::status::{NodeStatus, Severity};

/// Prints a line of the node's log. A closed terminal must not stop the node, and text from a peer
/// must not forge a line.
pub fn log_line(text: &str) {
    if terminal::is_live() {
        return show_log_line(text);
    }
    _ = Stdout::new().line(format_args!("{} {}", utc_time(), printable(text).replace('\n', " ")));
}

/// A federation's name after the label `federation`, which the default name would only repeat.
pub fn shown_name(name: &str) -> &str {
    if name == "federation" { "unnamed" } else { name }
}

/// Prints the status that the node in `dir` has written, as of the Unix time `now`.
pub fn print(
    status: &NodeStatus,
    dir: &NodeDir,
    now: u64,
    out: &mut Stdout,
) -> Result<(), Failure> {
    out.line(format_args!("{}: {}", status.federation_name, status.model))?;
    out.line(format_args!("member: {} ({})", status.name(&status.member), status.member))?;
    let validators = status.members.iter().filter(|member| member.votes > 0);
    let validators = validators.map(|it| Validator { id: it.id, votes: it.votes.into() });
    let fingerprint = validator_fingerprint(&Vec::from_iter(validators));
    out.line(format_args!("validators' fingerprint: {fingerprint}"))?;
    if let Some(page) = status.page.filter(|_| status.is_alive(now)) {
        out.line(format_args!("dashboard: http://{page}"))?;
    }
    for topic in status.topics(&dir.start_commands(), now) {
        out.line(format_args!("\n{}", topic.title))?;
        let width = topic.facts.iter().map(|fact| fact.name.chars().count()).max().unwrap_or(0);
        for fact in topic.facts {
            let mark = if fact.severity >= Severity::Warning { '!' } else { ' ' };
            let age = fact.time.map(|time| format_duration(now.saturating_sub(time) as f64));
            let age = age.map_or(String::new(), |age| format!(", {age} ago"));
            out.line(format_args!("{mark} {:width$}  {}{age}", fact.name, fact.text()))?;
            if let Some(command) = fact.command {
                out.line(format_args!("  {:width$}  {command}", ""))?;
            }
        }
    }
    out.line("\nRecent rounds")?;
    let recent = &status.rounds[status.rounds.len().saturating_sub(SHOWN_ROUNDS)..];
    recent.iter().try_for_each(|round| out.line(round.line(|id| status.name(id))))
}

const SHOWN_ROUNDS: usize = 10;
