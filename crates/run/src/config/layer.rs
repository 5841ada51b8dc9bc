//! [`Layer`]: settings by section and key, each with its origin. This is the only parser of config
//! files and of `section.key=value`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use neuroshard_base::bounded_toml;
use neuroshard_base::bounded_toml::InvalidToml;
use neuroshard_base::naming::named;
use neuroshard_train::is_retired;
use serde::de::IntoDeserializer;
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use super::size::InvalidSize;
use super::{Error, SettingError, keys, size};

/// Where a value came from.
#[derive(Clone, Debug)]
struct ValueOrigin {
    /// A file, an argument, or another run.
    place: String,
    /// The line of a file, from 1.
    line: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub value: Value,
    /// The text after the equals sign of an override. The value is that as TOML if possible, and
    /// a string otherwise.
    pub spelling: Option<String>,
    origin: ValueOrigin,
}

/// Values by (section, key). A value outside any section has an empty key.
#[derive(Clone, Debug, Default)]
pub struct Layer {
    /// What errors call the origin of a value that has no other.
    place: String,
    entries: BTreeMap<(String, String), Entry>,
    /// The arguments that decide settings, by `section.key`, even before those have values.
    arguments: BTreeMap<String, ValueOrigin>,
    /// What could not be made a value.
    mistakes: Vec<SettingError>,
}

/// Lists the settings that differ from `old` to `new` as `section.key=value`, filtered by
/// `is_wanted`. Returns nothing if either is not valid TOML.
pub fn changes(old: &str, new: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let (Ok(old), Ok(new)) = (Layer::parse("", old), Layer::parse("", new)) else {
        return Vec::new();
    };
    let change = |(section, key): &(String, String)| {
        let name = format!("{section}.{key}");
        let value = new.text(&name)?;
        let is_changed = old.text(&name).as_ref() != Some(&value);
        (is_changed && !key.is_empty() && is_wanted(&name)).then(|| format!("{name}={value}"))
    };
    new.entries.keys().filter_map(change).collect()
}

/// The key of the override `section.key=value`.
pub fn key_of(set: &str) -> &str {
    set.split_once('=').map_or(set, |(key, _)| key).trim()
}

impl Layer {
    /// No settings yet. Errors call it `place`.
    pub fn new(place: &str) -> Self {
        Self { place: place.to_owned(), ..Self::default() }
    }

    /// The settings in `tables`, a value with a field for each section.
    pub fn from_value(place: &str, tables: &impl Serialize) -> Result<Self, Error> {
        let tables = Table::try_from(tables);
        let mut layer = Self::new(place);
        for (name, table) in tables.map_err(|e| Error::invalid_file(place, e.to_string()))? {
            match table {
                Value::Array(list) => layer.extend_list(&name, &list)?,
                table => layer.insert_table(&name, &table)?,
            }
        }
        Ok(layer)
    }

    /// The defaults of a command, from the TOML `text` in its source.
    pub fn built_in(text: &str) -> Result<Self, Error> {
        let mut layer = Self::parse("the built-in defaults", text)?;
        layer.entries.values_mut().for_each(|entry| entry.origin.line = None);
        Ok(layer)
    }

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
        let mut layer = Self::new(place);
        for (name, value) in table.get_ref() {
            let line = lines.line_of(&name.span());
            let name = name.get_ref();
            match value.get_ref() {
                DeValue::Array(all) if is_list_of_tables(all) => {
                    for (i, one) in all.iter().enumerate() {
                        // A table inside an array has no line number of its own.
                        layer.add_section(&format!("{name}.{i}"), line, one, lines)?;
                    }
                }
                _ => layer.add_section(name, line, value, lines)?,
            }
        }
        layer.entries.retain(|(section, key), _| !is_retired(&format!("{section}.{key}")));
        Ok(layer)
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
            let origin = ValueOrigin { place: self.place.clone(), line: Some(line) };
            let entry = Entry { value, spelling: None, origin };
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

