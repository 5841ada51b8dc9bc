//! `neuroshard join` and `federation invite --volunteer`, as real processes.

use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::node::{JoinAddress, NodeStatus, read_ledger};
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

    fn join_address(&self, code: &str) -> String {
        let printed = ok(&["federation", "invite", &self.dir(0), "--volunteer", code]);
        printed.split_whitespace().last().unwrap().trim_matches('\'').to_owned()
    }

    fn start_volunteer(&self, index: usize, address: &str, flags: &[&str]) -> Process {
        let args = ["join", address, "--dir", &self.dir(index), "--threads=1"];
        Process::start(&self.path(index).with_extension("log"), program(&[&args, flags].concat()))
    }

    fn volunteer_log(&self, index: usize) -> String {
        fs::read_to_string(self.path(index).with_extension("log")).unwrap()
    }

    #[track_caller]
    fn wait_for_volunteer(&self, index: usize, words: &str) {
        self.wait(words, |this| this.volunteer_log(index).contains(words));
    }

    #[track_caller]
    fn wait_for_update(&self, index: usize) {
        let before = NodeStatus::read(&self.path(index)).map_or(0, |it| it.contribution.updates);
        self.wait("an update counts", |this| {
            this.shows(index, |it| it.contribution.updates > before)
        });
    }
}

#[test]
fn volunteers_take_turns_return_after_sleep_and_are_paid_in_their_absence() {
    let (federation, address) = Federation::with_host(13, &[]);
    let mut first = federation.start_volunteer(1, &address, &["--memory=512MiB", "--mbit=10"]);
    federation.wait_for_update(1);
    let limits = fs::read_to_string(format!("/proc/{}/limits", first.0.id())).unwrap();
    assert!(limits.contains(&(512 << 20).to_string()), "{limits}");

    let mut second = federation.start_volunteer(2, &address, &[]);
    federation.wait_for_volunteer(2, "number 1 in line");
    federation
        .wait("the line", |this| this.shows(0, |it| it.hosting.as_ref().unwrap().applicants == 1));
    let log = federation.volunteer_log(2);
    let page = log.split_once("http://").unwrap().1.lines().next().unwrap();
    let mut stream = TcpStream::connect(page).unwrap();
    write!(stream, "GET / HTTP/1.0\r\nHost: {page}\r\n\r\n").unwrap();
    assert!(io::read_to_string(stream).unwrap().contains("number 1 in line"));

    // An absent volunteer blocks nobody.
    first.signal(Signal::STOP);
    federation.wait_for_update(2);
    first.signal(Signal::CONT);
    federation.wait_for_volunteer(1, "applies again");
    // In line, it shows the pay that has settled, and does not block other commands.
    federation.wait_for_volunteer(1, "NEURO spendable");
    ok(&["ledger", "show", &federation.dir(1)]);
    second.signal(Signal::INT);
    assert!(second.0.wait().unwrap().success());
    federation.wait_for_update(1);

    let status = NodeStatus::read(&federation.path(2)).unwrap();
    let ledger = read_ledger(&federation.path(0)).unwrap();
    assert!(
        ledger.accounts().balance(&status.member) >= ledger.pay_for(status.contribution.updates, 1)
    );
    assert_eq!((ledger.charter().number, ledger.convictions().recent()), (1, &[][..]));

    federation.pass_amendment(&[0], &["--set=federation.tokens=1"]);
    federation.wait_for_volunteer(1, "the run has finished");
    assert!(first.0.wait().unwrap().success());
}

#[test]
fn a_cheater_is_slashed_and_unfit_applicants_are_told_why() {
    let (federation, address) = Federation::with_host(14, &["federation.audit_percent=100"]);
    let dir = federation.dir(2);
    for (flag, check) in
        [("--memory=200MiB", "memory"), ("--disk=128MiB", "disk"), ("--mbit=0.01", "speed")]
    {
        refused(&["join", &address, "--dir", &dir, flag], &format!("for this run: {check}"));
    }
    let foreign = "is not the directory of a volunteer of this host";
    refused(&["join", &address, "--dir", &federation.dir(0)], foreign);
    let mut forged: JoinAddress = address.parse().unwrap();
    forged.host.0[0] ^= 1;
    refused(&["join", &forged.to_string(), "--dir", &dir], foreign);

    let mut cheater = federation.start_volunteer(1, &address, &["--cheat=false_step"]);
    federation.wait_for_volunteer(1, "this key was slashed");
    assert_eq!(cheater.0.wait().unwrap().code(), Some(1));
    assert!(federation.shows(0, |it| it.amendments == 1 && it.convictions[0].proof_hash.is_some()));

    let _waiting = federation.start_volunteer(2, &federation.join_address("club"), &[]);
    federation.wait_for_volunteer(2, "number 1 in line");
    ok(&["federation", "invite", &federation.dir(0), "--revoke=club"]);
    federation.wait_for_volunteer(2, "has revoked it");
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
    while !printed().lines().any(|line| line.starts_with("round") && line.contains("volunteer-")) {
        assert!(begun.elapsed() < TIMEOUT, "no update of a volunteer in\n{}", printed());
        sleep(Duration::from_millis(50));
    }
    demo.signal(Signal::TERM);
    assert!(demo.0.wait().unwrap().success(), "{}", printed());
    let result: serde_json::Value =
        serde_json::from_str(printed().lines().last().unwrap()).unwrap();
    let count = |key| result["volunteers"][key].as_u64().unwrap();
    assert_eq!(["seated", "slashed", "paid"].map(count), [1, 0, 1]);
    assert!(count("counted_updates") > 0);
}
