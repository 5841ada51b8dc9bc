//! The aggregation weight of an update. L11

use std::cmp::Ordering;

/// The weight of an update whose member has all the stake and did its share of the work.
pub const WEIGHT_ONE: u64 = 1 << 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Contribution {
    /// Stake of the member, above zero.
    pub stake: u64,
    /// Tokens that its steps read, above zero.
    pub tokens: u64,
}

/// Weights in units of 1 / [`WEIGHT_ONE`], rounded down, but at least 1.
pub(super) fn weigh(contributions: &[Contribution]) -> Vec<u64> {
    let stake: u128 = contributions.iter().map(|c| u128::from(c.stake)).sum();
    let Some(usual) = usual_work(contributions, stake) else { return Vec::new() };
    let weigh = |c: &Contribution| {
        let share = u128::from(c.stake) * u128::from(WEIGHT_ONE) / stake;
        // tokens / stake, divided by the same for `usual`.
        let mut part = u128::from(c.tokens) * u128::from(usual.stake);
        let mut whole = u128::from(usual.tokens) * u128::from(c.stake);
        if part >= whole {
            return share.max(1) as u64;
        }
        // 95 bits are precise enough, and leave room for the 33 bits of `share`.
        let excess = (u128::BITS - whole.leading_zeros()).saturating_sub(95);
        (part, whole) = (part >> excess, whole >> excess);
        (share * part / whole.max(1)).max(1) as u64
    };
    contributions.iter().map(weigh).collect()
}

/// The contribution with the fewest tokens per stake among the most diligent members that have more
/// than two thirds of the stake.
fn usual_work(contributions: &[Contribution], stake: u128) -> Option<Contribution> {
    let mut sorted = contributions.to_vec();
    sorted.sort_by(|a, b| compare_tokens_per_stake(b, a));
    let mut sum = 0;
    let reached = |c: &Contribution| {
        sum += u128::from(c.stake);
        sum * 3 > stake * 2
    };
    sorted.into_iter().find(reached)
}

fn compare_tokens_per_stake(a: &Contribution, b: &Contribution) -> Ordering {
    let product = |tokens: u64, stake: u64| u128::from(tokens) * u128::from(stake);
    product(a.tokens, b.stake).cmp(&product(b.tokens, a.stake))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: u64 = WEIGHT_ONE;

    fn weights(contributions: &[(u64, u64)]) -> Vec<u64> {
        let all = contributions.iter().map(|&(stake, tokens)| Contribution { stake, tokens });
        weigh(&all.collect::<Vec<_>>())
    }

    #[test]
    fn equal_work_weighs_as_the_stake() {
        assert!(weights(&[]).is_empty());
        assert_eq!(weights(&[(7, 1)]), [ONE]);
        assert_eq!(weights(&[(1, 100), (1, 100)]), [ONE / 2; 2]);
        assert_eq!(weights(&[(1, 100), (3, 300)]), [ONE / 4, ONE / 4 * 3]);
    }

    #[test]
    fn little_work_weighs_little_and_claims_do_not_help() {
        // The last of four did half of the usual work.
        assert_eq!(weights(&[(1, 8), (1, 8), (1, 8), (1, 4)])[3], ONE / 8);
        // Three honest members keep their weights whatever the fourth claims.
        assert_eq!(weights(&[(1, 8), (1, 8), (1, 8), (1, u64::MAX)]), [ONE / 4; 4]);
        // Much stake without work weighs as the work.
        assert_eq!(weights(&[(10, 10), (10, 10), (10, 10), (10, 1)])[3], ONE / 40);
    }

    #[test]
    fn extremes_neither_overflow_nor_vanish() {
        let max = u64::MAX;
        let extremes = [(1, 1), (1, max), (max, 1), (max, max), (max / 2, 3), (1 << 62, 1 << 40)];
        for a in extremes {
            for b in extremes {
                for c in extremes {
                    let all = weights(&[a, b, c]);
                    assert!(all.iter().all(|&weight| weight >= 1), "{a:?} {b:?} {c:?}");
                    assert!(all.iter().sum::<u64>() <= ONE + 3, "{a:?} {b:?} {c:?}");
                }
            }
        }
    }
}
