//! What people would decide in a real federation: nodes do not remove a member for a timeout, and
//! roll back no further than to the span that was proven false.

use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Notice;
use neuroshard_base::shell::quote;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_node::node::{NodeStatus, Standing};
use neuroshard_protocol::Offence;
use neuroshard_train::train::StopSignal;

use super::member::LocalMember;
use super::view::report;
use crate::cli::Failure;
use crate::cli::federation::narrator::join_names;
use crate::job::federation::{Ballot, Changes, NodeDir};

/// Acts for the operators of the honest members.
pub struct Operators {
    /// The cheaters that an audit will expose sooner or later.
    pub cheaters: Vec<PeerId>,
    /// Those of them whose updates are false, until a rollback has undone these.
    to_undo: Vec<PeerId>,
    /// The member whose chain reaches back to the first round.
    archive: NodeDir,
    /// The number of amendments at the last accepted vote. An older status is no reason to vote.
    decided_at: Option<u64>,
    /// The rollbacks that have been told of, from the first status on.
    rollbacks: Option<usize>,
    retry_at: Instant,
    stop: StopSignal,
}

impl Operators {
    pub fn new(
        genesis: &Genesis,
        attacks: &[Option<MemberAttack>],
        rolls_back: bool,
        archive: NodeDir,
        stop: &StopSignal,
    ) -> Self {
        let mut cheaters = Vec::new();
        let mut to_undo = Vec::new();
        for (member, attack) in genesis.members.iter().zip(attacks) {
            match attack {
                _ if member.private || genesis.audit_percent() == 0 => {}
                // The ledger refuses its testimonies, but its training is correct.
                None | Some(MemberAttack::Training(TrainingAttack::SleepingAuditor)) => {}
                Some(attack) => {
                    cheaters.push(member.key);
                    let is_accuser =
                        *attack == MemberAttack::Training(TrainingAttack::FalseAccusation);
                    to_undo.extend((rolls_back && !is_accuser).then_some(member.key));
                }
            }
        }
        let retry_at = Instant::now();
        Self {
            cheaters,
            to_undo,
            archive,
            decided_at: None,
            rollbacks: None,
            retry_at,
            stop: stop.clone(),
        }
    }

    /// Whether `status` is after all removals, and after the rollback.
    pub fn are_done(&self, status: &NodeStatus) -> bool {
        self.have_removed_all(status) && self.to_undo.is_empty()
    }

    /// Whether only the rollback is left to do.
    pub fn are_rolling_back(&self, status: &NodeStatus) -> bool {
        self.have_removed_all(status) && !self.to_undo.is_empty()
    }

    /// Casts the votes that `status` calls for. One that fails is tried again later.
    pub fn follow(&mut self, members: &[LocalMember], status: &NodeStatus) -> Result<(), Failure> {
        self.announce_rollbacks(status);
        let are_nodes_running = members.iter().all(LocalMember::is_node_running);
        if !self.is_current(status) || !are_nodes_running || Instant::now() < self.retry_at {
            return Ok(());
        }
        let changes = match self.cheaters.iter().find(|key| has_timed_out(status, key)) {
            Some(staller) => {
                let flags = format!("--remove {}", quote(status.name(staller)));
                announce_vote("a timeout proves nothing, so people decide", &flags);
                Changes { remove: vec![staller.to_string()], ..Changes::default() }
            }
            None => {
                let Some(round) = self.find_rollback(status)? else { return Ok(()) };
                let cheaters = join_names(self.to_undo.iter().map(|key| status.name(key)));
                let why = format!("work of {cheaters} is still in the model");
                announce_vote(&why, &format!("--rollback {round}"));
                Changes { rollback: Some(round), ..Changes::default() }
            }
        };
        let honest = members.iter().filter(|member| !self.cheaters.contains(&member.id));
        if vote(honest, &changes, &self.stop) {
            self.decided_at = Some(status.amendments);
            self.rollbacks = self.rollbacks.map(|it| it + usize::from(changes.rollback.is_some()));
        } else {
            self.retry_at = Instant::now() + RETRY_PAUSE;
        }
        Ok(())
    }

    /// Once all cheaters are removed, the first round with their work. An audit is only a sample,
    /// so their spans before the convicted one are not trusted either.
    pub fn find_rollback(&mut self, status: &NodeStatus) -> Result<Option<u64>, Failure> {
        // The nodes go first, and may leave nothing to decide.
        if !self.are_rolling_back(status) || status.due_rollback().is_some() {
            return Ok(None);
        }
        let round = self.archive.first_round_with(&self.to_undo)?;
        if round.is_none() {
            self.to_undo.clear();
        }
        Ok(round)
    }

    /// Tells of the rollbacks that the demo has not voted for.
    fn announce_rollbacks(&mut self, status: &NodeStatus) {
        let rollbacks = status.model_history().rollbacks;
        let told = self.rollbacks.get_or_insert(rollbacks.len());
        for undone in rollbacks.iter().skip(*told) {
            let text =
                format!("the nodes have rolled back to round {} by themselves", undone.start);
            report(&Notice::info(text).detail("that removes the work which was proven false"));
        }
        *told = rollbacks.len().max(*told);
    }

    fn have_removed_all(&self, status: &NodeStatus) -> bool {
        self.cheaters.iter().all(|key| status.is_removed(*key))
    }

    fn is_current(&self, status: &NodeStatus) -> bool {
        self.decided_at.is_none_or(|amendments| status.amendments > amendments)
    }
}

/// Says `why` the demo votes, and the `flags` with which people would.
fn announce_vote(why: &str, flags: &str) {
    let how = format!("the demo runs `federation propose {flags}` for each honest member");
    report(&Notice::info(why).detail(how));
}

/// Has the members back an amendment. Returns whether it was accepted.
pub fn vote<'a>(
    members: impl Iterator<Item = &'a LocalMember>,
    changes: &Changes,
    stop: &StopSignal,
) -> bool {
    for member in members {
        let ballot = NodeDir::new(&member.dir).draft_proposal(changes, stop, |_| {});
        match ballot.and_then(Ballot::cast) {
            Ok(outcome) if outcome.is_accepted() => return true,
            Ok(_) => {}
            Err(error) => {
                report(&Notice::warning(format!("{} could not vote: {error}", member.name)));
            }
        }
    }
    false
}

/// Whether a member is suspended for a timeout.
fn has_timed_out(status: &NodeStatus, key: &PeerId) -> bool {
    let last = status.convictions.iter().rfind(|it| it.id == *key);
    last.is_some_and(|it| it.offence == Offence::TimedOut)
        && status.members.iter().any(|it| it.id == *key && it.standing == Standing::Suspended)
}

const RETRY_PAUSE: Duration = Duration::from_secs(10);
