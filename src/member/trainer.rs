//! The training of a federation's member, on all ranks of its trainer.

use std::thread;
use std::time::Duration;
use std::time::Instant;

use super::BegunRounds;
use super::MemberJobs;
use super::SpoolExchange;
use super::TrainerFolder;
use super::TrainingLie;
use super::WorkCounter;
use crate::aggregate::Aggregator;
use crate::collective::run_on_rank_zero;
use crate::data::Loader;
use crate::diloco;
use crate::diloco::AdvanceOutcome;
use crate::diloco::Cluster;
use crate::diloco::Exchange;
use crate::diloco::NextAction;
use crate::diloco::RoundRecord;
use crate::diloco::StepAssignment;
use crate::diloco::advance;
use crate::diloco::saved_own_state_hash;
use crate::protocol::AuditFinding;
use crate::protocol::MAX_SEGMENTS;
use crate::spool::Spool;
use crate::spool::UpdateWork;
use crate::train::PrivateTraining;
use crate::train::StepOutcome;
use crate::train::StopReasons;
use crate::train::StopSignal;
use crate::train::Timeouts;

/// Trains, publishes updates, and goes on from what the exchanges come to.
pub struct MemberTraining<'a> {
    /// The member's copy of the model, and its inner training.
    pub cluster: Cluster,
    /// What connects it with the other members.
    pub exchange: Box<dyn Exchange + 'a>,
    /// The same, without what a liar changes.
    pub link: SpoolExchange,
    /// The node says there which data the member reads.
    pub spool: Spool,
    /// What it trains, and what others do that it may audit.
    pub jobs: MemberJobs<'a>,
    /// If it is private: the rounds that it has begun.
    pub begun_rounds: Option<BegunRounds>,
    /// If it is private: how it takes the steps of the present round.
    pub private_round: Option<PrivateTraining>,
    /// Whether the members audit each other.
    pub has_audits: bool,
    /// One for each fragment.
    pub rules: Vec<Aggregator>,
    /// How it lies, if it tests a federation.
    pub lie: Option<TrainingLie>,
    /// After an audit: goes on when the others have ended another exchange, or at this moment.
    pub rejoins: Option<Instant>,
    /// Where its state is saved.
    pub folder: TrainerFolder,
    /// What was done since the last update. The exchange takes it.
    pub work: WorkCounter,
    /// The request to stop, of this rank.
    pub stop: StopSignal,
    /// When the training must have ended, and how long other ranks may be silent.
    pub timeouts: Timeouts,
}

/// How the training of a member has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEnding {
    /// The federation's last step is done.
    Finished,
    /// A stop was requested.
    Stopped(StopReasons),
    /// The model has grown. The training goes on with the larger one from the state that is saved.
    Grown,
    /// The member has left the federation, or was excluded.
    NoMember,
}

/// Something that people like to know.
#[derive(Clone, Debug)]
pub enum TrainingEvent {
    /// A round is done.
    Round(RoundReport),
    /// A private member leaves out a round that it may have begun from another state.
    LeftOut {
        /// The round.
        round: u64,
    },
    /// An update of another member was computed again.
    Audited {
        /// Name of the member.
        name: String,
        /// The exchange.
        exchange: u64,
        /// What was found. `None`: it could not be computed.
        finding: Option<AuditFinding>,
        /// How long it took.
        time: Duration,
    },
}

/// A round, as this member has seen it.
#[derive(Clone, Debug)]
pub struct RoundReport {
    /// Number of its exchange.
    pub exchange: u64,
    /// What it did to the model.
    pub record: RoundRecord,
    /// What was done since the result of the exchange before.
    pub work: UpdateWork,
}

