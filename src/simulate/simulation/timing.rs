//! Models compute time and crashes.

use crate::simulate::network::{DrawPurpose, ExchangeRng, Nanos, from_s};
use crate::simulate::scenario::{ClusterGroup, Scenario};

/// Nanoseconds for an inner step of `tokens` tokens in one exchange.
pub fn step_time(group: &ClusterGroup, tokens: f64, cluster: usize, rng: ExchangeRng) -> Nanos {
    let cluster = cluster as u64;
    let mut factor = 1.0;
    if group.jitter > 0.0 {
        let normal = f64::from(rng.address(DrawPurpose::Jitter, cluster).normal_f32());
        factor = libm::exp(group.jitter * normal);
    }
    if group.faults.slow_rate > 0.0 {
        let draw = rng.address(DrawPurpose::Slow, cluster).uniform_f64();
        factor *= if draw < group.faults.slow_rate { group.faults.slowness() } else { 1.0 };
    }
    from_s(tokens / group.tokens_per_s * factor).max(1)
}

/// Nanoseconds for the inner step of the slowest cluster.
pub fn slowest_step(scenario: &Scenario, rng: ExchangeRng) -> Nanos {
    let tokens = scenario.tokens_per_step() as f64;
    let each = scenario.members().map(|m| step_time(m.config, tokens, m.cluster, rng));
    each.max().unwrap_or(1)
}

/// The computing time after which a cluster crashes, given its earlier `crashes` in this exchange.
/// `None` if it never crashes.
pub fn crash_after(
    group: &ClusterGroup,
    cluster: usize,
    crashes: u64,
    rng: ExchangeRng,
) -> Option<Nanos> {
    let (rate, index) = (group.faults.crashes_per_hour / 3600.0, crashes << 16 | cluster as u64);
    let draw = (rate > 0.0).then(|| rng.address(DrawPurpose::Crash, index).uniform_f64())?;
    // An exponential distribution. The uniform number is in [0, 1), so the logarithm is finite.
    Some(from_s(-libm::log(1.0 - draw) / rate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulate::scenario::Faults;

    fn all(group: &ClusterGroup) -> Vec<Nanos> {
        let rng = |exchange| ExchangeRng { seed: 3, exchange };
        (0..4000).map(|e| step_time(group, 1000.0, 7, rng(e))).collect()
    }

    #[test]
    fn steps_take_what_their_tokens_take() {
        let group = ClusterGroup { tokens_per_s: 4000.0, ..ClusterGroup::default() };
        assert!(all(&group).iter().all(|t| *t == 250_000_000));
        let group = ClusterGroup { jitter: 0.1, ..group };
        let logs: Vec<f64> = all(&group).iter().map(|t| libm::log(*t as f64 / 2.5e8)).collect();
        let n = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / n;
        let deviation = (logs.iter().map(|l| (l - mean).powi(2)).sum::<f64>() / n).sqrt();
        assert!(mean.abs() < 0.01 && (deviation - 0.1).abs() < 0.01, "{mean} {deviation}");
    }

    #[test]
    fn some_rounds_are_slow_and_crashes_come_at_their_rate() {
        let slow = Faults { slow_rate: 0.25, slow_factor: Some(4.0), ..Faults::default() };
        let group = ClusterGroup { tokens_per_s: 1000.0, faults: slow, ..ClusterGroup::default() };
        let slow = all(&group).iter().filter(|t| **t == 4_000_000_000).count();
        assert!((850..1150).contains(&slow), "{slow}");
        let faults = Faults { crashes_per_hour: 36.0, ..Faults::default() };
        let group = ClusterGroup { faults, ..ClusterGroup::default() };
        let after =
            |exchange| crash_after(&group, 1, 0, ExchangeRng { seed: 3, exchange }).unwrap();
        let mean = (0..4000).map(|e| after(e) as f64 / 1e9).sum::<f64>() / 4000.0;
        assert!((mean - 100.0).abs() < 8.0, "{mean}");
        assert_eq!(
            crash_after(&ClusterGroup::default(), 1, 0, ExchangeRng { seed: 3, exchange: 0 }),
            None
        );
    }
}
