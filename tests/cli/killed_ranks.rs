//! Two-process jobs killed with SIGKILL at any time, or suspended. No rank may hang, and a resumed
//! run must be bitwise identical to an undisturbed one.

use std::fs;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::process::{PROGRAM, losses, small_run, state_hash, train};
use crate::sweep;

/// A job that prints nothing for this long is considered hung. On a busy machine, a whole job can
/// take longer.
const TIMEOUT: Duration = Duration::from_secs(60);
const LAST: &str = "checkpoints/00000300";
const SETS: [&str; 5] = [
    "train.steps=300",
    "train.batch_sequences=8",
    "train.checkpoint_every=3",
    "train.keep_checkpoints=2",
    "parallel.oversubscribe=true",
];

/// A job with two ranks that connect through a file.
struct Job {
    ranks: Vec<Child>,
    words: PathBuf,
}

impl Job {
    fn start(temp: &Path, dir: &Path, number: usize) -> Self {
        Self::start_with_timeout(temp, dir, number, 300)
    }

    fn start_with_timeout(temp: &Path, dir: &Path, number: usize, timeout_s: u32) -> Self {
        let words = temp.join(format!("{number}.words"));
        let file = File::create(&words).unwrap();
        let meet = format!("file://{}", temp.join(format!("{number}.meet")).display());
        let ranks = (0..2).map(|rank: u32| {
            let mut command = Command::new(PROGRAM);
            command.args(small_run(dir, &SETS)).arg("--resume-or-start");
            command.env("NEUROSHARD_RENDEZVOUS", &meet).env("NEUROSHARD_RANKS", "2");
            command.env("NEUROSHARD_RANK", rank.to_string());
            command.env("NEUROSHARD_TIMEOUT_S", timeout_s.to_string());
            command.stdout(file.try_clone().unwrap()).stderr(file.try_clone().unwrap());
            command.spawn().unwrap()
        });
        Self { ranks: ranks.collect(), words }
    }

    fn runs(&mut self) -> bool {
        self.ranks.iter_mut().all(|rank| rank.try_wait().unwrap().is_none())
    }

    /// Waits until every rank has ended. Returns their exit codes.
    fn end(&mut self) -> Vec<Option<i32>> {
        let mut printed = 0;
        let mut printed_at = Instant::now();
        let mut code = |rank: &mut Child| loop {
            let bytes = fs::metadata(&self.words).unwrap().len();
            if bytes > printed {
                printed = bytes;
                printed_at = Instant::now();
            }
            match rank.try_wait().unwrap() {
                Some(status) => return status.code(),
                None if printed_at.elapsed() < TIMEOUT => sleep(Duration::from_millis(2)),
                None => {
                    let _ = rank.kill();
                    panic!("a rank hangs:\n{}", fs::read_to_string(&self.words).unwrap());
                }
            }
        };
        self.ranks.iter_mut().map(&mut code).collect()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        for rank in &mut self.ranks {
            let _ = rank.kill();
            let _ = rank.wait();
        }
    }
}

/// The lines of the run's metrics.
fn lines(dir: &Path) -> usize {
    fs::read_to_string(dir.join("metrics.jsonl")).map_or(0, |text| text.lines().count())
}

/// The number of the newest checkpoint.
fn newest(dir: &Path) -> u64 {
    let names = fs::read_dir(dir.join("checkpoints")).into_iter().flatten();
    let names = names.filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok());
    names.max().unwrap_or(0)
}

#[test]
fn a_suspension_may_outlast_the_timeout() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    // The ranks give up after ten seconds of silence.
    let mut job = Job::start_with_timeout(temp.path(), &dir, 0, 0);
    while lines(&dir) < 10 {
        assert!(job.runs(), "{}", fs::read_to_string(&job.words).unwrap());
        sleep(Duration::from_millis(2));
    }
    // Rank 0 is suspended while it waits for rank 1, and wakes up first.
    let script =
        [(1, Signal::STOP, 1), (0, Signal::STOP, 11), (0, Signal::CONT, 1), (1, Signal::CONT, 0)];
    for (rank, signal, pause_s) in script {
        kill_process(Pid::from_child(&job.ranks[rank]), signal).unwrap();
        sleep(Duration::from_secs(pause_s));
    }
    assert_eq!(job.end(), [Some(0); 2], "{}", fs::read_to_string(&job.words).unwrap());
}

