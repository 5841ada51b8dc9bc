//! The faults that a federation survives, with the names of its members.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_page::count;
use neuroshard_protocol::{Amendment, Charter, FaultMargin, Ledger, Member, RulesError, Seat};

use crate::corpora::private_trust;

/// How many members may fail, whichever they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultTolerance {
    /// Among the validators. Without blocks, no round closes and no amendment is accepted.
    pub blocks: ToleratedFaults,
    /// Among the trainers, of which a suspended one counts as offline.
    pub rounds: ToleratedFaults,
}

/// The faults that either blocks or rounds survive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToleratedFaults {
    /// The number of members that take part.
    pub members: usize,
    /// How many of them may be offline.
    pub offline: usize,
    /// How many of them may cheat.
    pub byzantine: usize,
    /// The names of the members whose absence alone is too much.
    pub essential: Vec<String>,
}

/// What an amendment of grants or of the Byzantine fraction does to the fault tolerance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToleranceChange {
    /// The tolerance now.
    pub before: FaultTolerance,
    /// The tolerance if the amendment were accepted now.
    pub after: FaultTolerance,
    /// Whether some fault that the federation survives now would then halt or break it.
    pub is_worse: bool,
    /// What the federation would then trust its private members with, one line each. Empty if it
    /// would have none, or nothing changes about them.
    pub private_trust: Vec<String>,
}

impl FaultTolerance {
    /// The tolerance of the founders in a genesis file.
    #[doc(hidden)]
    pub fn of_genesis(genesis: &Genesis) -> Self {
        Self::new(&genesis.first_charter(), &|member| genesis.member_name(&member.key))
    }

    pub(super) fn new(charter: &Charter, name: &dyn Fn(&Member) -> String) -> Self {
        let seat_name = |seat: &Seat| charter.members.get(*seat).map(name);
        let with_names = |margin: FaultMargin| ToleratedFaults {
            members: margin.members,
            offline: margin.offline,
            byzantine: margin.byzantine,
            essential: margin.essential.iter().filter_map(seat_name).collect(),
        };
        let tolerance = charter.tolerance();
        Self { blocks: with_names(tolerance.consensus), rounds: with_names(tolerance.training) }
    }

    /// A line about blocks and one about rounds, for display.
    pub fn lines(&self) -> [String; 2] {
        [
            format!("blocks: {}", self.blocks.describe("validator")),
            format!("rounds: {}", self.rounds.describe("trainer")),
        ]
    }
}

impl ToleratedFaults {
    fn describe(&self, role: &str) -> String {
        let Self { members, offline, byzantine, essential } = self;
        if *members == 0 {
            return format!("no member is a {role}, so they halt");
        }
        let members = count(*members as u64, role);
        let mut text = format!("of {members}, {offline} may be offline and {byzantine} may cheat");
        if !essential.is_empty() {
            text.push_str(&format!("; they halt if {} is offline", essential.join(" or ")));
        }
        text
    }
}

impl ToleranceChange {
    /// The effect of `amendment`. `None` if it changes neither members nor the Byzantine fraction.
    /// Fails if it is invalid.
    pub(super) fn of_amendment(
        genesis: &Genesis,
        ledger: &Ledger,
        amendment: &Amendment,
        name: &dyn Fn(&PeerId) -> String,
    ) -> Result<Option<Self>, RulesError> {
        let before = ledger.charter();
        let after = ledger.charter_after(amendment)?;
        let is_affected = before.members != after.members
            || before.byzantine_fraction != after.byzantine_fraction;
        // A replaced key has no name yet.
        let name = |member: &Member| name(&before.members.get(member.seat).unwrap_or(member).key);
        let mut trust = private_trust(genesis, &after);
        let private = |it: &Charter| {
            Vec::from_iter(it.members.iter().filter(|it| it.grant.is_private).copied())
        };
        if trust == private_trust(genesis, before) && private(before) == private(&after) {
            trust.clear();
        }
        Ok(is_affected.then(|| Self {
            before: FaultTolerance::new(before, &name),
            after: FaultTolerance::new(&after, &name),
            is_worse: after.tolerance().is_worse_than(&before.tolerance()),
            private_trust: trust,
        }))
    }
}
