//! Tracks what a preparation skips: files that are not data, and unreadable records.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::input::{BadRecord, PassedOver};
use crate::{DataError, FilterEntry};

/// The parts of the inputs that were skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Files that were skipped.
    pub(crate) files: Vec<PassedOver>,
    /// Number of lines and rows that cannot be read.
    pub(crate) bad_records: u64,
    /// Number of text files that cannot be read.
    pub(crate) bad_texts: u64,
    /// Number of files of other kinds that are unreadable or truncated, each losing an unknown
    /// number of records.
    pub(crate) lost_parts: u64,
    /// The first few of all these: a line for each, with its place and its reason.
    pub(crate) first_bad: Vec<String>,
}

impl LeftOut {
    /// Records the location if it is among the first few.
    pub(crate) fn add_place(&mut self, place: &str, reason: &str) {
        if self.first_bad.len() < MAX_NAMES {
            self.first_bad.push(format!("\n  {place}: {reason}"));
        }
    }

    /// Counts a record of the input `name`.
    pub(crate) fn add_record(&mut self, name: &str, record: BadRecord) {
        *if record.loses_rest { &mut self.lost_parts } else { &mut self.bad_records } += 1;
        self.add_place(&format!("{name}, {} {}", record.row, record.number), &record.reason);
    }

    /// The total number of unreadable items.
    fn bad(&self) -> u64 {
        self.bad_records + self.bad_texts + self.lost_parts
    }

    /// Returns an error if more of `records` cannot be read than `max` allows.
    pub(crate) fn check(&self, max: MaxBadRecords, records: u64) -> Result<(), DataError> {
        let bad = self.bad();
        let is_allowed = match max {
            MaxBadRecords::Few => self.bad_texts + self.lost_parts == 0 && bad <= records / 100,
            MaxBadRecords::Count(count) => bad <= count,
            MaxBadRecords::PerMillion(part) => {
                let is_few = u128::from(bad) * 1_000_000 <= u128::from(records) * u128::from(part);
                // The lost records may be any fraction of the data.
                is_few && self.lost_parts == 0
            }
        };
        if is_allowed {
            return Ok(());
        }
        Err(DataError::BadRecords { bad, records, places: self.places() })
    }

    /// The first unreadable records, one per line.
    fn places(&self) -> String {
        let mut text = self.first_bad.concat();
        let more = self.bad() - self.first_bad.len() as u64;
        if more > 0 {
            text += &format!("\n  and {more} more");
        }
        if self.lost_parts > 0 {
            text += "\n  (the lost part of a file counts as one record, however many it had)";
        }
        text
    }

    /// The manifest's entry. Skipped files have none, since another copy of the data may lack them.
    pub(crate) fn filter(&self) -> Option<FilterEntry> {
        (self.bad() > 0).then(|| FilterEntry::new(FilterEntry::UNREADABLE, self.bad()))
    }

    /// A phrase for each reason, with the first names.
    pub(crate) fn describe(&self) -> Vec<String> {
        let mut by_reason: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for PassedOver { name, reason, importance } in &self.files {
            by_reason.entry((*importance, &reason[..])).or_default().push(name);
        }
        let mut lines = Vec::new();
        let more: usize = by_reason.values().skip(MAX_REASONS).map(Vec::len).sum();
        for ((_, reason), names) in by_reason.into_iter().take(MAX_REASONS) {
            let count = names.len();
            let files = match (names.iter().all(|name| name.ends_with('/')), count) {
                (true, 1) => "directory",
                (true, _) => "directories",
                (false, 1) => "file",
                (false, _) => "files",
            };
            let names = list_names(names);
            lines.push(format!("{count} {files} ({reason}): {names}"));
        }
        if more > 0 {
            lines.push(format!("{more} more files for other reasons"));
        }
        if self.bad() > 0 {
            let records = if self.bad() == 1 { "record" } else { "records" };
            lines.push(format!("{} {records} that cannot be read:{}", self.bad(), self.places()));
        }
        lines
    }
}

/// A line for each reason with the first names, or nothing.
impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.describe().iter().map(|what| format!("skipped {what}")).collect();
        f.write_str(&lines.join("\n"))
    }
}

