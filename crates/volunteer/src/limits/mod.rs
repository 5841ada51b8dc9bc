//! What the owner lends, and when.

mod data_volume;
mod sensors;

use std::fmt;
use std::num::NonZeroU64;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use chrono::{Local, NaiveDateTime, NaiveTime, Timelike};
use data_volume::DataVolume;
pub(super) use data_volume::Traffic;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_si;
use neuroshard_node::p2p::TrafficMeter;
use sensors::{IdleWatch, is_on_battery};
use serde::{Deserialize, Serialize};

/// What a volunteer may use. `None` means what is free at the time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VolunteerLimits {
    /// The threads that compute.
    pub threads: Option<u16>,
    /// The caller has the operating system enforce this.
    pub memory_bytes: Option<u64>,
    /// The size of its directory. `None`: half of what that could reach on its disk.
    pub disk_bytes: Option<u64>,
    /// In each direction.
    pub bytes_per_second: Option<NonZeroU64>,
    /// The traffic of a calendar month, in both directions together.
    pub monthly_bytes: Option<u64>,
    /// It works only while these hold. Of several ranges of hours, one is enough.
    pub when: Vec<Condition>,
}

/// One item of `--when`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// No other program keeps the machine busy, and nobody types.
    Idle,
    /// The machine does not run on its battery.
    PluggedIn,
    /// From and until these minutes after midnight, in local time.
    Hours(u32, u32),
}

/// A text is not a [`Condition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected idle, plugged-in, or two different times of day such as 22-7 or 8:30-17")]
pub struct ConditionError;

/// Applies [`VolunteerLimits`] to the machine as it is now.
pub(super) struct Limiter {
    when: Vec<Condition>,
    monthly_bytes: Option<u64>,
    idle: IdleWatch,
    volume: DataVolume,
    /// What every connection of the volunteer must be counted with.
    pub meter: TrafficMeter,
}

/// The state of the machine at one moment.
#[derive(Clone, Copy)]
struct Readings {
    time: NaiveDateTime,
    is_on_battery: bool,
    is_in_use: bool,
    /// What is left of this month's data volume, if there is a limit.
    bytes_left: Option<u64>,
}

impl Limiter {
    /// Continues the count of traffic in `volume_file`, or else from the last `reported_bytes`.
    pub fn new(limits: &VolunteerLimits, volume_file: &Path, reported_bytes: u64) -> Self {
        Self {
            when: limits.when.clone(),
            monthly_bytes: limits.monthly_bytes,
            idle: IdleWatch::default(),
            volume: DataVolume::open(volume_file, Local::now().date_naive(), reported_bytes),
            meter: TrafficMeter::default(),
        }
    }

    /// Why the volunteer must pause now, and until when. Call this about once a second.
    pub fn reason_to_pause(&mut self) -> Option<String> {
        let root = Path::new("/");
        let used = self.month_bytes();
        let readings = Readings {
            time: Local::now().naive_local(),
            is_on_battery: self.when.contains(&Condition::PluggedIn) && is_on_battery(root),
            is_in_use: self.when.contains(&Condition::Idle)
                && self.idle.is_in_use(root, Instant::now()),
            bytes_left: self.monthly_bytes.map(|limit| limit.saturating_sub(used)),
        };
        reason_to_pause(&self.when, readings)
    }

    /// Why a download of `bytes` must wait for the next month, if it must.
    pub fn reason_to_postpone(&mut self, bytes: u64) -> Option<String> {
        let left = self.monthly_bytes?.saturating_sub(self.month_bytes());
        let [needed, rest] = [bytes, left].map(|bytes| format_si(bytes as f64, "B"));
        let until = until_next_month(Local::now().naive_local());
        (left < bytes).then(|| {
            format!(
                "paused {until}: a start needs {needed}, and {rest} of {} are left",
                named("monthly_bytes")
            )
        })
    }

    /// The traffic of this month so far.
    pub fn month_bytes(&mut self) -> u64 {
        self.volume.add(Local::now().date_naive(), self.meter.take())
    }
}

impl Drop for Limiter {
    fn drop(&mut self) {
        self.month_bytes();
        self.volume.save();
    }
}

/// The reason that lasts longest comes first.
fn reason_to_pause(when: &[Condition], readings: Readings) -> Option<String> {
    if readings.bytes_left == Some(0) {
        return Some(format!(
            "{}: {monthly} is used up",
            until_next_month(readings.time),
            monthly = named("monthly_bytes")
        ));
    }
    let now = readings.time.time().num_seconds_from_midnight() / 60;
    let waits = when.iter().filter_map(|condition| condition.minutes_until_start(now));
    if let Some(minutes) = waits.min().filter(|minutes| *minutes > 0) {
        let start = clock_time((now + minutes) % DAY_MINUTES);
        let wait = about(Duration::from_secs(60 * u64::from(minutes)));
        return Some(format!("until {start}, in {wait} ({})", named("when")));
    }
    if readings.is_on_battery {
        return Some(format!("until this machine is plugged in ({})", named("when")));
    }
    let minutes = sensors::QUIET_TIME.as_secs() / 60;
    readings
        .is_in_use
        .then(|| format!("until this machine has been idle for {minutes} min ({})", named("when")))
}

