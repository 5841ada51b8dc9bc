//! A real leader on loopback, against honest and hostile peers.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use std::{fs, thread};

use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_base::files::unfinished_path;
use neuroshard_node::p2p;
use neuroshard_node::p2p::ChannelEnd;
use neuroshard_train::StopSignal;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;

use super::link::PIECE_BYTES;
use super::port::Port;
use super::wire::{Close, MAX_BYTES, Opening, Version};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);
const MEMORY_BYTES: u64 = 8 << 20;

fn offer() -> Offer {
    let name = "a\x1b[2Jb".into();
    let budget = MEMORY_BYTES.into();
    Offer { name, identity: MachineId(7), budget, flops_per_s: 1e9 }
}

fn loopback(pool: Hash) -> p2p::Config {
    p2p::Config::new(pool, ([127, 0, 0, 1], 0).into())
}

fn leader() -> (Leader, Receiver<PoolEvent>, TempDir) {
    leader_in(tempfile::tempdir().unwrap())
}

fn leader_in(dir: TempDir) -> (Leader, Receiver<PoolEvent>, TempDir) {
    let (events, received) = channel();
    let observer = Arc::new(move |event| _ = events.send(event));
    let answer = KnownAnswer { seed: 1, state_hash: Hash([1; 32]) };
    let leader = Leader::start(
        dir.path(),
        loopback(Hash([0; 32])),
        offer(),
        Arc::new(|_| None),
        answer,
        observer,
    );
    (leader.unwrap(), received, dir)
}

fn machine(invitation: &PoolInvitation) -> Machine {
    let invitation = invitation.clone();
    let observer = Arc::new(drop);
    Machine {
        invitation,
        secret: Hash([9; 32]),
        offer: offer(),
        probe: Arc::new(|_| None),
        stop: StopSignal::new(),
        observer,
    }
}

fn stranger(invitation: &PoolInvitation) -> (Runtime, Arc<Port>) {
    let config = loopback(Hash(invitation.leader.peer.0));
    let (runtime, port) = Port::bind(config, &SigningKey::generate().unwrap()).unwrap();
    port.network.set_peers(std::slice::from_ref(&invitation.leader));
    (runtime, port)
}

/// Runs a formation of the leader and one machine, and returns how the machine's part has failed.
fn formation(
    access: FileAccess,
    first: impl FnOnce(&Formation),
    mut second: impl FnMut(&Formation) -> Option<StageFailure> + Send,
) -> Option<StageFailure> {
    let (leader, events, _dir) = leader();
    let machine = machine(&leader.invitation());
    leader.set_access(access);
    thread::scope(|scope| {
        let joined = scope.spawn(|| machine.run(&mut second));
        // If `first` fails, the machine must not wait for the leader.
        let leader = OnDrop(leader);
        let PoolEvent::Joined(other) = events.recv_timeout(TIMEOUT).unwrap() else { panic!() };
        assert_eq!(other.offer.name, "a [2Jb");
        let placed = leader.0.machines(&[]);
        first(&leader.0.begin(&placed, ().into()).unwrap());
        let failure = leader.0.end(&placed, false).pop().map(|(_, failure)| failure);
        drop(leader);
        assert_eq!(joined.join().unwrap().unwrap(), MachineEnding::Finished);
        failure
    })
}

struct OnDrop(Leader);

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.finish(None);
    }
}

#[test]
fn the_leader_writes_its_invitation() {
    let (leader, _, dir) = leader();
    let text = leader.invitation().to_string();
    let file = dir.path().join("invitation");
    for text in [&text, &std::fs::read_to_string(file).unwrap()] {
        assert_eq!(PoolInvitation::from_text(text).unwrap(), leader.invitation());
    }
}

