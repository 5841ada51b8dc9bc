//! How a private member's budget is divided among a federation and its successors.
//!
//! The noise is calibrated once, for the steps of the first federation. A successor takes the
//! remaining steps with the same noise, so all of them together stay within one epsilon.

use serde::{Deserialize, Serialize};

use super::Genesis;

/// The inner steps that a privacy budget covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrivacySteps {
    /// All of them.
    pub total: u64,
    /// Those of earlier federations.
    pub spent: u64,
}

impl PrivacySteps {
    /// What this federation may take.
    pub fn left(self) -> u64 {
        self.total.saturating_sub(self.spent)
    }

    /// The same after `steps` of this federation. A private member takes none beyond the total.
    pub fn after(self, steps: u64) -> Self {
        Self { spent: self.spent.saturating_add(steps.min(self.left())), ..self }
    }
}

impl Genesis {
    /// The steps of a private member's budget, before the first round.
    pub fn privacy_steps(&self) -> PrivacySteps {
        self.federation.privacy_steps.unwrap_or(PrivacySteps { total: self.train.steps, spent: 0 })
    }

    /// The setting with which `successor` would let a private member exceed its budget, if it has
    /// taken `steps` in this federation. `None` if there is none.
    pub fn privacy_breach(&self, steps: u64, successor: &Self) -> Option<&'static str> {
        let [old, new] = [self.privacy_steps().after(steps), successor.privacy_steps()];
        let settings = [
            ("privacy", successor.privacy == self.privacy),
            (
                "train.batch_sequences",
                successor.train.batch_sequences == self.train.batch_sequences,
            ),
            ("train.seq_len", successor.train.seq_len == self.train.seq_len),
            ("federation.privacy_steps", new.total == old.total && new.spent >= old.spent),
        ];
        let changed = settings.into_iter().find(|(_, is_kept)| !is_kept);
        changed.map(|(key, _)| key).filter(|_| self.privacy.is_on())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_must_keep_the_mechanism_and_count_the_spent_steps() {
        let mut old = Genesis::default();
        old.train.steps = 100;
        assert_eq!(old.privacy_breach(40, &old), None);
        old.privacy.epsilon = Some(8.0);
        assert_eq!(old.privacy_breach(40, &old), Some("federation.privacy_steps"));

        let mut next = old.clone();
        next.train.steps = 500;
        next.federation.privacy_steps = Some(old.privacy_steps().after(40));
        assert_eq!((old.privacy_breach(40, &next), next.privacy_steps().left()), (None, 60));
        assert_eq!(old.privacy_breach(41, &next), Some("federation.privacy_steps"));
        assert_eq!(next.privacy_steps().after(500), PrivacySteps { total: 100, spent: 100 });
        next.train.batch_sequences += 1;
        assert_eq!(old.privacy_breach(40, &next), Some("train.batch_sequences"));
        next.privacy.epsilon = None;
        assert_eq!(old.privacy_breach(40, &next), Some("privacy"));
    }
}