impl<'a> MemberTraining<'a> {
    /// Trains until the federation's last step, or until somebody asks to stop. Then the state is
    /// saved. The same if the model has grown. `report` is told what happens. Collective.
    pub fn run(
        mut self,
        report: &mut dyn FnMut(&TrainingEvent),
    ) -> Result<MemberEnding, diloco::Error> {
        let steps = self.cluster.trainer().plan().train.steps;
        let inner_steps = self.cluster.settings().inner_steps;
        let since_result = WorkCounter::new(self.work.max_batches());
        let (mut votes, mut assigned, mut left_out) = (StopReasons::NONE, None, None);
        self.publish_again()?;
        while votes.is_empty() {
            let (begun, round) = (Instant::now(), self.cluster.steps_done() / inner_steps);
            let turn = match self.cluster.next_action(steps) {
                None => break,
                // The members divide the data anew in each round, because some come and some go.
                Some(NextAction::Train { .. }) if assigned != Some(round) => {
                    if !self.assign(round)? {
                        self.wait()?
                    } else if left_out != Some(round) && self.begin_private_round(round)? {
                        assigned = Some(round);
                        continue;
                    } else {
                        if left_out.replace(round) != Some(round) {
                            report(&TrainingEvent::LeftOut { round });
                            self = self.begin_fresh()?;
                        }
                        // The others end this round without it.
                        if self.link.has_grown()? {
                            return Ok(MemberEnding::Grown);
                        }
                        self.link.catch_up(&mut self.cluster)?;
                        self.wait()?
                    }
                }
                Some(NextAction::Train { .. }) => self.step(&since_result)?,
                Some(NextAction::Contribute { fragment }) => self.publish(fragment)?,
                Some(NextAction::Apply { .. }) if self.link.has_grown()? => {
                    // With audits, it was saved together with its update.
                    if !self.has_audits {
                        self.save()?;
                    }
                    return Ok(MemberEnding::Grown);
                }
                Some(NextAction::Apply { .. }) if self.has_audits => match self.next_order()? {
                    Some((receipt, order)) => {
                        let audited;
                        (self, audited) = self.audit(receipt, &order)?;
                        let world = self.cluster.trainer().mesh().world().clone();
                        votes = self.vote().gather(world.as_ref())?;
                        // Whoever is asked to stop does the audit again later.
                        if let Some(audited) = audited.filter(|_| votes.is_empty()) {
                            report(&audited);
                        }
                        continue;
                    }
                    None if self.link.has_forgotten(self.cluster.outer(0).round())? => {
                        self = self.begin_fresh()?;
                        continue;
                    }
                    None if self.rejoins_later()? => self.wait()?,
                    None => self.advance_exchange(steps)?,
                },
                Some(_) => self.advance_exchange(steps)?,
            };
            for counter in [&self.work, &since_result] {
                match turn {
                    Turn::Computed { .. } => counter.add_computed(begun.elapsed()),
                    Turn::Waited { .. } => counter.add_waited(begun.elapsed()),
                    Turn::EndedRound(_) => {}
                }
            }
            match turn {
                Turn::Computed { votes: all } | Turn::Waited { votes: all } => votes = all,
                Turn::EndedRound(record) => {
                    let (round, fragments) = (record.round, self.cluster.fragments());
                    let exchange = round * fragments as u64 + record.fragment as u64;
                    let work = since_result.take();
                    report(&TrainingEvent::Round(RoundReport { exchange, record, work }));
                }
            }
        }
        self.save()?;
        Ok(match votes {
            StopReasons::NONE => MemberEnding::Finished,
            votes if votes.contains(StopReasons::MEMBERSHIP_ENDED) => MemberEnding::NoMember,
            votes => MemberEnding::Stopped(votes),
        })
    }

    /// One inner step, and a save if it is due.
    fn step(&mut self, since_result: &WorkCounter) -> Result<Turn, diloco::Error> {
        let timeout = self.timeouts.step_timeout();
        self.cluster.trainer().mesh().world().set_timeout(timeout);
        self.cluster.trainer_mut().set_timeout(timeout);
        let (begun, vote) = (Instant::now(), self.vote());
        let inner = InnerSteps {
            loader: self.jobs.own.loader,
            private: self.private_round.as_ref(),
            counters: &[&self.work, since_result],
        };
        if let Some(lie) = self.lie {
            lie.before_step(&mut self.cluster)?;
        }
        let outcome = inner.step(&mut self.cluster, vote)?;
        if let Some(lie) = self.lie {
            lie.after_step(&mut self.cluster, &outcome, inner.counters)?;
        }
        self.timeouts.record_step(begun.elapsed());
        let every = self.cluster.trainer().plan().train.checkpoint_every;
        if every > 0 && outcome.step.is_multiple_of(every) {
            self.save()?;
        }
        Ok(Turn::Computed { votes: outcome.stop })
    }

