//! What a terminal can show: its width, its colors and its characters.

use std::{env, io};

use rustix::termios;
use unicode_width::UnicodeWidthStr;

/// The abilities of a terminal.
#[derive(Clone, Copy, Debug)]
pub struct Appearance {
    pub columns: usize,
    pub has_color: bool,
    pub has_unicode: bool,
}

/// What a piece of text means, which decides its color.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tone {
    #[default]
    Plain,
    Faint,
    Strong,
    /// Something to type.
    Command,
    Good,
    Warning,
    /// A fraud or an error.
    Bad,
}

impl Appearance {
    /// For files and pipes: nothing wraps, and nothing has a color.
    pub const PLAIN: Self = Self { columns: usize::MAX, has_color: false, has_unicode: true };

    /// The terminal on stderr, with its current width.
    pub fn detect() -> Self {
        let columns = termios::tcgetwinsize(io::stderr()).map_or(0, |size| size.ws_col.into());
        let is_set = |value: &String| !value.is_empty();
        let variables = ["LC_ALL", "LC_CTYPE", "LANG"];
        let locale = variables.into_iter().find_map(|name| env::var(name).ok().filter(is_set));
        let locale = locale.unwrap_or_default().to_lowercase();
        Self {
            columns: if columns == 0 { DEFAULT_COLUMNS } else { columns },
            has_color: env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
            has_unicode: locale.contains("utf-8") || locale.contains("utf8"),
        }
    }

    /// Whether it is [`Self::PLAIN`].
    pub(super) fn is_plain(&self) -> bool {
        self.columns == Self::PLAIN.columns
    }

    /// Makes untrusted text safe for one line, in characters that the terminal has.
    pub(super) fn clean(&self, text: &str) -> String {
        let text = printable(text).replace(['\n', '\t'], " ");
        if self.has_unicode {
            return text;
        }
        let mut ascii = String::new();
        for character in text.chars() {
            match ASCII_SYMBOLS.iter().find(|(symbol, _)| *symbol == character) {
                Some((_, substitute)) => ascii.push_str(substitute),
                None => ascii.push(if character.is_ascii() { character } else { '?' }),
            }
        }
        ascii
    }

    pub(super) fn paint(&self, text: &str, tone: Tone) -> String {
        let code = match tone {
            _ if !self.has_color || text.is_empty() => return text.to_owned(),
            Tone::Plain => return text.to_owned(),
            Tone::Faint => "2",
            Tone::Strong => "1",
            Tone::Command => "36",
            Tone::Good => "32",
            Tone::Warning => "33",
            Tone::Bad => "1;31",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

/// Spells out the control characters in text that may come from a model, a file or a peer, and the
/// characters that would reverse the text around them. It writes them as JSON does, such as
/// `\u001b`, so a JSON text keeps its value.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        let is_unsafe = character.is_control()
            || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match character {
            '\n' | '\t' => shown.push(character),
            // Books often have CRLF line endings, and models learn them.
            '\r' => {}
            _ if is_unsafe => shown += &format!("\\u{:04x}", u32::from(character)),
            _ => shown.push(character),
        }
    }
    shown
}

/// The columns that clean text takes.
pub(super) fn width(text: &str) -> usize {
    text.width()
}

const DEFAULT_COLUMNS: usize = 80;
const ASCII_SYMBOLS: [(char, &str); 10] = [
    ('±', "+-"),
    ('✓', "+"),
    ('✗', "x"),
    ('→', "->"),
    ('·', "-"),
    ('–', "-"),
    ('…', "..."),
    ('│', "|"),
    ('━', "#"),
    ('─', "."),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_json_keeps_its_value() {
        let hostile = "\\\u{9b}2J\x1b]0;a\x07\x7f\r\n\u{202e}\u{2066}né";
        let shown = printable(&serde_json::to_string(hostile).unwrap());
        assert!(shown.chars().all(|it| it.is_ascii_graphic() || it == 'é'), "{shown}");
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), hostile);
    }
}
