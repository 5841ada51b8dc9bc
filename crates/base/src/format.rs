//! The one reader of the JSON and TOML files that the program writes and reads again.
//!
//! A file states its `version`. One that states none has version 1. The reader takes it through
//! the migrations of its [`Format`], in memory, so all other code knows only the newest version.
//! Whoever owns a file of state then calls [`Format::upgrade`]. [`Evidence`] is never rewritten,
//! and has a reader for each of its versions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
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
    version_key: &'static str,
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
        Self { syntax: Syntax::Json, version_key: "version", oldest, migrations }
    }

    /// Like [`Self::json`], for a TOML table.
    pub const fn toml(oldest: u64, migrations: &'static [Migration]) -> Self {
        Self { syntax: Syntax::Toml, ..Self::json(oldest, migrations) }
    }

    /// For a file whose `version` is that of the program. It states its own as `format_version`.
    #[must_use]
    pub const fn beside_program_version(self) -> Self {
        Self { version_key: "format_version", ..self }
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
        let found = match fields.shift_remove(self.version_key) {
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
            #[serde(flatten)]
            version: BTreeMap<&'a str, u64>,
            #[serde(flatten)]
            value: &'a T,
        }
        let versioned = Versioned { version: [(self.version_key, self.version())].into(), value };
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

/// A kind of JSON file that is hashed or signed: each version that a release has written, oldest
/// first, with its reader. Such a file may be large and a stranger's, so it is parsed straight into
/// its type, which keeps the version.
#[derive(Debug)]
pub struct Evidence<T: 'static>(pub &'static [(u64, Reader<T>)]);

/// Parses one version of some [`Evidence`].
pub type Reader<T> = fn(&[u8]) -> serde_json::Result<T>;

impl<T> Evidence<T> {
    /// Parses a file of any known version, which it must state.
    pub fn parse(&self, bytes: &[u8]) -> Result<T, Error> {
        #[derive(Deserialize)]
        struct Stated {
            version: u64,
        }
        let Stated { version: found } = serde_json::from_slice(bytes).map_err(damaged)?;
        let own = self.0.last().map_or(0, |(version, _)| *version);
        let known = self.0.iter().find(|(version, _)| *version == found);
        let (_, read) = known.ok_or(OtherVersion { found, own })?;
        read(bytes).map_err(damaged)
    }
}

/// The JSON of `value` for a hash or a signature. The keys of all its objects come in the `order`
/// given, and not in that of a struct. Any others follow as they are.
pub fn json_in_order(value: &impl Serialize, order: &[&str]) -> String {
    fn sort(value: Value, order: &[&str]) -> Value {
        match value {
            Value::Array(all) => all.into_iter().map(|it| sort(it, order)).collect(),
            Value::Object(fields) => {
                let mut fields = Vec::from_iter(fields);
                let place = |key: &str| order.iter().position(|it| *it == key);
                fields.sort_by_key(|(key, _)| place(key).unwrap_or(order.len()));
                fields.into_iter().map(|(key, it)| (key, sort(it, order))).collect()
            }
            leaf => leaf,
        }
    }
    sort(serde_json::json!(value), order).to_string()
}

impl Error {
    /// Names the file that has this fault.
    pub fn in_file(&self, path: &Path) -> Diagnostic {
        match self {
            Self::Version(versions) => versions.diagnose().at(path.display()),
            Self::Damaged(why) => why.clone().context(format!("{} is damaged", path.display())),
        }
    }

    /// Like [`Self::in_file`], with a `remedy` that is only for damage.
    pub fn in_file_with_remedy(&self, path: &Path, remedy: &str) -> Diagnostic {
        match self {
            Self::Version(_) => self.in_file(path),
            Self::Damaged(_) => self.in_file(path).with_remedy(remedy),
        }
    }
}

fn backup_path(path: &Path, version: u64) -> PathBuf {
    path.with_added_extension(format!("v{version}"))
}

fn damaged(why: impl std::fmt::Display) -> Error {
    Error::Damaged(Diagnostic::new(why))
}

#[cfg(test)]
mod tests {
    use std::fs;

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
    fn evidence_has_only_the_versions_that_were_written() {
        const LENGTH: Evidence<usize> = Evidence(&[(1, |_| Ok(0)), (3, |bytes| Ok(bytes.len()))]);
        let parse = |text: &str| LENGTH.parse(text.as_bytes());
        assert_eq!(parse(r#"{"version": 1}"#).unwrap(), 0);
        assert_eq!(parse(r#"{"version": 3}"#).unwrap(), 14);
        assert!(matches!(parse(r#"{"version": 2}"#), Err(Error::Version(_))));
        assert!(matches!(parse("{}"), Err(Error::Damaged(_))));
    }

    #[test]
    fn hashed_json_has_its_own_order() {
        let value = serde_json::json!({ "z": 1, "y": 2, "b": [{ "b": 0.5, "a": null }], "a": "" });
        let text = json_in_order(&value, &["a", "b"]);
        assert_eq!(text, r#"{"a":"","b":[{"a":null,"b":0.5}],"z":1,"y":2}"#);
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
