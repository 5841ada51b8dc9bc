//! Long sweeps of random cases: how many cases a run takes, and their seed.

use std::env;
use std::time::SystemTime;

/// `whole` if NEUROSHARD_TEST_FULL is set (`scripts/test.sh --full`), else `sample`.
/// NEUROSHARD_TEST_CASES is another number.
pub fn cases(whole: usize, sample: usize) -> usize {
    if let Ok(cases) = env::var("NEUROSHARD_TEST_CASES") {
        return cases.parse().expect("NEUROSHARD_TEST_CASES must be a number");
    }
    if env::var_os("NEUROSHARD_TEST_FULL").is_some() { whole } else { sample }
}

/// The seed of the cases: NEUROSHARD_TEST_SEED, else a new number each time. The output of a failed
/// test shows it.
pub fn seed() -> u64 {
    let given = env::var("NEUROSHARD_TEST_SEED").ok();
    let given = given.map(|seed| seed.parse().expect("NEUROSHARD_TEST_SEED must be a number"));
    let clock = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64 % 100_000_000;
    let seed = given.unwrap_or_else(clock);
    println!("NEUROSHARD_TEST_SEED={seed} repeats these cases");
    seed
}
