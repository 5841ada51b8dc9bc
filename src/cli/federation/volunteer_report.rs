//! What a volunteer prints while it runs, and its `status`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::event::Notice;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_node::{NodeStatus, Severity, round_amount};
use neuroshard_protocol::CodeKind;
use neuroshard_volunteer::{Activity, Costs, Service, VolunteerDir, VolunteerEvent};
use serde_json::json;

use super::narrator::{Listener, Narrator, ShownSamples};
use super::node_report::print_readiness;
use super::node_status::shown_name;
use super::volunteer::{flags, start_command};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::status::StatusView;
use crate::cli::terminal::{self, ScreenLine, StatusLine, StatusPart, count};
use crate::cli::{CommandStatus, Failure, events, volunteer_dir};
use crate::job::StopSignal;
use crate::job::federation::status::unix_time;

/// The view of a volunteer's events: it folds what the volunteer is doing, and passes the rest on.
pub struct Printer {
    dir: PathBuf,
    line: StatusLine,
    log: LogFilter,
    /// It follows the volunteer's node, in the federation with this identity.
    narrator: Option<(Hash, Narrator)>,
    samples: ShownSamples,
}

/// Lets a new state through at once, and new numbers in the same state ever more rarely.
#[derive(Default)]
struct LogFilter {
    last: String,
    interval: Duration,
    logged_at: Option<Instant>,
}

impl Printer {
    pub fn new(dir: &Path, stop: &StopSignal) -> Self {
        let line = StatusLine::until(stop);
        Self {
            dir: dir.to_owned(),
            line,
            log: LogFilter::default(),
            narrator: None,
            samples: ShownSamples::default(),
        }
    }

    pub fn print(&mut self, event: &VolunteerEvent<'_>) {
        // A closed terminal must not stop the volunteer.
        let out = &mut Stdout::new();
        match event {
            VolunteerEvent::Page(address) => _ = out.line(format_args!("page    http://{address}")),
            VolunteerEvent::Described(costs) => _ = print_costs(costs, &self.dir, out),
            VolunteerEvent::Checked(checks) => _ = print_readiness(checks, out),
            VolunteerEvent::Doing(activity) => self.fold(activity),
            VolunteerEvent::Notice(text) => events::report(&Notice::info(text)),
            VolunteerEvent::Model(text, dir) => {
                let [(try_it, chat), (keep_it, export)] = model_commands(dir);
                let notice = Notice::info(text).detail(format!("{try_it}: {chat}"));
                events::report(&notice.suggest(keep_it, export));
            }
        }
    }

    fn fold(&mut self, activity: &Activity) {
        let text = activity.to_string();
        let is_new_state = self.log.is_new_state(&text);
        if self.log.is_news(text, Instant::now()) {
            if is_new_state { events::report(activity) } else { events::log(activity) }
        }
        if !terminal::has_status_line() {
            return;
        }
        let parts = match activity {
            Activity::Waiting(why) | Activity::Blocked(why) => vec![StatusPart::new(0, why)],
            Activity::Downloading { bytes, total_bytes, time_left } => {
                let mut parts = StatusPart::bytes("downloading", *bytes, *total_bytes);
                parts.extend(time_left.map(|left| StatusPart::time_left(2, left.as_secs_f64())));
                parts
            }
            Activity::Training { counted, balance, .. } => {
                let own = format!("{} counted", count(*counted, "update"));
                let paid = format!("{own}, {} NEURO paid", round_amount(*balance));
                let mut parts = self.follow_node();
                parts.push(StatusPart::new(1, paid).or_shorter(own));
                parts
            }
        };
        self.line.set(parts);
    }

    /// Shows the events of the run, and returns its parts of the status line.
    fn follow_node(&mut self) -> Vec<StatusPart> {
        let Some(status) = NodeStatus::read(&self.dir) else { return Vec::new() };
        self.narrator.take_if(|(federation, _)| *federation != status.federation);
        let (_, narrator) = self
            .narrator
            .get_or_insert_with(|| (status.federation, Narrator::new(&status, Listener::Onlooker)));
        terminal::show(&self.samples.at_start(&self.dir));
        narrator.follow(&status);
        narrator.status_parts(&status, status.time)
    }

