//! `neuroshard node status`, and the lines of a node's log.

use neuroshard_base::plot::format_duration;
use neuroshard_node::node::validator_fingerprint;
use neuroshard_protocol::Validator;

use crate::cli::output::{Stdout, is_broken_pipe, printable};
use crate::cli::progress::utc_time;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::NodeDir;
use crate::job::federation::status::{NodeHealth, NodeStatus, Severity, unix_time};

/// The end of `node status --help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  healthy, also while it catches up or waits for trainers
  1  no node has run in the directory
  3  down: stopped, crashed or hung
  4  running, but unhealthy: no consensus quorum, a stalled round, a diverged model, work that is
     mostly thrown away, faulty hardware, abstaining, or suspended";

/// Prints a line of the node's log. A closed terminal must not stop the node, and text from a peer
/// must not forge a line.
pub fn log_line(text: &str) {
    _ = Stdout::new().line(format_args!("{} {}", utc_time(), printable(text).replace('\n', " ")));
}

/// Runs the command.
pub fn run(dir: &NodeDir, json: bool, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let status = dir.status()?;
    let now = unix_time();
    let health = status.health(now);
    let printed = if json {
        let mut value = serde_json::to_value(&status)?;
        value["health"] = serde_json::to_value(health)?;
        out.json(&value)
    } else {
        print(&status, dir, now, out)
    };
    match (printed, health) {
        // A reader such as `head` must not hide the verdict.
        (Err(error), _) if !is_broken_pipe(error.as_ref()) => Err(error),
        (_, NodeHealth::Healthy) => Ok(CommandStatus::Done),
        (_, NodeHealth::Down) => Ok(CommandStatus::Unhealthy(3)),
        (_, NodeHealth::Unhealthy) => Ok(CommandStatus::Unhealthy(4)),
    }
}

fn print(status: &NodeStatus, dir: &NodeDir, now: u64, out: &mut Stdout) -> Result<(), Failure> {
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
