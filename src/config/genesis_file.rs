//! The text of a genesis file, and how overrides and defaults are layered over it.

use std::collections::BTreeSet;

use neuroshard_diloco::genesis::Genesis;
use serde::Deserialize;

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

    /// The settings in this file overlaid by `overrides`, or all mistakes at once. Before
    /// validation, `fit` may change the keys that are not set.
    pub(super) fn load(
        &self,
        overrides: &[String],
        fit: impl Fn(&mut Genesis, &BTreeSet<String>),
    ) -> Result<Genesis, Error> {
        let mut document = Document::with_overrides(&self.name, &self.text, overrides)?;
        for text in &self.defaults {
            document.fill_from(Document::parse("the built-in defaults", text)?, |_| true);
        }
        let mut mistakes = Vec::new();
        let table = validate(&document, GENESIS_SECTIONS, &mut mistakes);
        let mut settings = Genesis::deserialize(toml::Value::Table(table))
            .map_err(|e| Error::invalid_file(&self.name, e.message().to_owned()))?;
        fit(&mut settings, &document.keys());
        let errors = settings.validate().err().unwrap_or_default();
        mistakes.extend(errors.iter().map(|e| document.locate(&e.key, e.reason.clone())));
        if mistakes.is_empty() { Ok(settings) } else { Err(Error::Invalid(mistakes)) }
    }
}
