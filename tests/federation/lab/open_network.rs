//! Measurements of a volunteer's start and of serving from a pool: scripts/lab/open_network.sh.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use neuroshard_node::read_ledger;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Role::{Node, Trainer};
use super::campus::allow_only;
use super::{GENESIS, Lab, Site, succeed, switch};

const HOST: Site = Site { name: "host", host: "n1" };
/// Is behind the gateway n2.
const LAPTOP: Site = Site { name: "laptop", host: "home" };
const MACHINES: [Site; 2] =
    [Site { name: "second", host: "n2" }, Site { name: "third", host: "n3" }];

#[test]
#[ignore = "measurement: takes minutes; run scripts/lab/open_network.sh volunteer"]
fn volunteer() {
    let lab = &Lab::new(&[HOST, LAPTOP]);
    let sites = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/sites.sh");
    succeed(Command::new("bash").args(["-c", ". $0 && add_home home n2 192.168.9"]).arg(sites));
    allow_only(LAPTOP, "tcp dport 443");
    switch(&["set", "all", "delay=25", "rate=50"]);
    let member = format!("--member=host={}@10.77.0.1:4919", HOST.key());
    // The wait is up to three rounds. With this batch, one core is as fast as eight by default.
    let batch = "--set=train.batch_sequences=2";
    HOST.neuroshard(&[
        "federation",
        "create",
        "--out",
        GENESIS,
        &member,
        "--set=model.preset=nano",
        batch,
    ]);
    lab.start_node(HOST, GENESIS, "--relay=443");
    lab.start(HOST, Trainer, &["federation", "start", "--only=trainer", "--set=device.threads=1"]);
    lab.wait(600, "two rounds", || HOST.status().is_some_and(|status| status.round >= 2));
    let printed = HOST.neuroshard(&["federation", "invite", "--volunteer=laptop"]);
    let address = printed.split_whitespace().last().unwrap().trim_matches('\'');
    lab.step("from the command to a counted update, behind NAT with only TCP 443", || {
        lab.start(LAPTOP, Node, &["join", address, "--dir=member", "--threads=1"]);
        lab.wait(600, "an update", || {
            LAPTOP.status().is_some_and(|it| it.contribution.updates > 0)
        });
    });
    lab.step("it leaves, and is paid", || {
        assert!(lab.stop(LAPTOP, Node, Signal::INT).success());
        let key = LAPTOP.key();
        lab.wait(900, "its pay", || {
            read_ledger(&HOST.path("member")).unwrap().accounts().balance(&key) > 0
        });
    });
    print!("{}", LAPTOP.log(Node));
}

#[test]
#[ignore = "measurement: takes minutes; run scripts/lab/open_network.sh serving"]
fn serving() {
    let lab = &Lab::new(&[HOST, MACHINES[0], MACHINES[1]]);
    let sets = [
        "model.preset=125m",
        "train.stop_after=1",
        "train.seq_len=16",
        "train.batch_sequences=1",
        "train.eval_sequences=1",
        "parallel.shards=1",
        "optim.kind=adamw",
    ];
    let sets = sets.iter().flat_map(|set| ["--set", set]);
    HOST.neuroshard(&Vec::from_iter(["train", "--out", "run"].into_iter().chain(sets)));
    lab.start(
        HOST,
        Node,
        &[
            "pool",
            "start",
            "--memory=350MiB",
            "serve",
            "run",
            "--context=128",
            "--set=device.threads=1",
        ],
    );
    lab.wait(120, "the server", || HOST.log(Node).contains("/v1"));
    for (earlier, round_trip_ms) in [0.0, 50.0, 100.0].into_iter().enumerate() {
        // A packet passes two ports in each direction.
        switch(&["set", "all", &format!("delay={}", round_trip_ms / 4.0)]);
        // New connections, because congestion control remembers the shortest round trip.
        for site in MACHINES {
            fs::copy(HOST.path("serving-pool/invitation"), site.path("invitation")).unwrap();
            lab.start(site, Node, &["join", "invitation", "--threads=1", "--memory=260MiB"]);
        }
        lab.wait(300, "the layers", || HOST.log(Node).matches("are loaded").count() > earlier);
        let mut speeds = [(); 3].map(|()| tokens_per_second());
        speeds.sort_by(f64::total_cmp);
        println!("round trip {round_trip_ms} ms: {speeds:.1?} tokens/s");
        for site in MACHINES {
            lab.stop(site, Node, Signal::TERM);
        }
    }
    print!("{}", HOST.log(Node));
}

/// The throughput of 16 concurrent requests.
fn tokens_per_second() -> f64 {
    let begun = Instant::now();
    let clients = Vec::from_iter((0..16).map(|seed| {
        let body = json!({"prompt": vec![seed + 1; 8], "max_tokens": 48, "seed": seed}).to_string();
        let curl = ["curl", "-s", "--noproxy", "*", "127.0.0.1:8000/v1/completions", "-d", &body];
        HOST.command(&curl).stdout(Stdio::piped()).spawn().unwrap()
    }));
    let tokens = clients.into_iter().map(|client| {
        let response: Value =
            serde_json::from_slice(&client.wait_with_output().unwrap().stdout).unwrap();
        response["usage"]["completion_tokens"].as_f64().unwrap()
    });
    tokens.sum::<f64>() / begun.elapsed().as_secs_f64()
}
