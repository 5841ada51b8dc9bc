//! The checks of `neuroshard doctor --gpu`: the self-test, whole runs against the CPU, and speed.
//!
//! This process never calls the driver. All work runs in other processes, so that a crash or a hang
//! is one more entry of the report, and a deadline bounds the whole.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};
use std::{env, fmt};

use neuroshard_base::units::format_si;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::backend::{DeviceKind, Unavailable};
use neuroshard_kernels::ops::{DeviceType, Profile};
use neuroshard_train::parallel::{gpu_slowdown, slowdown_source};

use super::tasks::{GpuTask, OpenedGpu};
use super::train_run::{TrainOutput, train, without_home};
use super::worker::{GpuWorker, TaskError};
use super::workloads::{
    MeasuredSpeed, SPEED_PRESET, Workload, WorkloadKind, WorkloadSize, speed_plan,
};
use super::{EntryStatus, GpuReportEntry, SelfTest, simplified};

/// Tests all visible GPUs, and shows each entry of the report to `observer` as soon as it is known.
/// Ends within ten minutes. Returns whether they can train in both profiles.
///
/// # Errors
/// If there is no GPU that this program can open. The report then says so too.
pub fn diagnose_gpu(observer: &mut dyn FnMut(GpuReportEntry)) -> Result<bool, Unavailable> {
    let device = backend::Config { kind: DeviceKind::Cuda, ..Default::default() };
    let deadline = Instant::now() + TIME_LIMIT;
    let mut worker = GpuWorker::new(&device, Some(deadline));
    let (system, gpus) = describe_and_open(&mut worker, observer).map_err(|error| {
        observer(GpuReportEntry::new(GPUS, "opening", EntryStatus::Failed, &error.to_string()));
        Unavailable { key: "device.kind", reason: error.to_string() }
    })?;
    let mut self_test = SelfTest::new(system, Launches::default());
    let profiles = Vec::from_iter(Profile::all_on(DeviceType::Gpu));
    self_test.run(&mut worker, &profiles, observer);

    // A GPU in exclusive mode serves only one process at a time.
    worker.stop();

    let mut diagnosis =
        Diagnosis { worker, observer, self_test, gpus, deadline, problems: Vec::new() };
    for profile in Profile::all_on(DeviceType::Gpu) {
        diagnosis.train_everywhere(profile);
    }
    diagnosis.compare("packed documents", WorkloadKind::PackedDocuments);
    diagnosis.compare("decoding", WorkloadKind::Decoding);
    diagnosis.measure_speeds();
    Ok(diagnosis.conclude())
}

/// Reports the driver and the GPUs, and opens the first. Returns the description of its system,
/// and that of each GPU.
fn describe_and_open(
    worker: &mut GpuWorker,
    observer: &mut dyn FnMut(GpuReportEntry),
) -> Result<(String, Vec<String>), TaskError> {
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
    // The first line is the driver's.
    let gpus = detected?.into_iter().skip(1).map(|(_, description)| description).collect();
    let OpenedGpu { system, folder } = worker.run(GpuTask::Open)?;
    if let Some(notice) = folder {
        show("kernels", &without_home(&notice.text));
    }
    Ok((system, gpus))
}

/// The checks that follow the self-test.
struct Diagnosis<'a> {
    worker: GpuWorker,
    observer: &'a mut dyn FnMut(GpuReportEntry),
    self_test: SelfTest,
    /// The description of each GPU.
    gpus: Vec<String>,
    deadline: Instant,
    problems: Vec<Problem>,
}

/// A check that has failed or has no verdict.
struct Problem {
    profile: Profile,
    status: EntryStatus,
    place: Place,
}

/// Where a run computes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Place {
    Cpu,
    Gpu(usize),
    AllGpus,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu => f.write_str("the CPU"),
            Self::Gpu(index) => write!(f, "GPU {index}"),
            Self::AllGpus => f.write_str("all GPUs together"),
        }
    }
}

