//! Compares a GPU's kernels with the CPU's, before the first use of a GPU model in a profile.
//!
//! The test runs in a worker with a time limit. An operation that differs, fails, crashes or hangs
//! is tried again with its simplest kernels. A pass is cached per GPU model, driver, code of the
//! kernels, launch parameters and profile. A failure is not.
//!
//! The matmuls and attention of `bf16` depend on how the tensor cores round. They must be close to
//! the CPU's in f32, and the GPU's simplest kernels must repeat their bits.
//!
//! `diagnosis` adds whole training runs and their speed, for `neuroshard doctor --gpu`.

mod cases;
mod diagnosis;
mod report;
mod tasks;
mod train_run;
mod worker;
mod workloads;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

pub use diagnosis::diagnose_gpu;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::files;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::Unavailable;
use neuroshard_kernels::backend::cuda::{Cuda, modules};
use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::cases::OPERATIONS;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::{DeviceType, Kernels};
pub use report::{EntryStatus, GpuReportEntry};
use tasks::{CaseResults, GpuTask};
pub use tasks::{describe_driver, describe_gpu};
pub use train_run::TRAIN_WORKER;
pub use worker::GPU_WORKER;
use worker::{GpuWorker, TaskError};

/// Returns `kernels`, which `device` has selected. If they are a GPU's, they must match the CPU's
/// in `profile`, and those that do not are replaced by simpler ones.
pub fn verified_kernels(
    kernels: Arc<dyn Kernels>,
    device: &backend::Config,
    profile: Profile,
) -> Result<Arc<dyn Kernels>, Unavailable> {
    let Some(gpu) = Cuda::from_kernels(kernels.as_ref()) else { return Ok(kernels) };
    let mut test = SelfTest::new(tasks::describe_system(gpu)?, gpu.launches());
    if let Some(fallbacks) = test.cached_fallbacks(profile) {
        return Ok(with_fallbacks(kernels, &fallbacks));
    }
    // A GPU in exclusive mode serves only one process at a time.
    drop(kernels);
    test.run(&mut GpuWorker::new(device, None), &[profile], &mut |_| {});
    test.check(profile)?;
    Ok(with_fallbacks(backend::select(device)?, &test.fallbacks(profile)))
}

fn with_fallbacks(kernels: Arc<dyn Kernels>, ops: &[&str]) -> Arc<dyn Kernels> {
    let Some(gpu) = Cuda::from_kernels(kernels.as_ref()) else { return kernels };
    for op in ops {
        tracing::warn!(
            "the fastest {op} kernels fail the self-test on this GPU, so simpler ones are used; \
             please send us the report of `neuroshard doctor --gpu`"
        );
    }
    Arc::new(gpu.with_launches(simplified(gpu.launches(), ops)))
}

fn simplified(launches: Launches, ops: &[&str]) -> Launches {
    ops.iter().fold(launches, |launches, op| launches.with_simplest_kernels(op))
}

/// The self-test of one GPU, with its results so far.
struct SelfTest {
    /// The GPU, its driver, this build and the code of the kernels.
    system: String,
    launches: Launches,
    results: Vec<OperationResult>,
}

/// The result for the cases of an operation that only one profile uses, or that all use.
struct OperationResult {
    op: &'static str,
    profile: Option<Profile>,
    status: EntryStatus,
    /// Whether even the simplest kernels hang.
    hangs: bool,
    lines: Vec<String>,
}

impl OperationResult {
    fn concerns(&self, profile: Profile) -> bool {
        self.profile.is_none_or(|own| own == profile)
    }

    /// Whether further tests would only waste time.
    fn ends_test(&self) -> bool {
        self.hangs || self.status == EntryStatus::NotRun
    }

    fn entry(&self) -> GpuReportEntry {
        let profile = self.profile.map_or_else(String::new, |it| format!(" in {}", it.name()));
        let name = format!("{}{profile}", self.op);
        GpuReportEntry::new(SECTION, &name, self.status, &self.lines.join("\n"))
    }
}

impl SelfTest {
    fn new(system: String, launches: Launches) -> Self {
        Self { system, launches, results: Vec::new() }
    }

    /// Tests the kernels that `profiles` use, shows each result to `observer`, and caches them.
    fn run(
        &mut self,
        worker: &mut GpuWorker,
        profiles: &[Profile],
        observer: &mut dyn FnMut(GpuReportEntry),
    ) {
        for (op, ..) in OPERATIONS {
            for profile in [None].into_iter().chain(Profile::all_on(DeviceType::Gpu).map(Some)) {
                let is_user = |it: &Profile| profile.is_none_or(|own| own == *it);
                let is_needed = profiles.iter().any(|it| is_user(it) && !self.has_ended(*it));
                if is_needed && !cases::cases_of_profile(op, profile, None).is_empty() {
                    let result = self.test_operation(worker, op, profile);
                    observer(result.entry());
                    self.results.push(result);
                }
            }
        }
        for &profile in profiles {
            self.save(profile);
        }
    }

