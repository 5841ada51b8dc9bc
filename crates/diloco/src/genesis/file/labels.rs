//! Takes the lines of the labels out of a file that has a version, and puts them back in.

use std::ops::Range;

use toml::de::{DeTable, DeValue};
use toml::{Spanned, Value};

use crate::genesis::Genesis;

/// The hashed text: `text` without the lines of its labels. It must have passed `bounded_toml`.
pub(super) fn remove(text: &str) -> String {
    let mut spans = Vec::new();
    for (name, section) in DeTable::parse(text).map(Spanned::into_inner).unwrap_or_default() {
        match (&**name.get_ref(), section.get_ref()) {
            ("federation", table) => spans.extend(spans_of(table, &["name"])),
            ("data", table) => spans.extend(spans_of(table, &["dir"])),
            ("members", DeValue::Array(members)) => {
                for member in members.iter() {
                    spans.extend(spans_of(member.get_ref(), &["name", "addresses"]));
                }
            }
            _ => {}
        }
    }
    spans.sort_by_key(|span| span.start);
    let mut spans = spans.into_iter().peekable();
    let mut hashed = String::new();
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        let end = start + line.len();
        while spans.next_if(|span| span.end <= start).is_some() {}
        if spans.peek().is_none_or(|span| end <= span.start) {
            hashed.push_str(line);
        }
        start = end;
    }
    hashed
}

/// Where the entries with these keys are, each from its key to the end of its value.
fn spans_of(table: &DeValue<'_>, keys: &[&str]) -> Vec<Range<usize>> {
    let DeValue::Table(table) = table else { return Vec::new() };
    let entries = table.iter().filter(|(key, _)| keys.contains(&&**key.get_ref()));
    entries.map(|(key, value)| key.span().start..value.span().end).collect()
}

/// The file: a hashed text with the labels of `genesis` at the top of their tables.
pub(super) fn insert(hashed: &str, genesis: &Genesis) -> String {
    let mut members = genesis.members.iter();
    let mut text = String::new();
    for line in hashed.split_inclusive('\n') {
        text.push_str(line);
        let mut add = |key: &str, value: Value| text.push_str(&format!("{key} = {value}\n"));
        match (header(line), &genesis.data.dir) {
            (FEDERATION, _) => add("name", genesis.federation.name.as_str().into()),
            (DATA, Some(dir)) => add("dir", dir.to_string_lossy().as_ref().into()),
            (MEMBER, _) => {
                if let Some(member) = members.next() {
                    add("name", member.name.as_str().into());
                    add("addresses", member.addresses.clone().into());
                }
            }
            _ => {}
        }
    }
    text
}

/// Whether [`insert`] finds one place for each label, also for those that are not set yet.
pub(super) fn have_places(hashed: &str, genesis: &Genesis) -> bool {
    let count = |wanted| hashed.split_inclusive('\n').filter(|it| header(it) == wanted).count();
    [FEDERATION, DATA, MEMBER].map(count) == [1, 1, genesis.members.len()]
}

/// A complete line without its comment, for comparison with a table's header.
fn header(line: &str) -> &str {
    line.strip_suffix('\n').and_then(|line| line.split('#').next()).unwrap_or_default().trim()
}

const FEDERATION: &str = "[federation]";
const DATA: &str = "[data]";
const MEMBER: &str = "[[members]]";
