//! `neuroshard join` and `federation invite --volunteer`, as real processes.

use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::{ChecksStatus, JoinAddress, NodeStatus};
use rustix::process::Signal;

use super::{Federation, Process, TIMEOUT, ok, program, refused};

impl Federation {
    /// One member that trains, and has one place. Returns its join address too.
    fn with_host(number: usize, sets: &[&str]) -> (Self, String) {
        let mut federation = Self::with(number, 1, sets);
        federation.start_all();
        federation.wait_for_rounds(0, 4);
        let address = federation.join_address("public");
        (federation, address)
    }

    pub(super) fn join_address(&self, code: &str) -> String {
        let printed = ok(&["federation", "invite", &self.dir(0), "--volunteer", code]);
        printed.split_whitespace().last().unwrap().trim_matches('\'').to_owned()
    }

    pub(super) fn start_volunteer(&self, index: usize, address: &str, flags: &[&str]) -> Process {
        let args = ["join", address, "--dir", &self.dir(index), "--threads=1"];
        Process::start(&self.path(index).with_extension("log"), program(&[&args, flags].concat()))
    }

    pub(super) fn volunteer_log(&self, index: usize) -> String {
        fs::read_to_string(self.path(index).with_extension("log")).unwrap()
    }

    #[track_caller]
    fn wait_for_volunteer(&self, index: usize, words: &str) {
        self.wait(words, |this| this.volunteer_log(index).contains(words));
    }

    #[track_caller]
    pub(super) fn wait_for_update(&self, index: usize) {
        let before = NodeStatus::read(&self.path(index)).map_or(0, |it| it.contribution.updates);
        self.wait("an update counts", |this| {
            this.shows(index, |it| it.contribution.updates > before)
        });
    }
}

#[test]
fn volunteers_take_turns_and_return_after_sleep() {
    let (federation, address) = Federation::with_host(13, &[]);
    let mut first = federation.start_volunteer(1, &address, &["--memory=512MiB", "--mbit=10"]);
    federation.wait_for_update(1);
    let limits = fs::read_to_string(format!("/proc/{}/limits", first.0.id())).unwrap();
    assert!(limits.contains(&((512 + 256 + 128) << 20).to_string()), "{limits}");

    let mut second = federation.start_volunteer(2, &address, &[]);
    federation.wait_for_volunteer(2, "number 1 in line");
    federation
        .wait("the line", |this| this.shows(0, |it| it.hosting.as_ref().unwrap().applicants == 1));
    let page_of = |index| {
        let log = federation.volunteer_log(index);
        let page = log.split_once("http://").unwrap().1.lines().next().unwrap();
        let mut stream = TcpStream::connect(page).unwrap();
        write!(stream, "GET / HTTP/1.0\r\nHost: {page}\r\n\r\n").unwrap();
        io::read_to_string(stream).unwrap()
    };
    assert!(page_of(2).contains("number 1 in line"));
    // Only a volunteer that has had a place has a row of its own.
    assert!(page_of(1).contains(">this PC") && !page_of(2).contains(">this PC"));

    // An absent volunteer blocks nobody.
    first.signal(Signal::STOP);
    federation.wait_for_update(2);
    first.signal(Signal::CONT);
    federation.wait_for_volunteer(1, "applies again");
    // In line, it does not block other commands.
    ok(&["ledger", "show", &federation.dir(1)]);
    // A place passes on, although its holder stays.
    federation.wait_for_update(1);
    federation.wait_for_volunteer(2, "applies again");
    for process in [&mut first, &mut second] {
        process.signal(Signal::INT);
        assert!(process.0.wait().unwrap().success());
    }
}

#[test]
fn a_cheater_is_told_of_its_failed_check_and_of_its_revoked_address() {
    let (federation, _) = Federation::with_host(14, &[]);
    let address = federation.join_address("club");
    let mut cheater = federation.start_volunteer(1, &address, &["--cheat=false_step"]);
    federation.wait_for_volunteer(1, "failed the host's check");
    let dir = federation.dir(2);
    refused(&["join", &address, "--dir", &dir], "belongs to another key");
    let mut forged: JoinAddress = address.parse().unwrap();
    forged.host = ok(&["key", &federation.dir(3)]).trim().parse().unwrap();
    refused(&["join", &forged.to_string(), "--dir", &dir], "ask for a new address");

    ok(&["federation", "invite", &federation.dir(0), "--revoke=club"]);
    federation.wait_for_volunteer(1, "ask it for a new one; retrying");
    assert_eq!(cheater.0.try_wait().unwrap(), None);
    // A service is not installed with an address that has never worked.
    let args = ["join", &forged.to_string(), "--dir", &federation.dir(1), "--service"];
    refused(&args, "ask for a new address");
    assert_eq!(cheater.0.try_wait().unwrap(), None);
}

#[test]
fn the_volunteers_of_demo_fetch_its_dataset_and_are_reported() {
    let temp = tempfile::tempdir().unwrap();
    let [text, data, dir, log] =
        ["text.txt", "data", "f", "log"].map(|name| temp.path().join(name).display().to_string());
    fs::write(&text, String::from_iter((0..20_000_u64).map(|n| format!("{}\n\n", n * n)))).unwrap();
    ok(&["prepare", &text, "--out", &data, "--vocab-size=300"]);
    let mut demo = program(&["demo", "--members=2", "--volunteers=1", "--json", "--dir", &dir]);
    let sets = ["model.width=32", "model.layers=1", "train.seq_len=8", "outer.inner_steps=2"];
    demo.args(sets.map(|set| format!("--set={set}"))).arg(format!("--set=data.dir={data}"));
    let mut demo = Process::start(log.as_ref(), demo);
    let begun = Instant::now();
    let printed = || fs::read_to_string(&log).unwrap_or_default();
    let is_paid = |checks: ChecksStatus| checks.record.iter().any(|it| it.paid.0 > 0);
    let host = temp.path().join("f/anna");
    while !NodeStatus::read(&host).and_then(|status| status.checks).is_some_and(is_paid) {
        assert!(begun.elapsed() < TIMEOUT, "no volunteer was paid in\n{}", printed());
        sleep(Duration::from_millis(50));
    }
    demo.signal(Signal::TERM);
    assert!(demo.0.wait().unwrap().success(), "{}", printed());
    let result: serde_json::Value =
        serde_json::from_str(printed().lines().last().unwrap()).unwrap();
    let count = |key| result["volunteers"][key].as_u64().unwrap();
    assert_eq!(["seated", "falsely_accused", "paid"].map(count), [1, 0, 1]);
    assert!(count("counted_updates") > 0);
}
