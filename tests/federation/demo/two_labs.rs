//! The first journey of two labs: one founds a federation, and the other joins it.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::NodeStatus;
use rustix::process::Signal;

use super::SMALL;
use crate::program::{Process, TIMEOUT, program};

/// Starts a command in `dir`, with its output in the file `log` there.
fn start(dir: &Path, log: &str, args: &[&str]) -> Process {
    let mut command = program(args);
    command.current_dir(dir);
    Process::start(&dir.join(log), command)
}

#[track_caller]
fn wait_for_log(log: &Path, words: &str) -> String {
    let begun = Instant::now();
    loop {
        let text = fs::read_to_string(log).unwrap();
        if text.contains(words) {
            return text;
        }
        assert!(begun.elapsed() < TIMEOUT && !text.contains("error:"), "no {words:?} in {text}");
        sleep(Duration::from_millis(50));
    }
}

/// Waits until more than `updates` updates of the member in `dir` have counted.
#[track_caller]
fn wait_for_updates(dir: &Path, updates: u64) -> NodeStatus {
    let begun = Instant::now();
    loop {
        if let Some(status) = NodeStatus::read(dir).filter(|it| it.contribution.updates > updates) {
            return status;
        }
        assert!(begun.elapsed() < TIMEOUT, "no update of {} has counted", dir.display());
        sleep(Duration::from_millis(50));
    }
}

#[track_caller]
fn assert_refused(dir: &Path, args: &[&str], variables: &[(&str, &str)], words: &str) {
    let output = program(args).current_dir(dir).envs(variables.iter().copied()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && errors.contains(words), "{args:?}: {errors}");
}

/// Writes a text, and returns the command that founds a federation on it.
fn founding_command(dir: &Path) -> Vec<&'static str> {
    fs::create_dir(dir.join("books")).unwrap();
    let words = Vec::from_iter((0..4000).map(|number| format!("word{number} ")));
    fs::write(dir.join("books/a.txt"), words.concat()).unwrap();
    let sets = SMALL.iter().chain(&["model.vocab=272"]).flat_map(|set| ["--set", set]);
    Vec::from_iter(["federation", "create", "books/"].into_iter().chain(sets))
}

#[test]
fn a_damaged_shard_stops_only_the_trainer_until_it_is_repaired() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    // Another test could take the default port while this member is stopped.
    let create = [founding_command(dir), vec!["--advertise=127.0.0.1:4899"]].concat();
    let mut founder = start(dir, "founder.log", &create);
    let log = wait_for_log(&dir.join("founder.log"), " trainer: round");
    assert!(log.contains("federation  unnamed ("), "{log}");
    founder.signal(Signal::TERM);
    founder.0.wait().unwrap();
    let counted = NodeStatus::read(&dir.join("member")).unwrap().contribution.updates;

    let bundles = fs::read_dir(dir.join("member/spool/history/bundles")).unwrap();
    let mut shards = bundles.map(|bundle| bundle.unwrap().path().join("shard-000000.tokens"));
    let shard = shards.find(|shard| shard.exists()).unwrap();
    let intact = fs::read(&shard).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    fs::set_permissions(&shard, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(&shard, damaged).unwrap();
    let mut member = start(dir, "again.log", &["federation", "start"]);
    let begun = Instant::now();
    let read_log = || fs::read_to_string(dir.join("again.log")).unwrap();
    while !read_log().contains("is tried again in 10") {
        let is_running = member.0.try_wait().unwrap().is_none();
        assert!(is_running && begun.elapsed() < TIMEOUT, "{}", read_log());
        sleep(Duration::from_millis(50));
    }
    assert!(read_log().contains("error: ") && read_log().contains("shard-000000.tokens"));
    fs::write(&shard, intact).unwrap();
    wait_for_updates(&dir.join("member"), counted + 2);
}

/// Both run on one machine and in one directory, so the defaults of the second are taken.
#[test]
fn one_command_founds_and_one_joins() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let create = founding_command(dir);
    let _founder = start(dir, "founder.log", &create);
    wait_for_log(&dir.join("founder.log"), " join invitation.txt\n");
    assert_eq!(fs::metadata(dir.join("invitation.txt")).unwrap().mode() & 0o777, 0o600);

    let join = ["join", "invitation.txt", "--threads=1"];
    let mut invitee = start(dir, "invitee.log", &join);
    let log = wait_for_log(&dir.join("invitee.log"), " trainer: round");
    assert!(log.starts_with("You join as a member"), "{log}");
    let founder = wait_for_updates(&dir.join("member"), 0);
    let first = wait_for_updates(&dir.join("member-2"), 0);
    assert_ne!(first.member, founder.member);

    // One signal stops its node and its trainer, and the same command continues.
    invitee.signal(Signal::TERM);
    assert_eq!(invitee.0.wait().unwrap().code(), Some(0));
    wait_for_log(&dir.join("invitee.log"), " federation start member-2\n");
    let launched = [("PMI_RANK", "0"), ("PMI_SIZE", "2")];
    assert_refused(dir, &["federation", "start", "member-2"], &launched, "--only trainer");
    let unfit = ["federation", "start", "member-2", "--set=device.kind=cpu", "--ranks=7"];
    assert_refused(dir, &unfit, &[], "7 ranks");
    let indivisible = [&unfit[..], &["--set=parallel.oversubscribe=true"]].concat();
    assert_refused(dir, &indivisible, &[], "7 ranks do not divide");
    let counted = wait_for_updates(&dir.join("member-2"), 0).contribution.updates;
    let _invitee = start(dir, "again.log", &join);
    assert_eq!(wait_for_updates(&dir.join("member-2"), counted + 2).member, first.member);
    assert!(!dir.join("member-3").exists());

    assert_refused(dir, &create, &[], "`neuroshard federation start member`");
    assert_refused(dir, &["join", "invitation.txt", "--mbit=1"], &[], "--mbit does not apply");
}
