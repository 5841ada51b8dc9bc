//! A parsed config file: values by section and key, each with its source location.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use neuroshard_base::bounded_toml::{self, InvalidToml};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Value};

use super::{Error, SettingError};
use neuroshard_train::model::PRESETS;
use neuroshard_train::train::is_retired;

/// Section, key, and the keys of that section that would override it. Settings come in layers (a
/// command's defaults or another run, then the file, then `--set`); a layer that changes such a key
/// discards the other keys of the layers below.
const SUPERSEDES: &[(&str, &str, &[&str])] = &[
    ("model", "preset", &["width", "layers", "heads", "kv_heads", "head_dim", "ffn"]),
    ("data", "dir", &["mixture"]),
    ("data", "mixture", &["dir"]),
    ("train", "tokens", &["steps"]),
    ("train", "steps", &["tokens"]),
];

/// Where a value came from.
#[derive(Clone, Debug)]
pub enum ValueOrigin {
    /// A line of the file, from 1.
    Line(usize),
    /// `--set`, with the text after the equals sign.
    Set(String),
    /// The settings of another run, in this file.
    OtherRun(String),
}

#[derive(Clone, Debug)]
pub struct Entry {
    /// The value. The text of `--set` is parsed as TOML if possible, and is a string otherwise.
    pub value: Value,
    pub origin: ValueOrigin,
}

/// Values by (section, key). A value outside any section has an empty key.
#[derive(Clone, Debug, Default)]
pub struct Document {
    place: String,
    entries: BTreeMap<(String, String), Entry>,
    /// Malformed `--set` arguments.
    malformed: Vec<SettingError>,
}

/// Lists the settings that differ from `old` to `new` as `section.key=value`, filtered by
/// `is_wanted`. Returns nothing if either is not valid TOML.
pub fn changes(old: &str, new: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let (Ok(old), Ok(new)) = (Document::parse("", old), Document::parse("", new)) else {
        return Vec::new();
    };
    let change = |(section, key): &(String, String)| {
        let name = format!("{section}.{key}");
        let value = new.text(section, key)?;
        let is_changed = old.text(section, key).as_ref() != Some(&value);
        (is_changed && !key.is_empty() && is_wanted(&name)).then(|| format!("{name}={value}"))
    };
    new.entries.keys().filter_map(change).collect()
}

impl Document {
    /// Parses the text of the file called `place`, without its retired keys.
    pub fn parse(place: &str, text: &str) -> Result<Self, Error> {
        // A checkpoint's manifest can embed a larger config than a file may hold.
        if text.len() as u64 > super::MAX_BYTES {
            let why = format!("a config may have at most {} bytes", super::MAX_BYTES);
            return Err(Error::Syntax { place: place.to_owned(), line: 1, why });
        }
        bounded_toml::check(text).map_err(|InvalidToml { line, reason }| Error::Syntax {
            place: place.to_owned(),
            line,
            why: reason,
        })?;
        let lines = &LineIndex::new(text);
        let table = DeTable::parse(text).map_err(|e| syntax(place, lines, &e))?;
        let mut document = Self { place: place.to_owned(), ..Self::default() };
        for (name, value) in table.get_ref() {
            let line = lines.line_of(&name.span());
            let name = name.get_ref();
            match value.get_ref() {
                DeValue::Array(all) if is_list_of_tables(all) => {
                    for (i, one) in all.iter().enumerate() {
                        // A table inside an array has no line number of its own.
                        document.add_section(&format!("{name}.{i}"), line, one, lines)?;
                    }
                }
                _ => document.add_section(name, line, value, lines)?,
            }
        }
        document.entries.retain(|(section, key), _| !is_retired(&format!("{section}.{key}")));
        Ok(document)
    }

