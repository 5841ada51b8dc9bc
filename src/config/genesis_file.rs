//! The text of a genesis file, and how overrides and defaults are layered over it.

use std::collections::BTreeSet;

use neuroshard_base::format;
use neuroshard_diloco::genesis::{Encoding, Genesis};
use toml::Table;

use super::document::Document;
use super::genesis::GENESIS_SECTIONS;
use super::sections::validate;
use super::{Error, read};

/// A genesis file, read once and loaded with any number of different overrides.
#[derive(Clone, Debug)]
pub struct GenesisFile {
    pub(super) name: String,
    pub(super) text: String,
    defaults: Vec<String>,
}

impl GenesisFile {
    /// The file at `path`.
    pub fn read(path: &std::path::Path) -> Result<Self, Error> {
        Ok(Self::from_text(&path.display().to_string(), &read(path)?))
    }

    /// The text of a file called `name`.
    pub fn from_text(name: &str, text: &str) -> Self {
        Self { name: name.to_owned(), text: text.to_owned(), defaults: Vec::new() }
    }

    /// The same file with more text at its end.
    pub fn with_appended(mut self, text: &str) -> Self {
        self.text.push('\n');
        self.text.push_str(text);
        self
    }

    /// Adds a command's built-in defaults, as TOML, below the file and all earlier defaults.
    pub fn with_defaults(mut self, text: &str) -> Self {
        self.defaults.push(text.to_owned());
        self
    }

    /// The settings in this file overlaid by `overrides`, or all mistakes at once. `read` gets the
    /// keys that are set, as tables and by name, and decides the others.
    pub(super) fn load(
        &self,
        overrides: &[String],
        read: impl Fn(Table, Encoding, &BTreeSet<String>) -> Result<Genesis, toml::de::Error>,
    ) -> Result<Genesis, Error> {
        let mut document = Document::with_overrides(&self.name, &self.text, overrides)?;
        let (encoding, damage) = match Encoding::detect(&self.text) {
            Ok(encoding) => (encoding, None),
            Err(format::Error::Damaged(why)) => (Encoding::default(), Some(why)),
            Err(format::Error::Version(versions)) => {
                return Err(Error::OtherVersion { place: self.name.clone(), versions });
            }
        };
        for text in &self.defaults {
            document.fill_from(Document::parse("the built-in defaults", text)?, |_| true);
        }
        let mut mistakes = Vec::new();
        let table = validate(&document, GENESIS_SECTIONS, &mut mistakes);
        mistakes.retain(|it| it.line.is_none() || !Encoding::KEYS.contains(&it.key.as_str()));
        let settings = read(table, encoding, &document.keys())
            .map_err(|e| Error::invalid_file(&self.name, e.message().to_owned()))?;
        let errors = settings.validate().err().unwrap_or_default();
        mistakes.extend(errors.iter().map(|e| document.locate(&e.key, e.reason.clone())));
        // A mistake names its line, and may well be the cause of the damage.
        match damage {
            _ if !mistakes.is_empty() => Err(Error::Invalid(mistakes)),
            Some(why) => Err(Error::invalid_file(&self.name, why.message().to_owned())),
            None => Ok(settings),
        }
    }
}
