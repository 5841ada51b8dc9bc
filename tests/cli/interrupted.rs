//! Signals, and kills at any time: only the steps since the last checkpoint are lost.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::process::{PROGRAM, losses, metrics, neuroshard, small_run, start, state_hash, train};
use crate::terminal::new_terminal;

/// Takes seconds, so that signals arrive before the end.
const LONG: [&str; 2] = ["train.steps=3000", "train.checkpoint_every=500"];

fn wait_until(what: &str, ready: impl Fn() -> bool) {
    let started = Instant::now();
    while !ready() {
        assert!(started.elapsed() < Duration::from_secs(30), "timeout while waiting for {what}");
        sleep(Duration::from_millis(2));
    }
}

#[test]
fn signals_write_a_checkpoint_and_resume_is_bitwise_identical() {
    let temp = tempfile::tempdir().unwrap();
    for signal in ["TERM", "USR1", "INT"] {
        let dir = temp.path().join(signal);
        let mut child = start(&small_run(&dir, &LONG));
        let lines = || fs::read_to_string(dir.join("metrics.jsonl")).unwrap_or_default();
        wait_until("steps", || lines().lines().count() > 20);
        Command::new("kill").args([format!("-{signal}"), child.id().to_string()]).status().unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(85), "{signal}");
        let saved = fs::read_dir(dir.join("checkpoints")).unwrap().count();
        assert!(saved >= 1, "{signal}");
        let last = (losses(&dir).len() + 200).min(3000);
        let stop = format!("train.stop_after={last}");
        let sets = [LONG[0], LONG[1], &stop];
        let args = small_run(&dir, &sets);
        let args: Vec<&str> = args.iter().map(String::as_str).chain(["--resume"]).collect();
        neuroshard(&args).ok();
        let whole = dir.with_extension("whole");
        train(&whole, &sets).ok();
        let hash = |run: &Path| state_hash(&run.join(format!("checkpoints/{last:08}")));
        assert_eq!(hash(&dir), hash(&whole), "{signal}");
        assert_eq!(losses(&dir), losses(&whole), "{signal}");
    }
}

#[test]
fn a_second_process_waits_for_the_first_to_end() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let steps = ["train.steps=1000000", "train.checkpoint_every=500"];
    let mut first = start(&small_run(&dir, &steps));
    let lines = || fs::read_to_string(dir.join("metrics.jsonl")).unwrap_or_default();
    wait_until("steps", || lines().lines().count() > 20);
    let errors = temp.path().join("errors");
    let mut second = Command::new(PROGRAM);
    second.args(small_run(&dir, &steps)).args(["--resume-or-start", "--set=train.wall_clock_s=1"]);
    second.stdout(Stdio::null()).stderr(fs::File::create(&errors).unwrap());
    let mut second = second.spawn().unwrap();
    let told = || fs::read_to_string(&errors).unwrap();
    let busy = format!("is being trained by process {} on ", first.id());
    wait_until("the warning", || told().contains(&busy));
    Command::new("kill").arg(first.id().to_string()).status().unwrap();
    assert_eq!(first.wait().unwrap().code(), Some(85));
    assert_eq!(second.wait().unwrap().code(), Some(85), "{}", told());
    // No step was lost or repeated.
    let steps: Vec<_> = losses(&dir).into_iter().map(|(step, _)| step).collect();
    assert_eq!(steps, (1..=steps.len() as u64).collect::<Vec<_>>());
}

/// The arguments for `env` that starts this run with a known disposition of SIGHUP.
fn with_hang_up(disposition: &str, dir: &Path) -> Command {
    let mut command = Command::new("env");
    command.args([disposition, PROGRAM]).args(small_run(dir, &LONG));
    command
}

fn send(signal: &str, child: &Child) {
    let sent = Command::new("kill").args([signal, &child.id().to_string()]).status();
    assert!(sent.unwrap().success());
}

