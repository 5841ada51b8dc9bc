//! Computes a member's next move in a dispute.
//!
//! All ranks replay the span with the trainer, up to the disputed stage. Rank 0 then interprets
//! that stage alone, which takes as long as one step on one device.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain;
use neuroshard_protocol::participant::{AuditOrder, WorkAssignment};
use neuroshard_protocol::{Action, ClaimedRound, Transcript, WorkResult};
use neuroshard_train::StopReasons;
use serde::{Deserialize, Serialize};

use super::engine::{Advance, RoundRun, blob_ref};
use super::resume::TraceProgress;
use super::{Behavior, Bluff, Error, Honest, SpanEngine, from_rank_zero};
use crate::dispute::{
    self, Interpreter, InterpreterSetup, Need, NextMove, Replayed, TraceProgram, TraceState,
    TrainerState, Turn,
};

/// How the computation of a move has ended.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveOutcome {
    /// The move is this action. Rank 0 also has the bytes of a fraud proof, if the action names
    /// one.
    Played(Action, Vec<u8>),
    /// No move is safe, for this reason.
    Withheld(String),
    /// A rank was asked to stop, or the caller has cancelled it.
    Interrupted,
}

/// What one replay makes of a turn. A concession keeps its reason, which a second replay must
/// confirm.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Attempt {
    Outcome(MoveOutcome),
    /// The author has reached this outer state before a round, and its receipt names another.
    OtherState {
        round: u64,
        state: Hash,
    },
    /// The author has computed this result for a round, and its receipt has another.
    OtherResult {
        round: u64,
        result: WorkResult,
    },
    /// The challenger has reproduced the author's answer.
    NoDifference,
}

/// A dispute that is being replayed.
struct Replay<'a> {
    program: &'a TraceProgram,
    is_author: bool,
    need: Need,
    trace: TraceProgress,
    /// On rank 0.
    state: Option<TraceState>,
    /// The result of the last round, if the replay got that far.
    result: Option<WorkResult>,
}