    /// Parses `overrides` (`section.key=value`). Of several for one key, the last counts.
    pub fn from_overrides(overrides: &[String]) -> Self {
        let mut layer = Self::new(&named("overrides"));
        overrides.iter().for_each(|set| layer.parse_override(set));
        layer
    }

    /// In an array of tables, the section is `name.0` and so on.
    fn parse_override(&mut self, argument: &str) {
        let parts = argument.split_once('=').and_then(|(path, text)| {
            let (section, key) = split(path.trim())?;
            let nonempty = !section.is_empty() && !key.is_empty();
            nonempty.then(|| (section.to_owned(), key.to_owned(), text.trim().to_owned()))
        });
        let Some((section, key, text)) = parts else {
            let why = "write section.key=value, such as train.steps=100".into();
            return self.mistakes.push(self.origin().error(argument, why));
        };
        // Shells do not expand a `~` in the middle of such an argument.
        let text = match (text.strip_prefix("~/"), std::env::var("HOME")) {
            (Some(rest), Ok(home)) => format!("{home}/{rest}"),
            _ => text,
        };
        let entry = Entry { value: value_of(&text), spelling: Some(text), origin: self.origin() };
        self.entries.insert((section, key), entry);
    }

    /// Sets `section.key`. A value that no config file could hold is reported with the others.
    pub fn insert(&mut self, key: &str, value: impl Serialize) {
        let origin = self.arguments.get(key).cloned().unwrap_or_else(|| self.origin());
        match Value::try_from(value) {
            Ok(value) => _ = self.entries.insert(id(key), Entry { value, spelling: None, origin }),
            Err(error) => self.mistakes.push(origin.error(key, error.to_string())),
        }
    }

    /// Sets every key that `table` has in `section`.
    pub fn insert_table(&mut self, section: &str, table: &impl Serialize) -> Result<(), Error> {
        let table = Table::try_from(table);
        for (key, value) in table.map_err(|e| Error::invalid_file(section, e.to_string()))? {
            self.insert(&format!("{section}.{key}"), value);
        }
        Ok(())
    }

    /// Adds `tables` at the end of the array of tables `name`.
    pub fn extend_list(&mut self, name: &str, tables: &[impl Serialize]) -> Result<(), Error> {
        let index = |section: &str| section.strip_prefix(name)?.strip_prefix('.')?.parse().ok();
        let last: Option<usize> = self.entries.keys().filter_map(|it| index(&it.0)).max();
        let indices = last.map_or(0, |last| last.saturating_add(1))..usize::MAX;
        indices.zip(tables).try_for_each(|(i, it)| self.insert_table(&format!("{name}.{i}"), it))
    }

    /// Unsets `section.key`.
    pub fn remove(&mut self, key: &str) {
        self.entries.remove(&id(key));
    }

    /// Makes errors about `section.key` name the `argument` that decides it.
    pub fn attribute(&mut self, key: &str, argument: &str) {
        let origin = ValueOrigin { place: argument.to_owned(), line: None };
        if let Some(entry) = self.entries.get_mut(&id(key)) {
            entry.origin = origin.clone();
        }
        self.arguments.insert(key.to_owned(), origin);
    }

    /// The argument that decides `section.key`, if one does.
    pub fn argument_of(&self, key: &str) -> Option<&str> {
        self.arguments.get(key).map(|origin| origin.place.as_str())
    }

    /// This layer under the one `above` it. It keeps its name.
    pub fn under(&self, above: &Self) -> Self {
        let mut both = Self { place: self.place.clone(), ..above.clone() };
        both.fill_from(self.clone(), |_| true);
        both
    }

