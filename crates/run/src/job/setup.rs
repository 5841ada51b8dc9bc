//! Setup steps that every kind of job shares: plan, checks, placement and deadline.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::{Diagnostic, Section};
use neuroshard_base::naming::named;
use neuroshard_data::{Corpus, Dataset, TOKENIZER_CONFIG};
use neuroshard_formats::checkpoint::Attachment;
use neuroshard_formats::export::GENERATION_CONFIG;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::Plan;
use neuroshard_train::parallel;
use neuroshard_train::parallel::{
    HostState, JobShape, MemoryBudget, Mesh, Placement, PlacementInput, Zero,
};

use super::{Error, TOKENIZER_FILE};
use crate::config::{Hardware, RunConfig};

/// The plan of a run with `config` on `dataset`.
pub fn plan_for(config: &RunConfig, dataset: &Dataset) -> Result<Plan, Error> {
    Ok(Plan::new(&config.parts(), dataset.hash())?)
}

/// The plan of a run with `config` on `hardware`. Without the hash of its `data`, it answers only
/// questions that do not depend on the dataset.
pub(super) fn plan_on(
    hardware: Hardware,
    config: &RunConfig,
    data: Option<Hash>,
) -> Result<Plan, Error> {
    let is_gpu_cluster = hardware.devices.has_gpus() && !hardware.is_pool;
    let config = if is_gpu_cluster { &config.with_gpu_micro_batch() } else { config };
    let any_data = || Hasher::new(Domain::Plan).finish();
    Ok(Plan::new(&config.parts(), data.unwrap_or_else(any_data))?)
}

/// The plan of a run with `config`, for questions that do not depend on its dataset.
pub fn plan_without_data(config: &RunConfig) -> Result<Plan, Error> {
    plan_on(Hardware::default(), config, None)
}

/// `config` without the layout of a cluster, because a pool chooses its own.
pub fn for_pool(config: &RunConfig) -> Result<RunConfig, Error> {
    if config.privacy.is_on() {
        return Err(Error::invalid("privacy.epsilon", NO_PRIVACY_IN_POOL));
    }
    let layout = ["parallel.stages", "parallel.memory_gib"];
    if let Some(key) = layout.into_iter().find(|key| config.given.contains(*key)) {
        return Err(Error::invalid(
            key,
            format!("a pool chooses its stages; limit memory with {}", named("memory_bytes")),
        ));
    }
    let mut config = config.clone();
    let parallel = &mut config.parallel;
    parallel.stages = 1;
    parallel.zero = parallel.zero.min(Zero::Moments);
    parallel.memory_gib.clear();
    Ok(config)
}

/// Checks that the model has an embedding row for every token of the dataset.
pub fn check_vocab(vocab: usize, dataset: &Dataset) -> Result<(), Error> {
    // Special tokens without a row do no harm unless the text has them.
    let has_rows = |corpus: &Corpus| {
        vocab >= corpus.tokenizer().text_vocab_size() && corpus.check_tokens(vocab).is_ok()
    };
    if vocab >= dataset.vocab_size() || dataset.corpora().all(has_rows) {
        return Ok(());
    }
    let data = dataset.corpus().dir().display();
    let needed = dataset.vocab_size();
    let message = format!("model.vocab: {vocab}, but the tokenizer of {data} has {needed} tokens");
    let remedy = format!("use {} or more", named("model.vocab").with(needed));
    Err(Diagnostic::new(message).with_remedy(remedy).see(Section::Tokenizer).into())
}

/// Warns if the sequences of a new run are too short for the chats of its datasets.
pub(super) fn warn_of_cut_chats(config: &RunConfig) {
    for problem in config.data.chat_manifests().filter_map(|it| it.cut_chats(config.train.seq_len))
    {
        tracing::warn!("{problem}");
    }
}

/// The files that make a checkpoint self-contained for inference: the tokenizer and, after training
/// on chats, their template and stop tokens.
pub fn attachments(dataset: &Dataset) -> Vec<Attachment> {
    let tokenizer = dataset.tokenizer();
    let mut files = vec![(TOKENIZER_FILE, tokenizer.json().to_vec())];
    if let Some(chat) = dataset.corpora().find_map(Corpus::chat_settings) {
        let generation = serde_json::json!({ "eos_token_id": dataset.stop_tokens() });
        files.push((TOKENIZER_CONFIG, format!("{chat:#}\n").into_bytes()));
        files.push((GENERATION_CONFIG, format!("{generation:#}\n").into_bytes()));
    } else {
        files.extend(tokenizer.settings_json().map(|bytes| (TOKENIZER_CONFIG, bytes)));
    }
    files.into_iter().map(|(name, bytes)| Attachment { name: name.into(), bytes }).collect()
}

/// Assigns layers to pipeline stages according to the memory of all ranks. Collective.
pub fn place_layers(plan: &Plan, mesh: &Mesh, kernels: &dyn Kernels) -> Result<Placement, Error> {
    let job = JobShape { uses_nccl: mesh.nccl_bytes().is_some(), ..plan.job_shape() };
    place_job(job, plan.parallel.stages, memory_of_ranks(plan, mesh, kernels)?)
}

/// The memory that each rank may use, for its tensors and for NCCL. Collective.
pub fn memory_of_ranks(
    plan: &Plan,
    mesh: &Mesh,
    kernels: &dyn Kernels,
) -> Result<Vec<MemoryBudget>, Error> {
    let mut device = kernels.memory();
    if let Some(device) = &mut device {
        device.free_bytes += mesh.nccl_bytes().unwrap_or(0);
    }
    Ok(parallel::memory_of_ranks(mesh.world().as_ref(), &plan.parallel, device.as_ref())?)
}

/// [`place_layers`] for ranks with these budgets, which keep `host_state` besides the model.
pub fn place_in_memory(
    plan: &Plan,
    host_state: HostState,
    memory: Vec<MemoryBudget>,
) -> Result<Placement, Error> {
    place_job(JobShape { host_state, ..plan.job_shape() }, plan.parallel.stages, memory)
}

fn place_job(job: JobShape, stages: usize, memory: Vec<MemoryBudget>) -> Result<Placement, Error> {
    let input = PlacementInput::new(job, stages, memory);
    let input = input.map_err(|reason| Error::invalid("parallel.stages", reason))?;
    Ok(parallel::place(&input.with_save_mode_that_fits()).map_err(Box::new)?)
}

/// The deadline of a run that `started` then: its own time limit or Slurm's.
pub fn deadline(wall_clock_s: u64, started: Instant) -> Option<Instant> {
    let own = started.checked_add(Duration::from_secs(wall_clock_s)).filter(|_| wall_clock_s > 0);
    let end = std::env::var("SLURM_JOB_END_TIME").ok().and_then(|text| text.parse().ok());
    let left = end.and_then(|end: u64| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
        Some(Duration::from_secs(end).saturating_sub(now))
    });
    let slurm = left.and_then(|left| Instant::now().checked_add(left));
    own.into_iter().chain(slurm).min()
}

pub const NO_PRIVACY_IN_POOL: &str =
    "a pool would send the private text to its machines; train without a pool";
