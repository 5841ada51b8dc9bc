//! Prints a node's events. A log has all of them. A terminal leaves out the routine ones, sums up
//! those that recur, and shows a dispute as one story. The demo tells that story in a pipe too.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};
use std::path::Path;

use neuroshard_base::event::{Event, Level, Notice};
use neuroshard_node::{FederationEvent, LocalEvent, StateSubject, unix_time};

use super::{Listener, join_names};
use crate::cli::events;
use crate::cli::next::command_line;
use crate::cli::output::Stdout;
use crate::cli::terminal::{self, ScreenLine, Tone};

/// Remembers what is on the screen.
pub struct EventView {
    listener: Listener,
    digests: Vec<Digest>,
    dispute: Option<ShownDispute>,
    /// The Unix time at which the time of day was last shown.
    stamped: u64,
}

/// The events of one kind that recurs. They are shown ever more rarely, as the last one and their
/// number, so that neither 64 members nor a month fill the screen.
struct Digest {
    kind: Discriminant<FederationEvent>,
    last: Notice,
    /// How many have not been shown, and the members that they are about.
    count: u64,
    names: BTreeSet<String>,
    /// The pause after the last line, and the Unix time at which it ends.
    pause_seconds: u64,
    due: u64,
}

struct ShownDispute {
    author: String,
    arrows: Vec<String>,
    /// The Unix time of its last line, unless other lines have followed.
    last_line_at: Option<u64>,
}

impl EventView {
    pub fn new(listener: Listener) -> Self {
        Self { listener, digests: Vec::new(), dispute: None, stamped: unix_time() }
    }

    pub fn tell(&mut self, event: &FederationEvent) {
        if !self.is_of_interest(event) {
            return;
        }
        let has_audience = self.listener == Listener::Audience && terminal::would_be_live();
        if !terminal::is_live() && !has_audience {
            return events::report(&notice(event));
        }
        let now = unix_time();
        let mut lines = self.fold(event, now);
        if !lines.is_empty() && now >= self.stamped + STAMP_SECONDS {
            self.stamped = now;
            let time = chrono::Local::now().format("%b %-d, %H:%M");
            lines.insert(0, ScreenLine::Event(Tone::Faint, time.to_string()));
        }
        _ = Stdout::new().show(&lines);
    }

    fn is_of_interest(&self, event: &FederationEvent) -> bool {
        let FederationEvent::Local(local) = event else { return true };
        let is_about = |subject| matches!(local, LocalEvent::State(it) if it.subject == subject);
        match self.listener {
            Listener::Node => true,
            // This process is that trainer, or starts it when it is needed.
            Listener::Member | Listener::Trainer => !is_about(StateSubject::Trainer),
            Listener::Onlooker | Listener::Audience => {
                is_about(StateSubject::Node) && local.notice().level >= Level::Warning
            }
        }
    }

    /// The lines that a terminal shows for an event at Unix time `now`.
    pub(super) fn fold(&mut self, event: &FederationEvent, now: u64) -> Vec<ScreenLine> {
        let notice = notice(event);
        let lines = match event {
            FederationEvent::Challenged { author, .. } => {
                return self.challenge(author, notice, now);
            }
            FederationEvent::Narrowed { author, is_proven, .. } => {
                return self.narrow(author, notice, *is_proven, now);
            }
            FederationEvent::Slashed(_) | FederationEvent::ProofRejected { .. } => {
                self.dispute = None;
                ScreenLine::from_notice(&notice)
            }
            _ if notice.level == Level::Routine => self.take_due(now),
            _ => match event.recurs_for() {
                Some(name) => {
                    self.add_to_digest(discriminant(event), name, notice);
                    self.take_due(now)
                }
                None => ScreenLine::from_notice(&notice),
            },
        };
        if let Some(dispute) = self.dispute.as_mut().filter(|_| !lines.is_empty()) {
            dispute.last_line_at = None;
        }
        lines
    }