#[test]
fn an_uninvited_machine_is_refused_with_a_reason() {
    let (leader, events, _dir) = leader();
    let forged = PoolInvitation { token: Hash([7; 32]), ..leader.invitation() };
    let error = machine(&forged).run(&mut |_| unreachable!()).unwrap_err().to_string();
    assert!(error.contains("its invitation is not for this pool"), "{error}");
    assert!(matches!(events.recv_timeout(TIMEOUT).unwrap(), PoolEvent::Refused(_)));
    assert_eq!(leader.machines(&[]).len(), 1);
}

#[test]
fn bad_first_messages_are_refused_with_a_reason() {
    let (leader, _, _dir) = leader();
    let (runtime, port) = stranger(&leader.invitation());
    let framed = |text: Vec<u8>| [(text.len() as u32).to_le_bytes().to_vec(), text].concat();
    let version = |version: Version| framed(serde_json::to_vec(&version).unwrap());
    let link = serde_json::to_vec(&Opening::Link { formation: 0, rank: 1 }).unwrap();
    let cases = [
        (version(Version { protocol: 99, ..Version::own() }), "pool protocol 99"),
        (version(Version { program: "0.1".into(), ..Version::own() }), "it runs 0.1"),
        (version(Version { arithmetic: 99, ..Version::own() }), "version 99 of the arithmetic"),
        (framed(b"GET / HTTP/1.1".into()), "malformed message"),
        ([version(Version::own()), framed(b"{}".into())].concat(), "malformed message"),
        ((MAX_BYTES as u32 + 1).to_le_bytes().into(), "exceeds"),
        (u32::MAX.to_le_bytes().into(), "exceeds"),
        ([version(Version::own()), framed(link)].concat(), "not a stage"),
    ];
    for (bytes, want) in cases {
        let ChannelEnd { code, reason } = runtime.block_on(async {
            let channel = port.network.connect(&leader.invitation().leader).await.unwrap();
            let mut stream = channel.open().await.unwrap();
            stream.write_all(&bytes).await.unwrap();
            channel.closed().await
        });
        assert!(Close::Refused.is(code) && reason.contains(want), "{reason}");
    }
    runtime.block_on(port.close());
}

#[test]
fn an_impossible_offer_is_refused() {
    let (leader, _, _dir) = leader();
    let mut machine = machine(&leader.invitation());
    machine.offer.flops_per_s = -1.0;
    let error = machine.run(&mut |_| unreachable!()).unwrap_err().to_string();
    assert!(error.contains("is impossible"), "{error}");
}

#[test]
fn messages_of_any_length_arrive_in_order_and_an_oversized_one_ends_the_formation() {
    let lengths = [0, 1, PIECE_BYTES - 1, PIECE_BYTES, 2 * PIECE_BYTES + 1, 3];
    let message = |length: usize| (0..length).map(|i| (i % 251) as u8).collect::<Vec<_>>();
    let send = |formation: &Formation| {
        let (world, pipeline) = formation.connect().unwrap();
        assert!(pipeline.latencies_s[0] > 0.0);
        let sent = lengths.map(|length| world.send(1, 5, message(length)));
        for request in sent {
            request.wait(TIMEOUT).unwrap();
        }
        world.barrier().unwrap();
        _ = world.send(1, 5, vec![0; MEMORY_BYTES as usize + 1]).wait(TIMEOUT);
        assert!(world.barrier().is_err());
    };
    let failure = formation(FileAccess::default(), send, |formation| {
        let (world, _) = formation.connect().unwrap();
        for length in lengths {
            assert!(world.receive(0, 5, length).wait(TIMEOUT).unwrap() == message(length));
        }
        world.barrier().unwrap();
        Some(formation.failure(&world.receive(0, 5, 1).wait(TIMEOUT).unwrap_err().into(), false))
    });
    assert_eq!(failure.unwrap().origin, FailureOrigin::Network);
}

