//! The text of a genesis file.

use neuroshard_base::format;
use neuroshard_diloco::genesis::Encoding;

use super::{Error, Settings, read};

/// A genesis file, read once and loaded with any number of different overrides.
#[derive(Clone, Debug)]
pub struct GenesisFile {
    name: String,
    text: String,
}

impl GenesisFile {
    /// The file at `path`.
    pub fn read(path: &std::path::Path) -> Result<Self, Error> {
        Ok(Self::from_text(&path.display().to_string(), &read(path)?))
    }

    /// The text of a file called `name`.
    pub fn from_text(name: &str, text: &str) -> Self {
        Self { name: name.to_owned(), text: text.to_owned() }
    }

    pub(super) fn settings(&self, overrides: &[String]) -> Result<Settings, Error> {
        Settings::from_text(&self.name, &self.text, overrides)
    }
}

/// The encoding of the file in `settings`, and its damage, if any. Fails if it is another
/// release's.
pub(super) fn encoding_of(settings: &Settings) -> Result<(Encoding, Option<Error>), Error> {
    let place = settings.file.place();
    match Encoding::detect(&settings.text) {
        Ok(encoding) => Ok((encoding, None)),
        Err(format::Error::Damaged(why)) => {
            Ok((Encoding::default(), Some(Error::invalid_file(place, why.message().to_owned()))))
        }
        Err(format::Error::Version(versions)) => {
            Err(Error::OtherVersion { place: place.to_owned(), versions })
        }
    }
}
