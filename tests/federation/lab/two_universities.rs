//! The whole life of a federation, with the commands of docs/GENESIS.md, FEDERATION.md, NEURO.md
//! and SERVE.md. scripts/two-universities.sh describes the sites and the options.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use neuroshard::crypto::PeerId;
use neuroshard::history::History;
use neuroshard::node::NodePhase;
use neuroshard::node::NodeStatus;
use neuroshard::protocol::{ATOMS_PER_NEURO, Amount};
use rustix::process::Signal;
use serde::Deserialize;

use super::Role::{self, Node, Proxy, Server, Trainer};
use super::{GENESIS, Lab, Probe, Site, copy, create_genesis, probe, succeed, switch};

const BERN: Site = Site { name: "bern", host: "n1" };
const JENA: Site = Site { name: "jena", host: "n2" };
const LAPTOP: Site = Site { name: "laptop", host: "laptop" };
const MALLORY: Site = Site { name: "mallory", host: "n4" };
const NEWCOMER: Site = Site { name: "newcomer", host: "n5" };
const ALL: [Site; 5] = [BERN, JENA, LAPTOP, MALLORY, NEWCOMER];

/// A model of some ten thousand weights. Audits are frequent, so a few rounds earn a stake.
const SETTINGS: &str = "data.dir=prepared model.width=24 model.layers=2 model.heads=3 \
    model.kv_heads=1 model.ffn=64 model.tied=true numerics.profile=f32 train.steps=1000000 \
    train.seq_len=16 train.batch_sequences=2 parallel.shards=2 optim.warmup_steps=10 \
    outer.inner_steps=2 codec.kind=sign federation.admission=open federation.audit_percent=50 \
    federation.round_s=1 federation.max_growths=1 federation.span_steps=4 \
    federation.snapshot_rounds=4 federation.draw_window_s=2 outer.restart_ramp_steps=0";
const VOCAB: u32 = 320;

/// How long things take, in seconds, and the latency of the links.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Pace {
    total: u64,
    link_cut: u64,
    downtime: u64,
    delay_ms: u64,
}

const HOUR: Pace = Pace { total: 3600, link_cut: 600, downtime: 120, delay_ms: 25 };
const SHORT: Pace = Pace { total: 0, link_cut: 0, downtime: 0, delay_ms: 1 };

