//! Suggests what to run next, as lines that are ready to paste.

pub(super) use neuroshard_run::job::command_line;

use super::Failure;
use super::output::Stdout;
use super::terminal::ScreenLine;

/// Prints `next:` and one line per command with its purpose, such as `("serve it",
/// command_line([..]))`. Prints nothing if there are no commands.
pub fn next_commands(out: &mut Stdout, commands: &[(&str, String)]) -> Result<(), Failure> {
    if commands.is_empty() {
        return Ok(());
    }
    let width = commands.iter().map(|(purpose, _)| purpose.chars().count()).max().unwrap_or(0);
    let mut lines = vec![ScreenLine::Blank, ScreenLine::Heading("next:".into())];
    lines.extend(commands.iter().map(|(purpose, command)| ScreenLine::Command {
        indent: 2,
        purpose: format!("{purpose:width$}"),
        command: command.clone(),
    }));
    out.show(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_quoted() {
        let serve = command_line(["serve", "runs/my first"]);
        assert!(serve.ends_with(" serve 'runs/my first'"), "{serve}");
    }
}
