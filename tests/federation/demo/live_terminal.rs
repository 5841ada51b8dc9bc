//! What `demo` and a member show on a terminal.

use neuroshard_node::NodeStatus;
use rustix::process::Signal;

use super::{SHORT, SMALL, ok, program};
use crate::terminal::OnTerminal;

#[track_caller]
fn assert_in_order(text: &str, phrases: &[&str]) {
    let mut rest = text;
    for words in phrases {
        rest = rest.split_once(words).unwrap_or_else(|| panic!("no `{words}` in\n{text}")).1;
    }
}

#[test]
fn the_demo_narrows_a_dispute_down_and_a_member_continues_from_it() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("demo");
    let mut command =
        program(&["demo", "--members=2", "--cheat=forged_trace", "--minutes=10", "--dir=demo"]);
    let sets = SMALL.iter().chain(SHORT).chain(&["federation.audit_percent=100"]);
    command.args(sets.map(|set| format!("--set={set}"))).current_dir(temp.path());
    let mut demo = OnTerminal::start(command, 120);
    demo.wait_until(|demo| demo.text().contains("check it yourself"));
    demo.wait_until(|demo| demo.status_line().contains(" min left"));
    let seconds_left = NodeStatus::read(&dir.join("anna")).unwrap().seconds_left().unwrap();
    assert!(seconds_left <= 600.0, "{seconds_left}");
    demo.process.signal(Signal::INT);
    assert_eq!(demo.finish(), 0, "{}", demo.text());
    let text = demo.text();
    let story = [
        "ben will cheat",
        "http://127.0.0.1:",
        "At the start, the model writes:",
        "replayed ben's round",
        "→ step ",
        " cells)",
        " operations)",
        " tiles)",
        "✗ ben was caught cheating",
        "The demo has ended",
        "saved as demo/index.html",
        "check the fraud proof",
    ];
    assert_in_order(&text, &story);
    let page = std::fs::read_to_string(dir.join("index.html")).unwrap();
    assert!(page.contains(" tiles)") && page.contains("The demo has ended. Its members"), "{page}");
    let (_, command) = text.split_once("check it yourself").unwrap();
    let (_, proof) = command.split_once(" verify ").unwrap();
    let proof = temp.path().join(proof.lines().next().unwrap());
    assert!(ok(&["verify", proof.to_str().unwrap()]).contains("ben"));

    let mut command = program(&["federation", "start", "demo/anna", "--set=device.threads=1"]);
    command.current_dir(temp.path()).env("NO_COLOR", "1");
    let mut member = OnTerminal::start(command, 40);
    member.wait_until(|member| member.status_line().contains("loss "));
    member.process.signal(Signal::INT);
    assert_eq!(member.finish(), 0, "{}", member.text());
    let text = member.text();
    assert_in_order(
        &text,
        &["member      anna", "parameters", "Stopped by Ctrl-C", "federation start demo/anna"],
    );
    assert!(!member.written().contains("\x1b[0m"));
    assert!(!text.contains("caught cheating") && !text.contains("phase: training"), "{text}");
}
