//! Stale replay: the attacker sends its update from `rounds` rounds ago as if it were new (delayed
//! gradients in BTARD, Gorbunov et al. 2022, arXiv:2106.11257). It is honest until it has an update
//! that old. The update is re-encoded for the current round.

use std::collections::{BTreeMap, VecDeque};

use super::{Attack, AttackerOutput, AttackerView};

#[derive(Debug)]
pub(super) struct Replay {
    rounds: usize,
    /// Its own last updates by cluster, at most `rounds`, the oldest first.
    past: BTreeMap<usize, VecDeque<Vec<f32>>>,
}

impl Replay {
    /// Sends updates that are `rounds` rounds old.
    pub fn new(rounds: u64) -> Self {
        Self { rounds: rounds as usize, past: BTreeMap::new() }
    }
}

impl Attack for Replay {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let mut replay = |cluster: usize, own: &[f32]| {
            let past = self.past.entry(cluster).or_default();
            past.push_back(own.to_vec());
            if past.len() > self.rounds {
                past.pop_front().map_or(AttackerOutput::Own, AttackerOutput::Dense)
            } else {
                AttackerOutput::Own
            }
        };
        view.colluders.iter().map(|k| replay(k.cluster, k.update)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config};
    use super::*;

    #[test]
    fn old_updates_come_again_in_order() {
        let mut attack =
            Config { rounds: Some(3), ..Config::from_kind(AttackKind::StaleReplay) }.attack();
        for round in 0..9u64 {
            let mut test_round = TestRound { round, ..TestRound::new(2, 2, 5) };
            let of = |round: u64, i: usize| vec![(10 * round + i as u64) as f32; 5];
            test_round.colluders = vec![of(round, 0), of(round, 1)];
            let sent = test_round.view(|view| attack.round(&view));
            match round.checked_sub(3) {
                None => assert_eq!(sent, vec![AttackerOutput::Own; 2]),
                Some(old) => assert_eq!(sent, [0, 1].map(|i| AttackerOutput::Dense(of(old, i)))),
            }
        }
    }
}
