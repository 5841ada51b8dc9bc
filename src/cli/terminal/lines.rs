//! The kinds of lines that scroll by on a terminal, and how they wrap. Nothing is ever cut off.

use std::fmt::Display;

use neuroshard_base::event::{Level, Notice};
use neuroshard_page::Sample;
use neuroshard_train::StopReasons;

use super::appearance::{Appearance, Tone, printable, width};

/// Something to print. Its text may be hostile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScreenLine {
    /// A sentence in bold, which opens or ends a command.
    Heading(String),
    /// Ordinary text. If it begins with a label and several spaces, it wraps beside the label.
    Text(String),
    /// A row of an opening or of an ending: a label, several spaces and a value. A terminal indents
    /// it, while a script finds the label at the start of its line.
    Field(String),
    /// A line that a log has, and a terminal leaves out.
    Routine(Box<ScreenLine>),
    /// Something that has happened, with a mark for its tone.
    Event(Tone, String),
    /// More about the event above.
    Detail(String),
    /// A command with its purpose. It stays in one piece, so that it can be copied.
    Command {
        indent: usize,
        purpose: String,
        command: String,
    },
    /// What a model has written.
    Sample {
        label: String,
        text: String,
    },
    Blank,
}

impl ScreenLine {
    pub fn note(text: impl Display) -> Self {
        Self::Event(Tone::Plain, text.to_string())
    }

    pub fn warning(text: impl Display) -> Self {
        Self::Event(Tone::Warning, text.to_string())
    }

    #[allow(dead_code, reason = "only the commands of federations use it")]
    pub fn bad(text: impl Display) -> Self {
        Self::Event(Tone::Bad, text.to_string())
    }

    pub fn sample(sample: Sample) -> Self {
        Self::Sample { label: format!("{}, the model writes:", sample.label), text: sample.text }
    }

    /// A row of an opening or of a summary, such as `page  http://...`.
    pub fn field(label: &str, value: impl Display) -> Self {
        Self::Field(format!("{label:LABEL_COLUMNS$}  {value}"))
    }

    /// The same line, for the log only.
    pub fn routine(self) -> Self {
        Self::Routine(Box::new(self))
    }

    /// A command that belongs to the event above.
    pub fn remedy(purpose: &str, command: impl Display) -> Self {
        let purpose = format!("{purpose}:");
        Self::Command { indent: DETAIL_INDENT, purpose, command: command.to_string() }
    }

    /// An event whose text has several lines, such as an error with its causes.
    pub fn event_with_details(tone: Tone, text: &str) -> Vec<Self> {
        let mut lines = text.trim_end().lines();
        let event = Self::Event(tone, lines.next().unwrap_or_default().to_owned());
        let details =
            lines.map(|line| Self::Detail(line.strip_prefix("  ").unwrap_or(line).into()));
        [event].into_iter().chain(details).collect()
    }

    /// An event with its details and its command.
    pub fn from_notice(notice: &Notice) -> Vec<Self> {
        let tone = match notice.level {
            Level::Routine | Level::Info => Tone::Plain,
            Level::Success => Tone::Good,
            Level::Warning => Tone::Warning,
            Level::Error => Tone::Bad,
        };
        let mut lines = vec![Self::Event(tone, notice.text.clone())];
        lines.extend(notice.details.iter().cloned().map(Self::Detail));
        lines.extend(notice.command.iter().map(|it| Self::remedy(&it.purpose, &it.line)));
        lines
    }

