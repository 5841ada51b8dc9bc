//! What an operator sees of a member: its log, its health, its curves and its alerts.

use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::process::Command;

use neuroshard_base::metrics::MetricsRecord;
use neuroshard_node::{EventRecord, FederationEvent, LocalEvent, NodePhase, NodeStatus};
use serde_json::{Value, json};

use super::Federation;
use crate::program::{Process, ok, program};

impl Federation {
    /// Waits until `status` of m0 prints `words` and exits with `code`.
    #[track_caller]
    pub(super) fn wait_for_status(&self, code: i32, words: &str) {
        self.wait(words, |this| {
            let output = program(&["status", &this.dir(0)]).output().unwrap();
            output.status.code() == Some(code)
                && String::from_utf8_lossy(&output.stdout).contains(words)
        });
    }

    /// Waits until a log of m0 has `words` after its first `skipped` bytes.
    #[track_caller]
    pub(super) fn wait_for_log(&self, name: &str, skipped: usize, words: &str) {
        self.wait(words, |this| this.log(name)[skipped..].contains(words));
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(0).join(name)).unwrap()
    }

    fn records(&self) -> Vec<MetricsRecord> {
        let text = fs::read_to_string(self.path(0).join("metrics.jsonl")).unwrap_or_default();
        // The last line may still be incomplete.
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// The body of a page of m0's dashboard.
    pub(super) fn get(&self, path: &str) -> String {
        let address = NodeStatus::read(&self.path(0)).unwrap().page.unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
        io::read_to_string(stream).unwrap().split_once("\r\n\r\n").unwrap().1.to_owned()
    }
}

#[test]
fn the_log_and_the_health_check_report_why_training_stalls() {
    let mut federation = Federation::new(90, 2);
    for index in 0..2 {
        federation.start_node(index);
    }
    federation.wait_for_status(0, "waiting for trainers");
    federation.wait_for_status(0, "dashboard: http://127.0.0.1:");

    federation.pass_amendment(&[1, 0], &["--grant", "m1.shares=2"]);
    federation.wait_for_log("node.log", 0, "amendment accepted: change m1: shares = 2");
    federation.start_trainer(0);
    federation.start_trainer(1);
    federation.wait_until_counted(0);
    federation.wait_for_status(0, "trainer  running");
    assert!(federation.get("/metrics").contains("\nneuroshard_missing_members 0\n"));

    let before = federation.log("node.log").len();
    let trained = federation.log("trainer.log").len();
    federation.nodes[1] = None;
    federation.wait_for_log("node.log", before, "Z warning: member m1: offline");
    federation.wait_for_log("node.log", before, "Z warning: phase: no consensus quorum");
    federation.wait_for_status(4, "not connected: m1");
    assert!(federation.get("/metrics").contains("\nneuroshard_missing_members 1\n"));
    federation.wait_for_log("trainer.log", trained, "the node's phase is no consensus quorum");
    federation.start_node(1);
    federation.wait_for_log("node.log", before, " of \"no consensus quorum\"");
    federation.wait_for_status(0, "m1  connected");
    for line in federation.log("node.log")[before..].lines() {
        let shape = line.replace(|c: char| c.is_ascii_digit(), "0");
        assert!(shape.starts_with("0000-00-00T00:00:00Z "), "{line}");
    }

    // A crash is noticed at once, long before the status is stale.
    federation.nodes[0] = None;
    let output = program(&["status", "--json", &federation.dir(0)]).output();
    let output = output.unwrap();
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &status["health"]), (Some(3), &json!("down")));
}

#[test]
fn divergence_is_unhealthy_until_the_suggested_rollback() {
    let sets = ["optim.warmup_steps=0", "federation.restore_points=8"];
    let mut federation = Federation::with(93, 1, &sets);
    federation.start_all();
    federation.wait_for_status(0, "before round 8 ");
    federation.wait_for_log("trainer.log", 0, "training for m0 from");
    federation.pass_amendment(&[0], &["--set", "optim.lr=3"]);
    let is_told = |record: &EventRecord| match &record.event {
        FederationEvent::Local(LocalEvent::State(change)) => change.state == "diverged",
        _ => false,
    };
    federation.wait("the event", |this| this.shows(0, |it| it.events.iter().any(is_told)));
    federation.trainers[0] = None;
    federation.wait_for_status(4, "--rollback ");
    assert!(federation.get("/").contains("--rollback "));
    let losses = NodeStatus::read(&federation.path(0)).unwrap().losses;
    let round = losses.divergence.unwrap().rollback.unwrap().to_string();
    federation.pass_amendment(&[0], &["--rollback", &round, "--set", "optim.lr=0.001"]);
    federation.start_trainer(0);
    federation.wait_for_rounds(0, 4);
    federation.wait_for_status(0, "Restore points");
}

