//! The federation of the reference run, with the commands of docs/how-to/start-a-federation.md,
//! docs/how-to/join-a-federation.md, docs/how-to/train-on-a-pool.md,
//! docs/explanation/rewards-and-penalties.md and docs/how-to/serve-a-model.md.
//! scripts/reference-run.sh describes the sites and the options.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use neuroshard::config::{ScenarioFile, load_genesis};
use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::node::{NodePhase, NodeStatus};
use neuroshard_node::pool::NETWORK_BYTES;
use neuroshard_protocol::Amount;
use neuroshard_train::parallel::{HostState, RankMemory, RankPosition, TrainingJob};
use rustix::process::Signal;
use serde::Deserialize;

use super::Role::{self, Node, PoolMachine, Proxy, Server, Trainer};
use super::{GENESIS, Lab, Probe, Site, copy, create_genesis, probe, succeed, switch};

const BERN: Site = Site { name: "bern", host: "n1" };
const JENA: Site = Site { name: "jena", host: "n2" };
/// The leader of a pool, whose other machine is the laptop.
const CLUB: Site = Site { name: "club", host: "n3" };
const MALLORY: Site = Site { name: "mallory", host: "n4" };
const LAPTOP: Site = Site { name: "laptop", host: "laptop" };
const MEMBERS: [Site; 4] = [BERN, JENA, CLUB, MALLORY];
const HONEST: [Site; 3] = [BERN, JENA, CLUB];

