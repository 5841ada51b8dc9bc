//! The text of a genesis file, and the identity that follows from it
//! (docs/internals/genesis-files.md).
//!
//! *Labels* are the names, the addresses and the dataset's path. They are outside the identity, so
//! a node can rewrite them. Everything else is in the *hashed text*.

mod labels;
#[cfg(test)]
mod tests;
mod unversioned;

use std::sync::{Arc, LazyLock};

use neuroshard_base::bounded_toml;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::{Diagnostic, OtherVersion};
use neuroshard_base::format::Error;
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_model as model;
use neuroshard_model::Dims;
use serde::Deserialize;
use toml::{Table, Value};
use unversioned::Unversioned;

use super::Genesis;

/// How a genesis file is written and hashed. The default is that of a file without a version.
#[derive(Clone, Debug, PartialEq)]
pub struct Encoding(Version);

#[derive(Clone, Debug, PartialEq)]
enum Version {
    Unversioned(Unversioned),
    /// With its text, unless it has never been stored.
    Newest(Option<Arc<StoredText>>),
}

#[derive(Debug, PartialEq)]
struct StoredText {
    hashed: String,
    /// What it says. Other settings are those of another federation, and get a text of their own.
    settings: Genesis,
}

impl Default for Encoding {
    fn default() -> Self {
        Self(Version::Unversioned(Unversioned::default()))
    }
}

impl Encoding {
    /// The keys of a genesis file that are no settings.
    pub const KEYS: [&str; 2] = [VERSION_KEY, ARITHMETIC_KEY];

    /// The encoding of a file. Without a version, its settings need not be valid.
    pub fn detect(text: &str) -> Result<Self, Error> {
        Ok(Self::split(text)?.0)
    }

    /// The encoding of a file, and its settings and labels.
    fn split(text: &str) -> Result<(Self, Table), Error> {
        let (version, mut table) = parse_table(text)?;
        if version == unversioned::VERSION {
            return Ok((Self(Version::Unversioned(Unversioned::take_from(&mut table)?)), table));
        }
        let genesis = Genesis::from_table(table.clone()).map_err(invalid_setting)?;
        let hashed = labels::remove(text);
        // Files with the same hashed text must have the same settings, whatever their layout.
        let has_same_meaning = |rewritten: &str| {
            let again = parse_table(rewritten).ok().and_then(|it| Genesis::from_table(it.1).ok());
            again.as_ref() == Some(&genesis) && labels::remove(rewritten) == hashed
        };
        let rewritten = labels::insert(&hashed, &genesis);
        if !labels::have_places(&hashed, &genesis)
            || rewritten != text && !has_same_meaning(&rewritten)
        {
            return Err(damaged(
                "a genesis file with a version needs [federation], [data], each [[members]] and \
                 each name, address list and data.dir on lines of their own; restore those, or \
                 remove `version` and `arithmetic`",
            ));
        }
        let stored = StoredText { hashed, settings: genesis.settings() };
        Ok((Self(Version::Newest(Some(Arc::new(stored)))), table))
    }
}

impl Genesis {
    /// The maximum size of its text, in bytes. Every fraud proof contains it.
    pub(crate) const MAX_BYTES: usize = 1 << 20;

