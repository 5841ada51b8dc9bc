//! The search for a job's layout: its pipeline stages, ZeRO stage, recomputation, batch shards,
//! accumulation and micro-batch. The defaults of a new run, `plan` and the remedies for a job that
//! does not fit all use it (docs/internals/cost-model.md, "Choosing a layout").

use std::iter::successors;

use neuroshard_kernels::ops::Profile;
use neuroshard_model::ActivationMode;

use super::config::{Zero, default_shards, largest_divisor};
use super::forecast::{Forecast, MachineSpeeds};
use super::gpu_record::gpu_slowdown;
use super::memory::JobShape;
use super::mesh::can_divide_shards;
use super::placement::{Placement, PlacementInput};

/// A job in a layout that fits its ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct Layout {
    /// The job, with the settings of this layout.
    pub input: PlacementInput,
    /// The layers of each stage.
    pub placement: Placement,
    /// The predicted time and traffic.
    pub forecast: Forecast,
}

/// A search for the fastest layout. It departs from the usual one only for a clear gain, because
/// a forecast is not exact.
#[derive(Clone, Copy)]
pub struct LayoutSearch<'a> {
    /// The job in its usual layout, which need not fit or match the ranks. Its micro-batch is an
    /// upper limit.
    pub usual: &'a PlacementInput,
    /// Whether a setting may change, given its key in [`PlacementInput::layout_settings`].
    pub is_free: &'a dyn Fn(&str) -> bool,
    pub machine: &'a MachineSpeeds,
}

impl LayoutSearch<'_> {
    /// The layout for a run: the best that fits. If none fits, it is about the smallest, so that an
    /// error can show what the run needs. `None` if no layout matches the ranks.
    pub fn choose(&self) -> Option<PlacementInput> {
        let mut scales = successors(Some(1.0), |scale| (*scale < 1e9).then_some(scale * 1.25));
        let best = scales.find_map(|scale| {
            let mut usual = self.usual.clone();
            for budget in &mut usual.budgets {
                budget.bytes = (budget.bytes as f64 * scale) as u64;
                // A host that lacks memory only makes the run save synchronously.
                budget.host_bytes = budget.host_bytes.and(Some(u64::MAX));
            }
            LayoutSearch { usual: &usual, ..*self }.best()
        })?;
        Some(PlacementInput { budgets: self.usual.budgets.clone(), ..best.input })
    }

    /// The best layout that fits.
    pub fn best(&self) -> Option<Layout> {
        self.best_of(self.fitting_layouts())
    }

    /// The best layout that fits if the GPUs compute in `precision` instead.
    pub fn best_in(&self, precision: Profile) -> Option<Layout> {
        let mut usual = self.usual.clone();
        let slowdown = |precision| gpu_slowdown(precision, self.usual.job.dims.width);
        let mut machine = *self.machine;
        machine.flops_per_s *= slowdown(usual.job.precision) / slowdown(precision);
        usual.job.precision = precision;
        let input = LayoutSearch { usual: &usual, machine: &machine, ..*self }.choose()?;
        let input = input.with_save_mode_that_fits();
        let placement = input.fitting()?;
        let forecast = Forecast::new(&input, &placement, &machine);
        Some(Layout { input, placement, forecast })
    }

    /// For each combination of stages, shards, ZeRO stage and recomputation that can fit, the
    /// layout with the best micro-batch.
    pub(super) fn fitting_layouts(&self) -> Vec<Layout> {
        let job = &self.usual.job;
        let ranks = self.usual.budgets.len();
        let zeros = self.values(ZERO, job.zero, Zero::ALL);
        let modes = [ActivationMode::Stored, ActivationMode::Recomputed];
        let trains = job.activation_mode != ActivationMode::ForwardOnly;
        let modes =
            self.values(RECOMPUTE, job.activation_mode, modes.into_iter().filter(|_| trains));
        let mut layouts = Vec::new();
        for stages in self.values(STAGES, self.usual.stages, 1..=job.dims.layers) {
            if !ranks.is_multiple_of(stages) || stages > job.dims.layers {
                continue;
            }
            // One shard per rank needs the least time and memory. More let the run use more ranks.
            let dp_size = ranks / stages;
            let shards =
                self.values(SHARDS, job.shards, [default_shards(job.batch_sequences), dp_size]);
            for shards in shards.into_iter().filter(|&shards| can_divide_shards(dp_size, shards)) {
                for &zero in &zeros {
                    for &activation_mode in &modes {
                        let job = JobShape { shards, zero, activation_mode, ..job.clone() };
                        layouts.extend(self.with_best_micro_batch(&job, stages));
                    }
                }
            }
        }
        layouts
    }

    fn with_best_micro_batch(&self, job: &JobShape, stages: usize) -> Option<Layout> {
        if !job.batch_sequences.is_multiple_of(job.shards) {
            return None;
        }
        // A shard's sequences over all sub-batches.
        let sequences = job.batch_sequences / job.shards;
        let divisors = |most| (1..=most).filter(|&count| sequences.is_multiple_of(count));
        // Other schedules hold a bounded number of micro-batches anyway.
        let most_steps = if job.is_breadth_first() && !job.is_private { sequences } else { 1 };
        let mut steps = self.values(ACCUMULATION, job.accumulation_steps, divisors(most_steps));
        steps.retain(|&steps| sequences.is_multiple_of(steps));
        steps.sort_unstable();
        let layout = |accumulation_steps: usize, at_most| {
            let micro_batch_sequences = largest_divisor(sequences / accumulation_steps, at_most);
            self.fit(JobShape { accumulation_steps, micro_batch_sequences, ..job.clone() }, stages)
        };
        // Each sub-batch repeats communication, so the fewest that fit are the fastest.
        let with_fewest_steps = |at_most| {
            let (&fewest, more) = steps.split_first()?;
            layout(fewest, at_most).or_else(|| {
                let too_few = more.partition_point(|&steps| layout(steps, at_most).is_none());
                layout(*more.get(too_few)?, at_most)
            })
        };
        let largest = job.micro_batch_sequences;
        let sizes = self.values(MICRO_BATCH, largest, divisors(largest.min(sequences)));
        self.best_of(sizes.into_iter().filter_map(with_fewest_steps))
    }

    /// The values of a setting to try: the usual one, and the `others` if it is free.
    fn values<T: PartialEq>(
        &self,
        key: &str,
        usual: T,
        others: impl IntoIterator<Item = T>,
    ) -> Vec<T> {
        let mut values = vec![usual];
        for value in others.into_iter().take_while(|_| (self.is_free)(key)) {
            if !values.contains(&value) {
                values.push(value);
            }
        }
        values
    }

    fn fit(&self, job: JobShape, stages: usize) -> Option<Layout> {
        let input = PlacementInput { job, stages, ..self.usual.clone() };
        let placement = input.fitting()?;
        let forecast = Forecast::new(&input, &placement, self.machine);
        Some(Layout { input, placement, forecast })
    }

    /// The first of the cheapest `layouts`.
    fn best_of(&self, layouts: impl IntoIterator<Item = Layout>) -> Option<Layout> {
        layouts.into_iter().min_by(|a, b| self.cost_s(a).total_cmp(&self.cost_s(b)))
    }

    /// The time of a step, plus a charge for each departure from the usual layout.
    fn cost_s(&self, Layout { input, forecast, .. }: &Layout) -> f64 {
        let usual = &self.usual.job;
        let job = &input.job;
        let changes = [
            input.stages != self.usual.stages,
            job.zero != usual.zero,
            job.activation_mode != usual.activation_mode,
            job.accumulation_steps != usual.accumulation_steps,
            job.shards != usual.shards && can_divide_shards(input.dp_size(), usual.shards),
        ];
        // The forecast does not know that small matmuls are slower.
        let usual_micro_batch = usual.largest_micro_batch(usual.micro_batch_sequences);
        let halvings = libm::log2(usual_micro_batch as f64 / job.micro_batch_sequences as f64);
        let changes = changes.into_iter().map(f64::from).sum::<f64>() + halvings.max(0.0) / 2.0;
        forecast.step_s + changes * (CHANGE_SHARE * forecast.step_s + CHANGE_S)
    }
}