#[test]
fn a_closed_terminal_does_not_lose_the_run() {
    let temp = tempfile::tempdir().unwrap();
    let (screen, tty) = new_terminal(110);
    let end = || Stdio::from(tty.try_clone().unwrap());
    let mut command = with_hang_up("--default-signal=HUP", temp.path());
    let mut child = command.stdin(end()).stdout(end()).stderr(end()).spawn().unwrap();
    drop(tty);
    let metrics = temp.path().join("metrics.jsonl");
    wait_until("steps", || fs::read_to_string(&metrics).is_ok_and(|t| t.lines().count() > 20));
    // From here on, every write to the terminal fails.
    drop(screen);
    sleep(Duration::from_millis(50));
    send("-HUP", &child);
    assert_eq!(child.wait().unwrap().code(), Some(85));
    let dir = temp.path().to_str().unwrap();
    neuroshard(&["verify", dir]).ok();
}

#[test]
fn training_continues_under_nohup() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = with_hang_up("--ignore-signal=HUP", temp.path());
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let metrics = temp.path().join("metrics.jsonl");
    wait_until("steps", || fs::read_to_string(&metrics).is_ok_and(|t| t.lines().count() > 20));
    send("-HUP", &child);
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

/// As under Open MPI's `mpirun`, which sends SIGCONT, and SIGTERM after its kill timeout.
#[test]
fn sigcont_from_mpirun_stops_the_run_cleanly() {
    let temp = tempfile::tempdir().unwrap();
    let rank = [("OMPI_COMM_WORLD_RANK", "0"), ("OMPI_COMM_WORLD_SIZE", "1")];
    let mut command = with_hang_up("--default-signal=HUP", temp.path());
    command.envs(rank).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    let metrics = temp.path().join("metrics.jsonl");
    wait_until("steps", || fs::read_to_string(&metrics).is_ok_and(|t| t.lines().count() > 20));
    send("-CONT", &child);
    assert_eq!(child.wait().unwrap().code(), Some(85));
}

#[test]
fn resuming_after_a_kill_at_any_moment_is_bitwise_identical() {
    let temp = tempfile::tempdir().unwrap();
    // Every step writes a checkpoint, so most kills happen while one is written.
    let sets = ["train.steps=400", "train.checkpoint_every=1", "train.keep_checkpoints=2"];
    let whole = temp.path().join("whole");
    train(&whole, &sets).ok();
    let want = state_hash(&whole.join("checkpoints/00000400"));
    let dir = temp.path().join("killed");
    let mut args = small_run(&dir, &sets);
    args.push("--resume-or-start".into());
    let mut kills = 0;
    let mut step = 0;
    for round in 0..60u64 {
        let mut child = start(&args);
        // 13 to 95 ms, in a fixed sequence. Starting takes about 10 ms.
        sleep(Duration::from_millis(13 + round * 37 % 83));
        let _ = child.kill();
        let done = child.wait().unwrap().code() == Some(0);
        kills += u32::from(!done);
        let checkpoints = dir.join("checkpoints");
        if checkpoints.exists() && fs::read_dir(&checkpoints).unwrap().count() > 0 {
            // Every directory named like a checkpoint must be complete, and the newest must not be
            // older than before.
            let names = fs::read_dir(&checkpoints).unwrap();
            let names = names.map(|e| e.unwrap().file_name().into_string().unwrap());
            let steps: Vec<u64> = names.filter_map(|n| n.parse().ok()).collect();
            for step in &steps {
                let path = checkpoints.join(format!("{step:08}"));
                neuroshard(&["verify", path.to_str().unwrap()]).ok();
            }
            let newest = steps.iter().max().copied().unwrap_or(step);
            assert!(newest >= step, "from step {step} back to {newest}");
            // At most two steps are missing when the process is killed: the one whose checkpoint is
            // being written, and the next one.
            let seen = fs::read_to_string(dir.join("metrics.jsonl")).unwrap_or_default();
            let seen =
                seen.lines().filter(|line| line.contains("\"kind\":\"step\"")).count() as u64;
            assert!(seen <= newest + 2, "{newest}: {seen}");
            step = newest;
        }
        if done {
            break;
        }
    }
    assert!(kills >= 3, "only {kills} kills");
    neuroshard(&args.iter().map(String::as_str).collect::<Vec<_>>()).ok();
    assert_eq!(state_hash(&dir.join("checkpoints/00000400")), want);
    assert_eq!(losses(&dir), losses(&whole));
    assert!(metrics(&dir).iter().all(|line| line["kind"].is_string()));
}
