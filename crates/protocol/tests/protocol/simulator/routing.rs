//! Which nodes have no direct connection, and how the coalition forwards and serves blocks.

use std::collections::BTreeSet;

use super::scenario::{MemberSetup, Millis, SECOND, pick};
use crate::random::Random;

/// The honest validator that every node can connect to.
pub const HUB: usize = 0;

#[derive(Clone, Debug, Default)]
pub struct Routing {
    /// The pairs of honest nodes without a connection, in both orders.
    pub separated: BTreeSet<(usize, usize)>,
    /// What hostile nodes do with the messages that they should forward.
    pub forwarding: Delivery,
    /// What they do with the blocks that an honest node requests.
    pub serving: Delivery,
    /// They announce each new block before anybody else, and add this to its height.
    pub claimed_lead: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    #[default]
    Prompt,
    Drop,
    /// Up to this long.
    Delay(Millis),
    /// At once, and again later.
    Replay,
}

impl Routing {
    pub fn random(random: &mut Random, members: &[MemberSetup]) -> Self {
        let mut routing = Self::default();
        if random.chance(0.25) {
            let honest = (HUB + 1..members.len()).filter(|node| members[*node].is_honest);
            let unreachable = Vec::from_iter(honest.take(pick(random, &[2, 2, 4])));
            for a in &unreachable {
                routing.separated.extend(unreachable.iter().filter(|b| *b != a).map(|b| (*a, *b)));
            }
            routing.forwarding = Delivery::random(random);
        }
        if random.chance(0.25) {
            routing.serving = Delivery::random(random);
            routing.claimed_lead = Some(pick(random, &[0, 0, 1, u64::MAX]));
        }
        routing
    }
}

impl Delivery {
    fn random(random: &mut Random) -> Self {
        let delay = Self::Delay(pick(random, &[SECOND / 5, 5 * SECOND]));
        pick(random, &[Self::Drop, Self::Drop, delay, Self::Replay])
    }

    /// The delay of each copy of a message.
    pub fn delays(self, random: &mut Random) -> Vec<Millis> {
        match self {
            Self::Prompt => vec![0],
            Self::Drop => Vec::new(),
            Self::Delay(most) => vec![random.below(most)],
            Self::Replay => vec![0, random.below(30 * SECOND) >> random.below(8)],
        }
    }
}
