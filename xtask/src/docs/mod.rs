//! Checks that run the commands in the documentation, as they are written.

pub mod commands;
pub mod guide;
mod page;
pub mod reference;
mod sandbox;

use crate::Result;

fn ensure(holds: bool, problem: &str) -> Result {
    if holds { Ok(()) } else { Err(problem.into()) }
}

/// Whether the command line selects `name`. Without arguments, it selects everything.
fn is_selected(name: &str, arguments: &[String]) -> bool {
    arguments.is_empty() || arguments.iter().any(|argument| argument == name)
}
