//! The live last line of a terminal.

use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};

use neuroshard_base::units::format_si;
use neuroshard_train::StopSignal;

use super::appearance::{Appearance, Tone, width};
use super::{SCREEN, has_status_line, lock, start_painter};

/// Owns the status line until it is dropped. Of several, the newest one with any parts is shown, so
/// a download can take over from the command that waits for it.
#[derive(Debug)]
pub struct StatusLine {
    contents: Arc<Mutex<Contents>>,
}

/// A part of the status line. Its text may be hostile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusPart {
    pub text: String,
    /// What replaces the text in a narrow terminal, before the part is dropped.
    shorter: Option<String>,
    /// In a narrow terminal, the part with the highest rank is dropped first.
    rank: u8,
    tone: Tone,
}

#[derive(Debug, Default)]
struct Contents {
    parts: Vec<StatusPart>,
    stop: Option<StopSignal>,
}

/// The status lines of this process, the newest last.
static LINES: Mutex<Vec<Weak<Mutex<Contents>>>> = Mutex::new(Vec::new());

impl StatusLine {
    /// An empty line. It stays invisible unless stderr is a terminal.
    pub fn new() -> Self {
        let contents = Arc::default();
        if has_status_line() {
            start_painter();
            let mut lines = lock(&LINES);
            lines.retain(|line| line.strong_count() > 0);
            lines.push(Arc::downgrade(&contents));
        }
        Self { contents }
    }

    /// An empty line that also tells when `stop` has been requested.
    pub fn until(stop: &StopSignal) -> Self {
        let line = Self::new();
        lock(&line.contents).stop = Some(stop.clone());
        line
    }

    /// A line that says what the command is busy with.
    pub fn saying(text: impl Display) -> Self {
        let line = Self::new();
        line.set(vec![StatusPart::new(0, text)]);
        line
    }

    /// Replaces the parts. It never waits for the terminal.
    pub fn set(&self, parts: Vec<StatusPart>) {
        lock(&self.contents).parts = parts;
    }