#[test]
fn a_machine_reaches_only_the_files_that_the_leader_serves() {
    let dir = tempfile::tempdir().unwrap();
    let served = dir.path().join("served");
    let done = served.join("00000001");
    let open = unfinished_path(&served, "00000002");
    let bytes: Vec<u8> = (0..5 * PIECE_BYTES + 9).map(|i| (i % 251) as u8).collect();
    let secrets = [dir.path().join("key"), dir.path().join("served-key"), served.join("../key")];
    for dir in [&done, &open] {
        fs::create_dir_all(dir).unwrap();
    }
    for path in secrets.iter() {
        fs::write(path, "secret").unwrap();
    }
    let done = done.join("weights");
    let open = open.join("weights");
    fs::write(&done, &bytes).and_then(|()| fs::write(&open, vec![0; bytes.len()])).unwrap();
    let access = FileAccess { readable: vec![served.clone()], checkpoints: Some(served.clone()) };
    let failure = formation(
        access,
        |formation| drop(formation.connect().unwrap()),
        |formation| {
            let storage = formation.connect().unwrap().0.storage();
            let write = |path: &Path, at| storage.open_to_write(path)?.write_all_at(&bytes, at);
            assert!(storage.read(&done, u64::MAX).unwrap() == bytes);
            assert_eq!(
                storage.read(&served.join("none"), 1).unwrap_err().kind(),
                ErrorKind::NotFound
            );
            for path in &secrets {
                assert!(storage.read(path, 9).unwrap_err().to_string().contains("does not serve"));
            }
            assert!(write(&done, 0).unwrap_err().to_string().contains("does not serve"));
            write(&open, 0).unwrap();
            // A file does not grow.
            assert_eq!(write(&open, 1 << 40).unwrap_err().kind(), ErrorKind::UnexpectedEof);
            None
        },
    );
    assert!(failure.is_none() && fs::read(open).unwrap() == bytes);
}

#[test]
fn a_wrong_answer_taints_the_steps_before_it_and_bans_the_machine() {
    let (leader, events, _dir) = leader();
    let is_sound = Arc::new(AtomicBool::new(true));
    let mut machine = machine(&leader.invitation());
    let result = is_sound.clone();
    machine.probe = Arc::new(move |_| Some(result.load(Ordering::Relaxed)));
    let joined = thread::spawn(move || {
        let ending = machine.run(&mut |formation| {
            let (world, _) = formation.connect().unwrap();
            is_sound.store(false, Ordering::Relaxed);
            world.after_step(41);
            world.after_step(42);
            None
        });
        // A restart does not help, even if it passes the probe then.
        is_sound.store(true, Ordering::Relaxed);
        [ending, machine.run(&mut |_| unreachable!())]
    });
    events.recv_timeout(TIMEOUT).unwrap();
    let placed = leader.machines(&[]);
    _ = leader.begin(&placed, ().into()).unwrap().connect();
    leader.end(&placed, false);
    assert_eq!((leader.tainted_after(), leader.machines(&[]).len()), (Some(40), 1));
    for ending in joined.join().unwrap() {
        assert!(ending.unwrap_err().to_string().contains("known answer"));
    }
}

#[test]
fn a_machine_that_fails_its_first_probe_is_not_admitted() {
    let (leader, events, dir) = leader();
    let machine = Machine { probe: Arc::new(|_| Some(false)), ..machine(&leader.invitation()) };
    let error = machine.run(&mut |_| unreachable!()).unwrap_err().to_string();
    assert!(error.contains("known answer"), "{error}");
    while !matches!(events.recv_timeout(TIMEOUT).unwrap(), PoolEvent::Refused(_)) {}

    // Not even if it passes the probe of the leader's next start.
    drop(leader);
    let (leader, _, _dir) = leader_in(dir);
    let error = self::machine(&leader.invitation()).run(&mut |_| unreachable!()).unwrap_err();
    assert!(error.to_string().contains("known answer"), "{error}");
}

