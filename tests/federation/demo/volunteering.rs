//! A volunteer's own machine, as a real process: its directory, its limits and its service, and
//! how it follows its host. `places.rs` has the host's side.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use neuroshard::job::DirectoryKind;
use neuroshard_node::{NodePhase, NodeStatus, read_ledger};
use neuroshard_protocol::Amount;
use rustix::process::Signal;
use serde_json::Value;

use super::{Federation, Process, ok, program};

/// A user with a home directory, who volunteers without `--dir`.
struct Owner<'a> {
    home: PathBuf,
    federation: &'a Federation,
}

impl<'a> Owner<'a> {
    fn new(federation: &'a Federation, name: &str) -> Self {
        let home = federation.temp.path().join(name);
        fs::create_dir_all(&home).unwrap();
        Self { home, federation }
    }

    fn dir(&self) -> PathBuf {
        self.home.join("data/neuroshard/volunteer")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = program(args);
        let path = format!("{}/bin:{}", self.home.display(), std::env::var("PATH").unwrap());
        command.current_dir(&self.home).env("HOME", &self.home).env("PATH", path);
        command.env("XDG_DATA_HOME", self.home.join("data")).env_remove("XDG_CONFIG_HOME");
        command
    }

    /// Runs a command that must exit with `code`. Returns all of its output.
    #[track_caller]
    fn run(&self, args: &[&str], code: i32) -> String {
        let log = tempfile::NamedTempFile::new_in(&self.home).unwrap();
        let process = RefCell::new(Process::start(log.path(), self.command(args)));
        let status = || process.borrow_mut().0.try_wait().unwrap();
        self.federation.wait(&format!("{args:?} ends"), |_| status().is_some());
        let text = fs::read_to_string(log.path()).unwrap();
        assert_eq!(status().unwrap().code(), Some(code), "{args:?}: {text}");
        text
    }

