//! How many faulty members a charter survives.

use super::economy::share;
use super::quorum::has_two_thirds;
use super::{BATCH_WEIGHT, Charter, Member, Seats};

/// The faults that a charter survives, whichever members they hit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerance {
    /// For blocks and amendments. Members without votes never matter here.
    pub consensus: FaultMargin,
    /// For closing rounds and aggregating their updates. It counts the invited trainers, and
    /// assumes that all volunteers are Byzantine.
    pub training: FaultMargin,
}

/// The faults that one mechanism survives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultMargin {
    /// The members that take part in it.
    pub members: usize,
    /// How many of them may be offline.
    pub offline: usize,
    /// How many of them may be Byzantine.
    pub byzantine: usize,
    /// The members whose absence alone stops it.
    pub essential: Seats,
}

impl Tolerance {
    /// Whether some fault that `other` survives would stop or break this charter.
    pub fn is_worse_than(&self, other: &Self) -> bool {
        self.consensus.is_worse_than(&other.consensus)
            || self.training.is_worse_than(&other.training)
    }
}

impl FaultMargin {
    /// `is_live` tells whether the online members' power suffices, and `is_safe` whether the
    /// Byzantine members' power is tolerated.
    fn new(
        charter: &Charter,
        power: impl Fn(&Member) -> u64,
        is_live: impl Fn(u64) -> bool,
        is_safe: impl Fn(u64) -> bool,
    ) -> Self {
        let members = charter.members.iter().filter(|member| power(member) > 0);
        let mut powers: Vec<u64> = members.clone().map(&power).collect();
        powers.sort_unstable_by(|a, b| b.cmp(a));
        let all: u64 = powers.iter().sum();
        let heaviest = powers.iter().scan(0, |sum, power| {
            *sum += power;
            Some(*sum)
        });
        let essential = members.filter(|member| !is_live(all - power(member)));
        Self {
            members: powers.len(),
            offline: heaviest.clone().take_while(|faulty| is_live(all - faulty)).count(),
            byzantine: heaviest.take_while(|faulty| is_safe(*faulty)).count(),
            essential: essential.map(|member| member.seat).collect(),
        }
    }

    fn is_worse_than(&self, other: &Self) -> bool {
        self.offline < other.offline
            || self.byzantine < other.byzantine
            || !self.essential.is_subset(&other.essential)
    }
}

impl Charter {
    /// How many members may be offline, and how many Byzantine.
    pub fn tolerance(&self) -> Tolerance {
        let votes = self.members.total_votes();
        let shares = self.members.total_shares();
        let fraction = self.byzantine_fraction;
        // An attacker may hold every place.
        let percent = u64::from(self.volunteer_percent);
        let cap = share(shares * BATCH_WEIGHT, percent, 100_u64.saturating_sub(percent));
        let volunteers = cap.min(self.members.total_places() * BATCH_WEIGHT);
        let with_volunteers = |batches| batches * BATCH_WEIGHT + volunteers;
        Tolerance {
            consensus: FaultMargin::new(
                self,
                |member| member.grant.votes.into(),
                |online| has_two_thirds(online, votes),
                |faulty| has_two_thirds(votes - faulty, votes),
            ),
            training: FaultMargin::new(
                self,
                Member::shares,
                |online| fraction.is_quorum(online, shares),
                |faulty| !fraction.is_exceeded_by(with_volunteers(faulty), with_volunteers(shares)),
            ),
        }
    }
}