fn until_next_month(now: NaiveDateTime) -> String {
    let first = data_volume::next_month(now.date());
    let wait = (first.and_time(NaiveTime::MIN) - now).to_std().unwrap_or_default();
    format!("until {first}, in {}", about(wait))
}

/// A wait, rounded as people would say it.
pub(super) fn about(wait: Duration) -> String {
    match wait.as_secs() {
        ..45 => "less than a minute".into(),
        seconds @ 45..5400 => format!("about {} min", (seconds + 30) / 60),
        seconds @ 5400..172_800 => format!("about {} h", (seconds + 1800) / 3600),
        seconds => format!("about {} days", seconds.saturating_add(43_200) / 86_400),
    }
}

fn clock_time(minutes: u32) -> String {
    format!("{}:{:02}", minutes / 60, minutes % 60)
}

impl Condition {
    /// For a range of hours, the minutes from `now` until it begins, or 0 within it.
    fn minutes_until_start(self, now: u32) -> Option<u32> {
        let Self::Hours(start, end) = self else { return None };
        let since_start =
            |time: u32| (time % DAY_MINUTES + DAY_MINUTES - start % DAY_MINUTES) % DAY_MINUTES;
        // 0-24 is the whole day.
        let is_within = since_start(now) < since_start(end) || since_start(end) == 0;
        Some(if is_within { 0 } else { DAY_MINUTES - since_start(now) })
    }
}

impl FromStr for Condition {
    type Err = ConditionError;

    fn from_str(text: &str) -> Result<Self, ConditionError> {
        let minutes = |time: &str| {
            let (hour, minute) = time.split_once(':').unwrap_or((time, "0"));
            let hour = u32::from(hour.parse::<u8>().ok()?);
            let minute = u32::from(minute.parse::<u8>().ok().filter(|minute| *minute < 60)?);
            Some(60 * hour + minute).filter(|minutes| *minutes <= DAY_MINUTES)
        };
        match text.trim() {
            "idle" => Ok(Self::Idle),
            "plugged-in" => Ok(Self::PluggedIn),
            range => match range.split_once('-').map(|(start, end)| [start, end].map(minutes)) {
                Some([Some(start), Some(end)]) if start != end => Ok(Self::Hours(start, end)),
                _ => Err(ConditionError),
            },
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Idle => f.write_str("idle"),
            Self::PluggedIn => f.write_str("plugged-in"),
            Self::Hours(start, end) => write!(f, "{}-{}", clock_time(start), clock_time(end)),
        }
    }
}

const DAY_MINUTES: u32 = 24 * 60;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: &str) -> Readings {
        let time = format!("2027-12-20T{time}:00").parse().unwrap();
        Readings { time, is_on_battery: false, is_in_use: false, bytes_left: None }
    }

    fn reason(when: &str, readings: Readings) -> String {
        let when = Vec::from_iter(when.split(',').map(|it| it.parse().unwrap()));
        reason_to_pause(&when, readings).unwrap_or_default()
    }

    #[test]
    fn hours_cross_midnight_and_the_nearest_range_counts() {
        for time in ["22:00", "23:59", "00:00", "06:59"] {
            assert_eq!(reason("22-7", at(time)), "", "{time}");
            assert_eq!(reason("0-24", at(time)), "", "{time}");
        }
        assert_eq!(reason("22-7", at("07:00")), "until 22:00, in about 15 h (`when`)");
        assert_eq!(reason("22-7,12:30-14", at("12:10")), "until 12:30, in about 20 min (`when`)");
        assert_eq!(reason("22-7,12:30-14", at("13:00")), "");
        assert_eq!(reason("18-24", at("00:00")), "until 18:00, in about 18 h (`when`)");
    }

    #[test]
    fn the_longest_pause_is_the_one_that_is_named() {
        let busy = Readings { is_in_use: true, ..at("12:00") };
        let unplugged = Readings { is_on_battery: true, ..busy };
        assert!(reason("idle", busy).contains("idle for"));
        assert!(reason("idle,plugged-in", unplugged).contains("plugged in"));
        assert!(reason("idle,plugged-in,22-7", unplugged).contains("22:00"));
        let spent = reason("22-7", Readings { bytes_left: Some(0), ..unplugged });
        assert!(spent.starts_with("until 2028-01-01, in about 12 days"), "{spent}");
    }

    #[test]
    fn conditions_round_trip_and_nonsense_is_refused() {
        for text in ["idle", "plugged-in", "22:00-7:05", "0:00-24:00"] {
            assert_eq!(text.parse::<Condition>().unwrap().to_string(), text);
        }
        for text in ["", "22", "7-7", "22-25", "1:60-2", "-7", "1-2-3", "night", "9999999999-1"] {
            assert_eq!(text.parse::<Condition>(), Err(ConditionError), "{text}");
        }
    }
}
