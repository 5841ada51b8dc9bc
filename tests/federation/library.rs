//! Federations in this process, through the public API alone.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard::job::federation::errors::{NodeError, RefusalReason};
use neuroshard::job::federation::status::{NodeHealth, NodePhase, NodeStatus, unix_time};
use neuroshard::job::federation::{
    Changes, Dashboard, FederationError, GenesisConfig, IdleLimit, MemberEnding, MemberEvent, Node,
    NodeConfig, NodeDir, NodeEvent, SlowestMember, TrainerConfig, TrainerJob, TrainingEvent,
    VoteOutcome, Withdrawal,
};
use neuroshard::job::{Error, JobOptions, Model, StopReasons, StopSignal};

use crate::localnet::SMALL;
use crate::program::TIMEOUT;

/// Asserts that a result is a `FederationError` that matches a pattern.
macro_rules! assert_refused {
    ($result:expr, $pattern:pat $(if $guard:expr)?) => {
        match $result.map(drop) {
            Err(Error::Federation($pattern)) $(if $guard)? => {}
            other => panic!("expected {}, got {other:?}", stringify!($pattern)),
        }
    };
}

/// The directories of a federation's founders, named m0, m1 and so on.
struct Founders {
    dirs: Vec<NodeDir>,
    config: GenesisConfig,
    temp: tempfile::TempDir,
}

impl Founders {
    fn new(count: usize) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let mut config = GenesisConfig::default();
        config.overrides.extend(SMALL.iter().map(ToString::to_string));
        // The sockets stay open until all ports are chosen, so that these differ.
        let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind("[::]:0").unwrap()).collect();
        let mut dirs = Vec::new();
        for (index, socket) in sockets.iter().enumerate() {
            let name = format!("m{index}");
            let dir = NodeDir::new(temp.path().join(&name));
            let address = format!("127.0.0.1:{}", socket.local_addr().unwrap().port());
            config = config.member(&name, dir.create_key().unwrap(), &address);
            dirs.push(dir);
        }
        Self { dirs, config, temp }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// Writes the genesis file with further settings, and starts all nodes.
    fn start(&self, settings: &[&str]) -> Vec<Node> {
        let mut config = self.config.clone();
        config.overrides.extend(settings.iter().map(ToString::to_string));
        config.create(&self.path("genesis.toml"), |_| ()).unwrap();
        let start_member = |dir| start(node_config(dir).genesis(self.path("genesis.toml")));
        self.dirs.iter().map(start_member).collect::<Result<_, _>>().unwrap()
    }
}

fn node_config(dir: &NodeDir) -> NodeConfig {
    let mut config = NodeConfig::new(dir);
    config.network.dashboard = Some(Dashboard::Disabled);
    config
}

fn start(config: NodeConfig) -> Result<Node, Error> {
    Node::start(&config, &StopSignal::new(), |_| ())
}

fn propose(dir: &NodeDir, changes: Changes) -> Result<VoteOutcome, Error> {
    dir.propose(&changes, &StopSignal::new(), |_| ())
}

fn vote(dir: &NodeDir, id: &str) -> Result<VoteOutcome, Error> {
    dir.vote(id, &StopSignal::new(), |_| ())
}

/// Runs a trainer in the background. It returns how it ended, and how many of its updates counted.
fn spawn_trainer(dir: &NodeDir, stop: &StopSignal) -> JoinHandle<(MemberEnding, usize)> {
    let mut config = TrainerConfig::new(dir).set("device.threads", 1);
    config.idle = IdleLimit::After(TIMEOUT);
    let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
    let job = TrainerJob::open(&config, options).unwrap();
    thread::spawn(move || {
        let mut counted = 0;
        let ending = job.train(|event| {
            if let MemberEvent::Training(TrainingEvent::Round(round)) = event {
                counted += usize::from(round.is_accepted);
            }
        });
        (ending.unwrap(), counted)
    })
}

#[track_caller]
fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

#[track_caller]
fn wait_for_status(dir: &NodeDir, what: &str, condition: impl Fn(&NodeStatus) -> bool) {
    wait_until(what, || dir.status().is_ok_and(|status| condition(&status)));
}

#[track_caller]
fn assert_invalid<T>(result: Result<T, Error>, words: &str) {
    match result.map(drop) {
        Err(error @ (Error::InvalidSettings(_) | Error::Config(_))) => {
            assert!(error.to_string().contains(words), "no `{words}` in: {error}");
        }
        other => panic!("expected an invalid setting with `{words}`, got {other:?}"),
    }
}

