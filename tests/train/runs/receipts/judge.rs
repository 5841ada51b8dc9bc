//! Two machines disagree about one operation. A judge replays only that one, and decides.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;

use neuroshard::audit::{
    DisputedCall, Evidence, Judge, ObservedKernels, ResultBytes, TraceFile, TraceHead, TraceReader,
    TracedKernels, Tracer, Verdict,
};
use neuroshard::data::{Dataset, Loader};
use neuroshard::ops::Kernels;
use neuroshard::parallel::Mesh;
use neuroshard::train::{Plan, Trainer};
use neuroshard::{audit, backend, train};

use crate::runs::config;

/// A job whose first steps are disputed.
struct Dispute {
    plan: Plan,
    loader: Loader,
    kernels: Arc<dyn Kernels>,
    portable: Arc<dyn Kernels>,
}

const STEPS: u64 = 2;

impl Dispute {
    fn new(sets: &[&str]) -> Self {
        let small = ["train.batch_sequences=3", "train.micro_batch_sequences=1", "train.seq_len=8"];
        let config = config(Path::new("unused"), &[&small[..], sets].concat());
        let dataset = Arc::new(Dataset::open(&config.data, 64).unwrap());
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let portable = backend::Config { level: "portable".into(), ..backend::Config::cpu() };
        Self {
            loader: plan.loader(dataset).unwrap(),
            kernels: backend::select(&config.device).unwrap(),
            portable: backend::select(&portable).unwrap(),
            plan,
        }
    }

    fn begin(&self, kernels: Arc<dyn Kernels>) -> Result<Trainer, train::Error> {
        let layers = 0..self.plan.dims.layers;
        Trainer::new(kernels, &self.plan, &Mesh::single(self.plan.parallel.shards), layers)
    }

    /// Writes the trace of all steps to `path`. Returns its lines.
    fn trace(&self, path: &Path) -> Vec<String> {
        let kernels = Arc::new(TracedKernels::new(self.kernels.clone(), Tracer::default()));
        let mut trainer = self.begin(kernels.clone()).unwrap();
        let mut file = TraceFile::create(path, &TraceHead::new(&self.plan, 0)).unwrap();
        for step in 0..STEPS {
            kernels.observe_step(&mut trainer, &self.loader.batch(step).unwrap()).unwrap();
            assert_eq!(file.add(step + 1, &kernels.observer.take_calls()).unwrap(), None);
        }
        fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect()
    }

    fn read(&self, path: &Path) -> TraceReader {
        TraceReader::open(path, &TraceHead::new(&self.plan, 0)).unwrap()
    }

    /// The evidence of a machine that has computed all steps too.
    fn evidence(&self, trace: &Path, place: (u64, usize)) -> Result<Evidence, audit::Error> {
        let kernels = Arc::new(TracedKernels::new(self.kernels.clone(), Tracer::default()));
        let mut trainer = self.begin(kernels.clone()).unwrap();
        for step in 0..place.0 {
            kernels.observe_step(&mut trainer, &self.loader.batch(step).unwrap()).unwrap();
        }
        let ((step, call), kept) = (place, kernels.observer.take_kept());
        let disputed = DisputedCall { trace: self.read(trace), step, call, kept };
        let (fast, cpu) = (self.kernels.clone(), self.portable.clone());
        audit::collect_evidence(&|kernels| self.begin(kernels), &self.loader, fast, cpu, disputed)
    }

    fn judge(&self, trace: &Path, evidence: Evidence) -> Result<Verdict, audit::Error> {
        let judge = Judge::new(self.read(trace), evidence);
        let kernels = Arc::new(ObservedKernels::new(self.portable.clone(), judge));
        audit::judge(&mut self.begin(kernels.clone()).unwrap(), &self.loader, &kernels)
    }
}

/// Step, number and name of the operation in a line of a trace.
fn call_of(line: &str) -> (u64, usize, String) {
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    let number = |key: &str| line[key].as_u64().unwrap();
    (number("step"), number("call") as usize, line["operation"].as_str().unwrap().to_owned())
}

/// The line with another hash for its last result.
fn forged(line: &str) -> String {
    let mut line: serde_json::Value = serde_json::from_str(line).unwrap();
    *line["results"].as_array_mut().unwrap().last_mut().unwrap() = "0".repeat(64).into();
    line.to_string()
}

