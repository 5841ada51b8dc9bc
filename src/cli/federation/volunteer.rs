//! `neuroshard join` with the address of a host of volunteers.

use std::io::{self, IsTerminal};
use std::mem::discriminant;
use std::num::NonZeroU64;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use neuroshard_base::plot::format_si;
use neuroshard_kernels::backend::malloc;
use neuroshard_node::node::{JoinAddress, KEY_FILE};
use neuroshard_train::parallel::available_bytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::join::Args;
use super::node_report::print_readiness;
use super::node_status::log_line;
use crate::cli::output::{Stdout, printable};
use crate::cli::{CommandStatus, FAILED, Failure};
use crate::job::StopSignal;
use crate::job::federation::{
    Activity, Costs, NodeDir, ResourceLimits, VolunteerConfig, VolunteerEvent, volunteer,
};

/// Volunteers in `dir`, until the run has finished or a stop is requested.
pub fn run(
    args: &Args,
    address: &JoinAddress,
    dir: NodeDir,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    for (flag, bytes) in [("--memory", args.memory), ("--disk", args.disk)] {
        if bytes.is_some_and(|bytes| bytes < MIN_BYTES) {
            return Err(format!("{flag}: a volunteer needs at least 128MiB").into());
        }
    }
    let free = available_bytes().unwrap_or(u64::MAX);
    let limits = ResourceLimits {
        threads: args.threads.map_or(0, usize::from),
        memory_bytes: args.memory.unwrap_or(free).min(free),
        disk_bytes: args.disk,
        bytes_per_second: args
            .mbit
            .and_then(|mbit| NonZeroU64::new((mbit * PAYLOAD_BYTES_PER_MBIT).ceil() as u64)),
    };
    let nice = if args.threads.is_some() { 0 } else { NICE };
    confine(limits.threads, nice, limits.memory_bytes)
        .map_err(|error| format!("cannot set this process's limits: {error}"))?;
    out.line(format_args!(
        "key     {}: it owns your pay; back it up",
        dir.path().join(KEY_FILE).display()
    ))?;
    let config = VolunteerConfig { dir, address: address.clone(), limits, attack: args.cheat };
    let printer = Mutex::new(Printer {
        bar: io::stderr().is_terminal().then(ProgressBar::no_length),
        logged: None,
    });
    volunteer(&config, &StopSignal::with_signal_handlers()?, move |event| {
        printer.lock().unwrap_or_else(PoisonError::into_inner).print(&event);
    })?;
    Ok(CommandStatus::Done)
}

/// Has the kernel confine this thread, and those that it starts, to `cores` cores (0: all), a
/// `nice` value, and `memory_bytes` of private writable memory for the whole process.
fn confine(cores: usize, nice: i32, memory_bytes: u64) -> std::io::Result<()> {
    // Elsewhere, only the number of compute threads is limited.
    #[cfg(not(target_os = "linux"))]
    let _ = cores;
    #[cfg(target_os = "linux")]
    if cores > 0 {
        let allowed = sched_getaffinity(None)?;
        let cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
        // Several such processes should not all choose the same cores.
        let first = (std::process::id() % allowed.count()) as usize;
        let mut chosen = CpuSet::new();
        cpus.cycle().skip(first).take(cores.min(CpuSet::MAX_CPU)).for_each(|cpu| chosen.set(cpu));
        sched_setaffinity(None, &chosen)?;
    }
    rustix::process::nice(nice)?;
    let data = getrlimit(Resource::Data);
    let current = Some(memory_bytes.min(data.current.unwrap_or(u64::MAX)));
    setrlimit(Resource::Data, Rlimit { current, ..data })?;
    malloc::exit_on_abort("error: aborted, probably at the limit of --memory\n", FAILED.into());
    Ok(())
}

/// Keeps one live line on a terminal. Elsewhere it logs changes of state, and progress at times.
struct Printer {
    bar: Option<ProgressBar>,
    logged: Option<(Activity, Instant)>,
}

impl Printer {
    fn print(&mut self, event: &VolunteerEvent<'_>) {
        // A closed terminal must not stop the volunteer.
        let print = || _ = print_event(event, &mut Stdout::new());
        match (event, &self.bar) {
            (VolunteerEvent::Doing(activity), Some(bar)) => draw(bar, activity),
            (VolunteerEvent::Doing(activity), None) if self.is_news(activity) => {
                self.logged = Some((Activity::clone(activity), Instant::now()));
                print();
            }
            (VolunteerEvent::Doing(_), None) => {}
            (_, Some(bar)) => bar.suspend(print),
            (_, None) => print(),
        }
    }

    fn is_news(&self, activity: &Activity) -> bool {
        self.logged.as_ref().is_none_or(|(last, at)| {
            let is_progress = discriminant(last) == discriminant(activity)
                && !matches!(last, Activity::Waiting(_));
            last != activity && (!is_progress || at.elapsed() >= LOG_INTERVAL)
        })
    }
}

fn draw(bar: &ProgressBar, activity: &Activity) {
    let mut template = "{wide_msg}";
    if let Activity::Downloading { bytes, total_bytes } = activity {
        template = "{msg} {wide_bar}";
        bar.set_length(*total_bytes);
        bar.set_position(*bytes);
    }
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(printable(&activity.to_string()).replace('\n', " "));
}

fn print_event(event: &VolunteerEvent<'_>, out: &mut Stdout) -> Result<(), Failure> {
    match event {
        VolunteerEvent::Page(address) => out.line(format_args!("page    http://{address}"))?,
        VolunteerEvent::Described(costs) => print_costs(costs, out)?,
        VolunteerEvent::Checked(checks) => print_readiness(checks, out)?,
        VolunteerEvent::Doing(activity) => log_line(&activity.to_string()),
        VolunteerEvent::Notice(text) => log_line(text),
    }
    Ok(())
}

fn print_costs(costs: &Costs, out: &mut Stdout) -> Result<(), Failure> {
    let Costs { name, plan, offer, .. } = costs;
    let parameters = format_si(plan.dims.parameters() as f64, "");
    let format_bytes = |bytes: u64| format_si(bytes as f64, "B");
    let steps = offer.inner_steps;
    out.line(format_args!("run     {name}: {parameters} parameters, rounds of {steps} steps"))?;
    out.line(format_args!("pay     {} NEURO for each update that counts", offer.pay))?;
    if offer.balance.0 > 0 {
        out.line(format_args!("paid    this key has {} NEURO to spend", offer.balance))?;
    }
    let memory = format_bytes(costs.device_bytes.saturating_add(costs.host_bytes));
    out.line(format_args!(
        "needs   {memory} of memory, {} of disk",
        format_bytes(costs.disk_bytes)
    ))?;
    let hourly = costs.round_bytes.saturating_mul(3_600_000).checked_div(offer.round_ms);
    out.line(format_args!(
        "traffic {} at first, then up to {} each way per round{}",
        format_bytes(costs.download_bytes),
        format_bytes(costs.round_bytes),
        hourly.map(|bytes| format!(" ({} per hour)", format_bytes(bytes))).unwrap_or_default()
    ))
}

const MIN_BYTES: u64 = 128 << 20;
/// How much a volunteer that may use all cores lowers its priority.
const NICE: i32 = 10;
/// A tenth is left for packet headers and acknowledgements.
const PAYLOAD_BYTES_PER_MBIT: f64 = 0.9e6 / 8.0;
const LOG_INTERVAL: Duration = Duration::from_secs(10);