/// The first few `names`, and how many more there are.
pub fn list_names(names: impl IntoIterator<Item: fmt::Display>) -> String {
    let mut names = names.into_iter();
    let first: Vec<_> = names.by_ref().take(MAX_NAMES).map(|name| name.to_string()).collect();
    let more = names.count();
    first.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
}

/// The maximum number of unreadable records to skip. Records are lines, rows and text files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MaxBadRecords {
    /// 1% of the records, but never a whole file or the rest of one.
    #[default]
    Few,
    /// This many. An unreadable or truncated file counts as one.
    Count(u64),
    /// This many per million, but never the rest of a file.
    PerMillion(u64),
}

/// An invalid [`MaxBadRecords`] limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a count, or a percentage from 0% to 100%")]
pub struct InvalidLimit;

impl FromStr for MaxBadRecords {
    type Err = InvalidLimit;

    /// A number, or a percentage such as `0.5%`.
    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let share = text.strip_suffix('%').map(|share| share.trim().parse::<f64>());
        match (share, text.parse()) {
            (Some(Ok(share)), _) if (0.0..=100.0).contains(&share) => {
                Ok(Self::PerMillion((share * 1e4).round() as u64))
            }
            (None, Ok(count)) => Ok(Self::Count(count)),
            _ => Err(InvalidLimit),
        }
    }
}

/// The maximum number of names listed per reason.
const MAX_NAMES: usize = 10;
/// The maximum number of skip reasons listed.
const MAX_REASONS: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::Importance;

    #[test]
    fn limits_parse_as_counts_or_percentages() {
        let parse = |text: &str| text.parse::<MaxBadRecords>();
        assert_eq!(parse("0"), Ok(MaxBadRecords::Count(0)));
        assert_eq!(parse("1%"), Ok(MaxBadRecords::PerMillion(10_000)));
        assert_eq!(parse("0.01 %"), Ok(MaxBadRecords::PerMillion(100)));
        for wrong in ["", "%", "-1", "101%", "nan%", "0.5", "all"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        let cut = LeftOut { lost_parts: 1, ..LeftOut::default() };
        for (max, is_allowed) in
            ["0", "1%", "1"].map(|max| parse(max).unwrap()).into_iter().zip([false, false, true])
        {
            assert_eq!(cut.check(max, 1_000_000).is_ok(), is_allowed, "{max:?}");
        }
        assert!(cut.check(MaxBadRecords::Few, 1_000_000).is_err());
        let check = |max, bad_records, bad_texts, records| {
            LeftOut { bad_records, bad_texts, ..LeftOut::default() }.check(max, records).is_ok()
        };
        assert!(check(MaxBadRecords::Few, 1, 0, 100) && !check(MaxBadRecords::Few, 1, 0, 99));
        assert!(check(MaxBadRecords::Few, 20, 0, 2000) && !check(MaxBadRecords::Few, 21, 0, 2000));
        assert!(!check(MaxBadRecords::Few, 0, 1, 2000));
        assert!(
            check(MaxBadRecords::Count(2), 1, 1, 2) && !check(MaxBadRecords::Count(2), 2, 1, 9)
        );
        let share = MaxBadRecords::PerMillion(10_000);
        assert!(check(share, 1, 0, 100) && !check(share, 1, 0, 99) && check(share, 0, 0, 0));
    }

    #[test]
    fn lists_are_short_and_complete() {
        let file = |i: usize| PassedOver {
            name: format!("a/{i}"),
            reason: "a picture".into(),
            importance: Importance::Content,
        };
        let mut left_out = LeftOut { files: (0..12).map(file).collect(), ..LeftOut::default() };
        assert_eq!(LeftOut::default().to_string(), "");
        let text = left_out.to_string();
        assert!(text.starts_with("skipped 12 files (a picture): a/0, a/1"), "{text}");
        assert!(text.ends_with("a/9 and 2 more"), "{text}");
        left_out.bad_records = 3;
        left_out.add_place("b, line 4", "cut off");
        assert!(left_out.to_string().ends_with("read:\n  b, line 4: cut off\n  and 2 more"));
        assert_eq!(left_out.filter().unwrap().dropped, 3);
    }
}