    /// Adds the values of a section that begins on `line`.
    fn add_section(
        &mut self,
        name: &str,
        line: usize,
        section: &Spanned<DeValue<'_>>,
        lines: &LineIndex,
    ) -> Result<(), Error> {
        let mut add = |key: &str, line: usize, value: &Spanned<DeValue<'_>>| {
            let value = plain(&self.place, lines, value.clone())?;
            let entry = Entry { value, origin: ValueOrigin::Line(line) };
            self.entries.insert((name.to_owned(), key.to_owned()), entry);
            Ok(())
        };
        match section.get_ref() {
            DeValue::Table(keys) if !keys.is_empty() => keys
                .iter()
                .try_for_each(|(key, value)| add(key.get_ref(), lines.line_of(&key.span()), value)),
            // A value outside any section, or an empty section, whose name must still be checked.
            _ => add("", line, section),
        }
    }

    /// As [`Self::parse`], overlaid by `overrides` (`section.key=value`).
    pub fn with_overrides(place: &str, text: &str, overrides: &[String]) -> Result<Self, Error> {
        let mut document = Self::parse(place, text)?;
        let mut top = Self::parse("--set", "")?;
        for set in overrides.iter() {
            top.set(set);
        }
        document.yield_to(&top);
        for set in overrides.iter() {
            document.set(set);
        }
        Ok(document)
    }

    /// Drops the values that would override a setting of the layer `above`.
    fn yield_to(&mut self, above: &Self) {
        for &(section, key, superseded) in SUPERSEDES {
            let default = (key == "preset").then(|| PRESETS[0].name.to_owned());
            let old = self.text(section, key).or(default);
            if above.text(section, key).is_some_and(|new| Some(new) != old) {
                self.entries.retain(|(s, k), _| s != section || !superseded.contains(&k.as_str()));
            }
        }
    }

    /// Applies the override `section.key=value`. In an array of tables the section is `name.0` and
    /// so on.
    fn set(&mut self, argument: &str) {
        let parts = argument.split_once('=').and_then(|(path, text)| {
            let (section, key) = split(path.trim())?;
            let nonempty = !section.is_empty() && !key.is_empty();
            nonempty.then(|| (section.to_owned(), key.to_owned(), text.trim().to_owned()))
        });
        let Some((section, key, text)) = parts else {
            self.malformed.push(SettingError {
                place: "--set".into(),
                line: None,
                key: argument.to_owned(),
                why: "write section.key=value, such as train.steps=100".into(),
            });
            return;
        };
        // Shells do not expand a `~` in the middle of such an argument.
        let text = match (text.strip_prefix("~/"), std::env::var("HOME")) {
            (Some(rest), Ok(home)) => format!("{home}/{rest}"),
            _ => text,
        };
        let value = value_of(&text);
        self.entries.insert((section, key), Entry { value, origin: ValueOrigin::Set(text) });
    }

    /// Fills unset keys from `other`, where `takes` accepts their `section.key`.
    pub fn fill_from(&mut self, mut other: Self, takes: impl Fn(&str) -> bool) {
        other.yield_to(self);
        for ((section, key), mut entry) in other.entries {
            if takes(&format!("{section}.{key}")) {
                entry.origin = ValueOrigin::OtherRun(other.place.clone());
                self.entries.entry((section, key)).or_insert(entry);
            }
        }
    }

    /// Removes the number `version` from before the first table, and returns it.
    pub fn take_version(&mut self) -> Option<u64> {
        let key = ("version".to_owned(), String::new());
        let version = self.entries.get(&key)?.value.as_integer()?.try_into().ok()?;
        self.entries.remove(&key);
        Some(version)
    }

    /// The name of its file.
    pub fn place(&self) -> &str {
        &self.place
    }

    /// The keys that have values, as `section.key`.
    pub fn keys(&self) -> BTreeSet<String> {
        self.entries().map(|(section, key, _)| format!("{section}.{key}")).collect()
    }

    /// The value of `section.key` as text, if it is set.
    pub fn text(&self, section: &str, key: &str) -> Option<String> {
        let entry = self.entries.get(&(section.to_owned(), key.to_owned()))?;
        Some(match (&entry.value, &entry.origin) {
            (Value::String(text), _) => text.clone(),
            // In `--set run.dir=2026`, the name parses as a number.
            (_, ValueOrigin::Set(text)) => text.clone(),
            (other, _) => other.to_string(),
        })
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, &str, &Entry)> {
        self.entries.iter().map(|((section, key), entry)| (&section[..], &key[..], entry))
    }

    /// The malformed `--set` arguments.
    pub fn malformed(&self) -> &[SettingError] {
        &self.malformed
    }

    /// Creates an error for `section.key`, located where the key was set.
    pub fn locate(&self, key: &str, why: String) -> SettingError {
        let (section, name) = split(key).unwrap_or((key, ""));
        let entry = self.entries.get(&(section.to_owned(), name.to_owned()));
        let (place, line) = match entry.map(|e| &e.origin) {
            Some(ValueOrigin::Line(line)) => (self.place.clone(), Some(*line)),
            Some(ValueOrigin::Set(_)) => ("--set".to_owned(), None),
            Some(ValueOrigin::OtherRun(place)) => (place.clone(), None),
            None => (self.place.clone(), None),
        };
        SettingError { place, line, key: key.to_owned(), why }
    }
}

/// Section and key of a path: `name.key`, or `name.0.key` in a list of tables.
fn split(path: &str) -> Option<(&str, &str)> {
    let (name, rest) = path.split_once('.')?;
    match rest.split_once('.') {
        Some((index, key)) if index.parse::<usize>().is_ok() => {
            Some((&path[..name.len() + 1 + index.len()], key))
        }
        _ => Some((name, rest)),
    }
}

fn is_list_of_tables(all: &[Spanned<DeValue<'_>>]) -> bool {
    !all.is_empty() && all.iter().all(|one| matches!(one.get_ref(), DeValue::Table(_)))
}

/// The text after `--set key=`: a TOML value if it is one, else a string.
fn value_of(text: &str) -> Value {
    let parse = |()| toml::de::ValueDeserializer::parse(text).and_then(Value::deserialize).ok();
    let parsed = bounded_toml::check(&format!("key = {text}")).ok().and_then(parse);
    parsed.unwrap_or_else(|| Value::String(text.to_owned()))
}

/// Strips the source spans from a value.
fn plain(place: &str, lines: &LineIndex, value: Spanned<DeValue<'_>>) -> Result<Value, Error> {
    let span = value.span();
    Value::deserialize(value.into_deserializer()).map_err(|e| Error::Syntax {
        place: place.to_owned(),
        line: lines.line_of(&span),
        why: first_line(e.message()),
    })
}

fn syntax(place: &str, lines: &LineIndex, error: &toml::de::Error) -> Error {
    let line = error.span().map_or(1, |span| lines.line_of(&span));
    Error::Syntax { place: place.to_owned(), line, why: error.message().replace('\n', "; ") }
}

/// The offsets of a text's newlines.
struct LineIndex(Vec<usize>);

impl LineIndex {
    fn new(text: &str) -> Self {
        Self(text.match_indices('\n').map(|(at, _)| at).collect())
    }

    /// Line of a position, from 1.
    fn line_of(&self, span: &Range<usize>) -> usize {
        1 + self.0.partition_point(|&at| at < span.start)
    }
}

/// Parser errors span several lines; an error has one.
pub fn first_line(message: &str) -> String {
    message.lines().next().unwrap_or_default().to_owned()
}