    /// Says what has come of the volunteer's work.
    pub fn ending(&self) -> Vec<ScreenLine> {
        self.line.clear();
        let mut lines = self.samples.at_end(&self.dir);
        lines
            .extend([ScreenLine::Blank, ScreenLine::Heading("This volunteer has stopped.".into())]);
        if let Some(status) = NodeStatus::read(&self.dir) {
            lines.extend(self.narrator.iter().flat_map(|(_, narrator)| narrator.results(&status)));
            let updates = count(status.contribution.updates, "update");
            let paid = round_amount(status.funds.balance);
            let work = format!("{updates} counted, {paid} NEURO paid");
            lines.push(ScreenLine::field("your work", work));
        }
        lines
    }
}

impl LogFilter {
    fn is_new_state(&self, text: &str) -> bool {
        // Words of one or two letters are mostly the units of numbers.
        let words = |text: &str| {
            String::from_iter(text.split(|c: char| !c.is_alphabetic()).filter(|it| it.len() > 2))
        };
        words(text) != words(&self.last)
    }

    fn is_news(&mut self, text: String, now: Instant) -> bool {
        if self.is_new_state(&text) {
            self.interval = MIN_LOG_INTERVAL;
        } else if text != self.last && self.logged_at.is_none_or(|at| now >= at + self.interval) {
            self.interval = (2 * self.interval).min(MAX_LOG_INTERVAL);
        } else {
            return false;
        }
        self.last = text;
        self.logged_at = Some(now);
        true
    }
}

fn print_costs(costs: &Costs, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let Costs { name, plan, offer, forecast, .. } = costs;
    let size = |bytes: u64| format_si(bytes as f64, "B");
    out.line(format_args!(
        "run     {}: {} parameters, rounds of {} steps",
        shown_name(name),
        format_si(plan.dims.parameters() as f64, ""),
        offer.inner_steps
    ))?;
    let pay = offer.pay;
    out.line(match costs.kind {
        _ if pay.0 == 0 => "pay     none".to_owned(),
        CodeKind::Personal => {
            format!("pay     up to {pay} NEURO for each update that counts, after each span")
        }
        CodeKind::Public => format!(
            "pay     by lot: up to {pay} NEURO per correct update on average; a short visit may \
             win nothing"
        ),
    })?;
    if offer.balance.0 > 0 {
        out.line(format_args!("paid    this key has {} NEURO to spend", offer.balance))?;
    }
    let [memory, disk] = [forecast.cpu_bytes(), costs.disk_bytes].map(size);
    out.line(format_args!("needs   {memory} of memory, {disk} of disk"))?;
    let daily = costs.round_bytes().saturating_mul(86_400_000).checked_div(offer.round_ms);
    out.line(format_args!(
        "traffic {} at first, then {} up and {} down per round{}",
        size(costs.download_bytes),
        size(forecast.update_bytes),
        size(forecast.step_bytes),
        daily.map(|bytes| format!(" ({} per day)", size(bytes))).unwrap_or_default()
    ))?;
    if costs.places > 1 {
        out.line(format_args!(
            "        the host sends each round's step to {} places: that takes {} at 100 Mbit/s",
            costs.places,
            format_duration(forecast.step_bytes as f64 * f64::from(costs.places) * 8.0 / 1e8)
        ))?;
    }
    let [(_, chat), (_, export)] = model_commands(dir);
    out.line(format_args!("model   yours to use once it is downloaded: `{chat}`, `{export}`"))
}

