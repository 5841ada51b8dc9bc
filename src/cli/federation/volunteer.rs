//! A volunteer's commands: `join` with a host's address, `status`, and `federation pause`, `resume`
//! and `leave`.

use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use neuroshard_base::shell::quote;
use neuroshard_kernels::backend::malloc;
use neuroshard_node::{JoinAddress, KEY_FILE};
use neuroshard_volunteer::{
    HostedAccount, Service, ServiceStart, VolunteerConfig, VolunteerDir, VolunteerLimits, volunteer,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::join::Args;
use super::volunteer_report::{Printer, model_commands};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::volunteer_dir::{self, path_or_volunteer};
use crate::cli::{CommandStatus, Failure};
use crate::job::StopSignal;

pub const PAUSE_HELP: &str = "\
Examples:
  neuroshard federation pause

A paused volunteer gives up its place, and uses neither the processor nor the network. It stays
paused after a restart, until `neuroshard federation resume`.";

pub const RESUME_HELP: &str = "\
Examples:
  neuroshard federation resume

The conditions of --when still apply. An invited member continues with `federation start`.";

/// Arguments of `federation pause` and `federation resume`.
#[derive(Debug, clap::Args)]
pub struct PauseArgs {
    /// The volunteer's directory, if you have passed --dir to `join`.
    #[arg(value_name = "DIR", value_parser = path_or_volunteer())]
    dir: Option<PathBuf>,
}

/// Volunteers until it is told to stop. Without an `address`, it continues as it last ran.
pub fn run(
    args: &Args,
    address: Option<JoinAddress>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let dir = VolunteerDir::new(given_or_default(args.dir.as_deref())?);
    let (address, limits) = match address {
        Some(address) => (address, VolunteerLimits::default()),
        None => dir.settings()?.ok_or(NO_ADDRESS)?,
    };
    let limits = with_flags(limits, args)?;
    let config = VolunteerConfig { dir, address, limits, attack: args.cheat };
    let key = config.dir.path().join(KEY_FILE);
    out.line(format_args!("key     {}: it owns your pay; back it up", key.display()))?;
    if args.service {
        return install(&config, out);
    }
    confine(&config.limits)
        .map_err(|error| format!("cannot set this process's limits: {error}"))?;
    let stop = StopSignal::with_signal_handlers()?;
    let printer = Mutex::new(Printer::new(config.dir.path(), &stop));
    let printer = || printer.lock().unwrap_or_else(PoisonError::into_inner);
    volunteer(&config, &stop, |event| printer().print(&event))?;
    let mut next = vec![("volunteer again", start_command(&config.dir))];
    next.extend(model_commands(config.dir.path()).into_iter().filter(|_| config.dir.has_model()));
    // A closed terminal is no failure.
    _ = out.show(&printer().ending());
    _ = next_commands(out, &next);
    Ok(CommandStatus::Done)
}

fn with_flags(saved: VolunteerLimits, args: &Args) -> Result<VolunteerLimits, Failure> {
    for (flag, bytes) in [("--memory", args.memory), ("--disk", args.disk)] {
        if bytes.is_some_and(|bytes| bytes < MIN_BYTES) {
            return Err(format!("{flag}: a volunteer needs at least 128MiB").into());
        }
    }
    if args.monthly_data == Some(0) {
        return Err("--monthly-data: a volunteer needs some; for no limit, leave it out".into());
    }
    let rate = |mbit: f64| NonZeroU64::new((mbit * PAYLOAD_BYTES_PER_MBIT).round().max(1.0) as u64);
    Ok(VolunteerLimits {
        threads: args.threads.or(saved.threads),
        memory_bytes: args.memory.or(saved.memory_bytes),
        disk_bytes: args.disk.or(saved.disk_bytes),
        bytes_per_second: args.mbit.and_then(rate).or(saved.bytes_per_second),
        monthly_bytes: args.monthly_data.or(saved.monthly_bytes),
        when: if args.when.is_empty() { saved.when } else { args.when.clone() },
    })
}

/// The flags that set `limits`.
pub(super) fn flags(limits: &VolunteerLimits) -> Vec<String> {
    let size = |bytes: u64| {
        let units = [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB")];
        let unit = units.into_iter().find(|(scale, _)| bytes.is_multiple_of(*scale));
        let (scale, name) = unit.unwrap_or((1, "B"));
        format!("{}{name}", bytes / scale)
    };
    let when = Vec::from_iter(limits.when.iter().map(ToString::to_string)).join(",");
    let mbit = limits.bytes_per_second.map(|rate| rate.get() as f64 / PAYLOAD_BYTES_PER_MBIT);
    let flags = [
        limits.threads.map(|threads| format!("--threads={threads}")),
        limits.memory_bytes.map(|bytes| format!("--memory={}", size(bytes))),
        limits.disk_bytes.map(|bytes| format!("--disk={}", size(bytes))),
        mbit.map(|mbit| format!("--mbit={mbit}")),
        limits.monthly_bytes.map(|bytes| format!("--monthly-data={}", size(bytes))),
        (!when.is_empty()).then(|| format!("--when={when}")),
    ];
    flags.into_iter().flatten().collect()
}

/// Hands the volunteer to the user's service manager. The service has all settings in its command,
/// so that it needs nothing in the directory but the key.
fn install(config: &VolunteerConfig, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let VolunteerConfig { dir, address, limits, .. } = config;
    // A mistyped or outdated address must not replace one that works.
    if dir.has_other_address(address) {
        HostedAccount::at(address.clone(), dir.node().signing_key()?)?;
    }
    dir.stop()?;
    drop(dir.claim()?);
    dir.save_settings(address, limits)?;
    let service = Service::new(dir.path()).ok_or("--service needs a home directory; set $HOME")?;
    let text = |path: PathBuf| {
        let text = path.into_os_string().into_string();
        text.map_err(|path| format!("--service: {} is not valid UTF-8", path.display()))
    };
    let mut command = vec![text(std::env::current_exe()?)?, "join".into(), address.to_string()];
    command.push(format!("--dir={}", text(dir.path().canonicalize()?)?));
    command.extend(flags(limits));
    let start = match service.install(&command)? {
        ServiceStart::AtBoot => "it runs now, and after every boot",
        ServiceStart::AtLogin => "it runs now, and whenever you are logged in",
    };
    out.line(format_args!("service {}: {start}", service.file().display()))?;
    let name = volunteer_dir::name(dir.path());
    let mut next = vec![
        ("see what it does", command_line(["status", &name])),
        ("take a break", command_line(["federation", "pause", &name])),
        ("remove the service", command_line(["federation", "leave", &name])),
    ];
    next.extend(model_commands(dir.path()));
    next_commands(out, &next)?;
    Ok(CommandStatus::Done)
}

/// Runs `federation pause`.
pub fn pause(args: &PauseArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let dir = args.open()?;
    dir.pause()?;
    let resume = command_line(["federation", "resume", &volunteer_dir::name(dir.path())]);
    out.line(format_args!("paused, also after a restart, until you run\n  {resume}"))?;
    Ok(CommandStatus::Done)
}

/// Runs `federation resume`.
pub fn resume(args: &PauseArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let dir = args.open()?;
    dir.resume()?;
    if dir.is_running() {
        out.line("resumed")?;
    } else {
        out.line(format_args!("resumed, but it is not running; run\n  {}", start_command(&dir)))?;
    }
    Ok(CommandStatus::Done)
}

/// Runs `federation leave` for a volunteer.
pub fn leave(dir: &VolunteerDir, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if let Some(service) = Service::new(dir.path()).filter(Service::is_installed) {
        service.remove()?;
        out.line(format_args!("removed the service {}", service.file().display()))?;
    }
    dir.stop()?;
    dir.resume()?;
    out.line(format_args!(
        "this volunteer has stopped. {} keeps its model, and the key that owns its pay",
        dir.path().display()
    ))?;
    let mut next = vec![("volunteer again", start_command(dir))];
    next.extend(model_commands(dir.path()).into_iter().filter(|_| dir.has_model()));
    next_commands(out, &next)?;
    Ok(CommandStatus::Done)
}

/// The command that continues the volunteer in `dir`.
pub(super) fn start_command(dir: &VolunteerDir) -> String {
    match volunteer_dir::is_default(dir.path()) {
        true => command_line(["join"]),
        false => command_line(["join", "--dir", &dir.path().to_string_lossy()]),
    }
}

impl PauseArgs {
    fn open(&self) -> Result<VolunteerDir, Failure> {
        let path = given_or_default(self.dir.as_deref())?;
        VolunteerDir::open(&path).ok_or_else(|| {
            format!(
                "{} has no volunteer; name the --dir of its `join`. An invited member pauses with \
                 Ctrl-C, and continues with `neuroshard federation start`",
                quote(&path)
            )
            .into()
        })
    }
}

fn given_or_default(dir: Option<&Path>) -> Result<PathBuf, Failure> {
    let dir = dir.map(Path::to_owned).or_else(volunteer_dir::default_dir);
    Ok(dir.ok_or("you have no home directory; set $HOME, or name a directory")?)
}

/// Applies the limits that concern the whole process. Call it before starting threads.
fn confine(limits: &VolunteerLimits) -> io::Result<()> {
    match limits.threads {
        // The kernels get their threads from the settings. Pinning them to cores would not work for
        // several volunteers on one machine, which cannot see each other from their containers.
        Some(threads) => {
            _ = rayon::ThreadPoolBuilder::new().num_threads(threads.into()).build_global();
        }
        None => _ = rustix::process::nice(NICE)?,
    }
    // If memory runs out, Linux should end this process before any of the owner's.
    _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    if let Some(bytes) = limits.memory_bytes {
        let data = getrlimit(Resource::Data);
        // The kernel also counts what is never touched. So this is only the backstop for a sudden
        // allocation, and the volunteer itself watches what it really uses.
        let allowed = bytes.saturating_add(bytes / 2).saturating_add(STACKS_BYTES);
        let current = allowed.min(data.current.unwrap_or(u64::MAX));
        setrlimit(Resource::Data, Rlimit { current: Some(current), ..data })?;
        malloc::exit_on_abort("error: aborted, probably at the limit of --memory\n", CRASHED);
    }
    Ok(())
}

const NO_ADDRESS: &str = "name the file with your invitation, or the address that a host has \
    published for volunteers. Only a volunteer that has run before needs neither";
const MIN_BYTES: u64 = 128 << 20;
const STACKS_BYTES: u64 = 128 << 20;
/// The exit code after which, unlike after an error, a service manager starts it again.
const CRASHED: i32 = 70;
/// How much a volunteer that may use all cores lowers its priority.
const NICE: i32 = 10;
/// A tenth is left for packet headers and acknowledgements.
const PAYLOAD_BYTES_PER_MBIT: f64 = 0.9e6 / 8.0;

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Join {
        #[command(flatten)]
        args: Args,
    }

    fn limits(saved: VolunteerLimits, flags: &[String]) -> VolunteerLimits {
        let words = std::iter::once("join").chain(flags.iter().map(String::as_str));
        with_flags(saved, &Join::parse_from(words).args).unwrap()
    }

    #[test]
    fn a_service_gets_the_same_limits_and_a_flag_replaces_only_its_own() {
        let given = "--threads=3 --memory=1.5GiB --disk=1234567890B --mbit=0.7 \
                     --monthly-data=20GB --when=22-7,idle --when=plugged-in";
        let first =
            limits(VolunteerLimits::default(), &Vec::from_iter(given.split(' ').map(String::from)));
        assert_eq!((flags(&first).len(), first.when.len()), (6, 3));
        assert_eq!(limits(VolunteerLimits::default(), &flags(&first)), first);
        let changed = limits(first.clone(), &["--threads=1".into()]);
        assert_eq!(changed, VolunteerLimits { threads: Some(1), ..first });
    }
}
