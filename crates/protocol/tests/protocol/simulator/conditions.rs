//! An unreliable network and slow disks.

use std::ops::Range;
use std::rc::Rc;

use super::scenario::Millis;
use crate::random::Random;

#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The time that a message takes.
    pub delay: Range<Millis>,
    /// The probabilities that a message is lost, is duplicated, and has a flipped bit.
    pub loss: f64,
    pub duplicates: f64,
    pub corruption: f64,
    /// The most that a node waits for its disk at a time.
    pub disk: Millis,
}

impl Conditions {
    /// Some of every fault, with delays that reach up to `max_delay`.
    pub fn random(random: &mut Random, max_delay: Millis) -> Self {
        Self {
            delay: 1..20 + random.below(max_delay),
            loss: 0.02 * random.below(4) as f64,
            duplicates: 0.05,
            corruption: 0.01,
            disk: random.below(300),
        }
    }

    /// The copies of a message that arrive, each with its delay.
    pub fn transmit(&self, message: &Rc<[u8]>, random: &mut Random) -> Vec<(Millis, Rc<[u8]>)> {
        if random.chance(self.loss) {
            return Vec::new();
        }
        let mut copies = Vec::new();
        for _ in 0..1 + u32::from(random.chance(self.duplicates)) {
            let mut copy = message.clone();
            if random.chance(self.corruption) {
                let bit = random.below(8 * copy.len() as u64) as usize;
                Rc::make_mut(&mut copy)[bit / 8] ^= 1 << (bit % 8);
            }
            let delay = self.delay.start + random.below(self.delay.end - self.delay.start);
            copies.push((delay, copy));
        }
        copies
    }
}
