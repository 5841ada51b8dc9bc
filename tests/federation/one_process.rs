//! A member whose trainer fails beside its node.

use std::thread;
use std::time::{Duration, Instant};

use neuroshard::job::StopSignal;
use neuroshard::job::federation::{MemberEvent, TrainerConfig, TrainingEvent};

use crate::library::Founders;
use crate::program::TIMEOUT;

/// Requests `stop` after the timeout, so that a test fails instead of hanging.
fn stop_in_time(stop: &StopSignal) {
    let begun = Instant::now();
    while !stop.is_requested() && begun.elapsed() < TIMEOUT {
        thread::sleep(Duration::from_millis(50));
    }
    stop.request();
}

#[test]
fn a_trainer_that_panics_is_tried_again() {
    let founders = Founders::new(1);
    let node = founders.start(&[]).remove(0);
    let config = TrainerConfig::new(node.dir()).set("device.threads", 1);
    let stop = &StopSignal::new();
    let mut panicked = None;
    let mut pause = None;
    let observer = |event: MemberEvent<'_>| match (event, panicked) {
        (MemberEvent::Training(TrainingEvent::Round(_)), None) => {
            panicked = Some(Instant::now());
            panic!("planted");
        }
        (MemberEvent::Training(TrainingEvent::Round(_)), Some(time)) => {
            pause = Some(time.elapsed());
            stop.request();
        }
        _ => {}
    };
    thread::scope(|scope| {
        scope.spawn(|| stop_in_time(stop));
        node.run_with_trainer(&config, stop, observer).unwrap();
    });
    assert!(pause.is_some_and(|pause| pause >= Duration::from_secs(5)), "{pause:?}");
}

#[test]
fn a_member_trains_although_its_status_cannot_be_written() {
    let founders = Founders::new(1);
    let node = founders.start(&[]).remove(0);
    let status = node.dir().path().join("status.json");
    // The node may write it again between the two calls.
    while std::fs::create_dir(&status).is_err() {
        std::fs::remove_file(&status).unwrap();
    }
    let config = TrainerConfig::new(node.dir()).set("device.threads", 1);
    let stop = &StopSignal::new();
    let mut has_trained = false;
    let observer = |event: MemberEvent<'_>| {
        if let MemberEvent::Training(TrainingEvent::Round(_)) = event {
            has_trained = true;
            stop.request();
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| stop_in_time(stop));
        node.run_with_trainer(&config, stop, observer).unwrap();
    });
    assert!(has_trained);
}

#[test]
fn a_member_that_cannot_train_still_audits() {
    let founders = Founders::new(2);
    let mut nodes = founders.start(&["federation.audit_percent=100", "federation.span_steps=8"]);
    let [healthy, broken] =
        [0, 1].map(|index| TrainerConfig::new(&founders.dirs[index]).set("device.threads", 1));
    // An auditor job does not read it.
    let private_text = Some(founders.dirs[1].path().join("missing"));
    let broken = TrainerConfig { private_text, ..broken };
    let stop = &StopSignal::new();
    let mut has_trained = false;
    let mut has_audited = false;
    let observer = |event: MemberEvent<'_>| match event {
        MemberEvent::Training(TrainingEvent::SpanStarted { .. }) => has_trained = true,
        MemberEvent::Training(TrainingEvent::Audited { finding: Some(_), .. }) => {
            has_audited = true;
            stop.request();
        }
        _ => {}
    };
    thread::scope(|scope| {
        let first = nodes.remove(0);
        scope.spawn(|| stop_in_time(stop));
        scope.spawn(|| first.run_with_trainer(&healthy, stop, |_| ()).unwrap());
        nodes.remove(0).run_with_trainer(&broken, stop, observer).unwrap();
    });
    assert!(has_audited && !has_trained);
}
