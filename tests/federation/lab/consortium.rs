//! A consortium of unlike sites, with the commands of docs/federate/start-a-federation.md,
//! docs/federate/join-a-federation.md, docs/train/train-on-a-pool.md, docs/federate/volunteer.md,
//! docs/understand/rewards-and-penalties.md and docs/train/serve-a-model.md.
//! scripts/lab/consortium.sh describes the sites and the options.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::spool::IncidentKind;
use neuroshard_node::{NodePhase, NodeStatus};
use neuroshard_pool::network::NETWORK_BYTES;
use neuroshard_train::parallel::{HostState, JobShape, RankMemory, RankPosition};
use rustix::process::Signal;

use super::Role::{self, Node, PoolMachine, Proxy, Server, Trainer};
use super::ledger::{Account, Ledger};
use super::{GENESIS, Lab, Probe, Site, copy, create_genesis, probe, succeed, switch};

const BERN: Site = Site { name: "bern", host: "n1" };
const JENA: Site = Site { name: "jena", host: "n2" };
/// The leader of a pool, whose other machine is the laptop.
const CLUB: Site = Site { name: "club", host: "n3" };
const MALLORY: Site = Site { name: "mallory", host: "n4" };
const LAPTOP: Site = Site { name: "laptop", host: "laptop" };
/// Volunteers, who take turns in one place.
const ADA: Site = Site { name: "ada", host: "ada" };
const BOB: Site = Site { name: "bob", host: "n6" };
const MEMBERS: [Site; 4] = [BERN, JENA, CLUB, MALLORY];
const HONEST: [Site; 3] = [BERN, JENA, CLUB];