#[test]
fn a_rank_that_waits_for_the_others_obeys_signals() {
    let temp = tempfile::tempdir().unwrap();
    let waiting = [Signal::TERM, Signal::INT].map(|signal| {
        let meet = temp.path().join(format!("{}.meet", signal.as_raw()));
        let mut command = Command::new(PROGRAM);
        command.args(small_run(&temp.path().join("run"), &SETS)).env_remove("NEUROSHARD_JOB");
        command.env("NEUROSHARD_RENDEZVOUS", format!("file://{}", meet.display()));
        command.env("NEUROSHARD_RANKS", "2").env("NEUROSHARD_RANK", "0");
        let words = meet.with_extension("words");
        command.stderr(File::create(&words).unwrap());
        let mut job = Job { ranks: vec![command.spawn().unwrap()], words };
        while !meet.exists() {
            assert!(job.runs(), "{}", fs::read_to_string(&job.words).unwrap());
            sleep(Duration::from_millis(2));
        }
        kill_process(Pid::from_child(&job.ranks[0]), signal).unwrap();
        (job, meet)
    });
    for (mut job, meet) in waiting {
        assert_eq!(job.end(), [Some(85)]);
        assert!(!meet.exists(), "it has left its secret");
    }
}

#[test]
fn killed_ranks_do_not_change_the_result() {
    let wanted = sweep::cases(50, 12);
    let temp = tempfile::tempdir().unwrap();
    let whole = temp.path().join("whole");
    train(&whole, &SETS).ok();
    let want = state_hash(&whole.join(LAST));
    let finished = |dir: &Path| {
        assert_eq!(state_hash(&dir.join(LAST)), want);
        assert_eq!(losses(dir), losses(&whole));
    };
    let mut dir = temp.path().join("run-0");
    let mut random = sweep::seed();
    let mut kills = 0;
    let mut number = 0;
    let mut named = 0;
    let mut next = move |below: u64| {
        random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (random >> 33) % below
    };
    // Some errors must name the killed rank.
    while kills < wanted || named < wanted / 10 {
        number += 1;
        assert!(
            number < 4 * wanted,
            "{kills} kills in {number} starts, {named} errors name the killed rank"
        );
        let before = newest(&dir);
        let mut job = Job::start(temp.path(), &dir, number);
        // Some kills happen at any time after the start, the others after some steps.
        if next(4) > 0 {
            let had = lines(&dir);
            let started = Instant::now();
            while lines(&dir) <= had && job.runs() {
                assert!(started.elapsed() < TIMEOUT, "no steps");
                sleep(Duration::from_millis(2));
            }
        }
        sleep(Duration::from_millis(next(60)));
        // Kills one rank, the other, or both. Before the ranks connect it kills both: only a
        // launcher could notify the other rank.
        let met = fs::read_to_string(&job.words).unwrap().contains("ranks       2");
        let victims = match next(3) {
            0 if met => vec![0],
            1 if met => vec![1],
            _ => vec![0, 1],
        };
        let alive = job.runs();
        for &victim in &victims {
            let _ = job.ranks[victim].kill();
        }
        let codes = job.end();
        if codes.iter().all(|code| *code == Some(0)) {
            finished(&dir);
            dir = temp.path().join(format!("run-{number}"));
            continue;
        }
        kills += usize::from(alive);
        let words = fs::read_to_string(&job.words).unwrap();
        assert!(!words.contains("panicked"), "{words}");
        if alive && victims.len() == 1 && codes[1 - victims[0]] != Some(0) {
            // The remaining rank ends with an error. During a step, the error names the killed
            // rank.
            assert_eq!(codes[1 - victims[0]], Some(1), "{words}");
            named += usize::from(words.contains(&format!("rank {} is gone", victims[0])));
        }
        assert!(newest(&dir) >= before, "a checkpoint was lost: {words}");
    }
    let codes = Job::start(temp.path(), &dir, number + 1).end();
    assert_eq!(codes, [Some(0), Some(0)]);
    finished(&dir);
}
