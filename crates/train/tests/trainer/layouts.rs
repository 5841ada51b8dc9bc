//! Tests the search for a layout against trying all, and the forecasts with accumulation.

use neuroshard_kernels::ops::Profile;
use neuroshard_model::ActivationMode;
use neuroshard_train::parallel::{
    Forecast, JobShape, LayoutSearch, MachineSpeeds, MemoryBudget, PlacementInput, RankMemory,
    RankPosition, Zero, place,
};

use crate::placement::{job, preset};

const MACHINE: MachineSpeeds = MachineSpeeds::GPU_CLUSTER;

fn large_job(size: &str, batch_sequences: usize, shards: usize) -> JobShape {
    let job = JobShape { batch_sequences, shards, seq_len: 8192, ..job(preset(size)) };
    JobShape { precision: Profile::Bf16, ..job }
}

fn gpus(ranks: usize, gigabytes: u64) -> Vec<MemoryBudget> {
    vec![MemoryBudget { bytes: gigabytes * 1_000_000_000, host_bytes: Some(u64::MAX) }; ranks]
}

fn forecast(input: &PlacementInput) -> Forecast {
    Forecast::new(input, &place(input).unwrap(), &MACHINE)
}

fn divisors(n: usize) -> impl Iterator<Item = usize> {
    (1..=n).filter(move |&d| n.is_multiple_of(d))
}

/// Every valid layout of `usual` that fits.
fn all_layouts(usual: &PlacementInput) -> Vec<PlacementInput> {
    let batch = usual.job.batch_sequences;
    let mut all = Vec::new();
    for shards in divisors(batch) {
        for accumulation_steps in divisors(batch / shards) {
            for zero in Zero::ALL {
                for activation_mode in [ActivationMode::Stored, ActivationMode::Recomputed] {
                    let job = JobShape { shards, accumulation_steps, ..usual.job.clone() };
                    let job = JobShape { zero, activation_mode, ..job };
                    all.extend(divisors(usual.budgets.len()).filter_map(|stages| {
                        PlacementInput::new(job.clone(), stages, usual.budgets.clone()).ok()
                    }));
                }
            }
        }
    }
    all.retain(PlacementInput::fits);
    all
}

#[test]
fn no_layout_is_much_faster_than_the_chosen_one() {
    for (size, ranks, gigabytes) in
        [("7b", 1, 141), ("7b", 6, 80), ("7b", 24, 40), ("13b", 16, 80), ("70b", 24, 80)]
    {
        let job = large_job(size, 96, 8);
        let usual =
            PlacementInput { job, stages: 1, budgets: gpus(ranks, gigabytes), speeds: vec![] };
        let all = all_layouts(&usual);
        let fastest = all.iter().map(|it| forecast(it).step_s).fold(f64::MAX, f64::min);
        let search = LayoutSearch { usual: &usual, is_free: &|_| true, machine: &MACHINE };
        let best = search.best().unwrap();
        assert!(all.contains(&best.input), "{size} on {ranks}");
        assert!(best.forecast.step_s < 1.05 * fastest, "{size} on {ranks}: {fastest} {best:?}");

        // It changes only what it may.
        for (key, value) in usual.layout_settings() {
            let found = LayoutSearch { is_free: &|other| other != key, ..search }.choose();
            assert!(found.is_none_or(|it| it.layout_settings().contains(&(key, value))), "{key}");
        }
    }
}

#[test]
fn memory_with_accumulation_does_not_grow_with_the_batch() {
    for zero in [Zero::Gradients, Zero::Weights] {
        let memory = |batch, accumulation_steps| {
            let job = JobShape { zero, accumulation_steps, ..large_job("7b", batch, 8) };
            let position = RankPosition { dp_size: 8, ..RankPosition::single_rank(&job.dims) };
            RankMemory::predict(&job, &position)
        };
        let one = memory(16, 1);
        assert!(memory(1024, 1).total() > 10 * one.total());
        assert_eq!(memory(32, 2).total(), one.total() + one.gradients);
        assert_eq!(memory(1024, 64), memory(32, 2));
    }
}

#[test]
fn each_sub_batch_repeats_the_reduction_but_not_the_update() {
    for (zero, gathers) in [(Zero::Nothing, 4), (Zero::Gradients, 1), (Zero::Weights, 4)] {
        let [one, four] = [1, 4].map(|accumulation_steps| {
            let job = large_job("1b", 16 * accumulation_steps, 8);
            let job = JobShape { zero, accumulation_steps, ..job };
            forecast(&PlacementInput::new(job, 1, gpus(8, 1000)).unwrap())
        });
        assert_eq!(four.compute_s, 4.0 * one.compute_s);
        assert_eq!(four.traffic[0].reduce_scatter, 4 * one.traffic[0].reduce_scatter);
        assert_eq!(four.traffic[0].all_gather, gathers * one.traffic[0].all_gather);
        assert!(one.exposed_s < four.exposed_s && four.step_s < 4.0 * one.step_s, "{zero:?}");
    }
}
