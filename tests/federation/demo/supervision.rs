//! `neuroshard demo` itself, while its members are killed.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::NodeStatus;
use rustix::process::{Pid, Signal, kill_process};

use super::{Process, SHORT, SMALL, TIMEOUT, program};

#[test]
fn demo_continues_when_a_member_is_killed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("f");
    let log = temp.path().join("demo.log");
    let mut demo = program(&["demo", "--verbose", "--cheat=none", "--minutes=10", "--dir"]);
    demo.arg(&dir).args(SMALL.iter().chain(SHORT).map(|set| format!("--set={set}")));
    let mut demo = Process::start(&log, demo);
    let printed = || fs::read_to_string(&log).unwrap_or_default();
    let wait_for = |after: &str, words: &str| {
        let begun = Instant::now();
        while !printed().split_once(after).is_some_and(|(_, later)| later.contains(words)) {
            assert!(begun.elapsed() < TIMEOUT, "no `{words}` after `{after}` in\n{}", printed());
            sleep(Duration::from_millis(50));
        }
    };
    wait_for("", "round    1");

    // The first member is the one whose rounds are printed.
    for flag in ["--only=node", "--only=trainer"] {
        kill_process(child(&demo, flag, &dir.join("anna")), Signal::KILL).unwrap();
    }
    wait_for("anna's node has ended", "counted ben clara david");
    wait_for("anna's trainer is restarted", "counted anna");

    demo.signal(Signal::TERM);
    assert_eq!(demo.0.wait().unwrap().code(), Some(0), "{}", printed());
    assert!(printed().contains(", identical on "), "{}", printed());
    assert_eq!(NodeStatus::read(&dir.join("ben")).unwrap().convictions, []);
}

/// The child process that runs with `flag` for the member in `dir`.
fn child(parent: &Process, flag: &str, dir: &Path) -> Pid {
    let parent = parent.0.id().to_string();
    let is_meant = |pid: &i32| {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let line = read("cmdline");
        let stat = read("stat");
        let words: Vec<_> = line.split('\0').collect();
        // The state and the parent PID follow the program's name.
        let of = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1));
        of == Some(&parent) && words.contains(&flag) && words.get(3).copied() == dir.to_str()
    };
    let names = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.file_name());
    let mut pids = names.filter_map(|name| name.to_str()?.parse().ok());
    Pid::from_raw(pids.find(is_meant).unwrap()).unwrap()
}
