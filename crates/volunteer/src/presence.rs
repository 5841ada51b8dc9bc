//! A running volunteer and its owner: what it reports, and when it has to pause or to stop.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fmt, panic, thread};

use crate::VolunteerError;
use neuroshard_base::event::{Event, Level, Notice};
use neuroshard_base::files;
use neuroshard_base::units::format_si;
use neuroshard_federation::node::DASHBOARD_ADDRESS;
use neuroshard_federation::sleep;
use neuroshard_node::{Readiness, round_amount, unix_time};
use neuroshard_protocol::{Amount, CodeKind};
use neuroshard_train::StopSignal;
use neuroshard_view::dashboard::{VolunteerPageServer, VolunteerState, VolunteerView};

use super::directory::{LastReport, VolunteerDir};
use super::limits::{Limiter, about};
use super::{Costs, VolunteerConfig};

/// What a volunteer reports to its observer.
pub enum VolunteerEvent<'a> {
    /// The address of its local page.
    Page(SocketAddr),
    /// The host has described the run, or its larger model. Nothing of that was downloaded yet.
    Described(&'a Costs),
    Checked(&'a [(&'static str, Readiness)]),
    /// What it does now. Repeated about every second.
    Doing(&'a Activity),
    /// Something that its owner should read.
    Notice(&'a str),
    /// News of the model in this directory, which its owner can use.
    Model(&'a str, &'a Path),
}

/// A volunteer's state. It displays as one line.
#[derive(Clone, Debug, PartialEq)]
pub enum Activity {
    /// It has no place, or cannot train, for this reason.
    Waiting(String),
    /// The same, and only its owner or its host can change that.
    Blocked(String),
    Downloading {
        bytes: u64,
        total_bytes: u64,
        /// At the rate so far, once that is known.
        time_left: Option<Duration>,
    },
    Training {
        round: u64,
        counted: u64,
        balance: Amount,
    },
}

pub(super) type Observer<'a> = &'a dyn Fn(VolunteerEvent<'_>);

/// Tells the observer, the status file and the local page the same thing.
pub(super) struct Presence<'a> {
    dir: &'a VolunteerDir,
    stop: &'a StopSignal,
    observer: Observer<'a>,
    pub limiter: Limiter,
    /// `None` if no port is free.
    page: Option<VolunteerPageServer>,
    /// What the page says about this volunteer.
    view: VolunteerView,
    status: LastReport,
    /// The status in the file, and when it was written.
    written: Option<(LastReport, Instant)>,
    /// When the current download began, and with how many bytes.
    download: Option<(Instant, u64)>,
}

impl<'a> Presence<'a> {
    pub fn new(config: &'a VolunteerConfig, stop: &'a StopSignal, observer: Observer<'a>) -> Self {
        let dir = &config.dir;
        let LastReport { run, balance, month_bytes, is_paid_by_lot, .. } =
            dir.status().unwrap_or_default();
        let mut presence = Self {
            dir,
            stop,
            observer,
            limiter: Limiter::new(&config.limits, &dir.traffic_file(), month_bytes),
            page: None,
            view: VolunteerView { commands: dir.node().start_commands(), ..Default::default() },
            status: LastReport { run, balance, is_paid_by_lot, ..LastReport::default() },
            written: None,
            download: None,
        };
        presence.open_page();
        presence
    }

    /// Starts the local page unless it runs, on another port if the usual one is taken.
    pub fn open_page(&mut self) {
        if self.page.is_some() {
            return;
        }
        let start = |address| VolunteerPageServer::start(address, self.dir.path());
        let any_port = SocketAddr::new(DASHBOARD_ADDRESS.ip(), 0);
        self.page = start(DASHBOARD_ADDRESS).or_else(|_| start(any_port)).ok();
        self.status.page = self.page.as_ref().map(VolunteerPageServer::address);
        self.update_page();
        if let Some(address) = self.status.page {
            self.report(VolunteerEvent::Page(address));
        }
    }

    fn update_page(&mut self) {
        let Some(page) = &self.page else { return };
        // Looking for the model lists directories, so it stops once there is one for this run.
        let had_model = self.view.has_model && self.view.run == self.status.run;
        self.view = VolunteerView {
            month_bytes: self.limiter.month_bytes(),
            has_model: had_model || self.dir.has_model(),
            commands: std::mem::take(&mut self.view.commands),
            ..self.dir.running_view(self.status.clone())
        };
        page.show(self.view.clone());
    }

    pub fn report(&self, event: VolunteerEvent<'_>) {
        (self.observer)(event);
    }

    pub fn notify(&self, text: &str) {
        self.report(VolunteerEvent::Notice(text));
    }

    pub fn set_run(&mut self, name: &str, kind: CodeKind) {
        self.status.is_paid_by_lot = kind == CodeKind::Public;
        self.status.run = Some(name.to_owned());
    }

    /// Notes a balance that is current.
    pub fn set_balance(&mut self, balance: Amount) {
        self.status.balance = Some((balance, unix_time()));
    }

    pub fn show(&mut self, activity: &Activity) {
        if !matches!(activity, Activity::Downloading { .. }) {
            self.download = None;
        }
        self.status.activity = activity.to_string();
        self.status.is_blocked = matches!(activity, Activity::Blocked(_));
        self.status.month_bytes = self.limiter.month_bytes();
        self.update_page();
        // A disk should be able to rest while only the age of the balance changes.
        let is_due = self.written.as_ref().is_none_or(|(written, time)| {
            let amount = |status: &LastReport| status.balance.map(|(amount, _)| amount);
            written.activity != self.status.activity
                || amount(written) != amount(&self.status)
                || (*written != self.status && time.elapsed() >= WRITE_INTERVAL)
        });
        if is_due {
            self.dir.write_status(&self.status);
            self.written = Some((self.status.clone(), Instant::now()));
        }
        self.report(VolunteerEvent::Doing(activity));
    }

    pub fn show_waiting(&mut self, why: impl Into<String>) {
        self.show(&Activity::Waiting(why.into()));
    }

    pub fn show_download(&mut self, bytes: u64, total_bytes: u64) {
        let (begun, first_bytes) = *self.download.get_or_insert((Instant::now(), bytes));
        let ratio =
            total_bytes.saturating_sub(bytes) as f64 / bytes.saturating_sub(first_bytes) as f64;
        let time_left = Duration::try_from_secs_f64(ratio * begun.elapsed().as_secs_f64()).ok();
        self.show(&Activity::Downloading { bytes, total_bytes, time_left });
    }

    /// Whether it may go on now: nobody has stopped or paused it, and its limits allow it.
    pub fn may_continue(&mut self) -> bool {
        !self.is_stopped() && self.reason_to_pause().is_none()
    }

    /// Returns `false` if it is stopped instead.
    pub fn wait_while_paused(&mut self) -> bool {
        while !self.is_stopped() {
            let Some(why) = self.reason_to_pause() else { return true };
            self.show_waiting(format!("paused {why}"));
            sleep(POLL_PERIOD, self.stop);
        }
        false
    }

    /// Waits for `time`. Returns `false` early if it may not continue.
    pub fn wait(&mut self, time: Duration) -> bool {
        let begun = Instant::now();
        while self.may_continue() {
            let Some(left) = time.checked_sub(begun.elapsed()) else { return true };
            sleep(left.min(POLL_PERIOD), self.stop);
        }
        false
    }

    /// Runs `work` on a thread, and requests its `stop` if the volunteer may not continue.
    /// `progress` returns the bytes and the total of its download, if there is one.
    pub fn supervise<T: Send>(
        &mut self,
        stop: &StopSignal,
        work: impl FnOnce() -> T + Send,
        progress: impl Fn() -> Option<(u64, u64)>,
    ) -> T {
        let (running, has_ended) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let worker = scope.spawn(move || {
                let _running = running;
                files::without_retries(work)
            });
            while has_ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                if !self.may_continue() {
                    stop.interrupt();
                } else if let Some((bytes, total_bytes)) = progress() {
                    self.show_download(bytes, total_bytes);
                }
            }
            worker.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
        })
    }

    /// Writes the last status.
    pub fn end(&mut self, failure: Option<&VolunteerError>) {
        self.status.activity = "stopped".into();
        self.status.failure = failure.map(ToString::to_string);
        self.status.month_bytes = self.limiter.month_bytes();
        self.dir.write_status(&self.status);
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_requested() || self.dir.is_asked_to_stop()
    }

    fn reason_to_pause(&mut self) -> Option<String> {
        // The limits are asked in any case, because they need regular samples.
        let limit = self.limiter.reason_to_pause();
        self.dir.is_paused().then(|| "until `neuroshard federation resume`".to_owned()).or(limit)
    }
}