/// The percentage of the total time at which an event begins, its description, and the event.
type Event = (u32, &'static str, fn(&Scenario));

/// Each event depends on those before it.
const EVENTS: &[Event] = &[
    (0, "two clusters with firewalls, and a laptop behind NAT", Scenario::sites),
    (0, "genesis, with Bern's books", Scenario::genesis),
    (0, "the others contribute their books", Scenario::contributions),
    (0, "three trainers start, and Jena's job is queued", Scenario::trainers),
    (5, "Jena's job starts", Scenario::queue),
    (5, "the model grows, and needs both machines of the pool", Scenario::growth),
    (30, "Jena's job is preempted", Scenario::preemption),
    (35, "Jena's job runs again", Scenario::queue),
    (45, "Mallory poisons her updates, and is slashed and removed", Scenario::fraud),
    (65, "the members lower the learning rate", Scenario::learning_rate),
    (80, "the members set the end of the run, and reach it", Scenario::finish),
    (0, "the club buys a completion, and verifies it", Scenario::purchase),
    (0, "the club leaves with its NEURO", Scenario::farewell),
    (0, "the supply adds up to the atom; Bern publishes its archive", Scenario::archive),
];

#[test]
#[ignore = "needs the network lab and Slurm: scripts/reference-run.sh"]
fn from_genesis_to_archive() {
    let total = Duration::from_secs(60 * option("MINUTES").parse::<u64>().unwrap());
    let lab = Lab::new(&[&MEMBERS[..], &[LAPTOP]].concat());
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
        add_site(&["add_university", "bern", "n1", "10.77.1", "slurm-bern", "4919, 8000"]);
        add_site(&["add_university", "jena", "n2", "10.77.2", "slurm-jena", "4919"]);
        add_site(&["add_home", "laptop", "n5", "10.77.3"]);
        switch(&["set", "all", &format!("delay={}", option("DELAY_MS")), "rate=100"]);
        assert_eq!(probe("laptop", "10.77.0.4"), Probe::Refused);
        assert_eq!(probe("n4", "10.77.0.1"), Probe::Dropped);
        assert_eq!(probe("bern1", "10.77.0.2"), Probe::Unreachable);
    }

    fn genesis(&self) {
        let options = ["--dir=member", "--data=../data/bern"].map(str::to_owned);
        let settings = option("SETTINGS");
        let settings = Vec::from_iter(settings.split_whitespace());
        println!("{}", create_genesis(&MEMBERS, &settings, &options));
        for site in MEMBERS {
            let mut node = vec!["node", "--dir", "member", "--genesis", GENESIS];
            node.push("--auto-back=growth");
            if site == BERN {
                node.push("--archive");
            }
            self.lab.start(site, Node, &node);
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
        submit_trainer(BERN);
        submit_trainer(JENA);
        self.start_trainer(MALLORY, &[]);
        let memory = format!("--memory={}MB", memory_for_initial_model() as f64 / 1e6);
        self.start_trainer(CLUB, &["--pool", "--advertise=10.77.0.3:4921", &memory]);
        let invitation = CLUB.path("member/trainer/pool/invitation");
        self.wait("the pool invites", || invitation.exists());
        copy(&invitation, &LAPTOP.path("invitation"));
        self.lab.start(
            LAPTOP,
            PoolMachine,
            &["pool", "join", "invitation", "--threads=1", &memory],
        );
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

    fn growth(&self) {
        let grown = genesis().model_sizes().unwrap()[1].parameters();
        self.wait("both machines have layers of the larger model", || {
            self.lab.status(CLUB).pool.is_some_and(|pool| {
                let stages = pool.machines.iter().filter(|machine| !machine.layers.is_empty());
                pool.parameters == grown && stages.count() == 2
            })
        });
        self.wait_until_counted(CLUB, BERN);
        self.screenshot(CLUB, "pool");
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
        self.start_trainer(MALLORY, &["--lie=sign_flip"]);
        let is_raised = self.raise_audit_rate(key);
        let after = self.wait_for_ledger("Mallory is removed", |it| it.member(key).is_none());
        let lost = self.lab.wait_for(self.patience(), "Bern reports the slashing", || {
            Some(self.lab.status(BERN).convictions.pop()?.lost.0)
        });
        let burnt = after.supply.burnt.0 - before.supply.burnt.0;
        assert!(lost > 0 && burnt >= lost - lost / 10, "{burnt} of {lost} atoms were burnt");
        if is_raised {
            self.set_audit_percent(genesis().audit_percent());
        }
        let proof = self.lab.wait_for(self.patience(), "Jena has the proof", || {
            self.lab.status(JENA).convictions.pop()?.proof
        });
        copy(&JENA.path(&proof.path), "fraud.proof".as_ref());
        self.lab.wait_for_exit(self.patience(), MALLORY, Trainer);
    }

    /// When a member's updates stand out, the others vote to audit every span, unless the lottery
    /// has already drawn one of its own. Returns whether they did.
    fn raise_audit_rate(&self, suspect: PeerId) -> bool {
        let since = self.lab.status(BERN).round + 1;
        let status = self.lab.wait_for(self.patience(), "the attack is noticed", || {
            let status = self.lab.status(BERN);
            let recent = status.rounds.iter().filter(|done| done.round >= since);
            let is_outlier = recent.flat_map(|done| &done.refused).any(|(id, _)| *id == suspect);
            (is_outlier || !status.convictions.is_empty()).then_some(status)
        });
        let is_drawn = status.audits.open.iter().any(|audit| audit.span.author == suspect);
        if is_drawn || !status.convictions.is_empty() {
            return false;
        }
        self.set_audit_percent(100);
        true
    }

    fn set_audit_percent(&self, percent: u8) {
        self.amend(BERN, &format!("--set=federation.audit_percent={percent}"));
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
        assert!(self.lab.wait_for_exit(20, CLUB, Trainer).success());
        assert!(self.lab.wait_for_exit(20, LAPTOP, PoolMachine).success());
        for site in [BERN, JENA] {
            self.wait("the job ends", || job_has(site, "JobState", |state| state == "COMPLETED"));
        }
    }

    fn purchase(&self) {
        let key = BERN.key().to_string();
        BERN.neuroshard(&["node", "model", "--dir", "member", "--out", "sold"]);
        copy(&BERN.path("sold"), &CLUB.path("sold"));
        let serve = ["serve", "sold", "--encrypted", "0.0.0.0:8000", "--price", "0.002"];
        self.start_serving(BERN, Server, &serve);
        self.start_serving(CLUB, Proxy, &["proxy", &format!("{key}@10.77.0.1:8000")]);
        assert_eq!(request_completion(), "402");
        // After a short run, all of its pay is in its deposit until the last span has settled.
        let club = CLUB.key();
        self.wait("the club's deposit is paid out", || {
            Ledger::show(CLUB).is_some_and(|it| it.member(club).unwrap().deposit.0 == 0)
        });
        CLUB.neuroshard(&["ledger", "transfer", "--dir", "member", "--to", "bern", "0.001"]);
        self.lab.wait(10, "the payment arrives", || request_completion() == "200");
        let verified = CLUB.neuroshard(&["audit", "completion", COMPLETION, "--model", "sold"]);
        let is_signer = |line: &str| line.starts_with("signed by") && line.contains(&key);
        assert!(verified.lines().any(is_signer), "{verified}");
        self.lab.stop(CLUB, Proxy, Signal::TERM);
        self.lab.stop(BERN, Server, Signal::TERM);
    }

    fn farewell(&self) {
        let key = CLUB.key();
        let ledger = Ledger::show(BERN).unwrap();
        let member = ledger.member(key).unwrap();
        let earned = member.balance.0 + member.deposit.0;
        CLUB.neuroshard(&["node", "leave", "--dir", "member", "--yes"]);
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
        copy(&BERN.path("member/spool/history"), "archive".as_ref());
        copy(&BERN.path(GENESIS), "archive/genesis.toml".as_ref());
        BERN.neuroshard(&["ledger", "export", "--dir", "member", "--out", "../archive/chain"]);
        JENA.neuroshard(&["node", "model", "--dir", "member", "--out", "../federated"]);
    }

    /// One member proposes a change, and the honest ones vote for it.
    fn amend(&self, proposer: Site, change: &str) {
        let proposed = proposer.neuroshard(&["node", "propose", "--dir", "member", change]);
        let id = proposed.lines().find_map(|line| line.strip_prefix("proposal ")).unwrap();
        let vote = ["node", "vote", "--dir", "member", id];
        let is_open = |site: Site| site.neuroshard(&vote[..4]).contains(id);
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
        90 + self.total.as_secs() / 8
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
    burnt: Amount,
}

#[derive(Deserialize)]
struct Member {
    key: PeerId,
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

fn option(name: &str) -> String {
    env::var(name).unwrap()
}

fn genesis() -> Genesis {
    let text = fs::read_to_string(BERN.path(GENESIS)).unwrap();
    load_genesis(&ScenarioFile::from_text(GENESIS, &text), &[]).unwrap()
}

/// The bytes with which one pool machine trains the initial model, on several batches per step.
fn memory_for_initial_model() -> u64 {
    let host_state = HostState::StageOuterState(genesis().outer_bytes_per_parameter().unwrap());
    let job = TrainingJob { host_state, ..genesis().member_job().unwrap() };
    let memory = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
    memory.total() + memory.gradients + NETWORK_BYTES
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
    let sbatch = ["sbatch", "--parsable", "-N2", "-c1", "--exclusive", "-t40", "-otrainer.log"];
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

/// Sends a request through the club's proxy. Returns the HTTP status code.
fn request_completion() -> String {
    let curl = ["curl", "-s", "--noproxy", "*", "-o", COMPLETION, "-w", "%{http_code}"];
    let body = r#"{"prompt": "It was", "max_tokens": 8}"#;
    let request = ["http://127.0.0.1:8000/v1/completions", "-d", body];
    String::from_utf8(CLUB.output(&[&curl[..], &request].concat()).stdout).unwrap()
}