#[test]
fn a_peer_with_another_genesis_file_is_named() {
    let mut federation = Federation::new(94, 2);
    federation.start_node(0);
    let mut draft: toml::Table = fs::read_to_string(federation.genesis()).unwrap().parse().unwrap();
    draft["optim"]["weight_decay"] = 0.0123.into();
    fs::write(federation.genesis(), draft.to_string()).unwrap();
    federation.start_node(1);
    federation.wait_for_status(4, "incompatible (it has another genesis file: federation ");
    let propose = program(&["federation", "propose", &federation.dir(0), "--set=optim.lr=1"]);
    let _waiting = Process::start(&federation.path(0).join("propose.log"), propose);
    federation.wait_for_log("propose.log", 0, "waiting for a block: no consensus quorum");
}

#[test]
fn a_peer_shows_its_version_and_an_absent_invitee_halts_nothing() {
    let mut federation = Federation::new(95, 1);
    federation.start_node(0);
    let invitation = federation.invite(0);
    let invitee = federation.add_dir();
    federation.start_invitee(invitee, &invitation);
    for index in 0..2 {
        federation.wait("both versions", |this| {
            this.shows(index, |it| it.members.iter().flat_map(|it| &it.version).count() == 2)
        });
    }
    federation.nodes[invitee] = None;
    federation.start_trainer(0);
    federation.wait_for_rounds(0, 2);
    federation.wait_for_status(0, concat!("neuroshard ", env!("CARGO_PKG_VERSION")));
}

#[test]
fn a_member_has_the_curves_of_the_whole_run_despite_restarts() {
    let mut federation = Federation::with(91, 1, &["train.steps=24"]);
    let is_eval = |record: &MetricsRecord| matches!(record, MetricsRecord::Eval(_));
    federation.start_all();
    federation.wait("a loss", |this| this.records().iter().any(is_eval) && this.next(0) > 0);
    federation.stop_all();
    federation.start_all();
    federation.wait("the final loss", |this| {
        this.shows(0, |it| {
            it.phase == NodePhase::Finished && it.heldout.is_some_and(|it| it.rounds == 12)
        })
    });
    let (evals, steps): (Vec<_>, Vec<_>) = federation.records().into_iter().partition(is_eval);
    assert_eq!(Vec::from_iter(steps.iter().map(MetricsRecord::step)), Vec::from_iter(1..=12));
    assert!(evals[0].step() == 0 && evals.is_sorted_by(|a, b| a.step() < b.step()), "{evals:?}");

    // It is the loss of the outer weights, not of the trainer's own.
    let dir = federation.dir(0);
    let found = ok(&["eval", &dir, "--sequences", "2", "--json"]);
    let loss = serde_json::from_str::<Value>(&found).unwrap()["loss"].as_f64().unwrap();
    assert!(matches!(evals.last(), Some(MetricsRecord::Eval(it)) if it.loss == loss), "{evals:?}");

    let page = format!("{}.html", federation.dir(1));
    ok(&["status", &dir, "--out", &page]);
    let html = fs::read_to_string(page).unwrap();
    for chart in ["training loss", "held-out loss", "Learning rate"] {
        assert!(html.contains(chart) && !html.contains("config.toml"), "{chart}");
    }
    ok(&["chat", &dir, "", "--raw", "--tokens=2"]);
    let mut files = fs::read_dir(&dir).unwrap().flatten();
    assert!(files.any(|it| it.file_name().to_string_lossy().starts_with("events.out.tfevents.")));
    assert!(federation.get("/").contains(&format!("{loss:.4}")));
}