/// The percentage of the total time at which an event begins, its description, and the event.
type Event = (u64, &'static str, fn(&Scenario));

/// Each event depends on those before it.
const EVENTS: &[Event] = &[
    (0, "two clusters with firewalls, and a laptop behind NAT", Scenario::sites),
    (0, "genesis; both universities train in jobs on two compute nodes", Scenario::genesis),
    (0, "the laptop and Mallory join with invitations", Scenario::invitations),
    (0, "the model grows", Scenario::growth),
    (5, "a job is preempted, and resumes", Scenario::preemption),
    (15, "a login node dies, and returns", Scenario::login_node),
    (25, "a university is cut off, and catches up", Scenario::cut_link),
    (48, "Mallory begins to cheat, is convicted, and is slashed", Scenario::fraud),
    (55, "a newcomer earns a stake", Scenario::newcomer),
    (75, "the laptop buys a completion, and verifies it", Scenario::purchase),
    (90, "the laptop leaves with its NEURO", Scenario::farewell),
    (100, "all had the same weights, and no honest member was punished", Scenario::same_weights),
    (100, "the chain is valid, and the supply adds up to the atom", Scenario::supply),
    (100, "the model has learnt, and is exported", Scenario::export),
];

#[test]
#[ignore = "needs the network lab and Slurm: scripts/two-universities.sh"]
fn from_genesis_to_export() {
    let pace = if env::var_os("SHORT").is_some() { SHORT } else { HOUR };
    let (scenario, begun) = (Scenario { lab: Lab::new(&ALL), pace }, Instant::now());
    for (percent, what, event) in EVENTS {
        scenario.pause((pace.total * percent / 100).saturating_sub(begun.elapsed().as_secs()));
        scenario.lab.step(what, || event(&scenario));
    }
}

struct Scenario {
    lab: Lab,
    pace: Pace,
}

impl Scenario {
    fn sites(&self) {
        add_site(&["add_university", "bern", "n1", "10.77.1", "slurm-bern", "4919, 8000"]);
        add_site(&["add_university", "jena", "n2", "10.77.2", "slurm-jena", "4919"]);
        add_site(&["add_home", "laptop", "n3", "10.77.3"]);
        switch(&["set", "all", &format!("delay={}", self.pace.delay_ms), "rate=100"]);
        assert_eq!(probe("laptop", "10.77.0.4"), Probe::Refused);
        assert_eq!(probe("n4", "10.77.0.1"), Probe::Dropped);
        assert_eq!(probe("bern1", "10.77.0.2"), Probe::Unreachable);
    }

    fn genesis(&self) {
        let (text, vocab) = (env::var("TEXT").unwrap(), VOCAB.to_string());
        BERN.neuroshard(&["data", "prepare", &text, "--out", "prepared", "--vocab-size", &vocab]);
        create_genesis(&[BERN, JENA], &SETTINGS.split(' ').collect::<Vec<_>>(), &[]);
        // Nobody has the data where the genesis file says.
        ALL.iter().for_each(|site| copy(&BERN.path("prepared"), &site.path("data")));
        fs::remove_dir_all(BERN.path("prepared")).unwrap();
        let script = project("slurm/trainer.sbatch").display().to_string();
        for site in [BERN, JENA] {
            let node = ["node", "--dir", "member", "--genesis", GENESIS, "--data", "data"];
            self.lab.start(site, Node, &node);
            let options = ["--parsable", "--nodes=2", "--cpus-per-task=1", "--exclusive"];
            let job =
                site.run(&[&["sbatch"], &options[..], &["--time=40", &script, "member"]].concat());
            fs::write(site.path(JOB), job).unwrap();
        }
        self.wait_until_counted(JENA, BERN);
        self.wait_until_counted(BERN, JENA);
    }

    fn invitations(&self) {
        self.join(LAPTOP, &["--join", &BERN.invite()]);
        self.begin_training(LAPTOP, &[]);
        self.wait_until_counted(LAPTOP, JENA);

        let key = self.join(MALLORY, &["--join", &JENA.invite()]).to_string();
        let accept = ["neuroshard", "node", "accept", "--dir", "member", &key];
        self.lab.wait(20, "Mallory is accepted", || {
            MALLORY.status().is_some() || BERN.output(&accept).status.success()
        });
        self.begin_training(MALLORY, &[]);
        self.wait_until_counted(MALLORY, LAPTOP);
    }

    fn growth(&self) {
        self.lab.wait(60, "the model grows", || {
            self.lab.status(BERN).exchanges.iter().any(|done| done.grown_to.is_some())
        });
        self.wait_until_counted(JENA, LAPTOP);
        self.wait_until_counted(LAPTOP, BERN);
    }

    fn preemption(&self) {
        let sleep = format!("sleep {}", self.pace.downtime);
        JENA.run(&["sbatch", "-p", "high", "-N2", "--exclusive", "-t5", "--wrap", &sleep]);
        self.lab
            .wait(20, "the job is requeued", || job_has(JENA, "JobState", |is| is == "PENDING"));
        self.wait_until_counted(LAPTOP, BERN);
        self.lab.wait(90, "the job runs again", || {
            let is_running = job_has(JENA, "JobState", |state| state == "RUNNING");
            if is_running && job_has(JENA, "Restarts", |restarts| restarts != "0") {
                return true;
            }
            // A requeued job waits two minutes unless it is told otherwise.
            if self.pace == SHORT {
                let job = format!("JobId={}", job(JENA));
                JENA.output(&["scontrol", "update", &job, "StartTime=now"]);
            }
            thread::sleep(Duration::from_secs(5));
            false
        });
        self.wait_until_counted(JENA, BERN);
    }

    /// Bern's job keeps running, and waits for its node.
    fn login_node(&self) {
        switch(&["cut", BERN.host]);
        self.lab.stop(BERN, Node, Signal::KILL);
        self.wait_until_counted(LAPTOP, JENA);
        self.pause(self.pace.downtime);
        switch(&["heal"]);
        self.lab.start(BERN, Node, &["node", "--dir", "member"]);
        self.wait_until_counted(BERN, JENA);
    }

    /// For so long that the others no longer keep the updates that Jena has missed.
    fn cut_link(&self) {
        let lab = &self.lab;
        switch(&["cut", JENA.host]);
        let missed = lab.status(BERN).exchange + 2;
        let history = History::new(&BERN.path("member/spool/history"));
        self.pause(self.pace.link_cut);
        lab.wait(60, "the others continue", || {
            history.snapshots().unwrap().last().is_some_and(|newest| *newest > missed + 12)
        });
        lab.wait(10, "Jena is alone", || lab.status(JENA).phase == NodePhase::TooFewMembers);
        switch(&["heal"]);
        self.wait_until_counted(JENA, BERN);
        assert!(JENA.log(Node).contains("synced the weights"));
    }

    fn fraud(&self) {
        let key = MALLORY.key();
        let before = self.wait_for_ledger(30, "Mallory is paid", |ledger| {
            ledger.member(key).is_some_and(|member| member.deposit.0 > 0)
        });
        self.lab.stop(MALLORY, Trainer, Signal::TERM);
        self.begin_training(MALLORY, &["--lie", "fewer_steps"]);
        let after = self.wait_for_ledger(150, "Mallory is ejected", |l| l.member(key).is_none());
        let (before, after) = (before.supply.burnt, after.supply.burnt);
        assert!(after.0 > before.0 + ATOMS_PER_NEURO, "burnt: {before} before, {after} after");
        self.lab.wait_for_exit(10, MALLORY, Trainer);
        self.wait_until_counted(LAPTOP, JENA);
    }

    fn newcomer(&self) {
        copy(&BERN.path(GENESIS), &NEWCOMER.path(GENESIS));
        let key = self.join(NEWCOMER, &["--genesis", GENESIS]);
        self.begin_training(NEWCOMER, &[]);
        self.wait_for_ledger(90, "the newcomer earns a stake", |ledger| {
            ledger.member(key).is_some_and(|member| member.stake.0 > 0)
        });
        self.wait_until_counted(NEWCOMER, JENA);
    }

    fn purchase(&self) {
        let key = BERN.key().to_string();
        BERN.neuroshard(&["node", "model", "--dir", "member", "--out", "sold"]);
        copy(&BERN.path("sold"), &LAPTOP.path("sold"));
        let serve = ["serve", "sold", "--encrypted", "0.0.0.0:8000", "--price", "0.002"];
        self.start_serving(BERN, Server, &serve);
        self.start_serving(LAPTOP, Proxy, &["proxy", &format!("{key}@10.77.0.1:8000")]);
        assert_eq!(request_completion(), "402");
        LAPTOP.neuroshard(&["ledger", "transfer", "--dir", "member", "--to", "bern", "0.001"]);
        self.lab.wait(10, "the payment arrives", || request_completion() == "200");
        let verified = LAPTOP.neuroshard(&["audit", "completion", COMPLETION, "--model", "sold"]);
        let is_signer = |line: &str| line.starts_with("signed by") && line.contains(&key);
        assert!(verified.lines().any(is_signer), "{verified}");
        self.lab.stop(LAPTOP, Proxy, Signal::TERM);
        self.lab.stop(BERN, Server, Signal::TERM);
    }

    fn farewell(&self) {
        let (key, ledger) = (LAPTOP.key(), Ledger::show(BERN).unwrap());
        let member = ledger.member(key).unwrap();
        let earned = member.balance.0 + member.deposit.0;
        LAPTOP.neuroshard(&["ledger", "leave", "--dir", "member"]);
        self.lab.wait_for_exit(60, LAPTOP, Node);
        self.wait_for_ledger(10, "the laptop has its NEURO", |ledger| {
            let is_paid = |account: &Account| account.key == key && account.balance.0 >= earned;
            ledger.member(key).is_none() && ledger.accounts.iter().any(is_paid)
        });
        self.lab.wait_for_exit(10, LAPTOP, Trainer);
        self.wait_until_counted(NEWCOMER, BERN);
        let members = Ledger::show(BERN).unwrap().members;
        let mut names: Vec<_> = members.iter().map(|member| &member.name[..]).collect();
        names.sort_unstable();
        assert_eq!(names, ["bern", "jena", "newcomer"]);
    }

    /// The lab has compared the weights after every round so far.
    fn same_weights(&self) {
        for site in [BERN, JENA] {
            site.run(&["scancel", &job(site)]);
        }
        self.lab.stop(NEWCOMER, Trainer, Signal::TERM);
        let last_state = |status: &NodeStatus| {
            status.exchanges.iter().rev().find_map(|done| Some((done.exchange, done.outer_state?)))
        };
        self.lab.wait(20, "all end with the same weights", || {
            let statuses = [BERN, JENA, NEWCOMER].map(|site| self.lab.status(site));
            let [bern, jena, newcomer] = statuses.map(|s| (s.next_exchange, last_state(&s)));
            bern == jena && jena == newcomer
        });
        assert!(!self.lab.states.borrow().is_empty(), "no rounds were compared");
        let status = self.lab.status(BERN);
        let (rounds, blocks) = (status.next_exchange, status.height);
        println!("{rounds} rounds, {blocks} blocks, weights {}", last_state(&status).unwrap().1);
        let convicted: BTreeSet<_> = status.convictions.iter().map(|member| member.id).collect();
        assert_eq!(convicted, BTreeSet::from([MALLORY.key()]));
    }

    fn supply(&self) {
        BERN.neuroshard(&["ledger", "export", "--dir", "member", "--out", "chain"]);
        let verify = ["ledger", "verify", "../bern/chain", "--genesis", GENESIS];
        println!("{}", NEWCOMER.neuroshard(&verify));
        let Ledger { supply, members, accounts } = Ledger::show(JENA).unwrap();
        let liquid: u64 = accounts.iter().map(|account| account.balance.0).sum();
        let staked: u64 = members.iter().map(|member| member.stake.0 + member.deposit.0).sum();
        assert_eq!(supply.minted.0, liquid + staked + supply.escrowed.0 + supply.burnt.0);
    }

    fn export(&self) {
        #[derive(Deserialize)]
        struct Evaluation {
            loss: f64,
        }
        NEWCOMER.neuroshard(&["node", "model", "--dir", "member", "--out", "agreed"]);
        NEWCOMER.neuroshard(&["export", "agreed", "--hf", "hf"]);
        let json = NEWCOMER.neuroshard(&["eval", "agreed", "--sequences", "64", "--json"]);
        let Evaluation { loss } = serde_json::from_str(&json).unwrap();
        assert!(loss < f64::from(VOCAB).ln() - 1.0, "loss {loss}");

        let python = env::var("PYTHON").ok().filter(|name| !name.is_empty());
        let python = python.as_deref().unwrap_or("python3");
        let import = Command::new(python).args(["-c", "import torch, transformers"]).output();
        if import.is_ok_and(|output| output.status.success()) {
            let script = project("scripts/hf_loss.py").display().to_string();
            println!("{}", NEWCOMER.run(&[python, &script, "neuroshard", "agreed", "hf", "data"]));
        } else {
            println!(
                "SKIPPED LOUDLY: {python} has no torch and transformers, so nothing else has \
                 computed the federation's loss"
            );
        }
    }

    /// Lets the federation train, and keeps comparing its weights.
    fn pause(&self, seconds: u64) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            thread::sleep(left.min(Duration::from_secs(10)));
            self.lab.check_agreement();
        }
    }

    /// Waits until `witness` counts an update of `site` in a round that has not begun yet.
    #[track_caller]
    fn wait_until_counted(&self, site: Site, witness: Site) {
        let (key, since) = (self.lab.status(site).member, self.lab.status(witness).exchange + 2);
        let what = format!("{} counts an update of {}", witness.name, site.name);
        self.lab.wait(30, &what, || witness.has_counted(key, since));
    }

    /// Waits until something holds in Bern's ledger. Returns that ledger.
    #[track_caller]
    fn wait_for_ledger(&self, seconds: u64, what: &str, holds: impl Fn(&Ledger) -> bool) -> Ledger {
        self.lab.wait_for(seconds, what, || Ledger::show(BERN).filter(&holds))
    }

    /// Starts the node of a later member. Returns its key.
    fn join(&self, site: Site, how: &[&str]) -> PeerId {
        let key = site.key();
        let node = ["node", "--dir", "member", "--name", site.name, "--data", "data"];
        self.lab.start(site, Node, &[&node[..], how].concat());
        key
    }

    /// Starts the trainer as soon as the node is a member.
    #[track_caller]
    fn begin_training(&self, site: Site, args: &[&str]) {
        self.lab.status(site);
        let train = ["train", "--node", "member", "--set", "device.threads=1"];
        self.lab.start(site, Trainer, &[&train[..], args].concat());
    }

    #[track_caller]
    fn start_serving(&self, site: Site, role: Role, args: &[&str]) {
        self.lab.start(site, role, &[args, &["--node", "member"]].concat());
        self.lab.wait(10, &format!("the {role:?} listens"), || {
            site.log(role).lines().any(|line| line.starts_with("serves"))
        });
    }
}