#[test]
fn members_train_amend_and_agree_on_a_model() {
    let founders = Founders::new(2);
    let nodes = founders.start(&["federation.audit_percent=0", "optim.lr=0.001"]);
    let [first, second] = &founders.dirs[..] else { unreachable!() };
    let stop = StopSignal::new();
    let stopped_trainer = spawn_trainer(first, &stop);
    let other_trainer = spawn_trainer(second, &StopSignal::new());
    wait_for_status(first, "both updates count", |status| {
        status.rounds.iter().filter(|round| round.counted.len() == 2).count() >= 2
    });
    assert_eq!(first.status().unwrap().health(unix_time()), NodeHealth::Healthy);

    let proposed = propose(first, Changes::default().set("optim.lr", 0.25e-3)).unwrap();
    let open = proposed.open.clone().expect("half of the stake cannot amend");
    assert_eq!((open.backers, open.stake_share), (vec!["m0".to_owned()], 0.5));
    assert_eq!(open.changes, ["optim.lr = 0.00025"]);
    assert!(vote(second, &proposed.id).unwrap().is_accepted());
    // A late vote is no error.
    assert!(vote(second, &proposed.id).unwrap().is_accepted());
    assert!(second.agenda().unwrap().settings.contains(&"optim.lr = 0.00025".to_owned()));

    stop.request();
    let (ending, counted) = stopped_trainer.join().unwrap();
    assert_eq!(ending, MemberEnding::Stopped(StopReasons::REQUESTED));
    assert!(counted >= 1);

    // A budget that is already spent ends the run with the open round.
    let shorter = propose(second, Changes::default().set("federation.tokens", 1)).unwrap();
    assert!(vote(first, &shorter.id).unwrap().is_accepted());
    assert_eq!(other_trainer.join().unwrap().0, MemberEnding::Finished);
    let mut models = Vec::new();
    for dir in &founders.dirs {
        wait_for_status(dir, "the run ends", |status| {
            status.phase == NodePhase::Finished && status.next_round == status.round
        });
        let run = dir.path().with_extension("model");
        let rounds = dir.write_model(&run).unwrap();
        let weights = Model::open(&run).unwrap().path().join("weights.safetensors");
        models.push((rounds, std::fs::read(weights).unwrap()));
    }
    assert!(models[0].0 >= 2 && models[0] == models[1]);

    for node in nodes {
        assert!(node.is_running());
        node.stop().unwrap();
    }
    assert_eq!(first.status().unwrap().health(unix_time()), NodeHealth::Down);
}

#[test]
fn invalid_amendments_are_refused() {
    let founders = Founders::new(3);
    let mut nodes = founders.start(&["federation.byzantine_fraction=0.2"]);
    let dir = &founders.dirs[0];
    let set = |key, value| propose(dir, Changes::default().set(key, value));
    assert_invalid(set("model.width", "8"), "only these can be amended");
    assert_invalid(set("optim.lr", "fast"), "optim.lr: expected a number");
    assert_invalid(propose(dir, Changes::default()), "changes nothing");
    assert_refused!(
        set("outer.inner_steps", "0"),
        FederationError::CannotAmend(RefusalReason::Rules(_))
    );
    let stake = |name: &str, amount: &str| {
        let stakes = vec![(name.to_owned(), amount.parse().unwrap())];
        propose(dir, Changes { stakes, ..Changes::default() })
    };
    let dominant = founders.dirs[1].create_key().unwrap();
    assert_refused!(
        stake("m1", "2"),
        FederationError::CannotAmend(RefusalReason::DominantStake(key)) if key == dominant
    );
    assert_refused!(stake("m7", "1"), FederationError::UnknownMember(_));
    assert_refused!(
        propose(dir, Changes { rollback: Some(1), ..Changes::default() }),
        FederationError::NoRestorePoint { round: 1, oldest: None }
    );
    assert_refused!(
        propose(dir, Changes { data: Some(("text".into(), 1)), ..Changes::default() }),
        FederationError::NoSharedDataset
    );
    assert_refused!(vote(dir, "0123"), FederationError::UnknownProposal(_));
    assert_eq!(dir.agenda().unwrap().proposals, []);

    // A member backs one amendment at a time, or none.
    let earlier = stake("m1", "1.9").unwrap();
    let later = set("optim.lr", "0.01").unwrap();
    assert_eq!(later.replaced, Some(earlier.id));
    assert_eq!(dir.agenda().unwrap().proposals, [later.open.unwrap()]);
    assert!(matches!(dir.withdraw_vote(), Ok(Withdrawal::Vote(_))));
    assert_eq!(dir.agenda().unwrap().proposals, []);

    nodes.remove(0).stop().unwrap();
    assert_refused!(
        set("optim.lr", "0.01"),
        FederationError::Node(error) if matches!(*error, NodeError::NotRunning)
    );
}

#[test]
fn unclipped_aggregation_cannot_be_amended_to_distrust_updates() {
    let founders = Founders::new(3);
    let _nodes = founders.start(&["federation.byzantine_fraction=0", "aggregate.clip=none"]);
    let changes = Changes::default().set("federation.byzantine_fraction", 0.2);
    assert_invalid(propose(&founders.dirs[0], changes), "aggregate.clip");
}