impl JobShape {
    /// Whether the layout's setting `key` affects results, so that a run must keep it.
    pub fn orders_sums(&self, key: &str) -> bool {
        [SHARDS, ACCUMULATION].contains(&key) || key == MICRO_BATCH && !self.precision.is_exact()
    }

    /// The micro-batch that a `train.micro_batch_sequences` of `at_most` stands for.
    pub fn largest_micro_batch(&self, at_most: usize) -> usize {
        largest_divisor(self.batch_sequences / self.accumulation_steps / self.shards, at_most)
    }
}

impl PlacementInput {
    /// The keys and values of the settings that make up its layout.
    pub fn layout_settings(&self) -> [(&'static str, String); 6] {
        let job = &self.job;
        [
            (STAGES, self.stages.to_string()),
            (ZERO, u8::from(job.zero).to_string()),
            (RECOMPUTE, (job.activation_mode == ActivationMode::Recomputed).to_string()),
            (SHARDS, job.shards.to_string()),
            (ACCUMULATION, job.accumulation_steps.to_string()),
            (MICRO_BATCH, job.micro_batch_sequences.to_string()),
        ]
    }

    /// The settings that turn the layout of `other` into this one.
    pub fn changes_from(&self, other: &Self) -> Vec<(&'static str, String)> {
        // The other's micro-batch may have been limited only by its smaller shards.
        let may_grow =
            self.job.largest_micro_batch(usize::MAX) > other.job.largest_micro_batch(usize::MAX);
        let before = other.layout_settings();
        let mut settings = self.layout_settings().to_vec();
        settings.retain(|it| !before.contains(it) || it.0 == MICRO_BATCH && may_grow);
        settings
    }
}

/// The keys of [`PlacementInput::layout_settings`].
pub const LAYOUT_KEYS: [&str; 6] = [STAGES, ZERO, RECOMPUTE, SHARDS, ACCUMULATION, MICRO_BATCH];
const STAGES: &str = "parallel.stages";
const ZERO: &str = "parallel.zero";
const RECOMPUTE: &str = "model.recompute";
const SHARDS: &str = "parallel.shards";
const ACCUMULATION: &str = "train.accumulation_steps";
const MICRO_BATCH: &str = "train.micro_batch_sequences";

/// The share of a step that a change must save, besides [`CHANGE_S`].
const CHANGE_SHARE: f64 = 0.015;
/// Shorter times are dominated by what the forecast leaves out, such as launching kernels.
const CHANGE_S: f64 = 0.02;
