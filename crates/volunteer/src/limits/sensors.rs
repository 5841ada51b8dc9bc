//! Whether a machine runs on its battery, and whether somebody uses it.
//!
//! Linux tells both through files, which are read below a `root` that tests can replace. macOS
//! tells them through commands. What cannot be read never pauses a volunteer.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A machine without a battery is plugged in.
pub(super) fn is_on_battery(root: &Path) -> bool {
    if cfg!(target_os = "macos") {
        return output("pmset", &["-g", "batt"]).contains("'Battery Power'");
    }
    let mut is_discharging = false;
    for supply in fs::read_dir(root.join("sys/class/power_supply")).into_iter().flatten().flatten()
    {
        let is = |name: &str, value: &str| {
            fs::read_to_string(supply.path().join(name)).is_ok_and(|text| text.trim() == value)
        };
        // The battery of a mouse has this scope.
        if is("scope", "Device") {
            continue;
        }
        if is("type", "Battery") {
            is_discharging |= is("status", "Discharging");
        } else if is("online", "1") {
            return false;
        }
    }
    is_discharging
}

/// Watches the CPU time of other programs, and input.
#[derive(Default)]
pub(super) struct IdleWatch {
    sampled: Option<(Instant, Option<CpuTicks>)>,
    /// `None` until there are two samples to compare.
    quiet_from: Option<Instant>,
}

/// CPU time since the boot, summed over all cores.
#[derive(Clone, Copy)]
struct CpuTicks {
    total: u64,
    of_others: u64,
    cores: u64,
}

impl IdleWatch {
    /// Whether the machine was used within the last [`QUIET_TIME`], or it is too early to tell.
    pub fn is_in_use(&mut self, root: &Path, now: Instant) -> bool {
        if self.sampled.is_none_or(|(time, _)| now >= time + SAMPLE_PERIOD) {
            let ticks = CpuTicks::read(root);
            if let Some((_, before)) = self.sampled.replace((now, ticks)) {
                let is_busy = match before.zip(ticks) {
                    Some((before, ticks)) => ticks.is_busy_since(before),
                    None => cfg!(target_os = "macos") && is_mac_busy(),
                };
                let unused = if is_busy { Some(Duration::ZERO) } else { time_since_input(root) };
                let wait = QUIET_TIME.saturating_sub(unused.unwrap_or(QUIET_TIME));
                self.quiet_from = self.quiet_from.max(Some(now + wait));
            }
        }
        self.quiet_from.is_none_or(|time| now < time)
    }
}

impl CpuTicks {
    fn read(root: &Path) -> Option<Self> {
        let numbers = |text: &str, skipped: usize, count: usize| -> Option<Vec<u64>> {
            text.split_whitespace().skip(skipped).take(count).map(|it| it.parse().ok()).collect()
        };
        let all = fs::read_to_string(root.join("proc/stat")).ok()?;
        let [user, nice, system, idle, iowait] = numbers(&all, 1, 5)?[..] else { return None };
        let own = fs::read_to_string(root.join("proc/self/stat")).ok()?;
        // The fields utime and stime. The program's name before them may contain spaces.
        let own: u64 = numbers(own.rsplit_once(')')?.1, 11, 2)?.iter().sum();
        let busy = user + nice + system;
        Some(Self {
            total: busy + idle + iowait,
            of_others: busy.saturating_sub(own),
            cores: all.lines().skip(1).filter(|line| line.starts_with("cpu")).count() as u64,
        })
    }

    /// Whether other programs have used more than one core, or a quarter of a smaller machine.
    fn is_busy_since(self, before: Self) -> bool {
        let of_others = self.of_others.saturating_sub(before.of_others);
        of_others * self.cores.max(4) > self.total.saturating_sub(before.total)
    }
}