#[test]
fn a_judge_is_right_about_every_kind_of_operation() {
    let temp = tempfile::tempdir().unwrap();
    let (honest, attacker) = (temp.path().join("honest"), temp.path().join("liar"));
    for sets in [
        &["numerics.profile=f32"][..],
        &["numerics.profile=bf16", "model.recompute=true", "parallel.shards=3"],
        &["numerics.profile=tc", "model.tied=true", "model.qk_norm=true"],
        &["numerics.profile=f32", "optim.kind=muon", "model.qkv_bias=true"],
    ] {
        let dispute = Dispute::new(sets);
        let lines = dispute.trace(&honest);
        // The last operation of each kind reads the results of most others.
        let mut seen = BTreeSet::new();
        for (i, line) in lines.iter().enumerate().skip(1).rev() {
            let (step, call, operation) = call_of(line);
            if !seen.insert(operation.clone()) {
                continue;
            }
            let mut forgery = lines.clone();
            forgery[i] = forged(line);
            fs::write(&attacker, forgery.join("\n") + "\n").unwrap();
            let evidence = dispute.evidence(&attacker, (step, call)).unwrap();
            let about = format!("{sets:?}: {operation}, {} results", evidence.results.len());
            let verdict = dispute.judge(&attacker, evidence.clone()).unwrap();
            assert!(matches!(verdict, Verdict::Wrong(name) if name == operation), "{about}");
            let evidence = dispute.evidence(&honest, (step, call)).unwrap();
            let verdict = dispute.judge(&honest, evidence).unwrap();
            assert!(matches!(verdict, Verdict::Right(name) if name == operation), "{about}");
        }
        assert!(seen.len() > 15, "{seen:?}");
    }
}

#[test]
fn false_evidence_does_not_help() {
    let temp = tempfile::tempdir().unwrap();
    let (honest, attacker) = (temp.path().join("honest"), temp.path().join("liar"));
    let dispute = Dispute::new(&["numerics.profile=f32"]);
    let lines = dispute.trace(&honest);
    let disputed = lines.iter().rposition(|line| line.contains("swiglu::backward")).unwrap();
    let (step, call, _) = call_of(&lines[disputed]);
    let evidence = dispute.evidence(&honest, (step, call)).unwrap();
    for id in evidence.results.keys() {
        let mut changed = evidence.clone();
        let Some(ResultBytes::Kept(bytes)) = changed.results.get_mut(id) else { panic!("{id:?}") };
        bytes[0] ^= 1;
        let error = dispute.judge(&honest, changed).unwrap_err().to_string();
        assert!(error.contains("the trace has other results"), "{id:?}: {error}");
        let mut smaller = evidence.clone();
        smaller.results.remove(id);
        let judged = dispute.judge(&honest, smaller);
        let missing = |ids: &BTreeSet<_>| ids.iter().eq([id]);
        assert!(
            matches!(&judged, Err(audit::Error::Incomplete(ids)) if missing(ids)),
            "{judged:?}"
        );
    }

    // A trace with a missing, an extra, or a foreign operation.
    for (what, change) in [
        ("less", &(|lines: &mut Vec<String>| drop(lines.remove(disputed))) as &dyn Fn(&mut _)),
        ("more", &|lines: &mut Vec<String>| lines.insert(disputed, lines[disputed].clone())),
        ("other", &|lines: &mut Vec<String>| {
            lines[disputed] = lines[disputed].replace("swiglu", "matmul")
        }),
    ] {
        let mut forgery = lines.clone();
        change(&mut forgery);
        fs::write(&attacker, forgery.join("\n") + "\n").unwrap();
        let last = if what == "more" { call + 1 } else { call };
        let trace = dispute.evidence(&attacker, (1, 0)).unwrap().trace;
        let verdict = dispute.judge(&attacker, Evidence { trace, call: last, ..evidence.clone() });
        let is_other = matches!(verdict, Ok(Verdict::OtherOperation(Some(_))));
        assert!(is_other, "{what}: {verdict:?}");
    }

    // An error is not a verdict.
    let fails = |trace: &Path, evidence: Evidence, words: &str| {
        let error = dispute.judge(trace, evidence).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    };
    fails(&attacker, evidence.clone(), "about another trace");
    for (step, call) in [(0, 0), (step, 10_000), (STEPS, usize::MAX)] {
        fails(&honest, Evidence { step, call, ..evidence.clone() }, "the evidence");
    }
    fails(&honest, Evidence { step: 1 << 60, ..evidence.clone() }, "the evidence");
    fs::write(&attacker, lines[..disputed].join("\n") + "\n").unwrap();
    let trace = dispute.evidence(&attacker, (1, 0)).unwrap().trace;
    fails(&attacker, Evidence { trace, ..evidence.clone() }, "ends before");

    let file = temp.path().join("evidence");
    evidence.write(&file).unwrap();
    let verdict = dispute.judge(&honest, Evidence::read(&file).unwrap());
    assert!(matches!(verdict, Ok(Verdict::Right(_))), "{verdict:?}");
    let whole = fs::read(&file).unwrap();
    for cut in [0, 10, whole.len() / 2, whole.len() - 1] {
        fs::write(&file, &whole[..cut]).unwrap();
        assert!(Evidence::read(&file).is_err(), "{cut} of {} bytes", whole.len());
    }
    // Foreign files are not overwritten.
    fs::write(&file, &whole).unwrap();
    Evidence::make_room(&file).unwrap();
    assert!(!file.exists());
    assert!(Evidence::make_room(&honest).unwrap_err().to_string().contains("choose another name"));
    let _socket = UnixListener::bind(&file).unwrap();
    assert!(TraceFile::create(&file, &TraceHead::new(&dispute.plan, 0)).is_err());
    assert!(Evidence::make_room(&file).is_err() && file.exists());
}
