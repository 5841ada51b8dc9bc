//! What shared machines impose: file systems without cluster-wide locks, directories of a group,
//! resource limits, and interactive Slurm steps.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getuid};

use crate::process::PROGRAM;
use crate::program::{Process, TIMEOUT};

/// A working directory in which any user can start the program.
struct Site {
    temp: tempfile::TempDir,
    /// What every attempt to lock a file returns: 0 as if it held only on another host.
    lock_errno: Option<i32>,
    umask: &'static str,
}

impl Site {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        Self { temp, lock_errno: None, umask: "022" }
    }

    /// A project directory of the group `group`. `None` unless root can act as its users.
    fn for_group(group: u32, umask: &'static str) -> Option<Self> {
        if !getuid().is_root() {
            println!("SKIPPED not-root: only root can act as other users");
            return None;
        }
        // Neither the build nor TMPDIR need be accessible to them.
        let site = Self { temp: tempfile::tempdir_in("/tmp").unwrap(), umask, ..Self::new() };
        let dir = site.temp.path();
        let copy = site.temp.path().join("neuroshard");
        fs::hard_link(PROGRAM, &copy).or_else(|_| fs::copy(PROGRAM, &copy).map(drop)).unwrap();
        chown(dir, None, Some(group)).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o2775)).unwrap();
        Some(site)
    }

    /// Starts a shell script, as `user` in the directory's group if given. `$N` is the program.
    fn start(&self, log: &str, user: Option<u32>, script: &str) -> Process {
        let mut command = Command::new("bash");
        command.args(["-c", &format!("umask {}; {script}", self.umask)]).current_dir(&self.temp);
        command.env("SMALL", SMALL).env("N", if user.is_some() { "./neuroshard" } else { PROGRAM });
        if let Some(user) = user {
            command.uid(user).gid(user - user % 10);
        }
        if let Some(errno) = self.lock_errno {
            disable_locks(&mut command, errno);
        }
        _ = fs::remove_file(self.temp.path().join(log));
        Process::start(&self.temp.path().join(log), command)
    }

    /// Runs a script, which must exit with `code` and print `phrase`.
    #[track_caller]
    fn run(&self, user: Option<u32>, script: &str, code: i32, phrase: &str) {
        let status = self.start("run.log", user, script).0.wait().unwrap();
        let text = self.read("run.log");
        assert!(status.code() == Some(code) && text.contains(phrase), "{script}: {status}\n{text}");
    }

    /// Founds a federation of one member in `member`, and starts its node.
    fn start_node(&self, user: Option<u32>) -> Process {
        let member = "--member a=$($N key member)@127.0.0.1:4919 --set outer.inner_steps=2";
        self.run(user, &format!("$N federation create --out g.toml $SMALL {member}"), 0, "");
        self.run(user, "$N join g.toml --no-start", 0, "");
        let node = self.start("node.log", user, NODE);
        self.wait_for("member/status.json", "{");
        node
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.temp.path().join(file)).unwrap_or_default()
    }

    #[track_caller]
    fn wait_for(&self, file: &str, phrase: &str) {
        let started = Instant::now();
        while !self.read(file).contains(phrase) {
            let logs = self.read(file) + &self.read("node.log");
            assert!(started.elapsed() < TIMEOUT, "no `{phrase}` in {file}:\n{logs}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Installs a seccomp filter under which `flock` and the locks of `fcntl` only return `errno`.
#[allow(unsafe_code, reason = "installs the filter between fork and exec")]
pub fn disable_locks(command: &mut Command, errno: i32) {
    use libc::*;
    let rule = |code: u32, k: u32, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset| rule(BPF_LD | BPF_W | BPF_ABS, offset, 0, 0);
    let branch = |value: i64, yes, no| rule(BPF_JMP | BPF_JEQ | BPF_K, value as u32, yes, no);
    // The number of the system call is at offset 0, and its second argument at 24.
    let mut rules = [
        load(0),
        branch(SYS_flock, 5, 0),
        branch(SYS_fcntl, 0, 3),
        load(24),
        branch(F_OFD_SETLK.into(), 2, 0),
        branch(F_OFD_SETLKW.into(), 1, 0),
        rule(BPF_RET | BPF_K, SECCOMP_RET_ALLOW, 0, 0),
        rule(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | errno as u32, 0, 0),
    ];
    let install = move || {
        let filter = sock_fprog { len: rules.len() as u16, filter: rules.as_mut_ptr() };
        // SAFETY: the filter outlives the call, which copies it.
        let code = unsafe {
            prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
            prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &raw const filter)
        };
        if code == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(install) };
}

#[test]
fn a_second_node_is_refused_where_locks_are_local_or_fail() {
    let check = |errno| {
        let site = Site { lock_errno: Some(errno), ..Site::new() };
        let mut node = site.start_node(None);
        let owner = format!("running in this directory, as process {} on", node.0.id());
        site.run(None, &format!("{NODE} --no-archive"), 1, &owner);
        assert_ne!(site.read("member/archive"), "");
        // This would open the database if it took the node for stopped.
        let show = "timeout 60 $N ledger show member && ls -d member/requests";
        site.run(None, show, 0, "");
        node.signal(Signal::TERM);
        assert!(node.0.wait().unwrap().success());
        site.run(None, show, 0, "");
    };
    std::thread::scope(|scope| {
        _ = [0, libc::ENOLCK, libc::ENOSYS].map(|errno| scope.spawn(move || check(errno)));
    });
}

#[test]
fn a_frozen_trainer_on_another_host_is_replaced_and_exits_when_it_thaws() {
    if std::env::var_os("NEUROSHARD_TEST_FULL").is_none() {
        return println!("SKIPPED full-only: replacing a frozen trainer takes half a minute");
    }
    let site = Site { lock_errno: Some(0), ..Site::new() };
    let _node = site.start_node(None);
    let mut first = site.start("first.log", None, TRAINER);
    site.wait_for("first.log", "loss");
    site.run(None, TRAINER, 1, "is its trainer");
    first.signal(Signal::STOP);
    let _second = site.start("second.log", None, TRAINER);
    site.wait_for("second.log", "loss");
    first.signal(Signal::CONT);
    assert_eq!(first.0.wait().unwrap().code(), Some(1));
    site.wait_for("first.log", "has taken over");
}

#[test]
fn colleagues_train_in_a_shared_directory_but_get_no_key() {
    for umask in ["002", "077"] {
        let Some(site) = Site::for_group(61_010, umask) else { return };
        let [owner, first, second] = [61_011, 61_012, 61_013].map(Some);
        let node = site.start_node(owner);
        // Each is killed, and leaves its files to the next.
        for colleague in [first, second] {
            let _trainer = site.start("trainer.log", colleague, TRAINER);
            site.wait_for("trainer.log", "loss");
        }
        site.run(first, "cat member/key", 1, "Permission denied");
        let writable = "find member -writable | grep -Ev '^member/(spool|trainer|auditor)'";
        site.run(first, writable, 1, "");
        drop(node);
        site.run(None, "chmod -R go=,g-s member", 0, "");
        site.run(first, TRAINER, 1, "belongs to user 61011");
    }
}

#[test]
fn a_thread_limit_shrinks_the_thread_pools_or_gives_a_remedy() {
    let Some(site) = Site::for_group(61_020, "022") else { return };
    let run = |limit: u32, command: &str, code, phrase| {
        let script = format!("rm -rf run; ulimit -u {limit}; RAYON_NUM_THREADS=256 exec {command}");
        site.run(Some(61_021), &script, code, phrase);
    };
    run(20, "$N train --out run $SMALL --set train.steps=2", 0, "1 thread,");
    site.run(Some(61_021), "mv run kept", 0, "");
    run(20, "$N verify kept", 0, "");
    run(20, "$N chat kept '' --tokens 2", 0, "");
    for limit in 1..=4 {
        run(limit, "$N train --out run $SMALL", 1, "ulimit -u");
    }
    run(1, "$N verify kept", 1, "ulimit -u");
    site.run(Some(61_021), "echo [federation] >g.toml", 0, "");
    run(8, "$N join g.toml", 1, "ulimit -u");
}

#[test]
fn file_and_address_space_limits_are_raised_met_or_reported() {
    let site = Site::new();
    let train = |limit: &str| format!("ulimit {limit}; exec $N train $SMALL --set train.steps=2");
    site.run(None, &format!("{} --out a", train("-Sn 5")), 0, "state hash");
    site.run(None, &format!("{} --out b", train("-n 5")), 1, "ulimit -Hn");
    let many = "ulimit -v 600000; RAYON_NUM_THREADS=256 exec $N chat a '' --tokens 2";
    site.run(None, many, 0, "");
    site.run(None, "ulimit -f 4; exec $N export a hf", 1, "ulimit -f");
}

#[test]
fn an_interactive_step_explains_why_it_waits() {
    let site = Site::new();
    let step = "SLURM_JOB_ID=1 SLURM_STEP_ID=0 SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=4";
    let train = format!("{step} exec $N train $SMALL --set train.steps=2");
    let _waiting = site.start("train.log", None, &format!("{train} --out a"));
    site.run(None, &format!("{train} --out b --ranks 1"), 0, "state hash");
    site.wait_for("train.log", "pass --ranks 1");
    assert!(!site.read("train.log").contains("error"));
}

const NODE: &str = "exec $N federation start --only node --listen 127.0.0.1:0 --dashboard off";
const TRAINER: &str = "exec $N federation start member --only trainer --set device.threads=1";
const SMALL: &str = "--set model.layers=1 --set model.width=16 --set model.heads=2 --set \
    model.kv_heads=1 --set model.ffn=16 --set model.vocab=264 --set train.seq_len=8 --set \
    train.batch_sequences=2 --set train.eval_sequences=2 --set train.steps=100000";
