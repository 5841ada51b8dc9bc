//! Thresholds of Byzantine fault tolerance, over votes or over shares.

/// Whether `part` is more than two thirds of `all`. With fewer than four equal members, that takes
/// all of them.
pub fn has_two_thirds(part: u64, all: u64) -> bool {
    u128::from(part) * 3 > u128::from(all) * 2
}

/// Whether `part` is more than a third of `all`, and so includes an honest member.
pub fn includes_honest(part: u64, all: u64) -> bool {
    u128::from(part) * 3 > u128::from(all)
}

/// The highest of the `(value, power)` pairs that more than a third of `all` power reaches. An
/// honest member reaches it, so a coalition cannot inflate it. `None` if too few have a value.
pub fn honest_level<T: Ord>(values: impl IntoIterator<Item = (T, u64)>, all: u64) -> Option<T> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable_by(|a, b| b.cmp(a));
    let mut sum = 0_u64;
    values.into_iter().find_map(|(value, power)| {
        sum = sum.saturating_add(power);
        includes_honest(sum, all).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_exact() {
        for (all, two_thirds, honest) in
            [(1, 1, 1), (2, 2, 1), (3, 3, 2), (4, 3, 2), (7, 5, 3), (9, 7, 4)]
        {
            for part in 0..=all {
                assert_eq!(has_two_thirds(part, all), part >= two_thirds);
                assert_eq!(includes_honest(part, all), part >= honest);
            }
        }
        assert!(!has_two_thirds(0, 0));
        assert!(has_two_thirds(u64::MAX, u64::MAX));
    }

    #[test]
    fn a_third_cannot_raise_the_honest_level() {
        assert_eq!(honest_level([(900, 1), (5, 1), (7, 1)], 3), Some(7));
        assert_eq!(honest_level([(900, 1)], 3), None);
    }
}