/// Whether other programs use more than one core.
fn is_mac_busy() -> bool {
    let own = std::process::id().to_string();
    let table = output("ps", &["-A", "-o", "pid=", "-o", "%cpu="]);
    let rows = table.lines().filter_map(|line| line.trim().split_once(' '));
    let others = rows.filter(|(id, _)| *id != own);
    others.filter_map(|(_, percent)| percent.trim().parse::<f64>().ok()).sum::<f64>() > 100.0
}

/// On Linux only terminals count, because a desktop's input is private to its display server.
fn time_since_input(root: &Path) -> Option<Duration> {
    if cfg!(target_os = "macos") {
        let registry = output("ioreg", &["-c", "IOHIDSystem", "-d", "4"]);
        let nanoseconds = registry.split_once("\"HIDIdleTime\" = ")?.1.lines().next()?;
        return nanoseconds.trim().parse().ok().map(Duration::from_nanos);
    }
    let pseudo = fs::read_dir(root.join("dev/pts")).into_iter().flatten().flatten();
    let pseudo = pseudo.map(|entry| entry.path()).filter(|path| !path.ends_with("ptmx"));
    let consoles = (1..=6).map(|number| root.join(format!("dev/tty{number}")));
    // A time in the future is from before the clock was set back.
    let ages = pseudo.chain(consoles).map(|it| it.metadata().ok()?.accessed().ok()?.elapsed().ok());
    ages.flatten().min()
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output =
        Command::new(program).args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).output();
    output.map(|it| String::from_utf8_lossy(&it.stdout).into_owned()).unwrap_or_default()
}

/// How long a machine must be unused to be idle. A shorter gap would not even cover a download.
pub(super) const QUIET_TIME: Duration = Duration::from_secs(180);
/// A program that starts is busy for less than this.
const SAMPLE_PERIOD: Duration = Duration::from_secs(10);

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    fn write(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    }

    #[test]
    fn only_the_machines_own_discharging_battery_counts() {
        let root = tempfile::tempdir().unwrap();
        let supply = |name: &str, values: &str| {
            for (file, value) in values.split(' ').filter_map(|it| it.split_once('=')) {
                write(root.path(), &format!("sys/class/power_supply/{name}/{file}"), value);
            }
            is_on_battery(root.path())
        };
        assert!(!is_on_battery(root.path()));
        assert!(!supply("mouse", "type=Battery status=Discharging scope=Device online=1"));
        assert!(!supply("AC", "type=Mains online=0"));
        assert!(!supply("BAT0", "type=Battery status=Full"));
        assert!(supply("BAT0", "status=Discharging"));
        // A weak charger lets the battery drain under load. Pausing would only alternate with work.
        assert!(!supply("ucsi", "type=USB online=1"));
    }

    #[test]
    fn other_programs_and_typing_make_a_machine_busy_but_the_volunteer_does_not() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        let mut watch = IdleWatch::default();
        let mut now = Instant::now();
        let mut ticks = [0; 3];
        // Two cores have 200 ticks in a second.
        let mut is_in_use_after = |seconds: u64, others: u64, own: u64| {
            now += Duration::from_secs(seconds);
            for (sum, rate) in ticks.iter_mut().zip([others, own, 200 - others - own]) {
                *sum += rate * seconds;
            }
            let [others, own, idle] = ticks;
            write(root, "proc/stat", &format!("cpu  {others} {own} 0 {idle} 0 0\ncpu0 1\ncpu1 1"));
            write(root, "proc/self/stat", &format!("7 (a) b) R 1 1 1 0 -1 0 0 0 0 0 {own} 0 0"));
            watch.is_in_use(root, now)
        };
        assert!(is_in_use_after(0, 0, 0), "it is too early to tell");
        assert!(!is_in_use_after(10, 20, 0));
        assert!(!is_in_use_after(10, 20, 180));
        assert!(is_in_use_after(10, 90, 110));
        assert!(is_in_use_after(170, 0, 0));
        assert!(!is_in_use_after(10, 0, 0));
        write(root, "dev/pts/3", "");
        assert!(is_in_use_after(10, 0, 0));
    }
}
