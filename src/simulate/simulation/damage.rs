//! Injects corruption into updates in transit.

use crate::simulate::network::{DrawPurpose, ExchangeRng};
use crate::simulate::scenario::ClusterGroup;

/// The corrupted form of an update, if any: truncated, padded, or with a flipped bit (which may
/// yield another valid update).
pub fn damaged(
    group: &ClusterGroup,
    cluster: usize,
    bytes: &[u8],
    rng: ExchangeRng,
) -> Option<Vec<u8>> {
    let rate = group.faults.damage_rate;
    let draw = |i: u64| rng.address(DrawPurpose::Damage, (cluster as u64) << 8 | i);
    if rate == 0.0 || bytes.is_empty() || draw(0).uniform_f64() >= rate {
        return None;
    }
    let mut damaged = bytes.to_vec();
    match draw(1).below(3) {
        0 => damaged.truncate(draw(2).below(bytes.len() as u64) as usize),
        1 => damaged.extend(draw(2).bits64().to_le_bytes()),
        _ => {
            let bit = draw(2).below(8 * bytes.len() as u64);
            damaged[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
    }
    Some(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulate::scenario::Faults;

    #[test]
    fn damage_comes_at_its_rate_and_changes_something() {
        let faults = Faults { damage_rate: 0.3, ..Faults::default() };
        let group = ClusterGroup { faults, ..ClusterGroup::default() };
        let bytes: Vec<u8> = (0..100).collect();
        let all = (0..1000)
            .filter_map(|exchange| damaged(&group, 2, &bytes, ExchangeRng { seed: 1, exchange }));
        let all: Vec<_> = all.collect();
        assert!((230..370).contains(&all.len()), "{}", all.len());
        assert!(all.iter().all(|damaged| *damaged != bytes));
        for kind in [|n: usize| n < 100, |n: usize| n == 100, |n: usize| n > 100] {
            assert!(all.iter().any(|damaged| kind(damaged.len())));
        }
        assert_eq!(
            damaged(&ClusterGroup::default(), 2, &bytes, ExchangeRng { seed: 1, exchange: 0 }),
            None
        );
    }
}