    /// Takes the parts off the screen at once.
    pub fn clear(&self) {
        self.set(Vec::new());
        if has_status_line() {
            lock(&SCREEN).refresh();
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

impl StatusPart {
    /// A part that is kept the longer, the lower its `rank` is.
    pub fn new(rank: u8, text: impl Display) -> Self {
        Self { text: text.to_string(), shorter: None, rank, tone: Tone::Plain }
    }

    /// A bar for a `share` from 0 to 1, with its percentage.
    pub fn progress(rank: u8, share: f64) -> Self {
        let share = share.clamp(0.0, 1.0);
        let filled = (share * BAR_COLUMNS as f64) as usize;
        let bar = "━".repeat(filled) + &"─".repeat(BAR_COLUMNS - filled);
        let percent = format!("{}%", (100.0 * share) as u32);
        Self::new(rank, format!("{bar} {percent}")).or_shorter(percent).with_tone(Tone::Good)
    }

    /// The loss at the start and now.
    pub fn loss(rank: u8, first: f64, last: f64) -> Self {
        let part = Self::new(rank, format!("loss {first:.2} → {last:.2}"));
        part.or_shorter(format!("loss {last:.2}")).with_tone(Tone::Strong)
    }

    /// An estimate of the remaining time, without digits that would only flicker.
    pub fn time_left(rank: u8, seconds: f64) -> Self {
        let seconds = seconds.ceil() as u64;
        let minutes = seconds.div_ceil(60);
        let time = match seconds {
            0..=90 => format!("{seconds} s"),
            _ if minutes < 60 => format!("{minutes} min"),
            _ if minutes < 48 * 60 => format!("{} h {:02} min", minutes / 60, minutes % 60),
            _ => format!("{} d {} h", minutes / (24 * 60), minutes / 60 % 24),
        };
        Self::new(rank, format!("{time} left"))
    }

    /// The parts for a task that works through a known number of bytes.
    pub fn bytes(what: &str, done_bytes: u64, total_bytes: u64) -> Vec<Self> {
        let [done, total] = [done_bytes, total_bytes].map(|bytes| format_si(bytes as f64, "B"));
        vec![
            Self::new(0, what),
            Self::progress(1, done_bytes as f64 / total_bytes.max(1) as f64),
            Self::new(3, format!("{done} of {total}")),
        ]
    }

    pub fn or_shorter(self, text: impl Display) -> Self {
        Self { shorter: Some(text.to_string()), ..self }
    }

    pub fn with_tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }
}

/// The line that is due now. Empty if there is none.
pub(super) fn render_current(appearance: &Appearance) -> String {
    let lines = Vec::from_iter(lock(&LINES).iter().filter_map(Weak::upgrade));
    let mut newest_first = lines.iter().rev().map(|contents| lock(contents));
    let Some(contents) = newest_first.find(|it| !it.parts.is_empty()) else { return String::new() };
    let mut parts = contents.parts.clone();
    if contents.stop.as_ref().is_some_and(StopSignal::is_requested) {
        let stopping = StatusPart::new(0, "stopping; another Ctrl-C exits at once");
        parts = vec![stopping.or_shorter("stopping").with_tone(Tone::Warning)];
    }
    drop(contents);
    render(parts, appearance)
}

/// Shortens or drops the least important parts, until the rest fits in one row.
fn render(mut parts: Vec<StatusPart>, appearance: &Appearance) -> String {
    // Some terminals wrap as soon as the last column is written.
    let room = appearance.columns.saturating_sub(MARGIN.len() + 1);
    let columns = |parts: &[StatusPart]| {
        let texts = parts.iter().map(|part| width(&appearance.clean(&part.text)) + GAP.len());
        texts.sum::<usize>() - GAP.len()
    };
    while columns(&parts) > room {
        let Some(least) = (0..parts.len()).max_by_key(|&index| parts[index].rank) else { break };
        let may_shrink = |part: &&mut StatusPart| part.shorter.is_some() && part.rank > 0;
        if let Some(shorter) = parts[least].shorter.take() {
            parts[least].text = shorter;
        } else if parts[least].rank <= ESSENTIAL_RANK
            && let Some(part) = parts.iter_mut().filter(may_shrink).max_by_key(|part| part.rank)
        {
            part.text = part.shorter.take().unwrap_or_default();
        } else if parts.len() > 1 {
            parts.remove(least);
        } else {
            parts[0].text = shorten(&appearance.clean(&parts[0].text), room);
            break;
        }
    }
    let paint = |part: &StatusPart| appearance.paint(&appearance.clean(&part.text), part.tone);
    format!("{MARGIN}{}", Vec::from_iter(parts.iter().map(paint)).join(GAP))
}

fn shorten(text: &str, columns: usize) -> String {
    let mut kept = String::new();
    for character in text.chars() {
        kept.push(character);
        if width(&kept) + 3 > columns {
            kept.pop();
            break;
        }
    }
    kept + &".".repeat(columns.min(3))
}

/// The `^C` that the terminal echoes lands here.
const MARGIN: &str = "   ";
const GAP: &str = "   ";
const BAR_COLUMNS: usize = 16;
/// Before a part up to this rank is dropped, the others are shortened.
const ESSENTIAL_RANK: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    fn line(columns: usize) -> String {
        let parts = vec![
            StatusPart::new(2, "round 22"),
            StatusPart::loss(0, 6.2, 1.5),
            StatusPart::time_left(1, 200.0),
            StatusPart::new(4, "anna training · 語語 training").or_shorter("2 training"),
        ];
        render(parts, &Appearance { columns, has_color: false, has_unicode: true })
    }

    #[test]
    fn a_narrow_line_drops_its_least_important_parts() {
        assert_eq!(
            line(80),
            "   round 22   loss 6.20 → 1.50   4 min left   anna training · 語語 training"
        );
        assert_eq!(line(60), "   round 22   loss 6.20 → 1.50   4 min left   2 training");
        assert_eq!(line(40), "   loss 6.20 → 1.50   4 min left");
        assert_eq!(line(15), "   loss 1.50");
        for columns in 5..100 {
            assert!(width(&line(columns)) < columns, "{columns}: {}", line(columns));
        }
    }
}
