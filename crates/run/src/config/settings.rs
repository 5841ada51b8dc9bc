//! [`Settings`]: what a user has written, parsed once.

use std::path::{Path, PathBuf};

use super::{Error, Layer, read};

/// A config file, and above it the arguments of a command. Nothing has been validated yet, since
/// runs and federations have different tables.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where the config file is, if there is one.
    pub path: Option<PathBuf>,
    /// Its text, which says what version it has.
    pub(super) text: String,
    pub file: Layer,
    pub command: Layer,
}

impl Settings {
    /// Parses the config file at `path`, if there is one, and `overrides` (`section.key=value`).
    pub fn read(path: Option<&Path>, overrides: &[String]) -> Result<Self, Error> {
        let Some(path) = path else { return Self::from_text("the defaults", "", overrides) };
        let settings = Self::from_text(&path.display().to_string(), &read(path)?, overrides)?;
        Ok(Self { path: Some(path.to_owned()), ..settings })
    }

    /// The same for the `text` of a file called `name`.
    pub fn from_text(name: &str, text: &str, overrides: &[String]) -> Result<Self, Error> {
        let (file, command) = (Layer::parse(name, text)?, Layer::from_overrides(overrides));
        Ok(Self { path: None, text: text.to_owned(), file, command })
    }

    /// Both layers as one.
    pub fn merged(&self) -> Layer {
        self.file.under(&self.command)
    }
}
