//! The checks of `neuroshard doctor --gpu`: the self-test, whole runs against the CPU, and speed.
//!
//! This process never calls the driver. All work runs in a worker, so that a crash or a hang is one
//! more entry of the report, and a deadline bounds the whole.

use std::env;
use std::time::{Duration, Instant};

use neuroshard_base::units::format_si;
use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::backend::{self, DeviceKind, Unavailable};
use neuroshard_train::parallel::gpu_slowdown;
use neuroshard_train::train::Profile;

use super::tasks::GpuTask;
use super::worker::{GpuWorker, TaskError};
use super::workloads::{
    MeasuredSpeed, SPEED_PRESET, Workload, WorkloadKind, WorkloadSize, speed_plan,
};
use super::{EntryStatus, GpuReportEntry, SelfTest, profile_name, simplified};

/// Tests the first GPU, and shows each entry of the report to `observer` as soon as it is known.
/// Ends within ten minutes. Returns whether the GPU can train in both profiles.
///
/// # Errors
/// If there is no GPU that this program can open. The report then says so too.
pub fn diagnose_gpu(observer: &mut dyn FnMut(GpuReportEntry)) -> Result<bool, Unavailable> {
    let device = backend::Config { kind: DeviceKind::Cuda, ..Default::default() };
    let mut worker = GpuWorker::new(&device, Some(Instant::now() + TIME_LIMIT));
    let system = describe_and_open(&mut worker, observer).map_err(|error| {
        observer(GpuReportEntry::new(GPUS, "opening", EntryStatus::Failed, &error.to_string()));
        Unavailable { key: "device.kind", reason: error.to_string() }
    })?;
    let mut self_test = SelfTest::new(system, Launches::default());
    self_test.run(&mut worker, &PROFILES, observer);

    let mut diagnosis = Diagnosis { worker, observer, self_test, problems: Vec::new() };
    diagnosis.compare("training", WorkloadKind::Training, Profile::Grid);
    diagnosis.compare("packed documents", WorkloadKind::PackedDocuments, Profile::Grid);
    diagnosis.compare("decoding", WorkloadKind::Decoding, Profile::Grid);
    diagnosis.compare("bf16 twice", WorkloadKind::PackedDocuments, Profile::Bf16);
    diagnosis.measure_speeds();
    Ok(diagnosis.conclude())
}

/// Reports the driver and the GPUs, opens the first, and returns its description.
fn describe_and_open(
    worker: &mut GpuWorker,
    observer: &mut dyn FnMut(GpuReportEntry),
) -> Result<String, TaskError> {
    let mut show = |name: &str, text: &str| {
        observer(GpuReportEntry::new(GPUS, name, EntryStatus::Info, text));
    };
    let detected = worker.run::<Vec<(String, String)>>(GpuTask::Detect);
    for (name, text) in detected.iter().flatten() {
        show(name, text);
    }
    // Its message often explains why the driver does not start.
    match worker.run::<Vec<String>>(GpuTask::QueryNvidiaSmi) {
        Ok(lines) if lines.is_empty() => show("nvidia-smi", "not found"),
        Ok(lines) => show("nvidia-smi", &lines.join("\n")),
        Err(error) => show("nvidia-smi", &error.to_string()),
    }
    detected?;
    worker.run(GpuTask::Open)
}

/// The checks that follow the self-test.
struct Diagnosis<'a> {
    worker: GpuWorker,
    observer: &'a mut dyn FnMut(GpuReportEntry),
    self_test: SelfTest,
    /// The checks that have failed or have no verdict.
    problems: Vec<(Profile, EntryStatus)>,
}

