//! How a message names what its reader can change: a setting by its key, and an option of the API
//! by the name of its field or method.
//!
//! A program with words of its own for them, such as flags, says so once with [`spell_with`]. A
//! name is spelled when its message is written. So no finished text is ever searched or rewritten,
//! and it passes through ranks and files as it is.

use std::fmt::{self, Display};
use std::ops::Deref;
use std::sync::OnceLock;

/// A setting or an option, in the words of this program. A message displays it, which puts the
/// API's name of an option in backticks. As a `str` it has none, for the key of an invalid setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    name: &'static str,
    text: String,
}

/// The setting with the key `name`, such as `optim.lr`, or the option `name`, such as `from`.
///
/// Pass a literal: a test finds it, and checks that both the API and the command line know it.
pub fn named(name: &'static str) -> Name {
    Name::new(name, None)
}

impl Name {
    fn new(name: &'static str, value: Option<&str>) -> Self {
        let text = match (SPELLING.get(), value) {
            (Some(spelling), value) => (spelling.spell)(name, value),
            (None, Some(value)) => format!("{name}={value}"),
            (None, None) => name.to_owned(),
        };
        Self { name, text }
    }

    /// The same with a value, which the caller quotes if it is a path: `format=hf`.
    #[must_use]
    pub fn with(self, value: impl Display) -> Self {
        Self::new(self.name, Some(&value.to_string()))
    }

    /// For an option of another operation than the one that writes the message. On a command line,
    /// it follows the words of that `command`.
    pub fn in_command(self, command: &str) -> String {
        match program() {
            Some(_) => format!("`{command} {}`", self.text),
            None => self.to_string(),
        }
    }
}

impl Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `from` and `data` would read as words of the sentence. A key does not.
        let mark = if program().is_some() || self.name.contains('.') { "" } else { "`" };
        write!(formatter, "{mark}{}{mark}", self.text)
    }
}

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// Makes `spell` write every name and its value from now on, as the command line of `program` takes
/// them. Only the first call counts.
pub fn spell_with(program: String, spell: fn(&str, Option<&str>) -> String) {
    _ = SPELLING.set(Spelling { program, spell });
}

/// The name that started this process, if it has a command line that takes the names.
pub fn program() -> Option<&'static str> {
    SPELLING.get().map(|spelling| spelling.program.as_str())
}

struct Spelling {
    program: String,
    spell: fn(&str, Option<&str>) -> String,
}

static SPELLING: OnceLock<Spelling> = OnceLock::new();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_command_line_names_are_those_of_the_api() {
        assert_eq!(named("from").to_string(), "`from`");
        assert_eq!(&*named("from"), "from");
        assert_eq!(named("format").with("hf").in_command("export"), "`format=hf`");
        assert_eq!(named("device.kind").with("cpu").to_string(), "device.kind=cpu");
    }
}
