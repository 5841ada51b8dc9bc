//! Federations whose members have hosts of their own, in the network lab (tests/lab/netlab.sh).
//!
//! The scenarios need root, so plain `cargo test` ignores them. Their scripts create the lab and
//! run them inside it, in an empty directory and with `neuroshard` in the `PATH`.

mod campus;
mod consortium;
mod four_members;
mod ledger;
mod open_network;
mod slow_links;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_node::NodeStatus;
use rustix::process::Signal;

use crate::demo::save_invitation;
use crate::program::Process;

/// A site that takes part: its name, which is also its working directory, and its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Site {
    name: &'static str,
    host: &'static str,
}

impl Site {
    fn path(self, file: &str) -> PathBuf {
        Path::new(self.name).join(file)
    }

    /// `None` until its node has written one.
    fn status(self) -> Option<NodeStatus> {
        NodeStatus::read(&self.path("member"))
    }

    /// Logs are outside the site's directory, whose disk may be full.
    fn log_path(self, role: Role) -> PathBuf {
        format!("{}.{role:?}.log", self.name).to_lowercase().into()
    }

    fn log(self, role: Role) -> String {
        fs::read_to_string(self.log_path(role)).unwrap_or_default()
    }

    /// A command on its host, in its directory, with its Slurm cluster if it has one.
    fn command(self, words: &[&str]) -> Command {
        let slurm = env::current_dir().unwrap().join(format!("slurm-{}/slurm.conf", self.name));
        let mut command = on_host(self.host, words);
        command.current_dir(self.name).env("SLURM_CONF", slurm);
        command
    }

    fn output(self, words: &[&str]) -> Output {
        self.command(words).output().unwrap()
    }

    /// Runs a command that must succeed. Returns its output, trimmed.
    #[track_caller]
    fn run(self, words: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.output(words);
        assert!(status.success(), "{}: {words:?}: {}", self.name, String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap().trim().to_owned()
    }

    /// Runs `neuroshard` with these arguments, which must succeed.
    #[track_caller]
    fn neuroshard(self, args: &[&str]) -> String {
        self.run(&[&["neuroshard"], args].concat())
    }

    /// Its public key, which this creates if there is none.
    fn key(self) -> PeerId {
        self.neuroshard(&["key", "member"]).parse().unwrap()
    }

    /// Returns the absolute path of a file with a new invitation that grants so many votes.
    fn invite(self, votes: u32) -> String {
        let invite = ["federation", "invite", "member", "--yes", &format!("--votes={votes}")];
        save_invitation(".".as_ref(), &self.neuroshard(&invite))
    }

    /// Whether its node has counted an update of `member` in round `since` or later.
    fn has_counted(self, member: PeerId, since: u64) -> bool {
        let mut done = self.status().into_iter().flat_map(|status| status.rounds);
        done.any(|done| done.round >= since && done.counted.contains(&member))
    }
}

/// Casts a site's vote for the member that has been invited.
fn approve_invitee(lab: &Lab, voter: Site) {
    let vote = ["federation", "vote", "member"];
    let id = lab.wait_for(20, &format!("{} sees who waits", voter.name), || {
        let agenda = voter.neuroshard(&vote);
        agenda.lines().find_map(|line| line.strip_prefix("proposal ")).map(str::to_owned)
    });
    voter.neuroshard(&[&vote[..], &[&id, "--yes"]].concat());
}

/// The long-running processes of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Node,
    Trainer,
    PoolMachine,
    Server,
    Proxy,
}

/// The processes of all sites, and what their nodes have reported.
struct Lab {
    sites: Vec<Site>,
    processes: RefCell<BTreeMap<(Site, Role), Process>>,
    /// The outer state after every round so far. A status has only the last rounds.
    states: RefCell<BTreeMap<u64, Hash>>,
}

impl Lab {
    fn new(sites: &[Site]) -> Self {
        for site in sites.iter() {
            fs::create_dir(site.name).unwrap();
        }
        Self { sites: sites.to_vec(), processes: RefCell::default(), states: RefCell::default() }
    }

    /// Runs one step of a scenario, and prints how long it took.
    fn step(&self, what: &str, step: impl FnOnce()) {
        let begun = Instant::now();
        println!("begins {what}");
        step();
        self.check_agreement();
        println!("ok     {what} ({} s)", begun.elapsed().as_secs());
    }

    /// Starts `neuroshard` with these arguments in the background.
    fn start(&self, site: Site, role: Role, args: &[&str]) {
        self.start_command(site, role, &[&["neuroshard"], args].concat());
    }

    /// Joins with the arguments `join`, and then runs only the node, with the arguments `node`.
    fn start_node(&self, site: Site, join: &str, node: &str) {
        // The runs are endless, and some disks are small.
        let prunes =
            if join == GENESIS && !node.contains("--archive") { "--no-archive" } else { "" };
        let script = node_script(join, &format!("{node} {prunes}"));
        self.start_command(site, Role::Node, &["sh", "-c", &script]);
    }

    fn start_command(&self, site: Site, role: Role, words: &[&str]) {
        let process = Process::start(&site.log_path(role), site.command(words));
        self.processes.borrow_mut().insert((site, role), process);
    }

    fn signal(&self, site: Site, role: Role, signal: Signal) {
        self.processes.borrow()[&(site, role)].signal(signal);
    }