    /// Parses a file of any known version, and does not validate it.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (encoding, table) = Encoding::split(text)?;
        Ok(Self { encoding, ..Self::from_table(table).map_err(invalid_setting)? })
    }

    /// The settings of a stored file. Those that are absent mean what they have always meant,
    /// whatever the defaults of a new federation are.
    pub fn from_table(mut table: Table) -> Result<Self, toml::de::Error> {
        for (name, absent) in &*ABSENT {
            let is_list = [MEMBERS, CORPORA].contains(&name.as_str());
            let empty = if is_list { Value::Array(Vec::new()) } else { Table::new().into() };
            let tables = match table.entry(name).or_insert(empty) {
                Value::Array(tables) => &mut tables[..],
                table => std::slice::from_mut(table),
            };
            for table in tables.iter_mut().filter_map(Value::as_table_mut) {
                for (key, value) in absent.as_table().into_iter().flatten() {
                    table.entry(key).or_insert_with(|| value.clone());
                }
            }
        }
        Self::deserialize(Value::Table(table))
    }

    /// Makes this a new federation: its file gets the newest version and the newest rules, and
    /// spells out its model.
    pub fn use_newest_version(&mut self) {
        self.aggregate.exempt_private.get_or_insert(true);
        self.encoding = Encoding(Version::Newest(None));
        let Ok(dims) = self.model.dims() else { return };
        let model::Config { width, layers, heads, kv_heads, head_dim, ffn, vocab, .. } =
            model::Config::of_dims(&dims);
        let model = std::mem::take(&mut self.model);
        self.model =
            model::Config { width, layers, heads, kv_heads, head_dim, ffn, vocab, ..model };
        self.model.tied = Some(dims.tied);
        self.model.norm_eps.get_or_insert(model::shortest_decimal(dims.norm_eps));
        self.model.rope_base = Some(dims.rope_base);
    }

    /// The federation's identity: a hash of the file without names and addresses, which may change.
    pub fn hash(&self) -> Hash {
        match &self.encoding.0 {
            Version::Unversioned(_) => unversioned::hash(&self.hashed_text()),
            Version::Newest(_) => Hash::digest(Domain::Genesis, self.hashed_text().as_bytes()),
        }
    }

    /// The genesis file as its hash covers it: without names, addresses and paths.
    pub fn hashed_text(&self) -> String {
        match &self.encoding.0 {
            Version::Unversioned(old) => old.write(&self.without_labels()),
            Version::Newest(Some(stored)) if stored.settings == self.settings() => {
                stored.hashed.clone()
            }
            Version::Newest(_) => {
                // The tables contain only numbers and strings, so this cannot fail.
                let settings = toml::to_string(&self.settings()).unwrap_or_default();
                // Programs with different bits must not meet, or honest members would convict
                // each other.
                let head = format!("{VERSION_KEY} = {VERSION}\n{ARITHMETIC_KEY} = {ARITHMETIC}\n");
                labels::remove(&format!("{NOTICE}{head}\n{settings}"))
            }
        }
    }

    /// The text of its file, in the version with which it was founded.
    pub fn to_toml(&self) -> String {
        match &self.encoding.0 {
            Version::Unversioned(old) => old.write(self),
            Version::Newest(_) => labels::insert(&self.hashed_text(), self),
        }
    }

    /// The same federation without its members' addresses and its dataset's path.
    pub fn without_locations(&self) -> Self {
        let mut genesis = self.clone();
        genesis.data.dir = self.unversioned().and_then(|old| old.hashed_dir());
        for member in &mut genesis.members {
            member.addresses.clear();
        }
        genesis
    }

    /// Fails if the federation trains on the synthetic language, which this program cannot
    /// generate. Its chain, its balances and most of its fraud proofs need none of that text.
    pub fn require_stored_text(&self) -> Result<(), Diagnostic> {
        if self.has_synthetic_data() { Err(unversioned::synthetic_data_error()) } else { Ok(()) }
    }

    pub(crate) fn has_synthetic_data(&self) -> bool {
        self.unversioned().is_some_and(|old| old.has_synthetic_data(self))
    }

    /// The model after one growth.
    pub(super) fn next_larger(&self, dims: &Dims) -> Dims {
        self.unversioned().map_or_else(|| dims.next_larger(), |old| old.next_larger(dims))
    }

    fn unversioned(&self) -> Option<&Unversioned> {
        if let Version::Unversioned(old) = &self.encoding.0 { Some(old) } else { None }
    }

    fn without_labels(&self) -> Self {
        let mut genesis = self.without_locations();
        genesis.federation.name.clear();
        for member in &mut genesis.members {
            member.name.clear();
        }
        genesis
    }

    /// All that a hashed text says.
    fn settings(&self) -> Self {
        let mut settings = Self { encoding: Encoding::default(), ..self.without_labels() };
        settings.data.storage = Default::default();
        settings
    }
}

/// The version of a file, and its tables. This program knows the version and the arithmetic.
fn parse_table(text: &str) -> Result<(u64, Table), Error> {
    let mut table: Table = bounded_toml::from_str(text).map_err(invalid_setting)?;
    let version = take_number(&mut table, VERSION_KEY)?.unwrap_or(unversioned::VERSION);
    if !(unversioned::VERSION..VERSION).contains(&version) {
        OtherVersion::check(version, VERSION)?;
    }
    let arithmetic = match (take_number(&mut table, ARITHMETIC_KEY)?, version) {
        (Some(stated), _) => stated,
        (None, unversioned::VERSION) => unversioned::ARITHMETIC,
        (None, _) => return Err(damaged("it has a version, but does not state its arithmetic")),
    };
    OtherVersion::check(arithmetic, ARITHMETIC)?;
    Ok((version, table))
}

fn take_number(table: &mut Table, key: &str) -> Result<Option<u64>, Error> {
    let number =
        |value| u64::deserialize(value).map_err(|_| damaged(format!("{key} is no number")));
    table.remove(key).map(number).transpose()
}

fn invalid_setting(error: toml::de::Error) -> Error {
    damaged(error.message())
}

fn damaged(why: impl std::fmt::Display) -> Error {
    Error::Damaged(Diagnostic::new(why))
}

/// A release that adds a setting writes the next version, so that earlier ones name the cause.
const VERSION: u64 = 3;
const VERSION_KEY: &str = "version";
const ARITHMETIC_KEY: &str = "arithmetic";
const MEMBERS: &str = "members";
const CORPORA: &str = "corpora";
const NOTICE: &str = "# The identity of this federation is the hash of this file, byte for byte.\n\
    # Only the lines of `name`, `addresses` and `dir` may change, but not in the corpora.\n";

/// A test parses it.
static ABSENT: LazyLock<Table> =
    LazyLock::new(|| include_str!("absent.toml").parse().unwrap_or_default());