impl Diagnosis<'_> {
    /// Runs `train` on each GPU, and then on all together.
    fn train_everywhere(&mut self, profile: Profile) {
        // In `bf16`, only GPUs of one model have the same bits.
        let can_cooperate = profile.is_exact() || self.gpus.iter().all(|it| *it == self.gpus[0]);
        let all = (self.gpus.len() > 1 && can_cooperate).then_some(Place::AllGpus);
        let section = if profile.is_exact() { GRID_RUNS } else { BF16_RUNS };
        let mut references = HashMap::new();
        for place in (0..self.gpus.len()).map(Place::Gpu).chain(all) {
            let outcome = self.check_training(profile, place, &mut references);
            self.report(section, &place.to_string(), profile, place, outcome);
        }
    }

    /// Compares a run with the CPU's in `grid`, and in `bf16` with another on the first GPU of its
    /// model. `references` keeps the hashes of those.
    fn check_training(
        &self,
        profile: Profile,
        place: Place,
        references: &mut HashMap<Place, String>,
    ) -> Result<String, TaskError> {
        self.launches(profile)?;
        if place == Place::AllGpus && self.problems.iter().any(|it| it.profile == profile) {
            return Err(TaskError::Interrupted("each GPU must first pass alone".to_owned()));
        }
        let TrainOutput { state_hash, link } = self.train(profile, place)?;
        let first_of_model = |index| self.gpus.iter().position(|it| *it == self.gpus[index]);
        let other = match place {
            _ if profile.is_exact() => Place::Cpu,
            Place::Gpu(index) => Place::Gpu(first_of_model(index).unwrap_or(index)),
            _ => FIRST_GPU,
        };
        let reference = match references.entry(other) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => match self.train(profile, other) {
                Ok(output) => new.insert(output.state_hash),
                Err(error) if other == place => return Err(error),
                Err(error) => return Err(TaskError::Interrupted(format!("on {other}: {error}"))),
            },
        };
        let link = link.map_or_else(String::new, |link| format!("\ngradients {link}"));
        Ok(compare_hashes(&state_hash, reference, other)? + &link)
    }

    fn train(&self, profile: Profile, place: Place) -> Result<TrainOutput, TaskError> {
        let (ranks, device) = match place {
            Place::Cpu => (1, "device.kind=cpu".to_owned()),
            Place::Gpu(index) => (1, format!("device.kind=cuda device.index={index}")),
            Place::AllGpus => {
                (self.gpus.len(), "device.kind=cuda parallel.oversubscribe=true".to_owned())
            }
        };
        let size = self.size().settings(self.gpus.len());
        let profile = profile.name();
        let settings = format!("{size} {device} numerics.profile={profile} optim.kind=muon");
        train(ranks, &settings, self.deadline)
    }

    /// Compares the hash of a workload with the CPU's.
    fn compare(&mut self, name: &str, kind: WorkloadKind) {
        let workload = Workload { kind, size: self.size() };
        let outcome = self.launches(Profile::Grid).and_then(|launches| {
            let mut run = |launches| self.worker.run::<String>(GpuTask::Run { workload, launches });
            compare_hashes(&run(Some(launches))?, &run(None)?, Place::Cpu)
        });
        self.report(HASHES, name, Profile::Grid, FIRST_GPU, outcome);
    }

    fn report(
        &mut self,
        section: &'static str,
        name: &str,
        profile: Profile,
        place: Place,
        outcome: Result<String, TaskError>,
    ) {
        let status = outcome.as_ref().map_or_else(status_of, |_| EntryStatus::Passed);
        if status != EntryStatus::Passed {
            self.problems.push(Problem { profile, status, place });
        }
        let text = outcome.unwrap_or_else(|error| error.to_string());
        (self.observer)(GpuReportEntry::new(section, name, status, &text));
    }

    fn size(&self) -> WorkloadSize {
        if self.is_emulated() { WorkloadSize::OneLayer } else { WorkloadSize::Tiny }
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
        let speeds = [Profile::Grid, Profile::Bf16].map(|profile| self.measure_speed(profile));
        let [Some(grid), Some(bf16)] = speeds else {
            return;
        };
        let mut text = format!("{:.2} times as long, measured", grid.step_s / bf16.step_s);
        if let Ok(plan) = speed_plan(Profile::Grid, grid.micro_batch_sequences) {
            let predicted = gpu_slowdown(plan.precision, plan.dims.width);
            text += &format!("; {predicted:.2} is predicted for an {}", slowdown_source());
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
            self.problems.push(Problem { profile, status, place: FIRST_GPU });
        }
        let name = format!("{SPEED_PRESET} in {}", profile.name());
        (self.observer)(GpuReportEntry::new(SPEED, &name, status, &text));
        speed.ok()
    }

    /// Reports the verdict for each profile, and returns whether both work.
    fn conclude(&mut self) -> bool {
        let mut is_ready = true;
        for profile in Profile::all_on(DeviceType::Gpu) {
            // A run on a healthy GPU may have cached a pass for the model of a faulty one.
            self.self_test.save(profile);
            let places = |status| {
                let problems = self.problems.iter().filter(|it| it.profile == profile);
                let places = problems.filter(|it| it.status == status).map(|it| it.place);
                let is_in_self_test = !self.self_test.ops_with(status, profile).is_empty();
                BTreeSet::from_iter(places.chain(is_in_self_test.then_some(FIRST_GPU)))
            };
            let failed = Vec::from_iter(places(EntryStatus::Failed).iter().map(Place::to_string));
            let subject = if self.gpus.len() > 1 { "these GPUs" } else { "this GPU" };
            let (status, text) = if !failed.is_empty() {
                (
                    EntryStatus::Failed,
                    format!("do not train in this profile on {}", failed.join(" or ")),
                )
            } else if !places(EntryStatus::NotRun).is_empty() {
                (EntryStatus::NotRun, "some checks have no verdict".to_owned())
            } else if !places(EntryStatus::Fallback).is_empty() {
                (EntryStatus::Fallback, format!("{subject} can train, with some slower kernels"))
            } else {
                (EntryStatus::Passed, format!("{subject} can train"))
            };
            is_ready &= matches!(status, EntryStatus::Passed | EntryStatus::Fallback);
            (self.observer)(GpuReportEntry::new("Result", profile.name(), status, &text));
        }
        is_ready
    }
}

/// The line of the report for a `hash` that must equal the `reference` of a run on `other`.
fn compare_hashes(hash: &str, reference: &str, other: Place) -> Result<String, TaskError> {
    if hash == reference {
        return Ok(format!("{hash:.16}, as in another run on {other}"));
    }
    Err(TaskError::Failed(format!("{hash:.16}, but {reference:.16} in another run on {other}")))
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

const FIRST_GPU: Place = Place::Gpu(0);
/// Leaves a minute to describe the host, and for the last worker to exit.
const TIME_LIMIT: Duration = Duration::from_secs(9 * 60);

const GPUS: &str = "Driver and GPUs";
const GRID_RUNS: &str = "`neuroshard train` in grid, from start to exit: state hashes";
const BF16_RUNS: &str = "`neuroshard train` in bf16, from start to exit: state hashes";
const HASHES: &str = "Other runs on GPU 0, in grid: hashes of their results";
const SPEED: &str = "Training speed of GPU 0: steps of 32 sequences of 2,048 tokens";