    /// Writes the update of a fragment. The state with it is saved first, because the next audit begins there.
    fn publish(&mut self, fragment: usize) -> Result<Turn, diloco::Error> {
        self.cluster.trainer().mesh().world().set_timeout(self.timeouts.disk_timeout());
        if let Some(lie) = self.lie {
            lie.before_update(&mut self.cluster, &self.work);
        }
        let (about, bytes) = self.jobs.own.contribute(&mut self.cluster, fragment)?;
        if self.has_audits {
            self.save()?;
            let world = self.cluster.trainer().mesh().world();
            run_on_rank_zero(world.as_ref(), || {
                let saved = self.folder.state(self.cluster.steps_done());
                self.work.set_state(saved_own_state_hash(&saved)?);
                Ok::<_, diloco::Error>(())
            })?;
        }
        self.exchange.publish(&about, &bytes)?;
        if let Some(lie) = self.lie {
            lie.after_update(&self.folder, self.cluster.steps_done())?;
        }
        Ok(Turn::Computed { votes: StopReasons::NONE })
    }

    /// Publishes the update in flight, if the trainer has ended before it could do that.
    fn publish_again(&mut self) -> Result<(), diloco::Error> {
        if self.has_audits
            && let Some((about, bytes)) = self.cluster.update(0)
        {
            if bytes.is_empty() {
                // The model has grown since it was published.
                self.work.take();
                return Ok(());
            }
            self.work.set_state(self.cluster.own_state_hash()?);
            self.exchange.publish(&about, &bytes)?;
        }
        Ok(())
    }

    /// Takes over the result of an exchange if it is there.
    fn advance_exchange(&mut self, steps: u64) -> Result<Turn, diloco::Error> {
        let world = self.cluster.trainer().mesh().world().clone();
        world.set_timeout(self.timeouts.disk_timeout());
        let (cluster, exchange) = (&mut self.cluster, self.exchange.as_mut());
        let (rules, loader) = (&mut self.rules, self.jobs.own.loader);
        let outcome = advance(cluster, steps, loader, exchange, rules, &mut |_| ())?;
        match outcome {
            AdvanceOutcome::Waiting { .. } => self.wait(),
            AdvanceOutcome::Applied { record, .. } | AdvanceOutcome::Skipped { record, .. } => {
                Ok(Turn::EndedRound(record))
            }
            _ => Ok(Turn::Computed { votes: StopReasons::NONE }),
        }
    }

    /// Takes the data of a round. `false` if the node does not know them yet. Collective.
    fn assign(&mut self, round: u64) -> Result<bool, diloco::Error> {
        let since = round * self.cluster.settings().inner_steps;
        let world = self.cluster.trainer().mesh().world();
        let words = run_on_rank_zero(world.as_ref(), || {
            let found = self.spool.assignment(round, since).map_err(diloco::Error::exchange)?;
            Ok::<_, diloco::Error>(
                found.map_or_else(Vec::new, |a| vec![a.peer, a.peers, a.since, a.first, a.batches]),
            )
        })?;
        let [peer, peers, since, first, batches] = words[..] else { return Ok(false) };
        // If the ranks have less memory than those before, they do less, and the update weighs less.
        let batches = batches.clamp(1, self.work.max_batches());
        self.timeouts.set_batches_per_step(u32::try_from(batches).unwrap_or(u32::MAX));
        self.cluster.assign(StepAssignment { peer, peers, since, first, batches });
        Ok(true)
    }

    /// Whether the training may do the steps of a round from its present state. If it is private, its noise follows from
    /// the state with which the round has begun. Collective.
    fn begin_private_round(&mut self, round: u64) -> Result<bool, diloco::Error> {
        let Some((private, begun)) = self.jobs.own.private.zip(self.begun_rounds.as_ref()) else {
            return Ok(true);
        };
        let trainer = self.cluster.trainer();
        let state = match trainer.steps_done().is_multiple_of(self.cluster.settings().inner_steps) {
            true => Some(trainer.state_roots()?.root()),
            false => None,
        };
        let found = run_on_rank_zero(trainer.mesh().world().as_ref(), || {
            let found = match state {
                Some(state) => begun.begin(round, state).map(|may| may.then_some(state)),
                // It goes on in the middle of a round.
                None => begun.state(round),
            };
            let found = found.map_err(diloco::Error::exchange)?;
            Ok::<_, diloco::Error>(found.map_or_else(String::new, |state| state.to_string()))
        })?;
        self.private_round = found.parse().ok().map(|state| private.from_state(state));
        Ok(self.private_round.is_some())
    }

    fn wait(&self) -> Result<Turn, diloco::Error> {
        thread::sleep(POLL_PERIOD);
        let world = self.cluster.trainer().mesh().world();
        let has_ended = world.rank() == 0 && self.spool.has_membership_ended();
        let vote = if has_ended { StopReasons::MEMBERSHIP_ENDED } else { self.vote() };
        Ok(Turn::Waited { votes: vote.gather(world.as_ref())? })
    }