    /// `None` while the process runs.
    fn exit_status(&self, site: Site, role: Role) -> Option<ExitStatus> {
        self.processes.borrow_mut().get_mut(&(site, role)).unwrap().0.try_wait().unwrap()
    }

    #[track_caller]
    fn wait_for_exit(&self, seconds: u64, site: Site, role: Role) -> ExitStatus {
        let what = format!("the {role:?} of {} exits", site.name);
        self.wait_for(seconds, &what, || self.exit_status(site, role))
    }

    /// Sends a signal that ends the process, and waits until it has.
    #[track_caller]
    fn stop(&self, site: Site, role: Role, signal: Signal) -> ExitStatus {
        self.signal(site, role, signal);
        self.wait_for_exit(20, site, role)
    }

    /// Waits until the node of a site runs as a member. Returns its status.
    #[track_caller]
    fn status(&self, site: Site) -> NodeStatus {
        self.wait_for(30, &format!("the node of {} has a status", site.name), || site.status())
    }

    /// Polls until there is a value. `seconds` suffice on an idle machine; a busy one gets four
    /// times as long.
    #[track_caller]
    fn wait_for<T>(&self, seconds: u64, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(4 * seconds);
        loop {
            self.check_agreement();
            if let Some(value) = poll() {
                return value;
            }
            assert!(Instant::now() < deadline, "not within {} s: {what}", 4 * seconds);
            // Nodes write their status twice a second.
            thread::sleep(Duration::from_millis(250));
        }
    }

    #[track_caller]
    fn wait(&self, seconds: u64, what: &str, mut is_so: impl FnMut() -> bool) {
        self.wait_for(seconds, what, || is_so().then_some(()));
    }

    /// No node may ever report other weights after a round than another node has.
    #[track_caller]
    fn check_agreement(&self) {
        let mut states = self.states.borrow_mut();
        for site in &self.sites {
            for done in site.status().into_iter().flat_map(|status| status.rounds) {
                let Some(state) = done.outer_state else { continue };
                let first = *states.entry(done.round).or_insert(state);
                assert_eq!(state, first, "{} after round {}", site.name, done.round);
            }
        }
    }
}

/// A scenario that fails prints the end of every log, also those of Slurm jobs.
impl Drop for Lab {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let dirs = self.sites.iter().map(|site| site.name).chain(["."]);
        let files = dirs.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        for file in files.filter(|file| file.extension().is_some_and(|end| end == "log")) {
            let text = fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(15)..];
            println!("-- {}\n{}", file.display(), last.join("\n"));
        }
    }
}

/// One of the programs that netlab.sh provides.
fn netlab(program: &str) -> Command {
    let dir = env::var_os("NETLAB").expect("this scenario needs the network lab: run its script");
    let mut command = Command::new(Path::new(&dir).join(program));
    command.stdin(Stdio::null());
    command
}

fn on_host(host: &str, words: &[&str]) -> Command {
    let mut command = netlab("host");
    command.arg(host).args(words);
    command
}

/// Controls the switch between the hosts; tests/lab/netsim/command.rs lists the commands.
#[track_caller]
fn switch(args: &[&str]) {
    succeed(netlab("ctl").args(args));
}

#[track_caller]
fn succeed(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?}: {status}");
}

/// What happens to a TCP connection to a port on which nothing listens.
#[derive(Debug, PartialEq, Eq)]
enum Probe {
    Refused,
    /// By a firewall: there is no response.
    Dropped,
    Unreachable,
}

#[track_caller]
fn probe(host: &str, address: &str) -> Probe {
    let connect = format!(": < /dev/tcp/{address}/9");
    let mut command = on_host(host, &["timeout", "1", "bash", "-c", &connect]);
    let output = command.env("LC_ALL", "C").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(124) => Probe::Dropped,
        Some(1) if error.contains("refused") => Probe::Refused,
        Some(1) if error.contains("unreachable") => Probe::Unreachable,
        code => panic!("{host} to {address}: code {code:?}: {error}"),
    }
}

/// The script of [`Lab::start_node`].
fn node_script(join: &str, node: &str) -> String {
    format!(
        "neuroshard --with-parent join --dir member --no-start {join} && exec neuroshard \
         federation start --only node {node}"
    )
}

/// Creates federation.toml at the first site, and copies it to the others. Returns the output of
/// `federation create`.
fn create_genesis(founders: &[Site], settings: &[&str], options: &[String]) -> String {
    let mut args = ["federation", "create", "--out", GENESIS].map(str::to_owned).to_vec();
    args.extend(settings.iter().map(|setting| format!("--set={setting}")));
    args.extend_from_slice(options);
    for site in founders {
        let number = site.host.strip_prefix('n').unwrap();
        args.push(format!("--member={}={}@10.77.0.{number}:4919", site.name, site.key()));
    }
    let shown = founders[0].neuroshard(&args.iter().map(String::as_str).collect::<Vec<_>>());
    for site in &founders[1..] {
        fs::copy(founders[0].path(GENESIS), site.path(GENESIS)).unwrap();
    }
    shown
}

/// Copies a file or a directory with its permissions.
#[track_caller]
fn copy(from: &Path, to: &Path) {
    succeed(Command::new("cp").arg("-a").args([from, to]));
}

const GENESIS: &str = "federation.toml";