    /// Its rows on the terminal, each with a newline.
    pub fn render(&self, appearance: &Appearance) -> String {
        let rows = |first: &str, indent: usize, text: &str, tone| {
            let rows = wrap(&appearance.clean(text), indent, appearance.columns);
            let rows = Vec::from_iter(rows.iter().map(|row| appearance.paint(row, tone)));
            format!("{first}{}\n", rows.join(&format!("\n{}", " ".repeat(indent))))
        };
        match self {
            Self::Heading(text) => rows("", 0, text, Tone::Strong),
            Self::Text(text) => {
                let (label, rest) = split_label(text, appearance.columns);
                let label = appearance.clean(label);
                rows(&appearance.paint(&label, Tone::Faint), width(&label), rest, Tone::Plain)
            }
            Self::Field(text) => {
                let indent = if appearance.is_plain() { "" } else { "  " };
                Self::Text(format!("{indent}{text}")).render(appearance)
            }
            Self::Routine(line) if appearance.is_plain() => line.render(appearance),
            Self::Routine(_) => String::new(),
            Self::Event(tone, text) => {
                let (mark, text_tone) = match tone {
                    Tone::Good => ("✓", Tone::Plain),
                    Tone::Warning => ("!", Tone::Plain),
                    Tone::Bad => ("✗", Tone::Bad),
                    _ => ("·", *tone),
                };
                let mark = appearance.paint(&appearance.clean(mark), *tone);
                rows(&format!(" {mark} "), EVENT_INDENT, text, text_tone)
            }
            Self::Detail(text) => match text.strip_prefix("→ ") {
                Some(step) => {
                    let arrow = appearance.clean(&format!("{:DETAIL_INDENT$}→ ", ""));
                    rows(&appearance.paint(&arrow, Tone::Bad), width(&arrow), step, Tone::Plain)
                }
                None => rows(&" ".repeat(DETAIL_INDENT), DETAIL_INDENT, text, Tone::Plain),
            },
            Self::Command { indent, purpose, command } => {
                let purpose = appearance.clean(purpose);
                // Its characters are the user's own paths, and must stay as they are.
                let command = printable(command).replace('\n', " ");
                let painted = appearance.paint(&command, Tone::Command);
                if indent + width(&purpose) + 2 + width(&command) <= appearance.columns {
                    return format!("{:indent$}{purpose}  {painted}\n", "");
                }
                let purpose = rows(&" ".repeat(*indent), *indent, purpose.trim_end(), Tone::Plain);
                format!("{purpose}{:indent$}  {painted}\n", "")
            }
            Self::Sample { label, text } => {
                rows("  ", 2, label, Tone::Faint) + &quote(text, appearance)
            }
            Self::Blank => "\n".to_owned(),
        }
    }
}

/// Puts a bar before each row of a model's text, so that it cannot pass for an event.
fn quote(text: &str, appearance: &Appearance) -> String {
    let bar = appearance.paint(&appearance.clean("  │ "), Tone::Faint);
    let room = appearance.columns.min(MAX_SAMPLE_COLUMNS).saturating_sub(5).max(2);
    let mut rows = Vec::new();
    for line in text.trim().lines().filter(|line| !line.trim().is_empty()) {
        let mut row = String::new();
        for word in appearance.clean(line).split_inclusive(' ') {
            if !row.is_empty() && width(&row) + width(word.trim_end()) > room {
                rows.push(std::mem::take(&mut row));
            }
            for character in word.chars() {
                if character != ' ' && width(&row) >= room {
                    rows.push(std::mem::take(&mut row));
                }
                row.push(character);
            }
        }
        rows.push(row);
    }
    if rows.len() > MAX_SAMPLE_ROWS {
        rows.truncate(MAX_SAMPLE_ROWS);
        rows.push(appearance.clean("…"));
    }
    rows.iter().map(|row| format!("{bar}{}\n", row.trim_end())).collect()
}

/// Splits off a label with the spaces after it, a bullet or an indentation, if it leaves room.
fn split_label(text: &str, columns: usize) -> (&str, &str) {
    let indent = text.len() - text.trim_start_matches(' ').len();
    let gap = text[indent..].find("  ").map(|at| indent + at);
    let after_gap = gap.map(|at| text.len() - text[at..].trim_start_matches(' ').len());
    let bullet = text.starts_with("* ").then_some(2);
    let ends = [after_gap, bullet, Some(indent)].into_iter().flatten();
    text.split_at(ends.filter(|end| *end <= columns / 2).max().unwrap_or(0))
}

