//! The file in which a member's directory remembers where it publishes, and what the page says.
//! `directory` writes the files of a site safely.

mod directory;

use std::path::{Path, PathBuf};

pub use directory::{SiteDir, make_public, replace_public, retain};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_base::naming::named;
use neuroshard_node as node;
use neuroshard_run::job::Error;
use serde::Deserialize;

use crate::node_dir::NodeDir;

/// Whether a node keeps a public site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Publishing {
    /// It keeps static files for a web server in this directory, which must be new or empty, or
    /// hold such a site already.
    To(PathBuf),
    /// It writes none. The files that it has written stay.
    Off,
}

/// The contents of [`SITE_SETTINGS_FILE`]. An empty text means that the host has not stated it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SiteSettings {
    /// The absolute path of the site. Empty if the node does not publish.
    pub dir: String,
    pub purpose: String,
    pub text: String,
    pub license: String,
}

impl NodeDir {
    /// Chooses whether the node publishes a site, from its next start on. The file `publish.toml`
    /// remembers that, and has room for the run's purpose and license.
    ///
    /// # Errors
    /// If the site's directory has other files, belongs to another user, or overlaps this one.
    pub fn set_publishing(&self, publishing: &Publishing) -> Result<(), Error> {
        let mut settings = SiteSettings::read(self.path())?;
        settings.dir = match publishing {
            Publishing::Off if settings.dir.is_empty() => return Ok(()),
            Publishing::Off => String::new(),
            Publishing::To(path) => self.prepare_site(path)?,
        };
        Ok(files::replace(&self.path().join(SITE_SETTINGS_FILE), settings.to_toml().as_bytes())?)
    }

    /// Fails if the settings are from another release. A running node waits for other repairs.
    pub(crate) fn check_site_version(&self) -> Result<(), Error> {
        match SiteSettings::read(self.path()) {
            Err(error) if error.diagnose().is_from_other_release() => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates or checks the directory of a site, without publishing there yet. Returns its
    /// absolute path.
    #[doc(hidden)]
    pub fn prepare_site(&self, path: &Path) -> Result<String, Error> {
        self.open_for_writing()?;
        node::access::create(self.path())?;
        let site = SiteDir::claim(path, self.path())?;
        let path = site.path().to_str().map(str::to_owned);
        path.ok_or_else(|| Error::invalid(&named("publish"), "the path must be valid UTF-8"))
    }

    /// The directory in which the node keeps its public site, if it has one.
    pub fn site(&self) -> Option<PathBuf> {
        let settings = SiteSettings::read(self.path()).ok()?;
        (!settings.dir.is_empty()).then(|| settings.dir.into())
    }
}

impl SiteSettings {
    /// Reads the settings of the member in `dir`. Without a file, it does not publish.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(SITE_SETTINGS_FILE);
        let bytes = files::read_start(&path, MAX_BYTES)?.unwrap_or_default();
        let settings = FORMAT.parse(&bytes);
        Ok(settings
            .map_err(|error| error.in_file_with_remedy(&path, "correct it, or remove it"))?)
    }

    fn to_toml(&self) -> String {
        let [dir, purpose, text, license] = [&self.dir, &self.purpose, &self.text, &self.license]
            .map(|value| toml::Value::from(value.as_str()));
        let version = FORMAT.version();
        format!(
            "# A running node notices changes to this file within seconds.\n\
             version = {version}\n\n\
             # Where the node keeps the public site. If this is empty, it publishes nothing.\n\
             dir = {dir}\n\n\
             # What the model is for, in a sentence or two.\n\
             purpose = {purpose}\n\n\
             # The text that it is trained on.\n\
             text = {text}\n\n\
             # The license of the weights, such as \"Apache-2.0\".\n\
             license = {license}\n"
        )
    }
}

/// The name of the file in a member's directory.
pub const SITE_SETTINGS_FILE: &str = "publish.toml";
const FORMAT: Format = Format::toml(1, &[]);
const MAX_BYTES: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_description_outlasts_a_pause_and_a_move() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let dir = NodeDir::new(root.join("member"));
        dir.set_publishing(&Publishing::To(root.join("first"))).unwrap();
        let file = dir.path().join(SITE_SETTINGS_FILE);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace("purpose = \"\"", "purpose = '''a \"b\"\nc'''")).unwrap();
        dir.set_publishing(&Publishing::Off).unwrap();
        assert_eq!(dir.site(), None);
        dir.set_publishing(&Publishing::To(root.join("second"))).unwrap();
        assert_eq!(dir.site(), Some(root.join("second")));
        assert_eq!(SiteSettings::read(dir.path()).unwrap().purpose, "a \"b\"\nc");
        fs::write(&file, "dir = '/site'").unwrap();
        assert!(dir.site().is_some() && dir.check_site_version().is_ok());
        fs::write(&file, "version = 2").unwrap();
        assert!(dir.check_site_version().is_err());
    }
}
