//! The library API does what the program does, and fails with typed errors.

use std::fs;
use std::path::Path;

use neuroshard::job::{
    AuditVerdict, ClaimResult, Error, Job, JobConfig, JobEvent, JobOptions, Rank, ResumeMode,
    RunAuditError, RunAuditOptions, RunEnding, Segments, StopReasons, TrainEvent,
};
use neuroshard_base::metrics::MetricsRecord;
use neuroshard_page::SampleLog;

use crate::process::{small_run, state_hash, train};

const SETS: [&str; 2] = ["train.steps=12", "train.checkpoint_every=4"];

/// The settings that [`train`] gives to the program.
fn config(dir: &Path) -> JobConfig {
    let overrides = small_run(dir, &SETS).into_iter().filter(|word| word.contains('='));
    JobConfig { overrides: overrides.collect(), ..JobConfig::default() }
}

fn open(config: &JobConfig) -> Result<Job, Error> {
    Job::open(config, JobOptions::default())
}

#[test]
fn the_library_and_the_cli_write_the_same_files() {
    let temp = tempfile::tempdir().unwrap();
    let [program, library, threads] =
        ["program", "library", "threads"].map(|d| temp.path().join(d));
    train(&program, &SETS).ok();
    let mut steps = Vec::new();
    let outcome = open(&config(&library)).unwrap().train(|event| {
        if let JobEvent::Train(TrainEvent::Step(record)) = event {
            steps.push(record.step);
        }
    });
    let outcome = outcome.unwrap();
    assert_eq!((outcome.ending, outcome.step), (RunEnding::Finished, 12));
    assert_eq!(steps, Vec::from_iter(1..=12));
    assert_eq!(outcome.state_hash.to_string(), state_hash(&program));
    for file in ["config.toml", "receipts.jsonl"] {
        let read = |dir: &Path| {
            fs::read_to_string(dir.join(file)).unwrap().replace(dir.to_str().unwrap(), "RUN")
        };
        assert_eq!(read(&library), read(&program), "{file}");
    }

    let config = &config(&threads).set("parallel.oversubscribe", true);
    std::thread::scope(|scope| {
        let expected = outcome.state_hash;
        for rank in Rank::threads(2).unwrap() {
            scope.spawn(move || {
                let job = Job::open(config, JobOptions { rank, ..JobOptions::default() });
                assert_eq!(job.unwrap().train(|_| {}).unwrap().state_hash, expected);
            });
        }
    });
}

#[test]
fn a_stopped_job_resumes_and_passes_its_audit() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let other = temp.path().join("other");
    let options = JobOptions::default();
    let stop = options.stop.clone();
    let stopped = Job::open(&config(&dir), options).unwrap().train(|event| {
        if matches!(event, JobEvent::Train(TrainEvent::Step(record)) if record.step == 3) {
            stop.request();
        }
    });
    let stopped = stopped.unwrap();
    assert_eq!((stopped.ending, stopped.step), (RunEnding::Stopped(StopReasons::REQUESTED), 4));
    let resume = JobConfig { resume: ResumeMode::Always, ..JobConfig::new(&dir) };
    assert!(open(&resume).unwrap().train(|_| {}).unwrap().is_finished());
    let all = RunAuditOptions { segments: Segments::All, ..RunAuditOptions::default() };
    let report = Job::audit_run(&dir, all.clone()).unwrap();
    assert!(report.passed() && report.claims[0].what == "steps 1 to 12", "{report:?}");

    // The final model is replaced by that of another run.
    let forged = open(&config(&other).set("run.seed", 2)).unwrap().train(|_| {}).unwrap();
    let forged = forged.checkpoint.unwrap();
    let last = dir.join(forged.strip_prefix(&other).unwrap());
    fs::remove_dir_all(&last).unwrap();
    fs::rename(forged, &last).unwrap();
    let report = Job::audit_run(&dir, all).unwrap();
    let ClaimResult::Different(how) = &report.claims[0].result else { panic!("{report:?}") };
    assert!(report.verdict() == AuditVerdict::Different && how.contains(last.to_str().unwrap()));
}

#[test]
fn a_run_keeps_its_first_sample_and_a_branch_starts_with_its_parents_last() {
    let temp = tempfile::tempdir().unwrap();
    let [dir, branch] = ["run", "branch"].map(|name| temp.path().join(name));
    let labels = |dir: &Path| Vec::from_iter(SampleLog::read(dir).into_iter().map(|it| it.label));
    let train = |config: &JobConfig| {
        let mut reported = Vec::new();
        let outcome = open(config).unwrap().train(|event| {
            if let JobEvent::Sample { step, .. } = event {
                reported.push(step);
            }
        });
        (outcome.unwrap().sample.unwrap(), reported)
    };
    assert_eq!(train(&config(&dir).set("train.stop_after", 4)).1, [0; 0]);
    assert_eq!(labels(&dir), ["At the start", "After step 4"]);
    let first = SampleLog::read(&dir).remove(0);

    let resume = JobConfig { resume: ResumeMode::Always, ..JobConfig::new(&dir) };
    let (last, reported) = train(&resume.set("train.stop_after", 0).set("train.sample_every", 4));
    assert_eq!(reported, [8]);
    assert_eq!(labels(&dir), ["At the start", "After step 12"]);
    assert_eq!(SampleLog::read(&dir)[0], first);
    assert_ne!(first.text, last);

    train(&JobConfig { from: Some(dir), ..JobConfig::new(&branch) }.set("train.steps", 14));
    assert_eq!(labels(&branch)[0], "At the start");
    assert_eq!(SampleLog::read(&branch)[0].text, last);
}

