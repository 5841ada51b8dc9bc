//! The layout of a new run on GPUs: the fastest that fits, as far as its settings are not given.
//!
//! It is chosen at nominal speeds, so the same command on the same GPUs gives the same run. CPUs
//! keep the usual layout, because the free memory of a host changes all the time.

use neuroshard_base::crypto::Hash;
use neuroshard_model::ActivationMode;
use neuroshard_train::Plan;
use neuroshard_train::defaults::Choice;
use neuroshard_train::parallel::{LayoutSearch, MachineSpeeds, MemoryBudget, PlacementInput};

use super::{Derivation, Devices, RunConfig};

impl Derivation<'_> {
    /// It needs all other settings, because they determine the memory.
    pub(super) fn derive_layout(&mut self) {
        let Some(usual) = self.usual_layout() else { return };
        let RunConfig { model, train, parallel, given, .. } = &mut self.config;
        let has_memory_per_stage = parallel.memory_gib.len() > 1;
        let is_free =
            |key: &str| !(given.contains(key) || key == "parallel.stages" && has_memory_per_stage);
        let machine = MachineSpeeds::gpu_cluster(&usual.job, parallel.device_link);
        let search = LayoutSearch { usual: &usual, is_free: &is_free, machine: &machine };
        let Some(PlacementInput { job, stages, .. }) = search.choose() else { return };

        let choices = &mut self.choices;
        if stages != usual.stages {
            choices.apply("parallel.stages", &mut parallel.stages, fastest(stages));
        }
        if job.zero != usual.job.zero {
            choices.apply("parallel.zero", &mut parallel.zero, fastest(job.zero));
        }
        if job.activation_mode != usual.job.activation_mode {
            let recompute = fastest(job.activation_mode == ActivationMode::Recomputed);
            choices.apply("model.recompute", &mut model.recompute, recompute.some());
        }
        if job.accumulation_steps != usual.job.accumulation_steps {
            let steps = fastest(job.accumulation_steps);
            choices.apply("train.accumulation_steps", &mut train.accumulation_steps, steps);
        }
        if job.shards != parallel.shards(train.sub_batch_sequences()) {
            let reason = format!("{FASTEST} The run can resume on no more data-parallel ranks.");
            let shards = Choice::announced(job.shards, reason);
            choices.apply("parallel.shards", &mut parallel.shards, shards);
        }
        if job.micro_batch_sequences < job.largest_micro_batch(usual.job.micro_batch_sequences) {
            let sequences = fastest(job.micro_batch_sequences);
            choices.apply(
                "train.micro_batch_sequences",
                &mut train.micro_batch_sequences,
                sequences,
            );
        }
    }

    /// The run with its settings so far, if it is one whose layout is chosen.
    fn usual_layout(&self) -> Option<PlacementInput> {
        let hardware = self.context.hardware;
        if hardware.devices != Devices::GpusOfOneKind {
            return None;
        }
        // Validation reports why there is no plan. Its hash does not matter here.
        let mut job = Plan::new(&self.config.parts(), Hash([0; 32])).ok()?.job_shape();
        if !job.is_private {
            job.micro_batch_sequences = self.largest_gpu_micro_batch();
        }
        let parallel = &self.config.parallel;
        let free = || vec![hardware.gpu_free_bytes.unwrap_or(u64::MAX); hardware.ranks];
        let sizes = parallel.declared_bytes(hardware.ranks).unwrap_or_else(free).into_iter();
        let budgets =
            sizes.map(|bytes| MemoryBudget { bytes, host_bytes: Some(u64::MAX) }).collect();
        Some(PlacementInput { job, stages: parallel.stages, budgets, speeds: Vec::new() })
    }
}

fn fastest<T>(value: T) -> Choice<T> {
    Choice::announced(value, FASTEST)
}

const FASTEST: &str = "It is part of the fastest layout that fits the GPUs.";
