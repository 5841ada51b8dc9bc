//! Receipts are independent of the machine, match their replay, and cannot be forged.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use neuroshard_data::Loader;
use neuroshard_kernels::backend;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::run_audit;
use neuroshard_train::run_audit::{Mismatch, ReplayStart, SegmentAudit};
use neuroshard_train::{Plan, SegmentReceipt, SegmentReceiptLog, StartMode, StopReasons, Trainer};

use crate::runs::{config, run};

/// Replays the segments of a run.
struct Auditor {
    plan: Plan,
    loader: Loader,
    trainer: Trainer,
}

impl Auditor {
    /// On a machine with `sets` over the run's settings, from `start` on.
    fn new(dir: &Path, sets: &[&str], start: &ReplayStart) -> Self {
        let config = config(dir, sets);
        let dataset = crate::datasets::open_frozen(&config);
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let loader = plan.loader(dataset).unwrap();
        let kernels = backend::select(&config.device).unwrap();
        let mesh = Mesh::single(plan.parallel.shards);
        let layers = 0..plan.dims.layers;
        let trainer = match &start.checkpoint {
            Some(path) => Trainer::from_checkpoint(kernels, &plan, &mesh, layers, path).unwrap(),
            None => Trainer::new(kernels, &plan, &mesh, layers).unwrap(),
        };
        Self { plan, loader, trainer }
    }

    /// The first segment that differs, or the last one.
    fn replay(&mut self, receipts: &SegmentReceiptLog, segments: (usize, usize)) -> SegmentAudit {
        let mut audits = {
            let go_on = &mut |trainer: &mut Trainer| {
                trainer.next_step(&self.loader, StopReasons::NONE).map(ControlFlow::Continue)
            };
            run_audit::replay(&mut self.trainer, receipts, segments.0..segments.1 + 1, go_on)
                .unwrap()
        };
        audits.pop().unwrap()
    }
}

const SETS: [&str; 3] =
    ["train.checkpoint_every=3", "train.keep_checkpoints=0", "train.eval_every=0"];

fn beginning() -> ReplayStart {
    ReplayStart { segment: 0, checkpoint: None }
}

/// The receipts with `change` applied to segment `i` and the log relinked, as a cheater would
/// publish them.
fn forged(
    receipts: &SegmentReceiptLog,
    i: usize,
    change: impl Fn(&mut SegmentReceipt),
) -> SegmentReceiptLog {
    let mut forged = receipts.clone();
    change(&mut forged.segments[i]);
    let mut chain = forged.head.chain;
    for segment in &mut forged.segments {
        *segment = segment.chained(chain);
        chain = segment.chain;
    }
    forged
}

#[test]
fn receipts_do_not_depend_on_the_machine_or_on_interruptions() {
    let temp = tempfile::tempdir().unwrap();
    let text = |name: &str, sets: &[&[&str]]| {
        let dir = temp.path().join(name);
        for (i, sets) in sets.iter().enumerate() {
            let start = if i == 0 { StartMode::New } else { StartMode::Resume };
            run(&dir, &[&SETS[..], sets].concat(), start).unwrap();
        }
        fs::read_to_string(dir.join("receipts.jsonl")).unwrap()
    };
    let want = text("whole", &[&[]]);
    assert_eq!(want.lines().count(), 5, "{want}");
    assert_eq!(text("threads", &[&["device.threads=3", "model.recompute=true"]]), want);
    let cut: [&[&str]; 3] = [&["train.stop_after=4"], &["train.stop_after=8"], &[]];
    assert_eq!(text("cut", &cut), want);
    assert_ne!(text("other", &[&["optim.lr=1e-3"]]), want);
}

#[test]
fn every_segment_matches_on_replay() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    run(&dir, &SETS, StartMode::New).unwrap();
    let receipts = SegmentReceiptLog::read(&dir.join("receipts.jsonl")).unwrap();
    let checkpoints = dir.join("checkpoints");
    for name in ["00000003", "00000009"] {
        fs::remove_dir_all(checkpoints.join(name)).unwrap();
    }
    let starts: Vec<_> =
        ReplayStart::of_segments(&receipts, &checkpoints).unwrap().into_iter().flatten().collect();
    let place = |i: usize| (starts[i].segment, starts[i].checkpoint.is_some());
    assert_eq!(
        [place(0), place(1), place(2), place(3)],
        [(0, false), (0, false), (2, true), (2, true)]
    );
    for (last, start) in starts.iter().enumerate() {
        let sets = [&SETS[..], &["device.level=portable", "device.threads=2"]].concat();
        let audit = Auditor::new(&dir, &sets, start).replay(&receipts, (start.segment, last));
        assert_eq!((audit.to, audit.differences), (3 * (last as u64 + 1), vec![]), "{start:?}");
    }
}

