//! Tells the operator what a change does to the fault tolerance, and asks before it gets worse.

use std::io::{self, IsTerminal};

use crate::cli::Failure;
use crate::cli::output::print_to_stderr;
use crate::job::federation::{FaultTolerance, ToleranceChange};

/// The flag of every command that can change grants.
#[derive(Debug, clap::Args)]
pub struct ConsentArgs {
    /// Do not ask before a risky change, such as one after which the federation would survive fewer
    /// faults. Without a terminal, such a change needs this flag.
    #[arg(long)]
    yes: bool,
}

impl ConsentArgs {
    /// Fails if `change` is for the worse or the amendment has [`risks`][risks], unless the
    /// operator accepts that.
    ///
    /// [risks]: crate::job::federation::Ballot::risks
    pub fn confirm(&self, change: Option<&ToleranceChange>, risks: &[&str]) -> Result<(), Failure> {
        let mut reasons = Vec::new();
        if !risks.is_empty() {
            reasons.push(format!("this amendment {}", risks.join(" and ")));
        }
        if change.is_some_and(|change| change.is_worse) {
            reasons.push("the federation would survive fewer faults than now".to_owned());
        }
        if self.yes || reasons.is_empty() {
            return Ok(());
        }
        let reasons = reasons.join(", and ");
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            let refusal = format!("{reasons}, so nothing has changed; add --yes to accept that");
            return Err(refusal.into());
        }
        print_to_stderr(format_args!("Note that {reasons}. Proceed? [y/N] "));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err("cancelled; nothing has changed".into()),
        }
    }
}

/// The tolerance `when` a change has taken effect, and the present one if that is better.
pub fn change_lines(change: &ToleranceChange, when: &str) -> Vec<String> {
    let mut lines = titled_lines(&format!("fault tolerance {when}"), &change.after);
    if change.is_worse {
        lines.extend(titled_lines("that is WORSE than the present tolerance", &change.before));
    }
    if !change.private_trust.is_empty() {
        lines.push(format!("trust {when}"));
        lines.extend(change.private_trust.iter().map(|line| format!("  {line}")));
    }
    lines
}

/// A title, and the indented lines of a tolerance.
pub fn titled_lines(title: &str, tolerance: &FaultTolerance) -> Vec<String> {
    let mut lines = vec![title.to_owned()];
    lines.extend(tolerance.lines().map(|line| format!("  {line}")));
    lines
}
