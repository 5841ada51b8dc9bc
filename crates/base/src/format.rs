//! The one reader of the JSON and TOML files that the program writes and reads again.
//!
//! A file states its `version`. One that states none has version 1. The reader takes it through
//! the migrations of its [`Format`], in memory, so all other code knows only the newest version.
//! Whoever owns a file of state then calls [`Format::upgrade`]. Evidence is never rewritten, and
//! its identity is taken from the stored bytes before they come here.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use crate::{bounded_toml, files};

/// The fields of a file, without its version.
pub type Fields = Map<String, Value>;

/// A pure function from one version of a format to the next.
pub type Migration = fn(Fields) -> Result<Fields, Diagnostic>;

/// A kind of file, with all of its versions that a release has written.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    syntax: Syntax,
    oldest: u64,
    migrations: &'static [Migration],
}

#[derive(Clone, Copy, Debug)]
enum Syntax {
    Json,
    Toml,
}

/// Why a file has no value.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It may well be intact.
    #[error(transparent)]
    Version(#[from] OtherVersion),
    /// No release has written these bytes.
    #[error(transparent)]
    Damaged(Diagnostic),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Version(versions) => versions.diagnose(),
            Self::Damaged(why) => why.clone(),
        }
    }
}

impl Format {
    /// A JSON object. The first of `migrations` leads from version `oldest` to the next.
    pub const fn json(oldest: u64, migrations: &'static [Migration]) -> Self {
        Self { syntax: Syntax::Json, oldest, migrations }
    }

    /// Like [`Self::json`], for a TOML table.
    pub const fn toml(oldest: u64, migrations: &'static [Migration]) -> Self {
        Self { syntax: Syntax::Toml, oldest, migrations }
    }

    /// The version that this program writes.
    pub const fn version(&self) -> u64 {
        self.oldest + self.migrations.len() as u64
    }

    /// Parses a file of any known version. `T` has no field for the version.
    pub fn parse<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, Error> {
        self.parse_with_version(bytes).map(|(value, _)| value)
    }

    /// Like [`Self::parse`], and also returns the version that the file has.
    pub fn parse_with_version<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<(T, u64), Error> {
        let mut fields: Fields = match self.syntax {
            Syntax::Json => serde_json::from_slice(bytes).map_err(damaged)?,
            Syntax::Toml => {
                bounded_toml::from_str(str::from_utf8(bytes).map_err(damaged)?).map_err(damaged)?
            }
        };
        let found = match fields.shift_remove(VERSION_KEY) {
            Some(stated) => stated.as_u64().ok_or_else(|| damaged("its version is no number"))?,
            None => 1,
        };
        if !(self.oldest..=self.version()).contains(&found) {
            return Err(OtherVersion { found, own: self.version() }.into());
        }
        for migrate in &self.migrations[(found - self.oldest) as usize..] {
            fields = migrate(fields).map_err(Error::Damaged)?;
        }
        Ok((T::deserialize(Value::Object(fields)).map_err(damaged)?, found))
    }

    /// The text of a file in the newest version. `value` must serialize as a map.
    pub fn to_text(&self, value: &impl Serialize) -> Result<String, Diagnostic> {
        #[derive(Serialize)]
        struct Versioned<'a, T> {
            version: u64,
            #[serde(flatten)]
            value: &'a T,
        }
        let versioned = Versioned { version: self.version(), value };
        Ok(match self.syntax {
            Syntax::Json => serde_json::to_string_pretty(&versioned)? + "\n",
            Syntax::Toml => toml::to_string(&versioned)?,
        })
    }

    /// Reads the file at `path`. `None` if it does not exist.
    pub fn read<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>, Diagnostic> {
        let Some(bytes) = files::read(path)? else { return Ok(None) };
        self.parse(&bytes).map(Some).map_err(|error| error.in_file(path))
    }

    /// Atomically creates or replaces the file at `path`.
    pub fn write(&self, path: &Path, value: &impl Serialize) -> Result<(), Diagnostic> {
        Ok(files::replace(path, self.to_text(value)?.as_bytes())?)
    }

    /// Like [`Self::read`], for the one process that writes this file of state. It replaces an
    /// older version by the newest, after it has saved the old bytes as `NAME.vN`.
    pub fn upgrade<T>(&self, path: &Path) -> Result<Option<T>, Diagnostic>
    where
        T: DeserializeOwned + Serialize,
    {
        let Some(bytes) = files::read(path)? else { return Ok(None) };
        let (value, found) = self.parse_with_version(&bytes).map_err(|it| it.in_file(path))?;
        if found < self.version() {
            files::replace(&backup_path(path, found), &bytes)?;
            self.write(path, &value)?;
        }
        Ok(Some(value))
    }
}