#[test]
fn a_forgery_is_found_in_its_segment() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    run(&dir, &SETS, StartMode::New).unwrap();
    let receipts = SegmentReceiptLog::read(&dir.join("receipts.jsonl")).unwrap();
    let other = receipts.segments[2].state;
    type Forgery<'a> = (Mismatch, &'a dyn Fn(&mut SegmentReceipt));
    let forgeries: [Forgery; 6] = [
        (Mismatch::Weights, &|segment| segment.state.weights = other.weights),
        (Mismatch::FirstMoments, &|segment| segment.state.first_moments = other.first_moments),
        (Mismatch::SecondMoments, &|segment| segment.state.second_moments = other.second_moments),
        (Mismatch::Progress, &|segment| segment.state.progress = other.progress),
        (Mismatch::Loss, &|segment| segment.loss = segment.loss.next_down()),
        (Mismatch::Tokens, &|segment| segment.tokens += 1),
    ];
    for (what, forgery) in forgeries {
        let forged = forged(&receipts, 1, forgery);
        let audit = Auditor::new(&dir, &SETS, &beginning()).replay(&forged, (0, 3));
        assert_eq!((audit.from, audit.to, &audit.differences[..]), (3, 6, &[what][..]));
    }
    // A replay cannot start from a state other than the claimed one.
    let starts = ReplayStart::of_segments(&receipts, &dir.join("checkpoints")).unwrap();
    let start = starts[2].clone().unwrap();
    let forged = forged(&receipts, 1, |segment| segment.state.weights = other.weights);
    let audit = Auditor::new(&dir, &SETS, &start).replay(&forged, (2, 2));
    assert_eq!((audit.from, audit.to, &audit.differences[..]), (6, 6, &[Mismatch::Weights][..]));
}

/// One step in twelve rereads the previous batch: a plausible state, but not this run's.
#[test]
fn single_forged_step_is_detected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    run(&dir, &SETS, StartMode::New).unwrap();
    let receipts = SegmentReceiptLog::read(&dir.join("receipts.jsonl")).unwrap();
    let mut cheater = Auditor::new(&dir, &SETS, &beginning());
    let mut claims = receipts.clone();
    let mut chain = claims.head.chain;
    for segment in &mut claims.segments {
        while cheater.trainer.steps_done() < segment.step {
            let step = cheater.trainer.steps_done();
            let read = if step == 7 { 6 } else { step };
            let batch =
                cheater.loader.sequences(read, 0, cheater.plan.train.batch_sequences).unwrap();
            segment.loss = cheater.trainer.step(&batch, StopReasons::NONE).unwrap().loss;
        }
        segment.state = cheater.trainer.state_roots().unwrap();
        *segment = segment.chained(chain);
        chain = segment.chain;
    }
    assert_eq!(claims.segments[1], receipts.segments[1]);
    let audit = Auditor::new(&dir, &SETS, &beginning()).replay(&claims, (0, 3));
    let expected = [
        Mismatch::Weights,
        Mismatch::FirstMoments,
        Mismatch::SecondMoments,
        Mismatch::Progress,
        Mismatch::Loss,
    ];
    let names = ["weights", "first moments", "second moments", "progress", "loss"];
    assert_eq!(serde_json::json!(expected), serde_json::json!(names));
    assert_eq!((audit.from, audit.to, &audit.differences[..]), (6, 9, &expected[..]));
}

/// After any byte is changed, the file is rejected or has the same meaning.
#[test]
fn changed_files_are_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let changed = temp.path().join("changed");
    run(&dir, &[&SETS[..], &["train.stop_after=6"]].concat(), StartMode::New).unwrap();
    let bytes = fs::read(dir.join("receipts.jsonl")).unwrap();
    let receipts = SegmentReceiptLog::read(&dir.join("receipts.jsonl")).unwrap();
    for i in 0..bytes.len() {
        let mut other = bytes.clone();
        other[i] ^= 1 << (i % 7);
        fs::write(&changed, &other).unwrap();
        let read = SegmentReceiptLog::read(&changed);
        assert!(read.is_err() || read.is_ok_and(|read| read == receipts), "byte {i}");
    }
    for len in (0..bytes.len()).step_by(7) {
        fs::write(&changed, &bytes[..len]).unwrap();
        let whole_lines = len > 0 && bytes[len - 1] == b'\n';
        assert_eq!(SegmentReceiptLog::read(&changed).is_ok(), whole_lines, "{len} bytes");
    }
    let text = String::from_utf8(bytes).unwrap();
    let newer = text.replacen("\"version\":1", "\"version\":2", 1);
    fs::write(&changed, newer).unwrap();
    let refused = SegmentReceiptLog::read(&changed).unwrap_err().to_string();
    assert!(refused.contains("from a newer release"), "{refused}");
}
