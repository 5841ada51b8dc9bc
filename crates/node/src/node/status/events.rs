//! The lines that a node logs about the effects of amendments, and about its own slashing.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::{Amendment, Ledger, LedgerEvent, Offence};
use neuroshard_train::model::Dims;

/// What an amendment has done, unless the audit log has the event. `sizes` are those of the model.
pub(super) fn describe_effect(
    event: &LedgerEvent,
    sizes: &[Dims],
    name: impl Fn(&PeerId) -> String,
) -> Option<String> {
    Some(match event {
        LedgerEvent::MemberJoined { seat, member } => {
            format!("{} has joined on {seat}", name(member))
        }
        LedgerEvent::KeyReplaced { old_key, member } => {
            format!("the key of {} is now {member}", name(old_key))
        }
        LedgerEvent::ModelGrown { round, size } => {
            let size = usize::from(*size);
            format!(
                "the model grows after round {round}, from {} to {} parameters",
                sizes.get(size.checked_sub(1)?)?.parameters(),
                sizes.get(size)?.parameters()
            )
        }
        LedgerEvent::RolledBack { cancelled, to } => format!(
            "rollback: round {cancelled} is cancelled; training resumes from the weights before \
             round {to}"
        ),
        LedgerEvent::OuterStateDiffers { round, member } => format!(
            "warning: {} has trained from another outer state than the others in round {round}",
            name(member)
        ),
        _ => return None,
    })
}

/// What follows when a member is slashed for the `slashings`-th time, and what its operator should
/// look into.
pub(super) fn explain_own_slashing(offence: Offence, slashings: usize) -> String {
    let sanction = match (offence, slashings) {
        (Offence::Conceded, 1) => {
            "The validators' nodes reinstate it this once; another slashing ends its membership"
        }
        (Offence::TimedOut, _) => {
            "It stays suspended until the validators' operators vote for `federation propose \
             --reinstate NAME` or `--remove NAME`"
        }
        _ => "The validators' nodes now back its removal",
    };
    let suspect = match offence {
        Offence::Conceded => {
            "Its own replay contradicted its receipt, so suspect faulty hardware: test the \
             trainer's GPUs and memory before it trains again"
        }
        Offence::FalseTraining | Offence::FalseUpdate | Offence::FalseChallenge => {
            "Test the trainer's hardware, and check that it runs an unmodified release"
        }
        Offence::DoubleVote => {
            "Find out whether another node has its key, or its files were restored from a backup"
        }
        Offence::TimedOut => "A dispute needs a running trainer or auditor job",
    };
    format!("{sanction}. {suspect}")
}

/// The open proposal or the `backed` amendment with this ID in words, or else the ID. `before` is a
/// ledger from before its acceptance, because a description omits what is in force.
pub(super) fn describe_amendment(
    id: Hash,
    before: &Ledger,
    backed: &[Amendment],
    name: &dyn Fn(&PeerId) -> String,
) -> String {
    let proposed = before.proposals().iter().map(|proposal| &proposal.amendment);
    let amendment = proposed.chain(backed).find(|amendment| amendment.id() == id);
    let lines = amendment.map(|amendment| amendment.describe(before, name)).unwrap_or_default();
    if lines.is_empty() { id.to_string() } else { lines.join(", ") }
}