#[test]
fn logged_norms_agree_with_the_observed_weights_and_change_no_bit() {
    let temp = tempfile::tempdir().unwrap();
    let [plain, watched] = ["plain", "watched"].map(|name| temp.path().join(name));
    let plain = open(&config(&plain)).unwrap().train(|_| {}).unwrap();
    let mut history = Vec::new();
    let mut grad_norms = Vec::new();
    let job = open(&config(&watched).set("metrics.norms_every", 6)).unwrap();
    let outcome = job.train(|event| match event {
        JobEvent::Weights(weights) => {
            assert_eq!(weights.step(), history.len() as u64);
            assert!(weights.read("blocks.0").is_err());
            let names = weights.shapes().into_iter().map(|(name, _)| name);
            history.push(Vec::from_iter(names.map(|it| (weights.read(&it).unwrap(), it))));
        }
        JobEvent::Train(TrainEvent::Step(step)) => grad_norms.push(step.grad_norm),
        _ => {}
    });
    assert_eq!((outcome.unwrap().state_hash, history.len()), (plain.state_hash, 13));

    let log = fs::read_to_string(watched.join("metrics.jsonl")).unwrap();
    let mut squares = [0.0; 2];
    for line in log.lines() {
        let MetricsRecord::Norms(norms) = serde_json::from_str(line).unwrap() else { continue };
        let layer = |step: u64| {
            let is_in_layer = |name: &str| match name {
                "final_norm" | "lm_head" => norms.layer == "head",
                _ => format!("{name}.").starts_with(&format!("{}.", norms.layer)),
            };
            let weights = history[step as usize].iter().filter(|(_, name)| is_in_layer(name));
            Vec::from_iter(weights.flat_map(|(values, _)| values).map(|&it| f64::from(it)))
        };
        let [old, new] = [norms.step - 1, norms.step].map(layer);
        let weight = new.iter().map(|w| w * w).sum::<f64>().sqrt();
        let update = new.iter().zip(old).map(|(w, v)| (w - v).powi(2)).sum::<f64>().sqrt();
        assert!(update > 0.0 && (norms.update / update - 1.0).abs() < 1e-5, "{norms:?}: {update}");
        assert!((norms.weight / weight - 1.0).abs() < 1e-5, "{norms:?}: {weight}");
        squares[norms.step as usize / 6 - 1] += norms.gradient.powi(2);
    }
    for (squares, whole) in squares.into_iter().zip([grad_norms[5], grad_norms[11]]) {
        assert!((squares.sqrt() / whole - 1.0).abs() < 1e-9, "{squares}, {whole}");
    }
}

#[test]
fn bad_input_gives_typed_errors() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let resume = JobConfig { resume: ResumeMode::Always, ..config(&dir) };
    assert!(matches!(open(&config(&dir).set("train.stepz", 1)), Err(Error::Config(_))));
    assert!(matches!(open(&resume), Err(Error::NothingToResume(..))));
    let nowhere = config(&dir).set("data.dir", temp.path().join("none").display());
    assert!(matches!(open(&nowhere), Err(Error::Data(_))));
    let Err(Error::InvalidSettings(errors)) = Rank::threads(0) else { panic!("no error") };
    assert_eq!(errors.iter().count(), 1);
    let audit = Job::audit_run(temp.path(), RunAuditOptions::default());
    assert!(matches!(audit, Err(Error::RunAudit(RunAuditError::NoReceipts(_)))));
    assert!(!dir.exists());

    open(&config(&dir)).unwrap().train(|_| {}).unwrap();
    let Err(Error::RunExists { remedy, .. }) = open(&config(&dir)) else { panic!("no error") };
    assert!(remedy.contains("use `out") && !remedy.contains("--"), "{remedy}");
    assert!(matches!(open(&resume.set("run.seed", 2)), Err(Error::SettingsChanged { .. })));
    let beyond = RunAuditOptions { segments: Segments::Step(13), ..RunAuditOptions::default() };
    let audit = Job::audit_run(&dir, beyond);
    assert!(matches!(audit, Err(Error::RunAudit(RunAuditError::StepNotCovered(13, 1, 12)))));
}