/// Faults, as values that replace those of a healthy scrape, and the alert that each must fire.
const FAULTS: &[(&str, &str, &str)] = &[
    ("NodeDown", "up", "0+0x4400"),
    ("NodeHung", "neuroshard_status_time_seconds", "7+0x4400"),
    ("NoConsensus", "neuroshard_too_few_members", "1+0x4400"),
    ("RoundStalled", "neuroshard_stalled", "1+0x4400"),
    ("Suspended", "neuroshard_suspended", "1+0x4400"),
    ("Abstaining", "neuroshard_abstaining", "1+0x4400"),
    ("MemberOffline", "neuroshard_missing_members", "1+0x4400"),
    ("TrainerAbsent", "neuroshard_trainer_up", "0+0x4400"),
    ("TooFewTrainers", "neuroshard_waiting_for_trainers", "1+0x4400"),
    ("Dispute", "neuroshard_open_disputes", "1+0x4400"),
    ("MoveDue", "neuroshard_due_moves", "1+0x4400"),
    ("HeldoutLossRising", "neuroshard_heldout_loss", "3+0x99 4+0x4300"),
];

#[test]
#[ignore = "needs promtool: scripts/checks/alerts.sh"]
fn alerts_are_silent_when_healthy_and_each_fires_in_its_fault() {
    let mut federation = Federation::new(92, 2);
    for index in 0..2 {
        federation.start_node(index);
    }
    federation.wait_for_status(0, "waiting for trainers");
    let queued = federation.get("/metrics");
    for index in 0..2 {
        federation.start_trainer(index);
    }
    federation.wait_for_rounds(0, 4);
    let mut healthy = String::new();
    while !healthy.contains("\nneuroshard_remaining_seconds ") {
        federation.wait_for_rounds(0, 1);
        healthy = federation.get("/metrics");
    }
    federation.stop_all();
    let promtool = |args: &[&str], input: &str| {
        let path = federation.temp.path().join("input");
        fs::write(&path, input).unwrap();
        let mut command = Command::new("promtool");
        command.args(args).current_dir(federation.temp.path()).stdin(fs::File::open(path).unwrap());
        assert!(command.status().unwrap().success(), "promtool {args:?}");
    };
    promtool(&["check", "metrics"], &healthy);

    let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");
    let rules = format!("{deploy}/prometheus-alerts.yml");
    assert_eq!(fs::read_to_string(&rules).unwrap().matches("- alert:").count(), FAULTS.len());
    let mut tests = vec![scenario(&healthy, None, "3d"), scenario(&queued, None, "1d")];
    let end = |alert: &str| if alert.contains("Trainer") { "49h" } else { "3h" };
    tests.extend(FAULTS.iter().map(|fault| scenario(&healthy, Some(fault), end(fault.0))));
    // Every query of the dashboard finds something. This federation has no mixture.
    let dashboard = fs::read_to_string(format!("{deploy}/grafana-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let queries = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    for query in queries.map(|it| it["expr"].as_str().unwrap()).filter(|it| !it.contains("source"))
    {
        let expr = format!("count({}) > bool 0", query.replace("$instance", "m0"));
        let test = json!({"expr": expr, "eval_time": "1h", "exp_samples": [{"value": 1}]});
        tests[0]["promql_expr_test"].as_array_mut().unwrap().push(test);
    }
    let file = json!({"rule_files": [rules], "evaluation_interval": "5m", "tests": tests});
    promtool(&["test", "rules", "input"], &file.to_string());
}

/// A test for promtool in which a `scrape` repeats every minute until `end`.
fn scenario(scrape: &str, fault: Option<&(&str, &str, &str)>, end: &str) -> Value {
    let samples = scrape.lines().filter(|line| !line.starts_with('#')).chain(["up 1"]);
    let series = samples.map(|line| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let values = match fault {
            Some((_, faulty, values)) if *faulty == name => (*values).to_owned(),
            _ if name == "neuroshard_status_time_seconds" => format!("{value}+60x4400"),
            _ => format!("{value}+0x4400"),
        };
        let series = format!("{name}{{job=\"neuroshard\",instance=\"m0\",{labels}");
        json!({"series": series, "values": values})
    });
    let labels = fault.map(|(alert, ..)| format!("{{alertname=\"NeuroShard{alert}\"}}"));
    let fired = Vec::from_iter(labels.map(|labels| json!({"labels": labels, "value": 1})));
    let expr = "count by (alertname) (max_over_time(ALERTS{alertstate=\"firing\"}[4d]))";
    json!({
        "interval": "1m",
        "input_series": Vec::from_iter(series),
        "promql_expr_test": [{"expr": expr, "eval_time": end, "exp_samples": fired}],
    })
}