impl SpanEngine<'_> {
    /// Computes the move of the party whose turn it is in `transcript`. `proceed` runs on rank 0
    /// from time to time, and cancels by returning `false`. Collective.
    ///
    /// A party concedes as soon as its replay contradicts its own claim. All moves but a proof
    /// are computed twice, because one flipped bit would get the member slashed.
    ///
    /// # Errors
    /// If the replay fails for a local reason, as in [`Self::replay`].
    pub fn play(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
        behavior: &dyn Behavior,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<MoveOutcome, Error> {
        let first = match self.first_outcome() {
            Some(first) => first,
            None => {
                let first = match self.attempt(order, transcript, behavior, proceed)? {
                    Attempt::Outcome(outcome) if !needs_confirmation(&outcome) => {
                        return Ok(outcome);
                    }
                    first => first,
                };
                self.begin_second_replay(&first)?;
                first
            }
        };
        Ok(match self.attempt(order, transcript, behavior, proceed)? {
            Attempt::Outcome(outcome @ (MoveOutcome::Interrupted | MoveOutcome::Withheld(_))) => {
                outcome
            }
            second if second != first => MoveOutcome::Withheld(REPLAYS_DIFFER.into()),
            Attempt::Outcome(answer) => answer,
            _ => MoveOutcome::Played(Action::Concede, Vec::new()),
        })
    }

    fn attempt(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
        behavior: &dyn Behavior,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Attempt, Error> {
        let program = match TraceProgram::new(self.setup.genesis, transcript) {
            Ok(program) => program,
            Err(error) => return Ok(withheld(&error)),
        };
        let turn = match Turn::new(&program, transcript) {
            Ok(turn) => turn,
            Err(error) => return Ok(withheld(&error)),
        };
        let mut replay = Replay {
            program: &program,
            is_author: transcript.is_authors_turn(),
            need: turn.need(),
            trace: TraceProgress::default(),
            state: None,
            result: None,
        };
        let cut_short = self.replay_stages(order, transcript, &mut replay, proceed)?;
        self.verify()?;
        if let Some(attempt) = cut_short {
            return Ok(attempt);
        }
        let is_false = |result: &WorkResult| replay.is_author && result != program.claim();
        let contradiction = replay.result.take().filter(is_false);
        let bluff = behavior.bluff(contradiction.is_some()).filter(|_| replay.is_author);
        if let (Some(result), None) = (contradiction, bluff) {
            let round = transcript.id.span.first + transcript.rounds.len() as u64 - 1;
            return Ok(Attempt::OtherResult { round, result });
        }
        let turn = if bluff.is_some() { turn.bluffing() } else { turn };
        self.decide_on_rank_zero(order, turn, replay, bluff, proceed)
    }

    /// Makes the move from what has been replayed, interpreting a stage if need be. Collective.
    fn decide_on_rank_zero(
        &mut self,
        order: &AuditOrder,
        turn: Turn<'_>,
        replay: Replay<'_>,
        bluff: Option<&dyn Bluff>,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Attempt, Error> {
        let Replay { program, need, trace, state, .. } = replay;
        let mut hashes = trace.hashes;
        if let (Some(bluff), Need::Hashes(all)) = (bluff, &need) {
            for (stages, hash) in all.iter().zip(&mut hashes) {
                bluff.forge_hash(program, *stages, hash);
            }
        }
        // The interpreter needs the trainer's memory.
        let inputs = matches!(need, Need::State(_)).then(|| self.release_trainer());
        let genesis = self.setup.genesis;
        let mut proof = Vec::new();
        let mut asked = Instant::now();
        let mut inspect = |id: dispute::OperationId, output: &mut _| {
            if let Some(bluff) = bluff {
                bluff.forge_output(program, id, output);
            }
            if asked.elapsed() < PROCEED_INTERVAL {
                return Ok(());
            }
            asked = Instant::now();
            let is_wanted = self.stop_request() == StopReasons::NONE && proceed();
            is_wanted.then_some(()).ok_or(dispute::Error::Cancelled)
        };
        let decision = from_rank_zero(self.world(), || {
            let replayed = match (inputs.as_ref().zip(state), need) {
                (Some(((kernels, loader), state)), _) => {
                    let history = &self.setup.history;
                    let snapshot = order.snapshot;
                    let kernels = kernels.clone();
                    let inspect = &mut inspect;
                    let setup =
                        InterpreterSetup { program, kernels, loader, history, snapshot, inspect };
                    Replayed::State(Interpreter::new(setup, state))
                }
                (None, Need::Nothing) => Replayed::Nothing,
                (None, _) => Replayed::Hashes(hashes),
            };
            Ok(decide(turn.play(genesis, replayed), &mut proof))
        });
        self.world().set_timeout(self.setup.timeouts.disk_timeout());
        Ok(match decision? {
            Attempt::Outcome(MoveOutcome::Played(action, _)) => {
                Attempt::Outcome(MoveOutcome::Played(action, proof))
            }
            attempt => attempt,
        })
    }

    /// Runs the trainer until the need is met. Returns the reason if it cannot be.
    fn replay_stages(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
        replay: &mut Replay<'_>,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Attempt>, Error> {
        let stop = |outcome| Ok(Some(Attempt::Outcome(outcome)));
        let Some(first) = transcript.rounds.first().filter(|_| replay.need != Need::Nothing) else {
            return Ok(None);
        };
        let mut resumed = self.resume(transcript.id.span, &first.plan)?;
        let start = resumed.as_ref().map_or(first.plan.round, |position| position.round);
        let remaining = transcript.rounds.iter().skip_while(|it| it.plan.round < start);
        for ClaimedRound { plan, data, receipt } in remaining {
            if !from_rank_zero(self.world(), || Ok(proceed()))? {
                return stop(MoveOutcome::Interrupted);
            }
            let work = WorkAssignment { plan: plan.clone(), data: *data };
            match self.reach(plan.round, order.snapshot)? {
                Some(state) if state == receipt.outer_state => {}
                Some(state) if replay.is_author => {
                    return Ok(Some(Attempt::OtherState { round: plan.round, state }));
                }
                Some(_) => return stop(MoveOutcome::Withheld("its outer state differs".into())),
                None => {
                    if plan.round > start {
                        let run = self.begin_round(work, receipt.batches);
                        self.save_replay(&run, &replay.trace)?;
                    }
                    return stop(MoveOutcome::Interrupted);
                }
            }
            if plan.round == start && resumed.is_none() {
                if replay.need == Need::State(0) {
                    replay.state = TraceState::on_rank_zero::<Error>(replay.program, self.world())?;
                    return Ok(None);
                }
                self.begin_span(transcript.id.span, plan.first_step)?;
                self.record(replay, &[], false)?;
            }
            let mut run = self.begin_round(work, receipt.batches);
            if let Some(position) = resumed.take() {
                replay.trace = position.trace.clone();
                position.restore(&mut run);
            }
            if let Break(attempt) = self.replay_stages_of(run, replay)? {
                return Ok(attempt);
            }
        }
        Ok(None)
    }

    fn replay_stages_of(
        &mut self,
        mut run: RoundRun,
        replay: &mut Replay<'_>,
    ) -> Result<ControlFlow<Option<Attempt>>, Error> {
        let last = replay.program.stages();
        let steps = run.work.plan.steps as usize;
        if replay.trace.is_step_pending {
            self.record(replay, &run.losses, false)?;
        }
        let is_last_round = replay.trace.stages + (steps - run.losses.len()) + 1 == last;
        while !replay.is_done() {
            match self.advance(&mut run, &Honest)? {
                Advance::Interrupted(_) => {
                    self.save_replay(&run, &replay.trace)?;
                    return Ok(Break(Some(Attempt::Outcome(MoveOutcome::Interrupted))));
                }
                Advance::Stepped => {
                    replay.trace.is_step_pending = true;
                    if !self.save_if_due(&run, &replay.trace)?.is_empty() {
                        return Ok(Break(Some(Attempt::Outcome(MoveOutcome::Interrupted))));
                    }
                    // The interpreter cannot save, so the last step before it does.
                    if replay.is_interpreted_next(&run) {
                        self.save_replay(&run, &replay.trace)?;
                    }
                    self.record(replay, &run.losses, false)?;
                }
                Advance::NeedsOuterStep => unreachable!("a replay reaches the round first"),
                Advance::Done(result, _) | Advance::Diverged(result, _) if is_last_round => {
                    // After a step that is not finite, the state stays as it is.
                    while replay.trace.stages + 1 < last {
                        self.record(replay, &run.losses, true)?;
                    }
                    if matches!(&replay.need, Need::Hashes(all) if all.ends_with(&[last])) {
                        replay.trace.hashes.push(replay.program.final_hash(&result));
                        replay.result = Some(result);
                    } else if replay.need == Need::State(last - 1) {
                        replay.result = Some(result);
                    }
                    break;
                }
                Advance::Done(..) => return self.record(replay, &run.losses, false).map(Continue),
                // The ledger accepts no receipt for a round that has diverged.
                Advance::Diverged(result, _) if replay.is_author => {
                    let round = run.work.plan.round;
                    return Ok(Break(Some(Attempt::OtherResult { round, result })));
                }
                Advance::Diverged(_, error) => return Ok(Break(Some(withheld(&error)))),
            }
        }
        Ok(Break(None))
    }

    /// Counts a stage, and keeps the state after it, or its hash, if that is needed. Collective.
    fn record(
        &self,
        replay: &mut Replay<'_>,
        losses: &[u32],
        has_diverged: bool,
    ) -> Result<(), Error> {
        replay.trace.stages += 1;
        replay.trace.is_step_pending = false;
        let program = replay.program;
        let cluster = self.cluster();
        let state = TrainerState::<Error> {
            trainer: cluster.inner(),
            read_anchor: &|tensor, owner| Ok(cluster.read_anchor(tensor, owner)?),
            execution: cluster.execution_hasher().to_bytes(),
            losses,
            has_diverged,
        };
        match &replay.need {
            Need::Hashes(all) if all.binary_search(&replay.trace.stages).is_ok() => {
                replay.trace.hashes.push(state.hash(program)?);
            }
            Need::State(stages) if *stages == replay.trace.stages => {
                replay.state = state.gather(program)?;
            }
            _ => {}
        }
        Ok(())
    }
}

impl Replay<'_> {
    /// Whether no inner step lies between the pending one and the disputed stage.
    fn is_interpreted_next(&self, run: &RoundRun) -> bool {
        let ends_round = run.losses.len() as u64 == run.work.plan.steps;
        let before_next_step = self.trace.stages + 1 + usize::from(ends_round);
        matches!(self.need, Need::State(stages) if stages <= before_next_step)
    }

    /// In the last stage, continue to the result, which tells an author whether its receipt is
    /// false.
    fn is_done(&self) -> bool {
        match &self.need {
            Need::Nothing => true,
            Need::Hashes(all) => self.trace.hashes.len() == all.len(),
            Need::State(stages) => {
                self.trace.stages >= *stages && stages + 1 < self.program.stages()
            }
        }
    }
}

/// Whether a second replay must give the same. A proof has been checked like a judge would.
fn needs_confirmation(outcome: &MoveOutcome) -> bool {
    matches!(outcome, MoveOutcome::Played(Action::Answer(_) | Action::Select(_), _))
}

/// Turns rank 0's reply into an outcome for all ranks, and moves the bytes of a proof to `proof`.
fn decide(reply: Result<NextMove, dispute::Error>, proof: &mut Vec<u8>) -> Attempt {
    let action = match reply {
        Ok(NextMove::Answer(hashes)) => Action::Answer(hashes),
        Ok(NextMove::Select(index)) => Action::Select(index),
        Ok(NextMove::Prove(made)) => {
            *proof = made.to_bytes();
            Action::Prove(blob_ref(proof))
        }
        Err(dispute::Error::Cancelled) => return Attempt::Outcome(MoveOutcome::Interrupted),
        Err(dispute::Error::NoDifference) => return Attempt::NoDifference,
        Err(error) => return withheld(&error),
    };
    Attempt::Outcome(MoveOutcome::Played(action, Vec::new()))
}

fn withheld(error: &dyn std::error::Error) -> Attempt {
    Attempt::Outcome(MoveOutcome::Withheld(error_chain::one_line(error)))
}

pub(super) const REPLAYS_DIFFER: &str = "two replays differ; check this machine's memory";
/// How often the interpreter checks for cancellation, which reads the spool.
const PROCEED_INTERVAL: Duration = Duration::from_secs(1);
