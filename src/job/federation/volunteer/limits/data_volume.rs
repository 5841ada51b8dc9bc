//! The traffic of each calendar month, which outlasts restarts.

use std::path::{Path, PathBuf};

use chrono::{Datelike, Months, NaiveDate};
use neuroshard_base::files;

use crate::job::federation::volunteer::directory::read_json;

pub(super) struct DataVolume {
    file: PathBuf,
    /// Bytes by month, the most recently used last. Earlier months are kept, so that a clock that
    /// is wrong for a while does not erase the count of the true month.
    months: Vec<(String, u64)>,
    unsaved_bytes: u64,
}

impl DataVolume {
    /// A file that is missing or damaged counts as no traffic.
    pub fn open(file: &Path) -> Self {
        Self { file: file.into(), months: read_json(file).unwrap_or_default(), unsaved_bytes: 0 }
    }

    /// Counts `bytes` for the month of `today`, and returns that month's total.
    pub fn add(&mut self, today: NaiveDate, bytes: u64) -> u64 {
        let month = format!("{}-{:02}", today.year(), today.month());
        let known = self.months.iter().position(|(other, _)| *other == month);
        let total = known.map_or(0, |index| self.months.remove(index).1).saturating_add(bytes);
        self.months.push((month, total));
        self.months.drain(..self.months.len().saturating_sub(KEPT_MONTHS));
        self.unsaved_bytes += bytes;
        if self.unsaved_bytes >= MAX_UNSAVED_BYTES {
            self.save();
        }
        total
    }

    /// If the disk is full, the count continues in memory.
    pub fn save(&mut self) {
        let text = serde_json::to_vec(&self.months).unwrap_or_default();
        if files::replace(&self.file, &text).is_ok() {
            self.unsaved_bytes = 0;
        }
    }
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
        assert_eq!(DataVolume::open(&file).add(day("2027-01-03"), 5_000_000), 5_000_000);

        let mut volume = DataVolume::open(&file);
        assert_eq!(volume.add(day("1970-01-01"), 1), 1);
        assert_eq!(volume.add(day("2099-01-01"), 1), 1);
        assert_eq!(volume.add(day("2027-01-31"), 7), 5_000_007);
        assert_eq!(volume.add(next_month(day("2027-01-31")), 0), 0);
        for year in 2028..2040 {
            volume.add(day(&format!("{year}-01-01")), 1);
        }
        assert_eq!(volume.months.len(), KEPT_MONTHS);
    }
}
