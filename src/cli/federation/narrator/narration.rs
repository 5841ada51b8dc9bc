//! Runs a [`Narrator`] beside a member, on a thread of its own, and sums up at the end.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard_base::files;
use neuroshard_node::node::{NodePhase, NodeStatus, round_amount, unix_time};

use super::members::invited;
use super::{Listener, Narrator, ShownSamples, join_names, open_matters};
use crate::cli::terminal::{self, ScreenLine, StatusLine, StatusPart, Tone, count};
use crate::job::StopSignal;
use crate::job::federation::NodeDir;

/// Shows the events and the status line of a member, until it is dropped.
pub struct Narration {
    /// The thread ends when this is dropped.
    running: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The state of that thread.
struct Follower {
    dir: NodeDir,
    listener: Listener,
    line: StatusLine,
    /// The Unix time at which it started.
    started: u64,
    narrator: Option<Narrator>,
    /// The last status, and when its time last changed.
    last: Option<(NodeStatus, Instant)>,
    is_introduced: bool,
    samples: ShownSamples,
    /// When the time of day was last shown.
    stamped: Instant,
}

impl Narration {
    /// Follows the member in `dir`. It does nothing unless the terminal is live.
    pub fn start(dir: &NodeDir, listener: Listener, stop: &StopSignal) -> Self {
        if !terminal::is_live() {
            return Self { running: None, thread: None };
        }
        let mut follower = Follower {
            dir: dir.clone(),
            listener,
            line: StatusLine::until(stop),
            started: unix_time(),
            narrator: None,
            last: None,
            is_introduced: false,
            samples: ShownSamples::default(),
            stamped: Instant::now(),
        };
        follower.line.set(vec![StatusPart::new(0, "waiting for the node to start")]);
        let (running, end) = mpsc::channel();
        let follow = move || {
            follower.poll();
            while end.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                follower.poll();
            }
            follower.poll();
            follower.sum_up();
        };
        // While the disk fails, the last status stays on the screen.
        let thread = thread::Builder::new().name("narrator".into());
        let thread = thread.spawn(|| files::without_retries(follow)).ok();
        Self { running: Some(running), thread }
    }
}

impl Drop for Narration {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

impl Follower {
    fn poll(&mut self) {
        if let Some(status) = NodeStatus::read(self.dir.path()) {
            let unchanged = self.last.take().filter(|(last, _)| last.time == status.time);
            self.last = Some((status, unchanged.map_or_else(Instant::now, |(_, since)| since)));
        }
        let Some((status, since)) = &self.last else { return };
        let begin = || Narrator::new(status, self.listener, self.dir.start_commands());
        let narrator = self.narrator.get_or_insert_with(begin);
        let is_old = status.time < self.started || status.phase == NodePhase::Stopped;
        if self.listener != Listener::Trainer && !self.is_introduced && is_old {
            // It is from the node's previous start, which may have ended within this second.
            return;
        }
        // A trainer's host may have another clock than the node's.
        let now = status.time + since.elapsed().as_secs();
        let mut lines = Vec::new();
        if status.phase != NodePhase::Stopped && !std::mem::replace(&mut self.is_introduced, true) {
            lines.extend(introduce(status, self.listener));
        }
        if self.is_introduced {
            lines.extend(self.samples.at_start(self.dir.path()));
        }
        lines.extend(narrator.follow(status, now));
        self.line.set(narrator.status_parts(status, now));
        if !lines.is_empty() && self.stamped.elapsed() >= STAMP_PERIOD {
            self.stamped = Instant::now();
            let time = chrono::Local::now().format("%b %-d, %H:%M");
            lines.insert(0, ScreenLine::Event(Tone::Faint, time.to_string()));
        }
        terminal::show(&lines);
    }

    /// Says what has come of the member's work, and what is still open.
    fn sum_up(&self) {
        let (Some(narrator), Some((status, _))) = (&self.narrator, &self.last) else { return };
        if !self.is_introduced {
            return;
        }
        let mut lines = self.samples.at_end(self.dir.path());
        lines.push(ScreenLine::Blank);
        lines.extend(narrator.results(status));
        let updates = count(status.contribution.updates, "update");
        let funds = round_amount(status.funds.total());
        let text = format!("{updates} counted; {funds} NEURO in its deposit and its account");
        lines.push(ScreenLine::field("member", text));
        lines.extend(open_matters(status));
        terminal::show(&lines);
    }
}

/// Says who trains what.
fn introduce(status: &NodeStatus, listener: Listener) -> Vec<ScreenLine> {
    let mut lines = Vec::new();
    if listener == Listener::Trainer {
        let name = status.name(&status.member);
        lines.push(ScreenLine::Heading(format!("This job computes for the member {name}.")));
    }
    let members = join_names(invited(status).map(|member| member.name.clone()));
    let verb = if invited(status).count() == 1 { "trains" } else { "train" };
    lines.push(ScreenLine::Text(format!("{members} {verb} a model with {}.", status.model)));
    lines
}

/// Shows a line of the node's log as an event, unless it is routine or the narrator tells it
/// better. So a line that is not known here is never lost.
pub fn show_log_line(line: &str) {
    let warning = line.strip_prefix("warning: ");
    let text = warning.unwrap_or(line);
    let is_told = TOLD_BEGINNINGS.iter().any(|beginning| text.starts_with(beginning))
        || TOLD_PHRASES.iter().any(|phrase| text.contains(phrase));
    match warning {
        _ if is_told => {}
        Some(text) => terminal::show(&[ScreenLine::warning(text)]),
        None if text.starts_with("check: ") => {}
        None => terminal::show(&[ScreenLine::note(text)]),
    }
}

const TOLD_BEGINNINGS: [&str; 7] =
    ["audit: ", "phase: ", "trainer: ", "member ", "vote of ", "progress ", "paying "];
const TOLD_PHRASES: [&str; 3] =
    [" has joined on ", " has trained from another outer state ", " is FALSE, "];
const POLL_PERIOD: Duration = Duration::from_millis(500);
/// An event is preceded by the time of day, if that has not been shown for this long.
const STAMP_PERIOD: Duration = Duration::from_secs(600);