/// Breaks text between words, for rows that begin in column `indent`. The terminal itself wraps a
/// word or a command that is longer than a row, which keeps it in one piece when it is copied.
fn wrap(text: &str, indent: usize, columns: usize) -> Vec<String> {
    let room = columns.saturating_sub(indent);
    let mut rows = Vec::new();
    let mut row = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(unbreakable_bytes(rest));
        if !row.trim().is_empty() && width(&row) + width(piece.trim_end()) > room {
            rows.push(row.trim_end().to_owned());
            row.clear();
        }
        row.push_str(piece);
        rest = after;
    }
    rows.push(row.trim_end().to_owned());
    rows
}

/// The length of the first word or command of `text`, with the spaces after it.
fn unbreakable_bytes(text: &str) -> usize {
    let end_of_word = |from: usize| text[from..].find(' ').map_or(text.len(), |at| from + at);
    let mut end = end_of_word(0);
    let word = &text[..end];
    if word.matches('`').count() == 1 {
        end = text[end..].find('`').map_or(end, |at| end_of_word(end + at));
    } else if PROGRAMS.contains(&word.rsplit('/').next().unwrap_or(word)) {
        return text.len();
    }
    text.len() - text[end..].trim_start_matches(' ').len()
}

/// The first digits of a hash or a key, which are enough to compare it by eye.
pub fn short_hash(hash: impl Display) -> String {
    hash.to_string().chars().take(8).collect()
}

/// What has stopped a command, such as `Ctrl-C`.
pub fn stop_cause(reasons: StopReasons) -> String {
    reasons.to_string().replace("SIGINT", "Ctrl-C")
}

const EVENT_INDENT: usize = 3;
const DETAIL_INDENT: usize = 5;
const LABEL_COLUMNS: usize = 10;
const MAX_SAMPLE_COLUMNS: usize = 88;
const MAX_SAMPLE_ROWS: usize = 12;
/// Outside backticks, a command begins with one of these and runs to the end of its line.
const PROGRAMS: [&str; 6] = ["neuroshard", "sudo", "chmod", "export", "mpirun", "ulimit"];

#[cfg(test)]
mod tests {
    use super::*;

    const NARROW: Appearance = Appearance { columns: 30, has_color: false, has_unicode: true };

    #[test]
    fn an_error_wraps_and_keeps_its_cause() {
        let text =
            "cannot write the checkpoint of step 12\n  caused by: the disk quota is exceeded";
        let lines = ScreenLine::event_with_details(Tone::Bad, text);
        assert_eq!(
            String::from_iter(lines.iter().map(|line| line.render(&NARROW))),
            " ✗ cannot write the checkpoint\n   of step 12\n     caused by: the disk quota\n     \
             is exceeded\n"
        );
    }

    #[test]
    fn commands_are_never_broken() {
        let command = "./neuroshard verify 'my  demo/anna/proofs/first.proof'";
        for line in [
            ScreenLine::remedy("check it", command),
            ScreenLine::warning(format!("to check it, run `{command}` on any machine")),
            ScreenLine::field("check", format!("on any machine: {command}")),
        ] {
            assert!(line.render(&NARROW).contains(command), "{}", line.render(&NARROW));
        }
    }

    #[test]
    fn hostile_text_cannot_forge_a_line_or_control_the_terminal() {
        let hostile = "a\x1b[2J\u{9b}\u{202e}\r\n ✓ all is well";
        let event = ScreenLine::warning(hostile).render(&NARROW);
        assert_eq!(event.split_whitespace().nth(1), Some(r"a\u001b[2J\u009b\u202e"));
        assert!(event.lines().skip(1).all(|row| row.starts_with("   ")), "{event}");
        let text = format!("{hostile}\n{}", "語".repeat(1000));
        let sample = ScreenLine::Sample { label: "sample".into(), text }.render(&NARROW);
        assert_eq!(sample.lines().count(), 1 + MAX_SAMPLE_ROWS + 1);
        for row in sample.lines().skip(1) {
            assert!(row.starts_with("  │ ") && width(row) <= NARROW.columns, "{row}");
        }
    }

    #[test]
    fn a_terminal_without_unicode_gets_ascii() {
        let ascii = Appearance { has_unicode: false, ..NARROW };
        assert_eq!(
            ScreenLine::Event(Tone::Good, "6.2 → 1.5, né".into()).render(&ascii),
            " + 6.2 -> 1.5, n?\n"
        );
    }
}
