//! A host's codes, line and places: a real node, and applicants that use a `HostLink` directly.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard::job::StopSignal;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::genesis::{Genesis, UpdateFormat};
use neuroshard_node::p2p::TrafficMeter;
use neuroshard_node::{
    BindAddress, CodeRefusal, HostLink, HostReply, JoinAddress, JoinError, LineProgress,
    NetworkOptions, Pause, load_or_create_key, read_ledger,
};
use neuroshard_protocol::{CodeKind, Rules};
use rustix::process::Signal;

use super::{Federation, Process, TIMEOUT, ok, program};

struct Applicant {
    link: HostLink,
    key: PeerId,
    dir: PathBuf,
    federation: Hash,
    meter: TrafficMeter,
}

impl Applicant {
    fn new(host: &Federation, name: &str, address: &JoinAddress) -> Self {
        let dir = host.temp.path().join(name);
        let key = Arc::new(load_or_create_key(&dir).unwrap());
        let meter = TrafficMeter::default();
        let listen = Some(BindAddress::ANY_PORT);
        let options = NetworkOptions { listen, meter: Some(meter.clone()), ..Default::default() };
        let federation = read_genesis(host).hash();
        let link = HostLink::new(&dir, key.clone(), address.clone(), options, &StopSignal::new());
        Self { link, key: key.public_key(), dir, federation, meter }
    }

    /// Waits in line until some news `is_expected`.
    #[track_caller]
    fn wait_for(&mut self, is_expected: impl Fn(&Result<HostReply, JoinError>) -> bool) {
        let begun = Instant::now();
        let mut last = None;
        while !last.as_ref().is_some_and(&is_expected) {
            assert!(begun.elapsed() < TIMEOUT, "the last news was {last:?}");
            let news = self.link.wait_in_line(self.federation, Duration::from_secs(1));
            last = news.transpose().or(last);
        }
    }

    #[track_caller]
    fn wait_until_told(&mut self, words: &str) {
        self.wait_for(|news| match news {
            Ok(reply) => reply.to_string().contains(words),
            Err(error) => error.to_string().contains(words),
        });
    }
}

impl Federation {
    /// Runs `federation invite` for the first member, and returns the address that it prints.
    fn issue_address(&self, arguments: &[&str]) -> JoinAddress {
        let printed = ok(&[&["federation", "invite", &self.dir(0)], arguments].concat());
        printed.split_whitespace().last().unwrap().trim_matches('\'').parse().unwrap()
    }

    pub(super) fn stop_host(&mut self) {
        let mut node = self.nodes[0].take().unwrap();
        node.signal(Signal::TERM);
        assert!(node.0.wait().unwrap().success());
    }

    fn wait_for_volunteers(&self, keys: &[PeerId]) {
        self.wait("the volunteers change", |this| {
            let ledger = read_ledger(&this.path(0)).unwrap();
            let seated = ledger.members().iter().filter(|it| it.is_volunteer());
            seated.map(|it| it.key).eq(keys.iter().copied())
        });
    }
}

fn read_genesis(host: &Federation) -> Genesis {
    Genesis::parse(&fs::read_to_string(host.genesis()).unwrap()).unwrap()
}

fn rules(genesis: &Genesis) -> Rules {
    let format = UpdateFormat::new(genesis).unwrap();
    genesis.rules(format.initial_state(), &format.max_update_bytes())
}