    /// Starts `join` with an empty log.
    fn join(&self, args: &[&str]) -> Process {
        fs::write(self.home.join("log"), "").unwrap();
        Process::start(&self.home.join("log"), self.command(&[&["join"], args].concat()))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.home.join("log")).unwrap()
    }

    #[track_caller]
    fn wait(&self, what: &str, is_so: impl Fn() -> bool) {
        // A failure shows the volunteer's log too.
        struct ShowLog<'a>(&'a Owner<'a>);
        impl Drop for ShowLog<'_> {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    eprintln!("-- the volunteer\n{}", self.0.log());
                }
            }
        }
        let _show = ShowLog(self);
        self.federation.wait(what, |_| is_so());
    }

    #[track_caller]
    fn wait_for(&self, words: &str) {
        self.wait(words, || self.log().contains(words));
    }

    /// Waits until the host counts a further update of this volunteer.
    #[track_caller]
    fn wait_for_update(&self, host: usize) {
        let first = self.federation.next(host);
        self.wait("an update counts", || {
            let Some(own) = NodeStatus::read(&self.dir()) else { return false };
            self.federation.shows(host, |status| {
                status.rounds.iter().any(|it| it.round > first && it.counted.contains(&own.member))
            })
        });
    }

    fn balance(&self) -> Value {
        let output = self.command(&["ledger", "show", "--json"]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

/// One member that trains, and the personal address of its one place.
fn host(number: usize, sets: &[&str]) -> (Federation, String) {
    let mut federation = Federation::with(number, 1, sets);
    federation.start_all();
    federation.wait_for_rounds(0, 3);
    let printed = ok(&["federation", "invite", &federation.dir(0), "--volunteer=ada", "--yes"]);
    let address = printed.split_whitespace().last().unwrap().trim_matches('\'').to_owned();
    (federation, address)
}

fn has_volunteer(federation: &Federation) -> bool {
    federation.shows(0, |status| status.members.iter().any(|member| member.is_volunteer))
}

#[test]
fn the_key_alone_is_enough_to_return_and_to_spend_the_pay() {
    let (federation, address) = host(80, &[]);
    let ada = Owner::new(&federation, "ada");
    let mut process = ada.join(&[&address, "--threads=1", "--memory=512MiB"]);
    ada.wait_for_update(0);
    assert!(ada.log().contains("chat volunteer"), "{}", ada.log());
    assert!(ada.run(&["join"], 1).contains("already runs"));

    // A pause frees the place, and outlasts a power cut that damages everything but the key.
    ada.wait("it is paid", || ada.log().contains("; balance ") && ada.balance()["balance"] != "0");
    ada.run(&["federation", "pause"], 0);
    ada.wait_for("paused until");
    ada.wait("the place is free", || !has_volunteer(&federation));
    assert!(ada.run(&["status"], 0).contains("a volunteer: paused until"));
    ada.run(&["export", "volunteer", "model"], 0);
    drop(process);
    let key = fs::read(ada.dir().join("key")).unwrap();
    fs::write(ada.dir().join("notes.txt"), "mine").unwrap();
    for name in ["chain.redb", "contacts", "status.json", ".neuroshard-volunteer/traffic.json"] {
        fs::write(ada.dir().join(name), [0xa5; 5000]).unwrap();
        fs::set_permissions(ada.dir().join(name), fs::Permissions::from_mode(0o400)).unwrap();
    }
    process = ada.join(&[]);
    ada.wait_for("paused until");
    ada.run(&["federation", "resume"], 0);
    ada.wait_for_update(0);
    assert!(ada.log().contains("the downloads are deleted"), "{}", ada.log());
    assert!(ada.dir().join("notes.txt").exists());
    ada.run(&["federation", "leave"], 0);
    assert!(process.0.wait().unwrap().success());
    assert!(ada.run(&["status", "volunteer"], 3).contains("not running"));
    let unlisted = |dir: &Path, kind: DirectoryKind| {
        let names = neuroshard_base::files::list_names(dir).unwrap().into_iter();
        Vec::from_iter(names.filter(|name| !kind.is_own(name)))
    };
    assert_eq!(unlisted(&ada.dir(), DirectoryKind::Volunteer), ["notes.txt"]);
    // The host still runs, so it may be replacing a file right now.
    federation.wait("the host has only listed files", |this| {
        unlisted(&this.path(0), DirectoryKind::Member).is_empty()
    });

    // On another machine, the key has its personal address and its pay, even without a place.
    let moved = Owner::new(&federation, "moved");
    fs::create_dir_all(moved.dir()).unwrap();
    fs::write(moved.dir().join("key"), key).unwrap();
    process = moved.join(&[&address, "--threads=1"]);
    moved.wait_for("\npaid ");
    moved.wait_for_update(0);
    process.signal(Signal::INT);
    assert!(process.0.wait().unwrap().success());
    let id = NodeStatus::read(&moved.dir()).unwrap().member;
    let owned = |key| Amount(read_ledger(&federation.path(0)).unwrap().accounts().balance(key));
    moved.wait("the true balance", || moved.balance()["balance"] == owned(&id).to_string());
    let friend = ok(&["key", &federation.dir(2)]);
    let amount = Amount(owned(&id).0 / 2);
    let transfer = ["ledger", "transfer", "volunteer", friend.trim(), &amount.to_string()];
    assert!(moved.run(&transfer, 1).contains("new to the ledger"));
    moved.run(&[&transfer[..], &["--new"]].concat(), 0);
    let friend = friend.trim().parse().unwrap();
    assert_eq!(owned(&friend), amount);
    federation.nodes[0].as_ref().unwrap().signal(Signal::KILL);
    assert!(moved.run(&["ledger", "show"], 0).contains("may be out of date"));
}

#[test]
fn a_volunteer_gets_the_final_model_and_follows_an_extension_and_a_new_run() {
    let (mut federation, address) = host(81, &[]);
    let ada = Owner::new(&federation, "ada");
    let mut process = ada.join(&[&address, "--threads=1"]);
    ada.wait_for_update(0);
    process.signal(Signal::INT);
    assert!(process.0.wait().unwrap().success());

    // The run ends while it is away.
    federation.wait_for_rounds(0, 2);
    federation.pass_amendment(&[0], &["--set=federation.tokens=1"]);
    process = ada.join(&[]);
    ada.wait_for("its final model is here");
    ada.run(&["export", "volunteer", "own"], 0);
    ada.run(&["export", &federation.dir(0), "hosts"], 0);
    let weights = |name: &str| fs::read(ada.home.join(name).join("model.safetensors")).unwrap();
    assert!(weights("own") == weights("hosts"));

    federation.pass_amendment(&[0], &["--set=federation.tokens=100000000"]);
    federation.trainers[0] = None;
    Owner::new(&federation, "ada").wait_for("the run is paused until");
    federation.start_trainer(0);
    Owner::new(&federation, "ada").wait_for_update(0);

    // The host founds another run with its key and its codes.
    federation.nodes[0] = None;
    federation.trainers[0] = None;
    let old = federation.temp.path().join("old");
    fs::rename(federation.path(0), &old).unwrap();
    fs::create_dir(federation.path(0)).unwrap();
    let genesis = fs::read_to_string(federation.genesis()).unwrap();
    fs::write(federation.genesis(), genesis.replace("inner_steps = 2", "inner_steps = 1")).unwrap();
    federation.start_founder(0, &["--continue", old.to_str().unwrap()], &[]);
    federation.start_trainer(0);
    federation.wait_for_rounds(0, 1);
    ok(&["federation", "invite", &federation.dir(0), "--places=1", "--yes"]);
    let ada = Owner::new(&federation, "ada");
    ada.wait_for("the host has another run now");
    ada.wait_for_update(0);
    ada.run(&["export", ada.dir().join("previous-run").to_str().unwrap(), "previous"], 0);
    assert!(process.0.try_wait().unwrap().is_none());
}

#[test]
fn limits_are_explained_and_kept_and_a_service_carries_them() {
    let (federation, address) = host(82, &[]);
    let ada = Owner::new(&federation, "ada's 100% home");
    for (flag, check) in [("--disk=128MiB", "disk"), ("--mbit=0.001", "speed")] {
        let printed = ada.run(&["join", &address, "--threads=1", flag], 1);
        assert!(printed.contains(&format!("for this run: {check}")), "{printed}");
    }
    let printed = ada.run(&["join", &address, "--dir", &federation.dir(0)], 1);
    assert!(printed.contains("not a volunteer's"), "{printed}");

    // The count of a month's traffic outlasts the process. The dataset takes 2 MB of it.
    let mut process = ada.join(&[&address, "--threads=1", "--monthly-data=2600kB"]);
    ada.wait_for("--monthly-data is used up");
    ada.wait("the place is free", || !has_volunteer(&federation));
    process.signal(Signal::TERM);
    assert!(process.0.wait().unwrap().success());
    process = ada.join(&[]);
    ada.wait_for("--monthly-data is used up");
    assert!(!ada.log().contains("contacting"), "{}", ada.log());

    // Stand-ins for the service managers note how they are called.
    fs::create_dir(ada.home.join("bin")).unwrap();
    for name in ["systemctl", "loginctl", "launchctl"] {
        let path = ada.home.join("bin").join(name);
        fs::write(&path, "#!/bin/sh\necho \"$@\" >> \"$HOME/calls\"\n").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let printed = ada.run(&["join", "--service", "--when=22-7"], 0);
    assert!(process.0.wait().unwrap().success(), "the service takes over");
    let file = printed.split_once("service ").unwrap().1.split_once(": it runs").unwrap().0;
    let service = fs::read_to_string(file).unwrap();
    for word in [&address, "--threads=1", "--monthly-data=2600000B", "--when=22:00-7:00"] {
        assert!(service.contains(word), "no {word} in {service}");
    }
    ada.run(&["federation", "leave"], 0);
    assert!(!fs::exists(file).unwrap());
    let calls = fs::read_to_string(ada.home.join("calls")).unwrap();
    assert!(calls.contains("restart") && calls.contains("disable") || calls.contains("load -w"));
}

#[test]
#[cfg(target_os = "linux")]
fn the_demand_for_memory_is_within_a_quarter_of_the_peak() {
    let model = "width=256 heads=4 ffn=768 layers=4".split(' ').map(|it| format!("model.{it}"));
    let sets = Vec::from_iter(model.chain(["outer.inner_steps=1".into()]));
    let (federation, address) = host(83, &Vec::from_iter(sets.iter().map(String::as_str)));
    let ada = Owner::new(&federation, "ada");
    let process = ada.join(&[&address, "--threads=1"]);
    // On a busy machine, the download must not compete with the host's trainer.
    ada.wait_for("fetching the ledger");
    federation.trainers[0].as_ref().unwrap().signal(Signal::STOP);
    ada.wait("it has a snapshot", || {
        NodeStatus::read(&ada.dir()).is_some_and(|it| it.phase == NodePhase::Training)
    });
    federation.trainers[0].as_ref().unwrap().signal(Signal::CONT);
    ada.wait_for_update(0);
    ada.wait_for_update(0);
    let number_after = |text: &str, label| -> f64 {
        text.split_once(label).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };
    let demand = 1e6 * number_after(&ada.log(), "\nneeds ");
    let status = fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
    let peak = 1024.0 * number_after(&status, "VmHWM:");
    println!("it demands {demand} bytes, and uses {peak}");
    assert!((0.75..1.25).contains(&(demand / peak)));
}