/// The percentage of the total time at which an event begins, its description, and the event.
type Event = (u32, &'static str, fn(&Scenario));

/// Each event depends on those before it.
const EVENTS: &[Event] = &[
    (0, "a cluster with a firewall, and two machines behind NAT", Scenario::sites),
    (0, "genesis, with the pretrained model and Bern's books", Scenario::genesis),
    (0, "the others contribute their books", Scenario::contributions),
    (0, "three trainers start, and Jena's job is queued", Scenario::trainers),
    (0, "Jena's job starts", Scenario::queue),
    (5, "Bern opens a place for volunteers", Scenario::hosting),
    (5, "Ada volunteers, and leaves", |scenario| scenario.volunteer(ADA, Signal::INT)),
    (20, "Jena's job is preempted", Scenario::preemption),
    (20, "Jena's job runs again", Scenario::queue),
    (30, "a bit flips in Bern's trainer", Scenario::bit_flip),
    (35, "Bob volunteers, and loses power", |scenario| scenario.volunteer(BOB, Signal::KILL)),
    (50, "Mallory cheats, loses a dispute and is removed", Scenario::fraud),
    (65, "the members lower the learning rate", Scenario::learning_rate),
    (80, "the members set the end of the run, and reach it", Scenario::finish),
    (0, "the pool serves the model; Bern buys a completion and verifies it", Scenario::purchase),
    (0, "the club leaves with its NEURO", Scenario::farewell),
    (0, "the supply adds up to the atom; Bern publishes its archive", Scenario::archive),
];

#[test]
#[ignore = "needs the network lab and Slurm: scripts/lab/consortium.sh"]
fn from_genesis_to_archive() {
    let total = Duration::from_secs(60 * option("MINUTES").parse::<u64>().unwrap());
    let lab = Lab::new(&[&MEMBERS[..], &[LAPTOP, ADA, BOB]].concat());
    let scenario = Scenario { lab, total };
    let begun = Instant::now();
    for (percent, what, event) in EVENTS {
        scenario.wait("the next event is due", || begun.elapsed() >= total * *percent / 100);
        let round = BERN.status().map_or(0, |status| status.round);
        scenario.lab.step(&format!("round {round}: {what}"), || event(&scenario));
    }
}

struct Scenario {
    lab: Lab,
    /// The planned time of training. If it is zero, no event waits for its turn.
    total: Duration,
}

impl Scenario {
    fn sites(&self) {
        add_site(&["add_university", "jena", "n2", "10.77.2", "slurm-jena", "4919"]);
        add_site(&["add_home", "laptop", "n5", "10.77.3"]);
        add_site(&["add_host", "ada", "10.77.3.2", "n5"]);
        ADA.run(&["ip", "route", "add", "default", "via", "10.77.3.254"]);
        switch(&["set", "all", &format!("delay={}", option("DELAY_MS")), "rate=100"]);
        assert_eq!(probe("laptop", "10.77.0.4"), Probe::Refused);
        assert_eq!(probe("n4", "10.77.0.2"), Probe::Dropped);
        assert_eq!(probe("jena1", "10.77.0.1"), Probe::Unreachable);
    }

    fn genesis(&self) {
        let options = ["--dir=member", "--archive", "--from=../pretrained", "../data/bern"];
        let options = options.map(str::to_owned);
        let settings = option("SETTINGS");
        let settings = Vec::from_iter(settings.split_whitespace());
        println!("{}", create_genesis(&MEMBERS, &settings, &options));
        for site in MEMBERS {
            self.lab.start_node(site, GENESIS, if site == BERN { "--archive" } else { "" });
        }
        for site in &MEMBERS {
            self.lab.status(*site);
        }
    }

    fn contributions(&self) {
        for site in [JENA, CLUB, MALLORY] {
            self.amend(site, &format!("--data=../books/{}", site.name));
        }
    }

    fn trainers(&self) {
        occupy(JENA);
        submit_trainer(JENA);
        self.start_trainer(BERN, &[]);
        self.start_trainer(MALLORY, &[]);
        let pool = ["pool", "start", POOL_ADDRESS, &too_little_memory()];
        let trainer = ["federation", "start", "member", "--only=trainer", "--set=device.threads=1"];
        self.lab.start(CLUB, Trainer, &[&pool[..], &trainer].concat());
        self.join_pool("member/trainer/pool/invitation", &too_little_memory());
        self.wait_until_counted(CLUB, BERN);
        let pool = self.lab.status(CLUB).pool.unwrap();
        assert_eq!(pool.machines.iter().filter(|machine| !machine.layers.is_empty()).count(), 2);
        self.screenshot(CLUB, "pool");
    }

    /// The laptop computes with the portable kernels, and all other machines with SIMD kernels.
    fn join_pool(&self, invitation: &str, memory: &str) {
        self.wait("the pool invites", || CLUB.path(invitation).exists());
        copy(&CLUB.path(invitation), &LAPTOP.path("invitation"));
        let device = ["--threads=1", "--set=device.kind=cpu", "--set=device.level=portable"];
        let join = [&["join", "invitation", memory][..], &device].concat();
        self.lab.start(LAPTOP, PoolMachine, &join);
    }

    /// Ends the job that keeps Jena's trainer in the queue.
    fn queue(&self) {
        assert!(job_has(JENA, "JobState", |state| state == "PENDING"));
        JENA.run(&["scancel", "--partition=high"]);
        self.wait("the job runs", || {
            // A requeued job waits two minutes unless it is told otherwise.
            JENA.output(&["scontrol", "update", &format!("JobId={}", job(JENA)), "StartTime=now"]);
            thread::sleep(Duration::from_secs(2));
            job_has(JENA, "JobState", |state| state == "RUNNING")
        });
        self.wait_until_counted(JENA, BERN);
    }

    fn hosting(&self) {
        self.approve(BERN, &BERN.neuroshard(&["federation", "invite", "--places=1", "--yes"]));
    }

    /// A volunteer trains until two of its updates have counted, and is then stopped by `signal`.
    fn volunteer(&self, site: Site, signal: Signal) {
        let printed = BERN.neuroshard(&["federation", "invite", "--volunteer", site.name]);
        let address = printed.split_whitespace().last().unwrap().trim_matches('\'');
        // All sites share this machine's cores, so a lower priority would starve it.
        let volunteer = ["join", address, "--dir=member", "--threads=1"];
        self.lab.start(site, Node, &volunteer);
        self.wait("two of its updates count", || {
            assert_eq!(self.lab.exit_status(site, Node), None);
            site.status().is_some_and(|status| status.contribution.updates >= 2)
        });
        assert_eq!(self.lab.stop(site, Node, signal).success(), signal == Signal::INT);
    }

    /// Corrupts a frozen weight in the memory of the running process.
    fn bit_flip(&self) {
        let pid = self.lab.processes.borrow()[&(BERN, Trainer)].0.id().to_string();
        let mut flip = Command::new("python3");
        flip.arg(project("scripts/lab/flip_bit.py")).args([&pid, "pretrained/model.safetensors"]);
        // The trainer may reload its weights before it next uses them.
        let incident = self.lab.wait_for(self.patience(), "Bern reports the fault", || {
            let incident = self.lab.status(BERN).incident;
            if incident.is_none() {
                succeed(&mut flip);
                self.wait_until_counted(BERN, JENA);
            }
            incident
        });
        println!("{}", incident.text);
        assert_eq!(incident.kind, IncidentKind::Fault);
    }

    fn preemption(&self) {
        occupy(JENA);
        self.wait("the job is requeued", || job_has(JENA, "JobState", |is| is == "PENDING"));
        self.wait_until_counted(CLUB, BERN);
    }

    fn fraud(&self) {
        let key = MALLORY.key();
        let before = self.wait_for_ledger("Mallory is paid", |ledger| {
            ledger.member(key).is_some_and(|member| member.deposit.0 > 0)
        });
        self.lab.stop(MALLORY, Trainer, Signal::TERM);
        self.start_trainer(MALLORY, &["--cheat=forged_trace"]);
        self.audit_until_drawn(key);
        self.wait("Mallory is challenged", || {
            let NodeStatus { audits, convictions, .. } = self.lab.status(BERN);
            audits.open.iter().any(|audit| !audit.disputes.is_empty()) || !convictions.is_empty()
        });
        let challenged = Instant::now();
        let lost = self.lab.wait_for(self.patience(), "Bern reports the slashing", || {
            Some(self.lab.status(BERN).convictions.pop()?.lost.0)
        });
        println!("the dispute took {} s", challenged.elapsed().as_secs());
        let after = self.wait_for_ledger("Mallory is removed", |it| it.member(key).is_none());
        let burnt = after.supply.burnt.0 - before.supply.burnt.0;
        assert!(lost > 0 && burnt >= lost - lost / 10, "{burnt} of {lost} atoms were burnt");
        let proof = self.lab.wait_for(self.patience(), "Jena has the proof", || {
            self.lab.status(JENA).convictions.pop()?.proof
        });
        assert!(proof.finding.contains("the gradient of attention"), "{}", proof.finding);
        copy(&JENA.path(&proof.path), "fraud.proof".as_ref());
        self.lab.wait_for_exit(self.patience(), MALLORY, Trainer);
        self.wait("the nodes' own rollback is over", || {
            HONEST.iter().all(|site| self.lab.status(*site).due_rollback().is_none())
        });
        let status = self.lab.status(BERN);
        // In a short run, the dispute can outlast a tenth of it.
        let doubted = status.model_history().doubted_work(status.round);
        if let Some(work) = doubted.first() {
            let points = status.losses.restore_points.iter().filter(|it| it.taint.is_none());
            let clean = points.map(|it| it.round).filter(|it| *it <= work.first_round).max();
            self.amend(BERN, &format!("--rollback={}", clean.unwrap()));
        }
    }

    /// At the default rate a draw can take hundreds of rounds, so the members raise it for a while.
    fn audit_until_drawn(&self, cheater: PeerId) {
        let set =
            |percent: u8| self.amend(BERN, &format!("--set=federation.audit_percent={percent}"));
        let since = self.lab.status(BERN).round + 1;
        set(100);
        self.wait("a false span is drawn", || {
            let NodeStatus { audits, convictions, .. } = self.lab.status(BERN);
            let mut spans = audits.open.iter().map(|audit| audit.span);
            spans.any(|it| it.author == cheater && it.first >= since) || !convictions.is_empty()
        });
        set(genesis().audit_percent());
    }

    fn learning_rate(&self) {
        let lr = 0.7 * genesis().optim.lr;
        self.amend(JENA, &format!("--set=optim.lr={lr}"));
        self.wait("a round has the new rate", || {
            self.lab.status(BERN).rounds.last().is_some_and(|it| (it.lr / lr - 1.0).abs() < 1e-3)
        });
        self.screenshot(BERN, "dashboard");
    }

    /// The learning rate decays in the last fifth of the tokens, which begins now.
    fn finish(&self) {
        let tokens = self.lab.status(BERN).counted_tokens * 5 / 4;
        self.amend(BERN, &format!("--set=federation.tokens={tokens}"));
        self.wait("all finish with the same weights", || {
            let ends = HONEST.map(|site| self.lab.status(site));
            ends.iter().all(|it| {
                (it.phase, it.next_round, it.outer_state)
                    == (NodePhase::Finished, it.round, ends[0].outer_state)
            })
        });
        assert!(!self.lab.states.borrow().is_empty(), "no rounds were compared");
        let NodeStatus { round, height, outer_state, convictions, .. } = self.lab.status(BERN);
        println!("{round} rounds, {height} blocks, weights {}", outer_state.unwrap());
        assert!(convictions.iter().all(|it| it.name == MALLORY.name), "{convictions:?}");
        for (site, role) in [(BERN, Trainer), (CLUB, Trainer), (LAPTOP, PoolMachine)] {
            assert!(self.lab.wait_for_exit(self.patience(), site, role).success());
        }
        self.wait("the job ends", || job_has(JENA, "JobState", |state| state == "COMPLETED"));
    }

    fn purchase(&self) {
        let key = CLUB.key().to_string();
        for site in [BERN, CLUB] {
            site.neuroshard(&["export", "member", "model"]);
        }
        let memory = format!("--memory={}", option("SERVER_MEMORY"));
        let context = format!("--context={}", option("SERVER_CONTEXT"));
        let serve = ["serve", "model", "--encrypted=0.0.0.0:8000", "--price=2000", &context];
        self.start_serving(
            CLUB,
            Server,
            &[&["pool", "start", POOL_ADDRESS, &memory], &serve[..]].concat(),
        );
        self.join_pool("serving-pool/invitation", &memory);
        self.wait("the laptop has layers", || {
            let log = CLUB.log(Server);
            log.contains("are loaded") && log.contains(LAPTOP.name)
        });
        self.start_serving(BERN, Proxy, &["proxy", &format!("{key}@10.77.0.3:8000")]);
        assert_eq!(request_completion(), "402");
        // After a short run, all pay is in the deposits until the last span has settled.
        self.wait_for_ledger("the deposits are paid out", |ledger| {
            ledger.members.iter().all(|member| member.deposit.0 == 0)
        });
        BERN.neuroshard(&["ledger", "transfer", "member", "club", "1000"]);
        self.wait("the payment arrives", || request_completion() == "200");
        let verified = BERN.neuroshard(&["audit", COMPLETION, "--model", "model"]);
        let is_signer = |line: &str| line.starts_with("signed by") && line.contains(&key);
        assert!(verified.lines().any(is_signer), "{verified}");
        for (site, role) in [(BERN, Proxy), (LAPTOP, PoolMachine), (CLUB, Server)] {
            self.lab.stop(site, role, Signal::TERM);
        }
    }

    fn farewell(&self) {
        let key = CLUB.key();
        let ledger = Ledger::show(BERN).unwrap();
        let member = ledger.member(key).unwrap();
        let earned = member.balance.0 + member.deposit.0;
        CLUB.neuroshard(&["federation", "leave", "member", "--yes"]);
        self.lab.wait_for_exit(60, CLUB, Node);
        self.wait_for_ledger("the club has its NEURO", |ledger| {
            let is_paid = |account: &Account| account.key == key && account.balance.0 >= earned;
            ledger.member(key).is_none() && ledger.accounts.iter().any(is_paid)
        });
    }

    fn archive(&self) {
        let Ledger { supply, members, accounts } = Ledger::show(JENA).unwrap();
        let liquid: u64 = accounts.iter().map(|account| account.balance.0).sum();
        let deposited: u64 = members.iter().map(|member| member.deposit.0).sum();
        assert_eq!(supply.minted.0, liquid + deposited + supply.burnt.0);
        for key in [ADA, BOB].map(Site::key) {
            assert!(accounts.iter().any(|it| it.key == key && it.balance.0 > 0), "{key} is unpaid");
        }
        copy(&BERN.path("member/spool/history"), "archive".as_ref());
        copy(&BERN.path(GENESIS), "archive/genesis.toml".as_ref());
        BERN.neuroshard(&["ledger", "export", "member", "../archive/chain"]);
        JENA.neuroshard(&["export", "member", "../federated"]);
    }

    /// One member proposes a change, and the honest ones vote for it.
    fn amend(&self, proposer: Site, change: &str) {
        self.approve(
            proposer,
            &proposer.neuroshard(&["federation", "propose", "member", "--yes", change]),
        );
    }

    /// The other honest members vote for the proposal that a command has printed.
    fn approve(&self, proposer: Site, proposed: &str) {
        let id = proposed.lines().find_map(|line| line.strip_prefix("proposal ")).unwrap();
        let vote = ["federation", "vote", "member", id];
        let is_open = |site: Site| site.neuroshard(&vote[..3]).contains(id);
        for site in HONEST.into_iter().filter(|site| *site != proposer).take(2) {
            self.wait("the proposal arrives", || is_open(site));
            site.neuroshard(&[&vote[..], &["--yes"]].concat());
        }
        self.wait("it is accepted", || !HONEST.into_iter().any(is_open));
    }

    /// Saves a picture of the site's dashboard, if the script has named a browser.
    fn screenshot(&self, site: Site, name: &str) {
        let Ok(browser) = env::var("SCREENSHOT") else { return };
        let page = self.lab.status(site).page.unwrap();
        let command = format!("{browser} --screenshot=../{name}.png http://{page}");
        // A failed screenshot must not fail the run.
        if !site.output(&Vec::from_iter(command.split_whitespace())).status.success() {
            println!("SKIPPED screenshot: {name}.png, because this failed: {command}");
        }
    }

    /// The timeout in seconds on an idle machine.
    fn patience(&self) -> u64 {
        90 + self.total.as_secs() / 3
    }

    #[track_caller]
    fn wait(&self, what: &str, is_so: impl FnMut() -> bool) {
        self.lab.wait(self.patience(), what, is_so);
    }

    /// Waits until `witness` counts an update of `site` in a round that has not begun yet.
    #[track_caller]
    fn wait_until_counted(&self, site: Site, witness: Site) {
        let key = self.lab.status(site).member;
        let since = self.lab.status(witness).round + 2;
        let what = format!("{} counts an update of {}", witness.name, site.name);
        self.wait(&what, || witness.has_counted(key, since));
    }

    /// Waits until something holds in Bern's ledger. Returns that ledger.
    #[track_caller]
    fn wait_for_ledger(&self, what: &str, holds: impl Fn(&Ledger) -> bool) -> Ledger {
        self.lab.wait_for(self.patience(), what, || Ledger::show(BERN).filter(&holds))
    }

    fn start_trainer(&self, site: Site, args: &[&str]) {
        let train =
            ["federation", "start", "member", "--only=trainer", "--set", "device.threads=1"];
        self.lab.start(site, Trainer, &[&train[..], args].concat());
    }

    #[track_caller]
    fn start_serving(&self, site: Site, role: Role, args: &[&str]) {
        self.lab.start(site, role, &[args, &["--key", "member"]].concat());
        self.wait(&format!("the {role:?} listens"), || {
            site.log(role).lines().any(|line| line.starts_with("serves"))
        });
    }
}

fn option(name: &str) -> String {
    env::var(name).unwrap()
}

fn genesis() -> Genesis {
    let text = fs::read_to_string(BERN.path(GENESIS)).unwrap();
    load_genesis(&GenesisFile::from_text(GENESIS, &text), &[]).unwrap()
}

const POOL_ADDRESS: &str = "--advertise=10.77.0.3:4921";

/// The flag for a budget with which one pool machine just fails to train the model.
fn too_little_memory() -> String {
    let host_state = HostState::StageOuterState(genesis().outer_bytes_per_parameter().unwrap());
    let job = JobShape { host_state, ..genesis().member_job_shape().unwrap() };
    let memory = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
    format!("--memory={}MB", (memory.total() - memory.frozen / 20 + NETWORK_BYTES) as f64 / 1e6)
}

fn project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Calls a function of tests/lab/sites.sh.
#[track_caller]
fn add_site(words: &[&str]) {
    let mut bash = Command::new("bash");
    succeed(bash.args(["-c", r#". "$0" && "$@""#]).arg(project("tests/lab/sites.sh")).args(words));
}

/// The file with the id of a university's training job.
const JOB: &str = "job";

/// Submits a university's trainer, with one rank on each of its compute nodes.
fn submit_trainer(site: Site) {
    let script = format!("{}/trainer.sbatch", option("SCRIPTS"));
    let sbatch = ["sbatch", "--parsable", "-N2", "-c1", "--exclusive", "-t60", "-otrainer.log"];
    let job = site.run(&[&sbatch[..], &[&script, "member"]].concat());
    fs::write(site.path(JOB), job).unwrap();
}

/// Fills a university's cluster with a job of higher priority.
fn occupy(site: Site) {
    site.run(&["sbatch", "-p", "high", "-N2", "--exclusive", "-t40", "--wrap", "sleep infinity"]);
}

fn job(site: Site) -> String {
    fs::read_to_string(site.path(JOB)).unwrap()
}

/// Whether a field of the site's training job satisfies `test`, according to `scontrol`.
fn job_has(site: Site, field: &str, test: impl Fn(&str) -> bool) -> bool {
    let shown = site.output(&["scontrol", "-o", "show", "job", &job(site)]).stdout;
    let shown = String::from_utf8_lossy(&shown);
    let fields: BTreeMap<_, _> = shown.split(' ').filter_map(|pair| pair.split_once('=')).collect();
    fields.get(field).is_some_and(|value| test(value))
}

/// The file with the last response to [`request_completion`].
const COMPLETION: &str = "completion.json";

/// Sends a request through Bern's proxy. Returns the HTTP status code.
fn request_completion() -> String {
    let curl = ["curl", "-s", "--noproxy", "*", "-o", COMPLETION, "-w", "%{http_code}"];
    let body = r#"{"prompt": "It was", "max_tokens": 8}"#;
    let secret = fs::read_to_string(BERN.path("member/proxy-secret")).unwrap();
    let header = format!("Authorization: Bearer {}", secret.trim());
    let request = ["http://127.0.0.1:8000/v1/completions", "-H", &header, "-d", body];
    String::from_utf8(BERN.output(&[&curl[..], &request].concat()).stdout).unwrap()
}
