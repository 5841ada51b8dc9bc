//! Decides whether a trace is right about one operation, replaying only that one.
//!
//! The judge runs the training step from the same state, but skips its operations. That way it
//! learns which results the disputed operation reads from the same program that trains. The
//! [`Evidence`] has the bytes of those results, and the trace has their hashes. Nothing is trusted:
//! wrong bytes have another hash, and a missing result is detected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::trace::TraceLine;
use super::tracer::{hash_result, is_read_by_host};
use super::unknown_memory::UnknownMemory;
use super::{
    CallObserver, Error, Evidence, ObservedKernels, ResultBytes, ResultId, TraceReader, Tracer,
    next_batch,
};
use crate::data::Loader;
use crate::ops::{Kernels, OpError};
use crate::tensor::{MemMut, View, ViewMut};
use crate::train;
use crate::train::Trainer;

/// Observes the steps of a run to judge one operation.
#[derive(Debug)]
pub struct Judge {
    evidence: Evidence,
    trial: Mutex<Trial>,
}

/// The judge's verdict on an operation in a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The trace has the correct results for this operation.
    Right(&'static str),
    /// It has other results.
    Wrong(&'static str),
    /// The name of the run's differing operation, at or before this position. `None` if it has
    /// none.
    OtherOperation(Option<&'static str>),
}

/// An operation on which this machine disagrees with another one.
#[derive(Debug)]
pub struct DisputedCall {
    /// The other machine's trace, which is right up to this operation.
    pub trace: TraceReader,
    /// The optimizer step, from 1.
    pub step: u64,
    /// The operation's number in that step, from 0.
    pub call: usize,
    /// The results that this machine's [`Tracer`] kept in these steps.
    pub kept: BTreeMap<ResultId, Vec<u8>>,
}

/// The judge's progress.
#[derive(Debug)]
struct Trial {
    trace: TraceReader,
    step: u64,
    call: usize,
    /// The current operation.
    operation: &'static str,
    /// The trace's claim about it.
    claim: Option<TraceLine>,
    /// Whether it is computed.
    is_computed: bool,
    unknown: UnknownMemory,
    verdict: Option<Result<Verdict, Error>>,
}

impl Trial {
    /// The trace's claim about the next operation.
    fn next_claim(&mut self) -> Result<TraceLine, Error> {
        self.trace.next()?.ok_or(Error::TraceTooShort)
    }
}

impl Judge {
    /// Judges the operation of `trace` that `evidence` names.
    pub fn new(trace: TraceReader, evidence: Evidence) -> Self {
        let trial = Trial {
            trace,
            step: 0,
            call: 0,
            operation: "",
            claim: None,
            is_computed: false,
            unknown: UnknownMemory::default(),
            verdict: None,
        };
        Self { evidence, trial: Mutex::new(trial) }
    }

    fn trial(&self) -> MutexGuard<'_, Trial> {
        self.trial.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the starting operation must be computed.
    fn computes(
        &self,
        trial: &mut Trial,
        operands: &[View<'_>],
    ) -> Result<bool, Result<Verdict, Error>> {
        let operation = trial.operation;
        let claim = trial.next_claim().map_err(Err)?;
        let fits = |claim: &TraceLine| {
            (claim.step, claim.call, claim.operation.as_str())
                == (trial.step, trial.call, operation)
        };
        trial.claim = Some(claim).filter(fits);
        if trial.claim.is_none() {
            return Err(Ok(Verdict::OtherOperation(Some(operation))));
        }
        let mut missing = BTreeSet::new();
        for operand in operands {
            missing.extend(trial.unknown.at(&place_of(*operand).map_err(Err)?));
        }
        let is_disputed = (trial.step, trial.call) == self.evidence.place();
        if is_disputed && !missing.is_empty() {
            return Err(Err(Error::Incomplete(missing)));
        }
        // Copies of known data are free, and need no evidence.
        Ok(is_disputed || missing.is_empty() && operation.starts_with("elementwise::"))
    }

    /// Copies the evidence to where the operation would have written it. The rest is unknown.
    fn fill(
        &self,
        trial: &mut Trial,
        results: &mut [ViewMut<'_>],
    ) -> Result<(), Result<Verdict, Error>> {
        let Trial { step, call, claim: Some(claim), unknown, .. } = trial else { return Ok(()) };
        for (result, view) in results.iter_mut().enumerate() {
            let id = ResultId { step: *step, call: *call, result };
            let place = place_of(view.as_view()).map_err(Err)?;
            match (self.evidence.results.get(&id), view.mem()) {
                (Some(bytes), MemMut::Host(memory)) => {
                    let bad = |why| Err(Error::BadEvidence(id, claim.operation.clone(), why));
                    let is_read = bytes.read(memory).map_err(|error| bad(error.to_string()))?;
                    if !is_read || claim.results.get(result) != Some(&hash_result(memory)) {
                        return Err(bad("the trace has other results".to_owned()));
                    }
                    unknown.remove(place);
                }
                _ if is_read_by_host(&claim.operation, result) => {
                    return Err(Err(Error::Incomplete([id].into())));
                }
                _ => unknown.add(place, id),
            }
        }
        Ok(())
    }
}

impl CallObserver for Judge {
    fn begin_step(&self, step: u64) {
        let mut trial = self.trial();
        (trial.step, trial.call) = (step, 0);
    }

    fn begin(&self, operation: &'static str, operands: &[View<'_>]) -> bool {
        let trial = &mut *self.trial();
        if trial.verdict.is_some() {
            return false;
        }
        trial.operation = operation;
        let computes = self.computes(trial, operands);
        trial.is_computed = matches!(computes, Ok(true));
        trial.verdict = computes.err();
        trial.is_computed
    }

    fn end(&self, _kernels: &dyn Kernels, results: &mut [ViewMut<'_>]) -> Result<(), OpError> {
        let trial = &mut *self.trial();
        if trial.verdict.is_some() {
            return Ok(());
        }
        let place = (trial.step, trial.call);
        if !trial.is_computed {
            trial.verdict = self.fill(trial, results).err();
        } else {
            let views = results.iter().map(ViewMut::as_view);
            for place in views.clone().filter_map(|view| place_of(view).ok()) {
                trial.unknown.remove(place);
            }
            if place == self.evidence.place() {
                let hashes = views.filter_map(|view| view.host_bytes()).map(hash_result);
                let claimed = trial.claim.take().map(|claim| claim.results);
                let is_right = claimed == Some(hashes.collect());
                let verdict = if is_right { Verdict::Right } else { Verdict::Wrong };
                trial.verdict = Some(Ok(verdict(trial.operation)));
            }
        }
        trial.call += 1;
        Ok(())
    }

    fn allocated(&self, tensor: View<'_>) {
        if let Ok(place) = place_of(tensor) {
            self.trial().unknown.remove(place);
        }
    }
}

/// Judges the operation that `kernels` are about. `trainer` computes on them, and has the state
/// before the trace.
pub fn judge(
    trainer: &mut Trainer,
    loader: &Loader,
    kernels: &ObservedKernels<Judge>,
) -> Result<Verdict, Error> {
    let judge = &kernels.observer;
    if judge.evidence.trace != judge.trial().trace.hash {
        return Err(Error::OtherTrace);
    }
    while trainer.steps_done() < judge.evidence.step {
        let batch = next_batch(trainer, loader)?;
        let stepped = kernels.observe_step(trainer, &batch);
        if let Some(verdict) = judge.trial().verdict.take() {
            return verdict;
        }
        stepped?;
    }
    // The run has no such operation: either the trace has one too many, or the evidence names one
    // that exists in neither.
    let claim = judge.trial().next_claim()?;
    let is_in_trace = (claim.step, claim.call) == judge.evidence.place();
    is_in_trace.then_some(Verdict::OtherOperation(None)).ok_or(Error::NoSuchOperation)
}

/// Collects the evidence that a judge needs about `disputed`. `start` creates a trainer with the
/// state before the trace. `kernels` replay the steps once more; the judge runs on `cpu`.
pub fn collect_evidence(
    start: &dyn Fn(Arc<dyn Kernels>) -> Result<Trainer, train::Error>,
    loader: &Loader,
    kernels: Arc<dyn Kernels>,
    cpu: Arc<dyn Kernels>,
    disputed: DisputedCall,
) -> Result<Evidence, Error> {
    let DisputedCall { trace, step, call, kept } = disputed;
    let from = trace.from;
    let before = |kept: BTreeMap<ResultId, Vec<u8>>| {
        let before = kept.into_iter().filter(|(id, _)| (id.step, id.call) < (step, call));
        before.map(|(id, bytes)| (id, ResultBytes::Kept(bytes))).collect()
    };
    let mut evidence = Evidence { trace: trace.hash, from, step, call, results: before(kept) };
    // The judge reports what is missing.
    let judged = Arc::new(ObservedKernels::new(cpu, Judge::new(trace, evidence.clone())));
    let verdict = judge(&mut start(judged.clone())?, loader, &judged);
    let Err(Error::Incomplete(missing)) = verdict else {
        return verdict.map(|_| evidence);
    };
    let traced = Arc::new(ObservedKernels::new(kernels, Tracer::keeping(missing)));
    let mut trainer = start(traced.clone())?;
    while trainer.steps_done() < step {
        let batch = next_batch(&trainer, loader)?;
        traced.observe_step(&mut trainer, &batch)?;
    }
    evidence.results = before(traced.observer.take_kept());
    Ok(evidence)
}

/// The addresses of a tensor.
fn place_of(view: View<'_>) -> Result<Range<usize>, Error> {
    let bytes = view.host_bytes().ok_or(Error::NotOnCpu)?;
    let start = bytes.as_ptr().addr();
    Ok(start..start + bytes.len())
}