/// The output of `ledger show --json`, as far as the scenario reads it.
#[derive(Deserialize)]
struct Ledger {
    supply: Supply,
    members: Vec<Member>,
    accounts: Vec<Account>,
}

#[derive(Deserialize)]
struct Supply {
    minted: Amount,
    escrowed: Amount,
    burnt: Amount,
}

#[derive(Deserialize)]
struct Member {
    key: PeerId,
    name: String,
    stake: Amount,
    deposit: Amount,
    balance: Amount,
}

#[derive(Deserialize)]
struct Account {
    key: PeerId,
    balance: Amount,
}

impl Ledger {
    /// `None` if the node does not respond.
    fn show(site: Site) -> Option<Self> {
        let output = site.output(&["neuroshard", "ledger", "show", "--dir", "member", "--json"]);
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    fn member(&self, key: PeerId) -> Option<&Member> {
        self.members.iter().find(|member| member.key == key)
    }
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

/// Sends a request through the laptop's proxy. Returns the HTTP status code.
fn request_completion() -> String {
    let curl = ["curl", "-s", "--noproxy", "*", "-o", COMPLETION, "-w", "%{http_code}"];
    let body = r#"{"prompt": "It was", "max_tokens": 8}"#;
    let request = ["http://127.0.0.1:8000/v1/completions", "-d", body];
    String::from_utf8(LAPTOP.output(&[&curl[..], &request].concat()).stdout).unwrap()
}