    fn challenge(&mut self, author: &str, notice: Notice, now: u64) -> Vec<ScreenLine> {
        if self.dispute.as_ref().is_some_and(|it| it.author == author && it.last_line_at.is_some())
        {
            return vec![ScreenLine::Detail(format!("({})", notice.text))];
        }
        // What has led up to a dispute comes before it.
        let mut lines = Vec::from_iter(self.digests.iter_mut().flat_map(Digest::take));
        lines.extend(ScreenLine::from_notice(&notice));
        let author = author.to_owned();
        self.dispute = Some(ShownDispute { author, arrows: Vec::new(), last_line_at: Some(now) });
        lines
    }

    /// The arrows that are new. After other lines, it repeats the earlier ones.
    fn narrow(
        &mut self,
        author: &str,
        notice: Notice,
        is_proven: bool,
        now: u64,
    ) -> Vec<ScreenLine> {
        let mut lines = ScreenLine::from_notice(&notice);
        if let Some(shown) = self.dispute.as_ref().filter(|shown| shown.author == author) {
            // Honest challengers of one span select the same parts. A dispute about another span of
            // the same author is shown only if it ends first.
            let is_continued = notice.details.starts_with(&shown.arrows);
            if shown.arrows.starts_with(&notice.details) || !(is_continued || is_proven) {
                return Vec::new();
            }
            // The sentence introduces the first arrow.
            if is_continued && shown.last_line_at.is_some() && !shown.arrows.is_empty() {
                lines.drain(..=shown.arrows.len());
            }
        }
        let author = author.to_owned();
        self.dispute =
            Some(ShownDispute { author, arrows: notice.details, last_line_at: Some(now) });
        lines
    }

    fn add_to_digest(&mut self, kind: Discriminant<FederationEvent>, name: &str, notice: Notice) {
        let names = [name.to_owned()];
        match self.digests.iter_mut().find(|digest| digest.kind == kind) {
            Some(digest) => {
                digest.last = notice;
                digest.count += 1;
                digest.names.extend(names);
            }
            None => {
                let names = names.into();
                self.digests.push(Digest {
                    kind,
                    last: notice,
                    count: 1,
                    names,
                    pause_seconds: 0,
                    due: 0,
                });
            }
        }
    }

    /// A line for each kind whose pause is over, unless the next move of a dispute may come soon.
    fn take_due(&mut self, now: u64) -> Vec<ScreenLine> {
        let moved_at = self.dispute.as_ref().and_then(|dispute| dispute.last_line_at);
        if moved_at.is_some_and(|time| now < time + HOLD_SECONDS) {
            return Vec::new();
        }
        let mut lines = Vec::new();
        for digest in self.digests.iter_mut().filter(|it| it.count > 0 && now >= it.due) {
            digest.pause_seconds =
                (2 * digest.pause_seconds).clamp(FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS);
            digest.due = now + digest.pause_seconds;
            lines.extend(digest.take());
        }
        lines
    }
}

impl Digest {
    fn take(&mut self) -> Vec<ScreenLine> {
        let names = std::mem::take(&mut self.names);
        let Some(more) = std::mem::take(&mut self.count).checked_sub(1) else { return Vec::new() };
        let mut notice = self.last.clone();
        // The members behind a warning must not stay hidden.
        if notice.level >= Level::Warning && names.len() > 1 {
            notice.text += &format!(" (and {more} more like this, about {})", join_names(names));
        } else if more > 0 {
            notice.text += &format!(" (and {more} more like this)");
        }
        ScreenLine::from_notice(&notice)
    }
}

/// The event's notice, with a command that is short enough to type in this directory.
fn notice(event: &FederationEvent) -> Notice {
    let mut notice = event.notice();
    if let FederationEvent::Slashed(conviction) | FederationEvent::ProofArrived(conviction) = event
        && let (Some(proof), Some(command)) = (&conviction.proof, &mut notice.command)
    {
        let path = Path::new(&proof.path);
        let path = path.strip_prefix(std::env::current_dir().unwrap_or_default()).unwrap_or(path);
        command.line = command_line(["verify", &path.to_string_lossy()]);
    }
    notice
}

const FIRST_PAUSE_SECONDS: u64 = 10;
const MAX_PAUSE_SECONDS: u64 = 6 * 3600;
/// Recurring events wait this long after a move.
const HOLD_SECONDS: u64 = 180;
/// An event is preceded by the time of day, if that has not been shown for this long.
const STAMP_SECONDS: u64 = 600;