#[test]
fn a_machine_that_keeps_failing_is_sent_away_but_may_return() {
    let (leader, events, _dir) = leader();
    let machine = machine(&leader.invitation());
    let joined = thread::spawn(move || [(); 2].map(|()| machine.run(&mut |_| unreachable!())));
    let PoolEvent::Joined(other) = events.recv_timeout(TIMEOUT).unwrap() else { panic!() };
    let fail = || leader.note_failure(&other, "out of memory");
    fail();
    leader.note_progress();
    fail();
    fail();
    assert_eq!(leader.machines(&[]).len(), 2);
    fail();
    while !matches!(events.recv_timeout(TIMEOUT).unwrap(), PoolEvent::Joined(_)) {}
    assert!(!leader.machines(&[])[1].is_reliable());
    leader.finish(None);
    let [first, second] = joined.join().unwrap();
    assert!(first.unwrap_err().to_string().contains("3 times in a row: out of memory"));
    assert_eq!(second.unwrap(), MachineEnding::Finished);
}

#[test]
fn a_leader_that_has_computed_wrongly_gives_up() {
    let (leader, _, _dir) = leader();
    leader.check_own_health().unwrap();
    leader.ban(&leader.machines(&[])[0], "other bits");
    assert!(matches!(leader.check_own_health(), Err(PoolError::FaultyLeader(_))));
}

/// Waits until a machine has joined, and returns the leader and that one.
fn await_machine(leader: &Leader, events: &Receiver<PoolEvent>) -> Vec<Candidate> {
    loop {
        if let PoolEvent::Joined(joined) = events.recv_timeout(TIMEOUT).unwrap() {
            let mut machines = leader.machines(&[]);
            machines.retain(|it| it.id == joined.id || it.offer.identity == MachineId::LEADER);
            return machines;
        }
    }
}

#[test]
fn crashes_count_across_connections_but_an_orderly_exit_does_not() {
    let (leader, events, _dir) = leader();
    for (crashes, failures) in [(false, 0), (true, 0), (false, 1), (true, 1), (false, 2)] {
        let machine = machine(&leader.invitation());
        let joined = thread::spawn(move || {
            machine.run(&mut |_| {
                assert!(!crashes, "the planned crash");
                machine.stop.request();
                None
            })
        });
        let placed = await_machine(&leader, &events);
        assert_eq!(placed[1].failures, failures);
        leader.begin(&placed, ().into()).unwrap();
        leader.end(&placed, false);
        assert_eq!(joined.join().is_err(), crashes);
    }
}

#[test]
fn a_removal_that_is_requested_of_a_stopped_leader_lasts_until_it_is_undone() {
    let (leader, events, dir) = leader();
    let old = leader.invitation();
    let join = |leader: &Leader, events, machine: Machine| {
        let stop = machine.stop.clone();
        let joined = thread::spawn(move || machine.run(&mut |_| unreachable!()));
        await_machine(leader, events);
        stop.request();
        assert_eq!(joined.join().unwrap().unwrap(), MachineEnding::Stopped);
    };
    join(&leader, &events, machine(&old));
    drop(leader);
    let id = offer().identity.to_string();
    assert!(!OperatorRequest::Remove.submit(dir.path(), &id).unwrap());

    let (leader, events, dir) = leader_in(dir);
    // The leader has another port.
    let old = PoolInvitation { token: old.token, ..leader.invitation() };
    let refusal = |machine: Machine| machine.run(&mut |_| unreachable!()).unwrap_err().to_string();
    assert!(refusal(machine(&old)).contains("an operator has removed it"));
    let renamed = Machine { offer: Offer { identity: MachineId(8), ..offer() }, ..machine(&old) };
    assert!(refusal(renamed).contains("was revoked"));
    OperatorRequest::Readmit.submit(dir.path(), &id).unwrap();
    while dir.path().join(format!("{id}.readmit")).exists() {
        thread::sleep(Duration::from_millis(10));
    }
    join(&leader, &events, machine(&old));
}
