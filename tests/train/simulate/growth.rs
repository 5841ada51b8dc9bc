//! Federations whose model grows between two rounds.

use std::thread;

use neuroshard::config::{ScenarioFile, load_scenario};
use neuroshard::simulate::PeerStatus;

use crate::simulate::training::{MICRO, trained};
use crate::simulate::{bytes, read};

/// Two rounds with three layers, and two with five.
const GROWS: [&str; 3] = ["optim.schedule=constant", "growth.at_step=20", "growth.to_layers=5"];
/// The defaults of `[aggregate]`.
const ROBUST: [&str; 3] =
    ["aggregate.rule=geometric_median", "aggregate.clip=equal", "aggregate.mix=nearest"];

#[test]
fn a_growth_changes_no_loss_and_jobs_do_not_show() {
    let (plain, small) = trained(&read(MICRO, &GROWS[..1]), 1);
    let scenario = &read(MICRO, &GROWS);
    let jobs = thread::scope(|scope| {
        let jobs = [1, 2].map(|threads| scope.spawn(move || trained(scenario, threads)));
        jobs.map(|job| job.join().unwrap())
    });
    let [(grown, large), (other, again)] = jobs;
    // The second loss is that of the larger model.
    assert_eq!(bytes(&large[..2]), bytes(&small[..2]));
    assert_ne!(large[2].train_loss, small[2].train_loss);
    assert!(grown.weights > plain.weights && grown.totals.time_s > plain.totals.time_s);
    assert!(grown.eval_loss < large[1].eval_loss, "{grown:?}");
    assert_eq!((bytes(&again), other.outer_hash), (bytes(&large), grown.outer_hash));
    assert!(large[2].peers.iter().all(|peer| peer.span_start == Some(2)));
}

#[test]
fn clusters_that_are_down_or_join_late_continue_with_the_larger_model() {
    let sets = [
        "train.steps=80",
        "growth.at_step=40",
        "codec.kind=sign",
        "clusters.0.count=5",
        "clusters.0.faults={crashes_per_hour=100000.0,recover_s=0.06}",
        "protocol.byzantine_fraction=0",
        "clusters.1.join_round=6",
    ];
    let (summary, records) = trained(&read(MICRO, &[&GROWS[..], &ROBUST, &sets].concat()), 2);
    // The fourth round is the last one of the smaller model.
    let missed = records[3].peers.iter().filter(|peer| peer.fate != PeerStatus::Counted);
    let counts_later = |cluster: usize| {
        records[4..].iter().any(|record| record.peers[cluster].fate == PeerStatus::Counted)
    };
    assert!(missed.map(|peer| peer.cluster).any(counts_later));
    assert_eq!(records[6].peers[5].span_start, Some(6));
    assert!(summary.is_sound(), "{summary:?}");
}

#[test]
fn the_default_rule_refuses_no_honest_update_after_a_growth() {
    for codec in ["sign", "top_k"] {
        let codec = format!("codec.kind={codec}");
        let sets = ["clusters.0.count=6", "train.steps=60", &codec];
        let (_, records) = trained(&read(MICRO, &[&GROWS[..], &ROBUST, &sets].concat()), 2);
        for record in &records {
            assert_eq!((record.counted, record.rejected), (7, 0), "{codec} {record:?}");
            // Some honest updates never have much weight, before the growth as after it.
            let weights = record.peers.iter().filter_map(|peer| peer.weight);
            let heard = weights.filter(|weight| *weight > 0.02).count();
            assert!(heard > 7 / 2, "{codec}, round {}: {heard}", record.round);
        }
    }
}

#[test]
fn a_growth_that_cannot_be_is_refused() {
    let file = ScenarioFile::from_text("scenario", MICRO);
    for (set, words) in [
        (
            "growth.at_step=25",
            "growth.at_step: no round ends after step 25, with outer.inner_steps = 10; use 30",
        ),
        ("growth.at_step=40", "growth.at_step: there are only 40 steps"),
        ("growth.at_step=0", "growth.at_step: set the step after which the model grows"),
        ("growth.when_flat=0.01", "growth.when_flat: simulations only support growth.at_step"),
        ("growth.to_layers=2", "growth.to_layers: 2 is less than 3"),
        (
            "optim.schedule=cosine",
            "growth.at_step: after step 20 the learning rate is already decaying",
        ),
        ("outer.fragments=3", "outer.fragments: 3, but a model that grows needs 1"),
        ("outer.overlap_steps=2", "outer.overlap_steps: 2, but a model that grows needs 0"),
        ("scenario.control=true", "growth.at_step: needs scenario.control = false"),
        ("scenario.objective=toy", "growth.at_step: needs scenario.objective = \"neurollm\""),
    ] {
        let sets: Vec<_> = GROWS.iter().chain([&set]).map(ToString::to_string).collect();
        let error = load_scenario(&file, &sets).expect_err(set).to_string();
        assert!(error.contains(words), "{set}: {error}");
    }
}