impl VolunteerDir {
    /// What its files say about this volunteer, as its page shows it. This costs no traffic.
    pub fn view(&self) -> VolunteerView {
        let report = self.status().unwrap_or_default();
        let failure = report.failure.clone();
        let commands = self.node().start_commands();
        let view =
            VolunteerView { has_model: self.has_model(), commands, ..self.running_view(report) };
        match failure {
            _ if self.is_running() => view,
            Some(activity) => VolunteerView { state: VolunteerState::Failed, activity, ..view },
            None => {
                let activity = "not running".to_owned();
                VolunteerView { state: VolunteerState::Stopped, activity, ..view }
            }
        }
    }

    /// The view of a volunteer that runs, without its model and its commands.
    fn running_view(&self, report: LastReport) -> VolunteerView {
        let LastReport { activity, run, balance, is_paid_by_lot, month_bytes, .. } = report;
        let state = match report.is_blocked {
            _ if self.is_paused() => VolunteerState::Paused,
            true => VolunteerState::Blocked,
            false => VolunteerState::Running,
        };
        VolunteerView {
            state,
            activity,
            run,
            balance,
            is_paid_by_lot,
            month_bytes,
            ..Default::default()
        }
    }
}

impl Event for Activity {
    fn notice(&self) -> Notice {
        // A status line may have no room for the end of a reason, which often has the remedy.
        let level = if matches!(self, Self::Waiting(_) | Self::Blocked(_)) {
            Level::Info
        } else {
            Level::Routine
        };
        Notice::new(level, self)
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(why) | Self::Blocked(why) => f.write_str(why),
            Self::Downloading { bytes, total_bytes, time_left } => {
                let [bytes, total] = [bytes, total_bytes].map(|it| format_si(*it as f64, "B"));
                write!(f, "downloading: {bytes} of {total}")?;
                time_left.map_or(Ok(()), |left| write!(f, ", {} left", about(left)))
            }
            Self::Training { round, counted: 0, .. } => {
                write!(f, "round {round}, training for the first update")
            }
            Self::Training { round, counted, balance } => {
                let balance = round_amount(*balance);
                write!(f, "round {round}, {counted} counted; balance {balance} NEURO")
            }
        }
    }
}

pub(super) const POLL_PERIOD: Duration = Duration::from_secs(1);
const WRITE_INTERVAL: Duration = Duration::from_secs(60);
