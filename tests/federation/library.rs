//! Federations in this process, through the public API alone.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard::job::federation::errors::{NodeError, RefusalReason};
use neuroshard::job::federation::status::{NodeHealth, NodePhase, NodeStatus, unix_time};
use neuroshard::job::federation::{
    Changes, Dashboard, FederatedTrainer, FederationError, Founder, GenesisConfig, IdleLimit,
    InvitationConfig, MemberChange, MemberEnding, MemberEvent, Node, NodeConfig, NodeDir,
    NodeEvent, Predecessor, Publishing, SlowestMember, TrainerConfig, TrainingEvent, VoteOutcome,
    Withdrawal,
};
use neuroshard::job::{
    AuditVerdict, Error, ExportAudit, ExportAuditOptions, Job, JobConfig, JobOptions, Model,
    NamedInputs, StopReasons, StopSignal, TrustAnchor,
};
use neuroshard_protocol::AuditFinding;

use crate::demo::SMALL;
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
pub struct Founders {
    pub dirs: Vec<NodeDir>,
    pub config: GenesisConfig,
    temp: tempfile::TempDir,
}

impl Founders {
    pub fn new(count: usize) -> Self {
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

    pub fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// Writes the genesis file with further settings, and starts all nodes.
    pub fn start(&self, settings: &[&str]) -> Vec<Node> {
        let mut config = self.config.clone();
        config.overrides.extend(settings.iter().map(ToString::to_string));
        config.create(&self.path("genesis.toml"), |_| ()).unwrap();
        let start_member = |dir| start(node_config(dir).genesis(self.path("genesis.toml")));
        self.dirs.iter().map(start_member).collect::<Result<_, _>>().unwrap()
    }
}

pub fn node_config(dir: &NodeDir) -> NodeConfig {
    let mut config = NodeConfig::new(dir);
    config.network.dashboard = Some(Dashboard::Disabled);
    config
}

pub fn start(config: NodeConfig) -> Result<Node, Error> {
    Node::start(&config, &StopSignal::new(), |_| ())
}

pub fn propose(dir: &NodeDir, changes: Changes) -> Result<VoteOutcome, Error> {
    dir.draft_proposal(&changes, &StopSignal::new(), |_| ())?.cast()
}

pub fn vote(dir: &NodeDir, id: &str) -> Result<VoteOutcome, Error> {
    dir.draft_vote(id, &StopSignal::new(), |_| ())?.cast()
}

/// Runs a trainer in the background. It returns how it ended, and how many of its updates counted.
fn spawn_trainer(dir: &NodeDir, stop: &StopSignal) -> JoinHandle<(MemberEnding, usize)> {
    let mut config = TrainerConfig::new(dir).set("device.threads", 1);
    config.idle = IdleLimit::After(TIMEOUT);
    let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
    let job = FederatedTrainer::open(&config, options).unwrap();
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
pub fn wait_until(what: &str, condition: impl Fn() -> bool) {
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
fn a_founder_fails_alone_and_finds_one_that_starts_later() {
    let founders = Founders::new(2);
    let file = founders.path("genesis.toml");
    founders.config.create(&file, |_| ()).unwrap();
    let stop = StopSignal::new();
    let first = start(node_config(&founders.dirs[0]).genesis(&file)).unwrap();
    let alone = first.wait_for_founders(&stop, Duration::from_millis(100)).unwrap_err();
    assert!(matches!(alone, Error::Federation(FederationError::NoFounder { .. })), "{alone}");
    let _second = start(node_config(&founders.dirs[1]).genesis(&file)).unwrap();
    first.wait_for_founders(&stop, TIMEOUT).unwrap();
}

#[test]
fn a_validator_without_shares_runs_no_trainer() {
    let founders = Founders::new(2);
    let nodes = founders.start(&["members.1.shares=0", "federation.audit_percent=0"]);
    let stop = &StopSignal::new();
    let (sender, events) = mpsc::channel();
    thread::scope(|scope| {
        for (index, node) in nodes.into_iter().enumerate() {
            let sender = sender.clone();
            let config = TrainerConfig::new(node.dir()).set("device.threads", 1);
            let observer = move |event: MemberEvent<'_>| {
                let is_round = matches!(event, MemberEvent::Training(TrainingEvent::Round(_)));
                _ = sender.send((index, is_round));
            };
            scope.spawn(move || node.run_with_trainer(&config, stop, observer).unwrap());
        }
        let received = std::iter::from_fn(|| events.recv_timeout(TIMEOUT).ok());
        let end = received.filter(|&(index, is_round)| index == 1 || is_round).take(3);
        let end = Vec::from_iter(end);
        stop.request();
        assert_eq!(end, [(0, true); 3]);
    });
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
    let open = proposed.open.clone().expect("half of the votes cannot amend");
    assert_eq!((open.backers, open.votes, open.total_votes), (vec!["m0".to_owned()], 1, 2));
    assert_eq!(open.tolerance, None);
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

    // A larger budget continues a finished run.
    let tokens_per_round = 2 * 2 * 32;
    let tokens = (second.agenda().unwrap().round + 1) * tokens_per_round;
    let longer = propose(first, Changes::default().set("federation.tokens", tokens)).unwrap();
    assert!(vote(second, &longer.id).unwrap().is_accepted());
    wait_for_status(second, "the run continues", |status| status.phase != NodePhase::Finished);
    let (ending, counted) = spawn_trainer(second, &StopSignal::new()).join().unwrap();
    assert!(ending == MemberEnding::Finished && counted >= 1, "{ending:?} after {counted}");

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
    assert_invalid(set("train.tokens", "1e9"), "is federation.tokens");
    assert_invalid(set("optim.lr", "fast"), "optim.lr: expected a number");
    assert_refused!(
        propose(dir, Changes::default()),
        FederationError::CannotAmend(why) if why.to_string().contains("changes nothing")
    );
    assert_refused!(
        set("outer.inner_steps", "0"),
        FederationError::CannotAmend(RefusalReason::Rules(_))
    );
    let votes = MemberChange { votes: Some(2), ..MemberChange::default() };
    let unknown = Changes::default().member("m7", votes);
    assert_refused!(propose(dir, unknown), FederationError::UnknownMember(_));
    assert_invalid(propose(dir, Changes { grow: true, ..Changes::default() }), "max_growths");
    assert_invalid(propose(dir, Changes { rollback: Some(1), ..Changes::default() }), "future");
    let missing = Changes { data: Some("text".into()), ..Changes::default() };
    assert!(matches!(propose(dir, missing).map(drop), Err(Error::Data(_))));
    assert_refused!(vote(dir, "0123"), FederationError::UnknownProposal(_));
    assert_eq!(dir.agenda().unwrap().proposals, []);

    nodes.remove(0).stop().unwrap();
    assert_refused!(
        set("optim.lr", "0.01"),
        FederationError::Node(error) if matches!(*error, NodeError::NotRunning)
    );
}

#[test]
fn a_member_backs_eight_amendments_and_withdraws_one_by_its_id() {
    let founders = Founders::new(2);
    let _nodes = founders.start(&[]);
    let dir = &founders.dirs[0];
    let set_steps = |steps: u64| propose(dir, Changes::default().set("outer.inner_steps", steps));
    // These votes compete for the member's one `Back` per block.
    let ids: Vec<String> = thread::scope(|scope| {
        let voters = Vec::from_iter((3..11).map(|steps| scope.spawn(move || set_steps(steps))));
        voters.into_iter().map(|voter| voter.join().unwrap().unwrap().id).collect()
    });
    assert_refused!(set_steps(11), FederationError::CannotAmend(RefusalReason::TooManyBackings));
    assert_eq!(set_steps(3).unwrap().height, None);
    assert!(matches!(dir.withdraw_vote(&ids[0]), Ok(Withdrawal::Vote(_))));
    assert_refused!(dir.withdraw_vote(&ids[0]), FederationError::NotBacked(_));
    let open = dir.agenda().unwrap().proposals;
    assert!(open.len() == 7 && open.iter().all(|it| ids[1..].contains(&it.id)), "{open:?}");
}

#[test]
fn ballots_and_invitations_tell_their_effect_on_the_fault_tolerance() {
    let founders = Founders::new(3);
    let _nodes = founders.start(&["members.2.votes=0"]);
    let [first, _, trainer] = &founders.dirs[..] else { unreachable!() };
    let draft = |dir: &NodeDir, name, votes| {
        let changes = Changes::default().member(name, MemberChange { votes, ..Default::default() });
        dir.draft_proposal(&changes, &StopSignal::new(), |_| ())
    };
    let promotion = draft(first, "seat:2", Some(1)).unwrap();
    assert!(promotion.lowers_tolerance());
    let change = promotion.tolerance.unwrap();
    assert_eq!(change.before.blocks.essential, ["m0", "m1"]);
    assert_eq!(change.after.blocks.essential, ["m0", "m1", "m2"]);
    assert!(!draft(first, "m1", Some(0)).unwrap().lowers_tolerance());
    assert_refused!(
        draft(trainer, "m2", Some(1)),
        FederationError::CannotAmend(RefusalReason::NoVotes)
    );
    let pay = Changes::default().set("economy.dataset_percent", 20);
    let ballot = first.draft_proposal(&pay, &StopSignal::new(), |_| ()).unwrap();
    assert_eq!(ballot.risks, ["changes rewards or fees"]);
    assert_eq!(first.agenda().unwrap().proposals, [], "a draft signs nothing");

    // The fourth trainer raises f to a third, so rounds need more of them.
    let change = first.tolerance_after_invitation(&InvitationConfig::default()).unwrap().unwrap();
    let rounds = [&change.before.rounds, &change.after.rounds];
    assert_eq!(rounds.map(|it| (it.members, it.offline, it.byzantine)), [(3, 2, 0), (4, 1, 1)]);
    assert!(change.is_worse && change.after.blocks == change.before.blocks);

    // A member without votes can ask to leave, and the validators' nodes accept that.
    let leaving = trainer.draft_leave().unwrap();
    assert!(leaving.lowers_tolerance());
    leaving.cast().unwrap();
    wait_until("it has left", || first.agenda().unwrap().tolerance.rounds.members == 2);
}

#[test]
fn a_ballot_cannot_undo_a_reward_that_was_accepted_after_its_draft() {
    let founders = Founders::new(1);
    let _nodes = founders.start(&[]);
    let draft = |key: &str, value: &str| {
        let changes = Changes::default().set(key, value);
        founders.dirs[0].draft_proposal(&changes, &StopSignal::new(), |_| ()).unwrap()
    };
    let [first, stale] = ["20", "30"].map(|percent| draft("economy.dataset_percent", percent));
    let [before, after] = ["0.0002", "0.0001"].map(|lr| draft("optim.lr", lr));
    // Amendments of different settings do not supersede each other.
    for ballot in [before, first, after] {
        assert!(ballot.cast().unwrap().is_accepted());
    }
    assert_refused!(stale.cast(), FederationError::Superseded);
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
    assert_invalid(create(|it| it.members[3].shares = u16::MAX), "shares");
    assert_invalid(create(|it| it.members.clear()), "at least one");
    assert_invalid(create(|it| it.overrides.push("train.stebs=1".into())), "train.stebs");
    assert_invalid(create(|it| it.speeds.push(("m0".into(), 1.0))), "once for each member");
    assert_invalid(create(|it| it.data = vec!["LICENSE".into()]), "not a prepared dataset");
    assert_invalid(
        create(|it| it.slowest = SlowestMember { bits_per_s: 0.0, tokens_per_s: None }),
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
    let open_trainer = |config| FederatedTrainer::open(&config, JobOptions::default());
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
fn an_invitee_joins_once_enough_votes_back_it() {
    let founders = Founders::new(2);
    let _nodes = founders.start(&[]);
    let dir = NodeDir::new(founders.path("invitee"));
    let key = dir.create_key().unwrap();
    let approver = &founders.dirs[1];
    let terms = InvitationConfig { only_for: Some(key), shares: 2, ..InvitationConfig::default() };
    let invitation = founders.dirs[0].invite(&terms).unwrap();
    let mut config = node_config(&dir).invitation(invitation);
    config.name = Some("invitee".into());
    config.network.listen = "127.0.0.1:0".parse().ok();

    // Half of the votes is too little, so the start waits until it is stopped.
    let stop = StopSignal::new();
    let request = stop.clone();
    let stop_when_waiting = move |event: NodeEvent<'_>| {
        if let NodeEvent::AwaitingApproval { .. } = event {
            request.request();
        }
    };
    assert_refused!(Node::start(&config, &stop, stop_when_waiting), FederationError::Stopped);

    let (sender, joined) = mpsc::channel();
    let (id_sender, ids) = mpsc::channel();
    let report = move |event: NodeEvent<'_>| match event {
        NodeEvent::AwaitingApproval { id, .. } => id_sender.send(id.to_owned()).unwrap(),
        NodeEvent::Joined { members, .. } => sender.send(members).unwrap(),
        _ => {}
    };
    let joining = thread::spawn(move || Node::start(&config, &StopSignal::new(), report));
    let id = ids.recv_timeout(TIMEOUT).unwrap();
    wait_until("the proposal names the invitee", || {
        approver.agenda().unwrap().proposals.iter().any(|proposal| {
            let line = &proposal.changes[0];
            line.starts_with("admit invitee") && line.ends_with("votes = 0, shares = 2")
        })
    });
    assert!(vote(approver, &id).unwrap().is_accepted());
    assert_eq!(joined.recv_timeout(TIMEOUT), Ok(3));
    let _node = joining.join().unwrap().unwrap();
    wait_for_status(approver, "it is a member", |status| status.name(&key) == "invitee");
}

/// Waits until a member has published the weights of its finished run. Returns their directory.
fn final_weights(member: &NodeDir) -> PathBuf {
    let status = member.status().unwrap();
    let name = format!("round-{}-{:.8}", status.round, status.federation.to_string());
    let dir = member.site().unwrap().join("weights").join(name);
    wait_until("the final weights are published", || dir.exists());
    dir
}

/// An honest export passes only with its archive, a trusted genesis file and every span.
fn audit_export(export: &Path, inputs: NamedInputs, genesis: PathBuf) {
    let open = || ExportAudit::open(export).unwrap();
    assert_invalid(open().replay(&ExportAuditOptions::default(), |_| {}), "data: besides the text");
    let options = ExportAuditOptions { inputs, ..ExportAuditOptions::default() };
    let mut before = None;
    let trusted = open().trust(TrustAnchor::Genesis(genesis));
    let report = trusted.replay(&options, |report| before = Some(report.clone())).unwrap();
    assert!(report.passed(), "{report:?}");
    assert!(before.unwrap().claims.len() < report.claims.len());

    let report = open().sample(Some(1)).replay(&options, |_| {}).unwrap();
    assert_eq!(report.verdict(), AuditVerdict::Open);
    assert_eq!(report.settled_by(), ["`trust=GENESIS_FILE`"]);
    assert!(report.is_spot_check);
}

#[test]
fn members_train_and_audit_a_lora_adapter() {
    let mut founders = Founders::new(2);
    let mut base = JobConfig::new(founders.path("base")).set("train.stop_after", 2);
    base.overrides
        .extend(SMALL.iter().filter(|it| !it.starts_with("outer")).map(ToString::to_string));
    Job::open(&base, JobOptions::default()).unwrap().train(|_| ()).unwrap();
    let founder = |dir: &NodeDir, model| {
        Some(Founder { dir: dir.clone(), name: None, addresses: Vec::new(), model })
    };
    founders.config.founder = founder(&founders.dirs[0], Some(founders.path("base")));
    founders.dirs[1].set_publishing(&Publishing::To(founders.path("site"))).unwrap();
    std::fs::write(founders.dirs[1].path().join("archive"), "").unwrap();
    let nodes = founders.start(&[
        "model.lora_rank=2",
        "model.lora_tokens=[[1,2]]",
        "optim.lora_a_lr_factor=1",
        "train.steps=24",
        "federation.audit_percent=100",
        "federation.span_steps=4",
        "federation.snapshot_rounds=2",
        "federation.byzantine_fraction=0.3333",
    ]);
    let first = spawn_trainer(&founders.dirs[0], &StopSignal::new());
    // The second member fetches the frozen weights from the first.
    let second = &founders.dirs[1];
    let config = TrainerConfig::new(second).set("device.threads", 1);
    let mut findings = Vec::new();
    let trained = FederatedTrainer::open(&config, JobOptions::default()).unwrap().train(|event| {
        if let MemberEvent::Training(TrainingEvent::Audited { finding, .. }) = event {
            findings.push(finding.clone());
        }
    });
    assert_eq!([trained.unwrap(), first.join().unwrap().0], [MemberEnding::Finished; 2]);
    assert!(
        !findings.is_empty() && findings.iter().all(|it| *it == Some(AuditFinding::Correct)),
        "{findings:?}"
    );
    wait_for_status(second, "the run ends", |status| status.next_round == status.round);
    let published = final_weights(second);
    drop(nodes);
    let [base, genesis] = [founders.path("base"), second.path().join("genesis.toml")];
    let data = vec![second.path().to_owned()];
    let inputs = NamedInputs { data, from: Some(base), ..NamedInputs::default() };
    audit_export(&published, inputs, genesis);

    let logits = |name| Model::open(founders.path(name)).unwrap().logits(&[1, 2, 3]).unwrap();
    second.write_model(&founders.path("adapted")).unwrap();
    assert_ne!(logits("adapted"), logits("base"));
    let adapted = Model::open(founders.path("adapted")).unwrap();
    adapted.export(&founders.path("merged"), Default::default()).unwrap();
    assert_eq!(Model::open(published).unwrap().logits(&[1, 2, 3]).unwrap(), logits("merged"));

    // A successor continues the adapter of the last snapshot, unless it trains all weights.
    let next = NodeDir::new(founders.path("next"));
    let successor = |dir: &NodeDir| GenesisConfig {
        founder: founder(dir, None),
        predecessor: Some(Predecessor::open(second).unwrap()),
        ..GenesisConfig::default()
    };
    let full = successor(&NodeDir::new(founders.path("full"))).set("model.lora_rank", 0);
    for (config, file) in [(successor(&next), "a.toml"), (full.set("optim.lr", 0.01), "b.toml")] {
        config.set("federation.tokens", 1000).create(&founders.path(file), |_| ()).unwrap();
    }
    next.write_model(&founders.path("continued")).unwrap();
    let distance = |name| -> f32 {
        logits("continued").iter().zip(logits(name)).map(|(a, b)| (a - b).abs()).sum()
    };
    assert!(distance("adapted") < distance("base"));
}