/// The commands that use the model in a volunteer's directory, with their purposes.
pub fn model_commands(dir: &Path) -> [(&'static str, String); 2] {
    let name = volunteer_dir::name(dir);
    [
        ("try the model", command_line(["chat", &name])),
        ("keep a copy", command_line(["export", &name, "model"])),
    ]
}

/// A volunteer in one line.
pub fn summary(dir: &VolunteerDir) -> String {
    format!("a volunteer: {}", activity(dir, dir.is_running()))
}

fn activity(dir: &VolunteerDir, is_running: bool) -> String {
    let status = dir.status();
    let text = match (is_running, status) {
        (true, Some(status)) => status.activity,
        (true, None) => "starting".to_owned(),
        (false, status) => match status.and_then(|status| status.failure) {
            Some(why) => format!("not running, because of an error: {why}"),
            None => "not running".to_owned(),
        },
    };
    text.replace('\n', " ")
}

/// The status of a volunteer. It reads only files, so it costs a paused one no traffic.
pub fn view(dir: &VolunteerDir) -> Result<StatusView, Failure> {
    let is_running = dir.is_running();
    let status = dir.status().unwrap_or_default();
    let activity = activity(dir, is_running);
    let key = dir.node().signing_key().ok().map(|key| key.public_key());
    let limits = dir.settings()?.map_or(Vec::new(), |(_, limits)| flags(&limits));
    let service = Service::new(dir.path()).filter(Service::is_installed);
    let service = service.map(|service| service.file().display().to_string());
    let page = status.page.filter(|_| is_running).map(|page| format!("http://{page}"));
    let duty = dir.view().duty(NodeStatus::read(dir.path()).as_ref(), unix_time());
    let json = json!({
        "duty": duty,
        "volunteer": true, "running": is_running, "paused": dir.is_paused(), "activity": activity,
        "key": key, "federation_name": status.run, "page": page, "limits": limits,
        "service": service, "month_bytes": status.month_bytes,
        "balance": status.balance.map(|it| it.0), "balance_time": status.balance.map(|it| it.1),
    });
    let name = volunteer_dir::name(dir.path());
    let balance = status.balance.map(|(amount, time)| {
        let age = format_duration(unix_time().saturating_sub(time) as f64);
        format!("{amount} NEURO {age} ago, which may be out of date")
    });
    let traffic = format!("{} in its latest month", format_si(status.month_bytes as f64, "B"));
    let rows = [
        ("volunteer", Some(activity)),
        ("to do", (duty.severity >= Severity::Warning).then_some(duty.verdict)),
        ("run", status.run.map(|name| shown_name(&name).to_owned())),
        ("key", key.map(|key| key.to_string())),
        ("balance", balance),
        ("traffic", Some(traffic)),
        ("limits", (!limits.is_empty()).then(|| limits.join(" "))),
        ("service", service),
        ("page", page),
    ];
    let mut next = Vec::from_iter((!is_running).then(|| ("start it", start_command(dir))));
    next.extend(dir.is_paused().then(|| ("resume", command_line(["federation", "resume", &name]))));
    next.push(("ask for the balance", command_line(["ledger", "show", &name])));
    next.extend(model_commands(dir.path()).into_iter().filter(|_| dir.has_model()));
    let view = StatusView::new(json, move |out| {
        for (label, text) in rows.iter().filter_map(|(label, it)| Some((label, it.as_ref()?))) {
            out.line(format_args!("{label:10} {text}"))?;
        }
        next_commands(out, &next)
    });
    let status = if is_running { CommandStatus::Done } else { CommandStatus::Unhealthy(3) };
    Ok(StatusView { status, ..view })
}

const MIN_LOG_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(900);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_week_of_progress_is_a_short_log_and_a_new_state_is_never_held_back() {
        let mut filter = LogFilter::default();
        let start = Instant::now();
        let mut is_news =
            |text, seconds| filter.is_news(text, start + Duration::from_secs(seconds));
        let week = 7 * 86_400;
        let lines =
            (0..week).step_by(30).filter(|s| is_news(format!("round {s}, {s} counted"), *s));
        assert!((600..700).contains(&lines.count()));
        assert!(is_news("paused".into(), week));
        assert!(!is_news("paused".into(), 2 * week));
    }
}