impl Diagnosis<'_> {
    /// Compares the hashes of a workload, first with a small model and then with a larger one.
    fn compare(&mut self, name: &str, kind: WorkloadKind, profile: Profile) {
        let mut status = EntryStatus::Passed;
        let mut lines = Vec::new();
        for (size, label) in
            [(WorkloadSize::OneLayer, "one-layer model"), (WorkloadSize::Tiny, "preset tiny")]
        {
            if status != EntryStatus::Passed || size == WorkloadSize::Tiny && self.is_emulated() {
                break;
            }
            let other = if profile == Profile::Grid { "on the CPU" } else { "in a second run" };
            match self.hashes(Workload { kind, size, profile }) {
                Ok([gpu, reference]) if gpu == reference => {
                    lines.push(format!("{gpu:.16} on the GPU and {other} ({label})"));
                }
                Ok([gpu, reference]) => {
                    status = EntryStatus::Failed;
                    lines.push(format!(
                        "{gpu:.16} on the GPU, but {reference:.16} {other} ({label})"
                    ));
                }
                Err(error) => {
                    status = status_of(&error);
                    lines.push(format!("{error} ({label})"));
                }
            }
        }
        if status != EntryStatus::Passed {
            self.problems.push((profile, status));
        }
        (self.observer)(GpuReportEntry::new(HASHES, name, status, &lines.join("\n")));
    }

    /// The GPU's hash and its reference: the CPU's in `grid`, and that of a second run in `bf16`.
    fn hashes(&mut self, workload: Workload) -> Result<[String; 2], TaskError> {
        let launches = Some(self.launches(workload.profile)?);
        let gpu = self.worker.run(GpuTask::Run { workload, launches })?;
        let launches = launches.filter(|_| workload.profile == Profile::Bf16);
        Ok([gpu, self.worker.run(GpuTask::Run { workload, launches })?])
    }

    /// The launch parameters that the self-test has chosen, unless it did not get to its end.
    fn launches(&self, profile: Profile) -> Result<Launches, TaskError> {
        if self.self_test.has_ended(profile) {
            return Err(TaskError::Interrupted("the self-test did not finish".to_owned()));
        }
        Ok(simplified(self.self_test.launches, &self.self_test.fallbacks(profile)))
    }

    /// Whether the stand-in driver interprets the kernels. One step of a larger model would then
    /// outlast the time limit, and look like a hang.
    fn is_emulated(&self) -> bool {
        self.self_test.system.starts_with("stand-in ") && env::var_os("STANDIN_DRY").is_none()
    }

    fn measure_speeds(&mut self) {
        let [Some(grid), Some(bf16)] = PROFILES.map(|profile| self.measure_speed(profile)) else {
            return;
        };
        let mut text = format!("{:.2} times as long, measured", grid.step_s / bf16.step_s);
        if let Ok(plan) = speed_plan(Profile::Grid, grid.micro_batch_sequences) {
            let predicted = gpu_slowdown(plan.precision, plan.dims.width);
            text += &format!("; {predicted:.2} is predicted for an H100");
        }
        (self.observer)(GpuReportEntry::new(SPEED, "grid against bf16", EntryStatus::Info, &text));
    }

    fn measure_speed(&mut self, profile: Profile) -> Option<MeasuredSpeed> {
        let speed = self.launches(profile).and_then(|launches| {
            if self.is_emulated() {
                return Err(TaskError::Interrupted("an emulated GPU is too slow".to_owned()));
            }
            self.worker.run::<MeasuredSpeed>(GpuTask::Time { profile, launches })
        });
        let (status, text) = match &speed {
            Ok(speed) => (EntryStatus::Info, describe_speed(speed)),
            Err(error) => (status_of(error), error.to_string()),
        };
        // A GPU that is too small for this model can still train others.
        if status == EntryStatus::Failed {
            self.problems.push((profile, status));
        }
        let name = format!("{SPEED_PRESET} in {}", profile_name(profile));
        (self.observer)(GpuReportEntry::new(SPEED, &name, status, &text));
        speed.ok()
    }

    /// Reports the verdict for each profile, and returns whether both work.
    fn conclude(&mut self) -> bool {
        let mut is_ready = true;
        for profile in PROFILES {
            let has = |status| {
                self.problems.contains(&(profile, status))
                    || !self.self_test.ops_with(status, profile).is_empty()
            };
            let (status, text) = if has(EntryStatus::Failed) {
                (EntryStatus::Failed, "do not train in this profile on this GPU")
            } else if has(EntryStatus::NotRun) {
                (EntryStatus::NotRun, "some checks have no verdict")
            } else if has(EntryStatus::Fallback) {
                (EntryStatus::Fallback, "this GPU can train, with some slower kernels")
            } else {
                (EntryStatus::Passed, "this GPU can train")
            };
            is_ready &= matches!(status, EntryStatus::Passed | EntryStatus::Fallback);
            (self.observer)(GpuReportEntry::new("Result", profile_name(profile), status, text));
        }
        is_ready
    }
}

fn status_of(error: &TaskError) -> EntryStatus {
    match error {
        TaskError::Interrupted(_) => EntryStatus::NotRun,
        TaskError::Failed(_) | TaskError::Hung(_) => EntryStatus::Failed,
    }
}

fn describe_speed(speed: &MeasuredSpeed) -> String {
    format!(
        "{:.0} tokens/s, {}, {:.0} ms a step, micro-batches of {}",
        speed.tokens_per_s,
        format_si(speed.flops_per_s, "FLOP/s"),
        speed.step_s * 1e3,
        speed.micro_batch_sequences
    )
}

const PROFILES: [Profile; 2] = [Profile::Grid, Profile::Bf16];
/// Leaves a minute to describe the host, and for the last worker to exit.
const TIME_LIMIT: Duration = Duration::from_secs(9 * 60);

const GPUS: &str = "Driver and GPUs (GPU 0 is tested)";
const HASHES: &str = "Whole runs: hashes of their results";
const SPEED: &str = "Training speed: steps of 32 sequences of 2,048 tokens";