#[test]
fn invalid_foundings_write_no_genesis_file() {
    let founders = Founders::new(4);
    let file = founders.path("genesis.toml");
    let create = |change: fn(&mut GenesisConfig)| {
        let mut config = founders.config.clone();
        change(&mut config);
        config.create(&file, |_| ())
    };
    assert_invalid(create(|it| it.members[3].stake = 3), "m3 has 50% of the stake");
    assert_invalid(create(|it| it.members.clear()), "at least one");
    assert_invalid(create(|it| it.overrides.push("train.stebs=1".into())), "train.stebs");
    assert_invalid(create(|it| it.speeds.push(("m0".into(), 1.0))), "once for each member");
    assert_invalid(create(|it| it.data = Some("text".into())), "not a prepared dataset");
    assert_invalid(
        create(|it| it.slowest = Some(SlowestMember { bits_per_s: 0.0, tokens_per_s: 1.0 })),
        "bits_per_s",
    );
    assert_refused!(
        create(|it| it.members[0].name = "a\nb".into()),
        FederationError::InvalidName(_)
    );
    assert!(!file.exists());
    create(|_| ()).unwrap();
    assert_refused!(create(|_| ()), FederationError::GenesisExists(_));
}

#[test]
fn a_node_starts_only_in_its_own_directory_and_federation() {
    let founders = Founders::new(1);
    let dir = &founders.dirs[0];
    assert_refused!(dir.status(), FederationError::NoNode(_));
    assert_refused!(start(node_config(dir)), FederationError::NoNode(_));
    let open_trainer = |config| TrainerJob::open(&config, JobOptions::default());
    assert_refused!(open_trainer(TrainerConfig::new(dir)), FederationError::NoNode(_));

    let nodes = founders.start(&[]);
    assert_refused!(
        start(node_config(dir)),
        FederationError::Node(error) if matches!(*error, NodeError::Locked { .. })
    );
    let stranger = node_config(&NodeDir::new(founders.path("stranger")));
    assert_refused!(
        start(stranger.clone().genesis(founders.path("genesis.toml"))),
        FederationError::NotAFounder { .. }
    );
    assert_refused!(start(stranger.invitation("hello")), FederationError::Invitation(_));
    let trainer = open_trainer(TrainerConfig::new(dir).set("optim.lr", 0.5)).unwrap();
    assert_refused!(trainer.train(|_| ()), FederationError::OtherSettings(_));
    drop(nodes);

    let other = founders.path("other.toml");
    founders.config.clone().set("federation.seed", 2).create(&other, |_| ()).unwrap();
    assert_refused!(start(node_config(dir).genesis(other)), FederationError::OtherFederation(_));

    // A failure on the node's own thread is an error of the start.
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut occupied = node_config(dir);
    occupied.network.listen = socket.local_addr().unwrap().to_string().parse().ok();
    assert_refused!(
        start(occupied),
        FederationError::Node(error) if matches!(*error, NodeError::Network(_))
    );

    // The dropped handle and the failed starts have released the directory and the port.
    let stop = StopSignal::new();
    let node = Node::start(&node_config(dir), &stop, |_| ()).unwrap();
    stop.request();
    node.wait().unwrap();

    std::fs::remove_file(dir.path().join("key")).unwrap();
    assert_refused!(
        dir.create_key(),
        FederationError::Node(error) if matches!(*error, NodeError::KeyMissing { .. })
    );
}

#[test]
fn an_invitee_joins_once_enough_members_accept_it() {
    let founders = Founders::new(3);
    let _nodes = founders.start(&[]);
    let dir = NodeDir::new(founders.path("newcomer"));
    let key = dir.create_key().unwrap();
    let approver = &founders.dirs[1];
    assert_refused!(approver.accept(key), FederationError::NotWaiting(_));
    let invitation = founders.dirs[0].invite(1, Some(key)).unwrap();
    let mut config = node_config(&dir).invitation(invitation);
    config.name = Some("newcomer".into());
    config.network.listen = "127.0.0.1:0".parse().ok();

    // A third of the stake is too little, so the start waits until it is stopped.
    let stop = StopSignal::new();
    let request = stop.clone();
    let stop_when_waiting = move |event: NodeEvent<'_>| {
        if let NodeEvent::AwaitingApproval { .. } = event {
            request.request();
        }
    };
    assert_refused!(Node::start(&config, &stop, stop_when_waiting), FederationError::Stopped);

    let (sender, joined) = mpsc::channel();
    let report_members = move |event: NodeEvent<'_>| {
        if let NodeEvent::Joined { members, .. } = event {
            sender.send(members).unwrap();
        }
    };
    let joining = thread::spawn(move || Node::start(&config, &StopSignal::new(), report_members));
    wait_until("the invitee is listed", || approver.waiting_invitees().unwrap().contains_key(&key));
    approver.accept(key).unwrap();
    assert_eq!(joined.recv_timeout(TIMEOUT), Ok(4));
    let _node = joining.join().unwrap().unwrap();
    wait_for_status(approver, "it is a member", |status| status.name(&key) == "newcomer");
}