    /// Fills unset keys from the layer `below`, where `takes` accepts their `section.key`. A
    /// setting that this layer changes discards those that it replaces.
    pub fn fill_from(&mut self, mut below: Self, takes: impl Fn(&str) -> bool) {
        for (key, replaced) in keys::replacements() {
            let old = below.text(key).or_else(|| size::implied_text(key, &below));
            if self.text(key).is_some_and(|new| Some(new) != old) {
                replaced.into_iter().for_each(|key| below.remove(key));
            }
        }
        for ((section, key), entry) in below.entries {
            if takes(&format!("{section}.{key}")) {
                self.entries.entry((section, key)).or_insert(entry);
            }
        }
        for (key, origin) in below.arguments {
            self.arguments.entry(key).or_insert(origin);
        }
        self.mistakes.extend(below.mistakes);
    }

    /// This layer with the settings that `model.size` stands for, where they are not set.
    pub fn with_size_expanded(mut self) -> Self {
        let Some(text) = self.text(size::KEY) else { return self };
        let Some(Entry { origin, .. }) = self.entries.remove(&id(size::KEY)) else { return self };
        match size::size_settings(&text) {
            Ok(_) if self.has(size::PRESET) => {
                let why = format!("{} decides the same thing; remove one", size::PRESET);
                self.mistakes.push(origin.error(size::KEY, why));
            }
            Ok(sizes) => {
                for (id, entry) in sizes.entries {
                    self.entries.entry(id).or_insert(Entry { origin: origin.clone(), ..entry });
                }
            }
            Err(InvalidSize) => {
                self.mistakes.push(origin.error(size::KEY, InvalidSize.to_string()))
            }
        }
        self
    }

    /// Removes the number `version` from before the first table, and returns it.
    pub fn take_version(&mut self) -> Option<u64> {
        let version = self.entries.get(&id("version"))?.value.as_integer()?.try_into().ok()?;
        self.remove("version");
        Some(version)
    }

    /// Its name.
    pub fn place(&self) -> &str {
        &self.place
    }

    /// The keys that have values, as `section.key`.
    pub fn keys(&self) -> BTreeSet<String> {
        self.entries().map(|(section, key, _)| format!("{section}.{key}")).collect()
    }

    /// Whether `section.key` is set.
    pub fn has(&self, key: &str) -> bool {
        self.entries.contains_key(&id(key))
    }

    /// The value of `section.key`, if it is set and has this type.
    pub fn get<T: for<'de> Deserialize<'de>>(&self, key: &str) -> Option<T> {
        self.entries.get(&id(key))?.value.clone().try_into().ok()
    }

    /// The value of `section.key` as text, if it is set.
    pub fn text(&self, key: &str) -> Option<String> {
        let entry = self.entries.get(&id(key))?;
        Some(match (&entry.value, &entry.spelling) {
            (Value::String(text), _) => text.clone(),
            // In `run.dir=2026`, the name parses as a number.
            (_, Some(text)) => text.clone(),
            (other, None) => other.to_string(),
        })
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &str, &Entry)> {
        self.entries.iter().map(|((section, key), entry)| (&section[..], &key[..], entry))
    }

    /// What could not be made a value.
    pub(super) fn mistakes(&self) -> &[SettingError] {
        &self.mistakes
    }

    /// Creates an error for `section.key`, located where the key was set.
    pub fn locate(&self, key: &str, why: String) -> SettingError {
        let of_value = || self.entries.get(&id(key)).map(|entry| &entry.origin);
        self.arguments.get(key).or_else(of_value).unwrap_or(&self.origin()).error(key, why)
    }

    fn origin(&self) -> ValueOrigin {
        ValueOrigin { place: self.place.clone(), line: None }
    }
}

impl ValueOrigin {
    fn error(&self, key: &str, why: String) -> SettingError {
        SettingError { place: self.place.clone(), line: self.line, key: key.to_owned(), why }
    }
}

/// The place of `section.key` in [`Layer::entries`].
fn id(key: &str) -> (String, String) {
    let (section, name) = split(key).unwrap_or((key, ""));
    (section.to_owned(), name.to_owned())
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

/// The text after `key=`: a TOML value if it is one, else a string.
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
