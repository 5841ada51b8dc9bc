//! The expected payoff of honest work and of each attack.

use super::Genesis;
use crate::protocol::Economy;

/// The incentives that a genesis file implies.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Economics {
    /// Reward for a round with one batch per inner step, in atoms.
    pub round_pay: u64,
    /// The percentage of updates that are audited.
    pub audit_percent: u8,
    /// The earned stake that a member needs before its rewards are released, in atoms.
    pub least_stake: u64,
    /// Rounds until rewards are released.
    pub held_rounds: u64,
    /// Expected rounds until a member that cheats in every round is convicted.
    pub rounds_to_detection: f64,
    /// Share of an attacker's earned NEURO that goes to those who prove the fraud.
    reward: f64,
}

/// An attack. Amounts are expected values, in per-round rewards.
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
        let (audit_percent, round_pay) = (genesis.audit_percent(), genesis.economy.round_pay.0);
        Some(Self {
            round_pay,
            audit_percent,
            least_stake: Economy::least_stake(round_pay, audit_percent)?,
            held_rounds: genesis.federation.kept_exchanges,
            rounds_to_detection: 100.0 / f64::from(audit_percent),
            reward: f64::from(genesis.economy.reward_percent) / 100.0,
        })
    }

    /// What a member with the minimum stake loses on ejection, in per-round rewards.
    fn all(&self) -> f64 {
        2.0 * self.rounds_to_detection + self.held_rounds as f64
    }

    /// All attacks, for a member with the minimum earned stake.
    pub fn cheats(&self) -> Vec<Cheat> {
        let (all, audited) = (self.all(), 1.0 / self.rounds_to_detection);
        let suspended = 2.0 * self.rounds_to_detection;
        let cheat = |name, gain, loss| Cheat { name, gain, loss };
        vec![
            cheat("submit an update without training", 1.0, audited * all),
            cheat("the same, colluding with the auditor", 1.0, audited * all * (1.0 - self.reward)),
            cheat("confirm an audit without replaying", 1.0, 0.5 * all),
            cheat("accuse an honest member", 0.0, suspended),
            cheat("withhold the state for an audit", 1.0, audited * (suspended + 1.0)),
        ]
    }

    /// The maximum expected gain of a new member that cheats from the start and leaves in time: `k`
    /// rewards, times the probability that none of its `k` updates is audited.
    pub fn max_gain_of_new_attacker(&self) -> f64 {
        self.rounds_to_detection / std::f64::consts::E
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cheat_pays_with_the_default_constants() {
        for audit_percent in [1, 2, 10, 100] {
            let mut genesis = Genesis::default();
            genesis.federation.audit_percent = Some(audit_percent);
            for cheat in Economics::new(&genesis).unwrap().cheats() {
                assert!(cheat.loss > cheat.gain, "{audit_percent}%: {cheat:?}");
            }
        }
        let mut genesis = Genesis::default();
        genesis.federation.audit_percent = Some(0);
        assert_eq!(Economics::new(&genesis), None);
    }
}