    fn test_operation(
        &self,
        worker: &mut GpuWorker,
        op: &'static str,
        profile: Option<Profile>,
    ) -> OperationResult {
        let mut attempt = |launches| {
            let system = self.system.clone();
            let task = GpuTask::Compare { system, op: op.into(), profile, launches };
            let outcome = worker.run::<CaseResults>(task);
            let hangs = matches!(outcome, Err(TaskError::Hung(_)));
            let (status, lines) = match outcome {
                Ok(CaseResults { has_failed: false, lines }) => (EntryStatus::Passed, lines),
                Ok(CaseResults { lines, .. }) => (EntryStatus::Failed, lines),
                Err(TaskError::Interrupted(why)) => (EntryStatus::NotRun, vec![why]),
                Err(error) => (EntryStatus::Failed, vec![error.to_string()]),
            };
            OperationResult { op, profile, status, hangs, lines }
        };
        let first = attempt(self.launches);
        let simplest = self.launches.with_simplest_kernels(op);
        if first.status != EntryStatus::Failed || simplest == self.launches {
            return first;
        }
        let second = attempt(simplest);
        let (status, heading) = match second.status {
            EntryStatus::Passed => (EntryStatus::Fallback, "the simplest kernels pass"),
            _ if second.lines == first.lines => return first,
            status => (status, "with the simplest kernels:"),
        };
        let lines = [first.lines, vec![heading.to_owned()], second.lines].concat();
        OperationResult { status, lines, ..second }
    }

    fn results_of(&self, profile: Profile) -> impl Iterator<Item = &OperationResult> {
        self.results.iter().filter(move |result| result.concerns(profile))
    }

    fn has_ended(&self, profile: Profile) -> bool {
        self.results_of(profile).any(OperationResult::ends_test)
    }

    /// The operations that have this `status` in `profile`.
    fn ops_with(&self, status: EntryStatus, profile: Profile) -> Vec<&'static str> {
        let results = self.results_of(profile).filter(|result| result.status == status);
        let mut ops = Vec::from_iter(results.map(|result| result.op));
        ops.dedup();
        ops
    }

    /// The operations that need their simplest kernels.
    fn fallbacks(&self, profile: Profile) -> Vec<&'static str> {
        self.ops_with(EntryStatus::Fallback, profile)
    }

    /// Fails unless every operation has kernels that match the CPU's in `profile`.
    fn check(&self, profile: Profile) -> Result<(), Unavailable> {
        if let Some(result) = self.results_of(profile).find(|it| it.status == EntryStatus::NotRun) {
            let why = result.lines.join("; ").replace(":; ", ": ");
            let reason = format!("the GPU self-test could not run {}: {why}", result.op);
            return Err(Unavailable { key: "device.kind", reason });
        }
        let Some(first) = self.results_of(profile).find(|it| it.status == EntryStatus::Failed)
        else {
            return Ok(());
        };
        let ops = self.ops_with(EntryStatus::Failed, profile).join(", ");
        let cause = first.lines.first().map_or("", String::as_str);
        if let Some(dir) = modules::folder() {
            let reason = format!(
                "the kernels in {} do not reproduce the CPU's results in {ops}: {cause}. Fix them, \
                 or unset the variable",
                dir.display()
            );
            return Err(Unavailable { key: modules::FOLDER_VARIABLE, reason });
        }
        let reason = format!(
            "this GPU does not reproduce the CPU's results in {ops}: {cause}. Please send us the \
             report of `neuroshard doctor --gpu`. Until it is fixed, use device.kind=cpu; with \
             device.self_test=false, results may be wrong and audits will fail"
        );
        Err(Unavailable { key: "device.self_test", reason })
    }

    /// Caches a pass with its fallbacks, or forgets an earlier one after a failure. Without a
    /// cache, the test only runs more often.
    fn save(&self, profile: Profile) {
        let Some(path) = self.cache_path(profile) else { return };
        if self.check(profile).is_ok() {
            let lines = self.fallbacks(profile).into_iter().map(|op| format!("{op}\n"));
            let text = lines.collect::<String>() + PASSED;
            _ = files::store_in_cache(&path, &path.with_file_name(".lock"), text.as_bytes());
        } else if !self.ops_with(EntryStatus::Failed, profile).is_empty() {
            _ = fs::remove_file(path);
        }
    }

    /// The fallbacks of an earlier pass, if there was one.
    fn cached_fallbacks(&self, profile: Profile) -> Option<Vec<&'static str>> {
        let text = fs::read_to_string(self.cache_path(profile)?).ok()?;
        let operation = |line| OPERATIONS.iter().map(|(op, ..)| *op).find(|op| *op == line);
        text.strip_suffix(PASSED)?.lines().map(operation).collect()
    }

    /// The cache file, if the user has a cache directory.
    fn cache_path(&self, profile: Profile) -> Option<PathBuf> {
        let key = format!("{} {:?}", self.system, self.launches);
        let key = Hash::digest(Domain::Bench, key.as_bytes());
        let name = format!("gpu-self-test-{}-{key}.txt", profile.name());
        Some(files::user_cache_dir()?.join(name))
    }
}

const SECTION: &str = "Self-test of GPU 0: each kernel against the CPU";
/// The last line of a cached pass, so that a partial file is not taken for one.
const PASSED: &str = "passed\n";