#[test]
fn a_line_outlasts_a_restart_and_codes_decide_who_is_seated() {
    // These volunteers never train. The host trains only briefly, so that they miss few rounds.
    let mut host = Federation::with(70, 1, &[]);
    host.start_node(0);
    host.wait("the node runs", |this| this.shows(0, |_| true));
    let public = host.issue_address(&["--volunteer=public", "--places=0"]);
    let personal = host.issue_address(&["--volunteer=alice", "--places=0"]);
    let [mut first, mut second] = ["first", "second"].map(|it| Applicant::new(&host, it, &public));
    let mut alice = Applicant::new(&host, "alice", &personal);
    assert_eq!(first.link.ask().unwrap().progress, LineProgress::Outside);
    first.wait_until_told("number 1 in line, until the host opens places");
    second.wait_until_told("number 2 in line");
    alice.wait_until_told("number 1 in line");
    first.wait_until_told("paused until the host trains again; number 2 in line");
    // Without news there is neither a reply nor a handshake, whose first packet has 1,200 bytes.
    let bytes = [(); 2].map(|()| {
        let news = first.link.wait_in_line(first.federation, Duration::from_secs(2));
        assert_eq!(news.unwrap(), None);
        first.meter.take()
    });
    assert!(bytes[0] > 1200 && bytes[1] < 1200, "{bytes:?}");

    host.stop_host();
    second.wait_for(|news| matches!(news, Err(JoinError::Unreachable { .. })));
    host.start_node(0);
    second.wait_until_told("number 3 in line");
    let mut thief = Applicant::new(&host, "thief", &personal);
    assert!(matches!(thief.link.ask(), Err(JoinError::Code(CodeRefusal::Used))));
    alice.wait_until_told("number 1 in line");
    alice.link.leave_line();
    second.wait_until_told("number 2 in line");

    // The first in line has not returned, so the place goes to the second.
    ok(&["federation", "invite", &host.dir(0), "--places=1"]);
    second.wait_until_told("admitted");
    host.start_trainer(0);
    second.wait_until_told("has a place");
    host.trainers[0] = None;
    let genesis = read_genesis(&host);
    let welcome = second.link.welcome(second.federation).unwrap();
    let ledger = second.link.fetch_ledger(&genesis, &rules(&genesis), &welcome).unwrap();
    assert_eq!(ledger.members().by_key(&second.key).unwrap().code, Some(CodeKind::Public));

    // The stopped trainer's last update may still close a round, which seats her at once.
    alice.wait_for(|news| {
        let progress = news.as_ref().map(|reply| reply.progress);
        matches!(progress, Ok(LineProgress::Next | LineProgress::Seated))
    });
    host.start_trainer(0);
    alice.wait_until_told("has a place");
    host.trainers[0] = None;
    host.wait_for_volunteers(&[alice.key]);
    first.wait_until_told("number 1 in line for 1 place, until a volunteer with a personal");
    host.issue_address(&[&first.key.to_string(), "--volunteer=bob"]);
    first.wait_for(|news| {
        let progress = news.as_ref().map(|reply| reply.progress);
        matches!(progress, Ok(LineProgress::Waiting { position: 1, expected_s: Some(_) }))
    });
    host.wait("the status lists the codes", |this| {
        let status = ok(&["status", &this.dir(0)]);
        let has =
            |code, state| status.lines().any(|line| line.contains(code) && line.contains(state));
        let is_named = this.shows(0, |it| it.members.iter().any(|member| member.name == "alice"));
        is_named && has("code alice", "seated") && has("code bob", "number 1 in line")
    });

    ok(&["federation", "invite", &host.dir(0), "--revoke=public"]);
    second.wait_until_told("revoked this address");
    ok(&["federation", "invite", &host.dir(0), "--revoke=alice"]);
    // No round closes, so only the revocation can have freed the place.
    first.wait_until_told("admitted");
    host.start_trainer(0);
    host.wait_for_volunteers(&[first.key]);
}

#[test]
fn an_address_yields_the_final_model_and_follows_its_host_to_a_successor() {
    let mut host = Federation::with(71, 1, &["train.steps=12"]);
    let relay = host.address(0);
    host.start_node_with(0, &["--relay", &relay]);
    host.start_trainer(0);
    host.wait("the node runs", |this| this.shows(0, |_| true));
    let address = host.issue_address(&["--volunteer=alice", "--places=0"]);
    let mut relayed = address.clone();
    relayed.addresses = vec![format!("tcp://{relay}").parse().unwrap()];
    let mut alice = Applicant::new(&host, "alice", &relayed);
    alice.wait_until_told("the run has finished");

    let genesis = read_genesis(&host);
    let begun = Instant::now();
    while let Err(error) = alice.link.fetch_model(&genesis, &rules(&genesis), &|_, _| ()) {
        assert!(matches!(error, JoinError::Busy) && begun.elapsed() < TIMEOUT, "{error}");
        sleep(Duration::from_secs(1));
    }
    fs::copy(host.genesis(), alice.dir.join("genesis.toml")).unwrap();
    assert!(read_ledger(&alice.dir).unwrap().is_finished());
    let weights = [alice.dir.clone(), host.path(0)].map(|dir| {
        let out = dir.with_extension("hf");
        ok(&["export", dir.to_str().unwrap(), out.to_str().unwrap()]);
        fs::read(out.join("model.safetensors")).unwrap()
    });
    assert!(weights[0] == weights[1]);
    drop(alice);

    host.stop_host();
    let listen = host.address(0);
    let start_run = |name: &str, arguments: &[&str]| {
        let dir = host.temp.path().join(name);
        let path = dir.to_str().unwrap();
        let create = ["federation", "create", "--no-start", "--dir", path, "--advertise", &listen];
        ok(&[&create, &["--archive"][..], arguments].concat());
        let start = program(&["federation", "start", path, "--only=node", "--listen", &listen]);
        Process::start(&dir.join("node.log"), start)
    };
    let successor = start_run("successor", &["--continue", &host.dir(0), "--tokens=100k"]);
    let mut alice = Applicant::new(&host, "alice", &address);
    alice.wait_for(|news| matches!(news, Err(JoinError::OtherRun(_))));
    alice.federation = alice.link.ask().unwrap().federation;
    alice.wait_for(|news| {
        news.as_ref().is_ok_and(|it| {
            it.kind == CodeKind::Personal
                && it.pause == Some(Pause::HostTrainer)
                && matches!(it.progress, LineProgress::Waiting { position: 1, .. })
        })
    });
    let mut thief = Applicant::new(&host, "thief", &address);
    assert!(matches!(thief.link.ask(), Err(JoinError::Code(CodeRefusal::Used))));

    drop(successor);
    let _other = start_run("other", &["--size=nano"]);
    thief.wait_until_told("another run, with another key");
}
