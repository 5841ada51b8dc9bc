//! Suggests what to run next, as lines that are ready to paste.

use super::Failure;
use super::output::Stdout;
use super::terminal::{self, ScreenLine};
pub(super) use crate::job::command_line;

/// Prints `next:` and one line per command with its purpose, such as `("serve it",
/// command_line([..]))`. Prints nothing if there are no commands.
pub fn next_commands(out: &mut Stdout, commands: &[(&str, String)]) -> Result<(), Failure> {
    if !terminal::is_live() || commands.is_empty() {
        return out.print(&next_lines(commands));
    }
    let width = purpose_width(commands);
    let mut lines = vec![ScreenLine::Blank, ScreenLine::Heading("Next".into())];
    lines.extend(commands.iter().map(|(purpose, command)| ScreenLine::Command {
        indent: 2,
        purpose: format!("{purpose:width$}"),
        command: command.clone(),
    }));
    out.show(&lines)
}

fn purpose_width(commands: &[(&str, String)]) -> usize {
    commands.iter().map(|(purpose, _)| purpose.chars().count()).max().unwrap_or(0)
}

fn next_lines(commands: &[(&str, String)]) -> String {
    let width = purpose_width(commands);
    let lines = commands.iter().map(|(purpose, line)| format!("  {purpose:width$}  {line}\n"));
    let lines: String = lines.collect();
    if lines.is_empty() { lines } else { format!("\nnext:\n{lines}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_aligned_and_quoted() {
        let serve = command_line(["serve", "runs/my first"]);
        assert!(serve.ends_with(" serve 'runs/my first'"), "{serve}");
        let text = next_lines(&[("serve", "a".to_owned()), ("all as a page", "b c".to_owned())]);
        assert_eq!(text, "\nnext:\n  serve          a\n  all as a page  b c\n");
        assert_eq!(next_lines(&[]), "");
    }
}
