//! The traffic of each calendar month, which outlasts restarts.

use std::path::{Path, PathBuf};

use chrono::{Datelike, Months, NaiveDate};
use serde::{Deserialize, Serialize};

use crate::own_files;
use crate::own_files::TRAFFIC_FORMAT;

pub(super) struct DataVolume {
    file: PathBuf,
    traffic: Traffic,
    unsaved_bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes by month, the most recently used last. Earlier months are kept, so that a clock that
    /// is wrong for a while does not erase the count of the true month.
    months: Vec<(String, u64)>,
}

impl DataVolume {
    /// Without a readable file, the `reported_bytes` count for the month of `today`.
    pub fn open(file: &Path, today: NaiveDate, reported_bytes: u64) -> Self {
        let stored = own_files::read(TRAFFIC_FORMAT, file).ok().flatten();
        let traffic = stored.unwrap_or(Traffic { months: vec![(month(today), reported_bytes)] });
        Self { file: file.into(), traffic, unsaved_bytes: 0 }
    }

    /// Counts `bytes` for the month of `today`, and returns that month's total.
    pub fn add(&mut self, today: NaiveDate, bytes: u64) -> u64 {
        let month = month(today);
        let months = &mut self.traffic.months;
        let known = months.iter().position(|(other, _)| *other == month);
        let total = known.map_or(0, |index| months.remove(index).1).saturating_add(bytes);
        months.push((month, total));
        months.drain(..months.len().saturating_sub(KEPT_MONTHS));
        self.unsaved_bytes += bytes;
        if self.unsaved_bytes >= MAX_UNSAVED_BYTES {
            self.save();
        }
        total
    }

    /// If the disk is full, the count continues in memory.
    pub fn save(&mut self) {
        if TRAFFIC_FORMAT.write(&self.file, &self.traffic).is_ok() {
            self.unsaved_bytes = 0;
        }
    }
}

fn month(day: NaiveDate) -> String {
    format!("{}-{:02}", day.year(), day.month())
}

/// The first day of the month after that of `today`.
pub(super) fn next_month(today: NaiveDate) -> NaiveDate {
    let first = today.with_day(1).unwrap_or(today);
    first.checked_add_months(Months::new(1)).unwrap_or(NaiveDate::MAX)
}

const KEPT_MONTHS: usize = 4;
/// A power cut forgets about this much.
const MAX_UNSAVED_BYTES: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_survives_a_crash_and_a_wrong_clock_and_restarts_each_month() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("traffic.json");
        let day = |text: &str| text.parse().unwrap();
        std::fs::write(&file, "[[\"2027-0").unwrap();
        let open = || DataVolume::open(&file, day("2027-01-03"), 9);
        assert_eq!(open().add(day("2027-01-03"), 0), 9);
        std::fs::write(&file, r#"[["2027-01",1000]]"#).unwrap();
        assert_eq!(open().add(day("2027-01-03"), 4_999_000), 5_000_000);

        let mut volume = open();
        assert_eq!(volume.add(day("1970-01-01"), 1), 1);
        assert_eq!(volume.add(day("2099-01-01"), 1), 1);
        assert_eq!(volume.add(day("2027-01-31"), 7), 5_000_007);
        assert_eq!(volume.add(next_month(day("2027-01-31")), 0), 0);
        for year in 2028..2040 {
            volume.add(day(&format!("{year}-01-01")), 1);
        }
        assert_eq!(volume.traffic.months.len(), KEPT_MONTHS);
    }
}
