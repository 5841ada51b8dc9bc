//! The expected payoff of honest work and of each attack.

use super::Genesis;
use crate::protocol::Economy;

/// The incentives that a genesis file implies.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Economics {
    /// Reward for a full span with one batch per inner step, in atoms.
    pub span_pay: u64,
    /// The percentage of spans that are audited, among equally fast members.
    pub audit_percent: u8,
    /// The funds that a member must have at stake before its rewards are released, in atoms.
    pub least_stake: u64,
    /// Expected spans until a member that always cheats is convicted.
    pub spans_to_detection: f64,
    /// Share of an attacker's earned NEURO that goes to those who prove the fraud.
    reward: f64,
}

/// An attack. Amounts are expected values, in rewards for a span.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cheat {
    /// Its description.
    pub name: &'static str,
    /// Its gain per attempt.
    pub gain: f64,
    /// Its cost per attempt.
    pub loss: f64,
}

impl Economics {
    /// `None` if nothing is audited, and so nothing is paid.
    pub fn new(genesis: &Genesis) -> Option<Self> {
        let audit_percent = genesis.audit_percent();
        let span_pay = genesis.economy.round_pay.0.saturating_mul(genesis.span_rounds());
        Some(Self {
            span_pay,
            audit_percent,
            least_stake: Economy::least_stake(span_pay, audit_percent)?,
            spans_to_detection: 100.0 / f64::from(audit_percent),
            reward: f64::from(genesis.economy.reward_percent) / 100.0,
        })
    }

    /// All attacks, for a member with the minimum at stake.
    pub fn cheats(&self) -> Vec<Cheat> {
        let (stake, audited) = (2.0 * self.spans_to_detection, 1.0 / self.spans_to_detection);
        // A conviction also forfeits the pay of the span itself.
        let (slashed, bond) = (audited * (stake + 1.0), stake / 10.0);
        let cheat = |name, gain, loss| Cheat { name, gain, loss };
        vec![
            cheat("publish updates without training", 1.0, slashed),
            cheat("the same, sharing the finder's reward", 1.0, slashed * (1.0 - self.reward)),
            cheat("challenge a correct span", 0.0, bond),
            cheat("buy a draw to delay another's pay", 0.0, bond),
        ]
    }

    /// The maximum expected gain of a new member that cheats from the start and leaves in time: `k`
    /// rewards, times the probability that none of its `k` spans is audited.
    pub fn max_gain_of_new_attacker(&self) -> f64 {
        self.spans_to_detection / std::f64::consts::E
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cheat_pays_with_the_default_constants() {
        for audit_percent in [1, 2, 10, 100] {
            let mut genesis = Genesis::default();
            genesis.federation.audit_percent = audit_percent;
            for cheat in Economics::new(&genesis).unwrap().cheats() {
                assert!(cheat.loss > cheat.gain, "{audit_percent}%: {cheat:?}");
            }
        }
        let mut genesis = Genesis::default();
        genesis.federation.audit_percent = 0;
        assert_eq!(Economics::new(&genesis), None);
    }
}