    /// What this rank wants: to stop, or to go on.
    fn vote(&self) -> StopReasons {
        vote_of(&self.timeouts, &self.stop)
    }

    pub(super) fn save(&mut self) -> Result<(), diloco::Error> {
        let begun = Instant::now();
        self.cluster.trainer().mesh().world().set_timeout(self.timeouts.disk_timeout());
        self.folder.save(&self.cluster, &self.rules, &self.work)?;
        self.timeouts.record_save(begun.elapsed());
        Ok(())
    }
}

/// What a rank wants: to stop, or to go on.
pub(super) fn vote_of(timeouts: &Timeouts, stop: &StopSignal) -> StopReasons {
    if timeouts.is_time_up() {
        stop.request_for_time_limit();
    }
    stop.reasons()
}

/// The inner steps of this member, or of one that it audits. The two must be the same to the last bit.
pub(super) struct InnerSteps<'a> {
    /// The text.
    pub loader: &'a Loader,
    /// How a private member takes the steps of this round.
    pub private: Option<&'a PrivateTraining>,
    /// Take notice of every step.
    pub counters: &'a [&'a WorkCounter],
}

impl InnerSteps<'_> {
    /// One step on what is assigned. Collective.
    pub fn step(
        &self,
        cluster: &mut Cluster,
        vote: StopReasons,
    ) -> Result<StepOutcome, diloco::Error> {
        let outcome = match self.private {
            Some(private) => {
                let outcome = private.step(self.loader, cluster.trainer_mut(), vote)?;
                // Others would see it, and it has no noise.
                StepOutcome { loss: 0.0, ..outcome }
            }
            None => {
                let batch = cluster.batch(self.loader)?;
                cluster.trainer_mut().step(&batch, vote)?
            }
        };
        self.counters.iter().for_each(|work| work.add(&outcome, cluster.assignment().batches));
        let is_round_over = outcome.step.is_multiple_of(cluster.settings().inner_steps);
        if let Some(private) = self.private.filter(|_| is_round_over) {
            let epsilon = private.epsilon_after(outcome.step);
            self.counters.iter().for_each(|work| work.set_epsilon(epsilon));
        }
        if ends_segment(outcome.step, cluster.settings().inner_steps) {
            let state = cluster.trainer().state_roots()?.root();
            self.counters.iter().for_each(|work| work.add_state(state));
        }
        Ok(outcome)
    }
}

/// Whether the receipt of a round has the state after `step`: after its last step, and after an eighth of
/// its steps each time, but at least ten. Hashing a state takes about as long as a hundredth of ten steps.
fn ends_segment(step: u64, inner_steps: u64) -> bool {
    let every = inner_steps.div_ceil(MAX_SEGMENTS as u64).max(MIN_SEGMENT_STEPS);
    let step = (step + inner_steps - 1) % inner_steps + 1;
    step == inner_steps || step.is_multiple_of(every)
}

/// How many steps of a round are over when its segment `number` begins.
pub(super) fn steps_before_segment(number: usize, inner_steps: u64) -> u64 {
    let mut ends = (1..=inner_steps).filter(|step| ends_segment(*step, inner_steps));
    number.checked_sub(1).map_or(0, |before| ends.nth(before).unwrap_or(inner_steps))
}

/// What the training has done. `votes` are those of all ranks to stop.
enum Turn {
    Computed { votes: StopReasons },
    Waited { votes: StopReasons },
    EndedRound(RoundRecord),
}

/// How often the trainer looks for the result of an exchange.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// So hashing takes only a small part of the time.
const MIN_SEGMENT_STEPS: u64 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_at_most_eight_segments_and_its_end() {
        let ends = |inner_steps: u64| -> Vec<u64> {
            (inner_steps + 1..=2 * inner_steps).filter(|&s| ends_segment(s, inner_steps)).collect()
        };
        assert_eq!(ends(1), [2]);
        assert_eq!(ends(10), [20]);
        assert_eq!(ends(25), [35, 45, 50]);
        assert_eq!([0, 1, 2, 3, 4].map(|n| steps_before_segment(n, 25)), [0, 10, 20, 25, 25]);
        for inner_steps in 1..600 {
            let ends = ends(inner_steps);
            assert!(ends.len() <= MAX_SEGMENTS && ends.last() == Some(&(2 * inner_steps)));
        }
    }
}