impl Error {
    /// Names the file that has this fault.
    pub fn in_file(&self, path: &Path) -> Diagnostic {
        match self {
            Self::Version(versions) => versions.diagnose().at(path.display()),
            Self::Damaged(why) => why.clone().context(format!("{} is damaged", path.display())),
        }
    }
}

fn backup_path(path: &Path, version: u64) -> PathBuf {
    path.with_added_extension(format!("v{version}"))
}

fn damaged(why: impl std::fmt::Display) -> Error {
    Error::Damaged(Diagnostic::new(why))
}

const VERSION_KEY: &str = "version";

#[cfg(test)]
mod tests {
    use std::fs;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limit {
        limit_ms: u64,
    }

    fn rename_limit(mut fields: Fields) -> Result<Fields, Diagnostic> {
        let limit = fields.remove("limit").ok_or("it has no limit")?;
        fields.insert("limit_s".into(), limit);
        Ok(fields)
    }

    fn count_milliseconds(mut fields: Fields) -> Result<Fields, Diagnostic> {
        let seconds = fields.remove("limit_s").and_then(|it| it.as_u64()).ok_or("no limit_s")?;
        fields.insert("limit_ms".into(), (1000 * seconds).into());
        Ok(fields)
    }

    const JSON: Format = Format::json(1, &[rename_limit, count_milliseconds]);
    const TOML: Format = Format::toml(1, &[rename_limit, count_milliseconds]);

    #[test]
    fn every_version_gives_the_same_value() {
        let limit = Limit { limit_ms: 2000 };
        let files = [
            (JSON, r#"{"limit": 2}"#.to_owned()),
            (JSON, r#"{"limit_s": 2, "version": 2}"#.to_owned()),
            (JSON, JSON.to_text(&limit).unwrap()),
            (TOML, "limit = 2".to_owned()),
            (TOML, TOML.to_text(&limit).unwrap()),
        ];
        for (format, text) in files {
            assert_eq!(format.parse::<Limit>(text.as_bytes()).unwrap(), limit, "{text}");
        }
    }

    #[test]
    fn an_unknown_version_is_not_damage() {
        let is_other_release = |text: &str| {
            let error = JSON.parse::<Limit>(text.as_bytes()).unwrap_err();
            error.in_file(Path::new("limit.json")).is_from_other_release()
        };
        assert!(is_other_release(r#"{"version": 4, "new": []}"#));
        assert!(is_other_release(r#"{"version": 0}"#));
        for damaged in ["", "[]", "{}", r#"{"version": "3"}"#, r#"{"version": 3}"#] {
            assert!(!is_other_release(damaged), "{damaged}");
        }
    }

    #[test]
    fn only_an_upgrade_writes_and_it_keeps_the_old_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("limit.json");
        let old = r#"{"limit": 2}"#;
        fs::write(&path, old).unwrap();
        assert_eq!(JSON.read(&path).unwrap(), Some(Limit { limit_ms: 2000 }));
        assert_eq!(fs::read_to_string(&path).unwrap(), old);
        for _ in 0..2 {
            assert_eq!(JSON.upgrade(&path).unwrap(), Some(Limit { limit_ms: 2000 }));
            assert_eq!(fs::read_to_string(dir.path().join("limit.json.v1")).unwrap(), old);
            assert_eq!(JSON.parse_with_version::<Limit>(&fs::read(&path).unwrap()).unwrap().1, 3);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        }
    }
}
