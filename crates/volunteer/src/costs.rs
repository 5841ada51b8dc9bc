//! What a run costs a volunteer, and whether its machine is large, fast and exact enough.

use std::sync::{Arc, LazyLock};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_diloco::genesis::{Genesis, VolunteerForecast};
use neuroshard_kernels::backend::malloc;
use neuroshard_kernels::ops::Kernels;
use neuroshard_node::{HostReply, JoinError, Readiness, VolunteerOffer, Welcome};
use neuroshard_protocol::{CodeKind, MAX_MEMBERS, MAX_ROUND_STEPS};
use neuroshard_run::job::{Error, check_gpu_heads, time_steps};
use neuroshard_train::Plan;
use neuroshard_train::parallel::{available_bytes, total_bytes};

use super::{VolunteerConfig, VolunteerDir, VolunteerLimits};

/// What the genesis file and the host's offer mean for a volunteer.
pub struct Costs {
    /// The federation's name.
    pub name: String,
    pub plan: Plan,
    pub offer: VolunteerOffer,
    /// The kind of its code, which decides how it is paid.
    pub kind: CodeKind,
    /// How many volunteers share the host's upload.
    pub places: u16,
    pub forecast: VolunteerForecast,
    /// The forecast's, with the datasets, the blocks, the logs and a margin.
    pub disk_bytes: u64,
    /// The datasets and a snapshot.
    pub download_bytes: u64,
}

/// The results of some checks of this machine, by name.
#[derive(Default)]
pub(super) struct Checks {
    pub results: Vec<(&'static str, Readiness)>,
    /// Whether one of them would also fail if no other program were running.
    pub is_hopeless: bool,
}

impl Costs {
    /// Allocates nothing that grows with the model, which a hostile host chooses.
    pub(super) fn new(
        genesis: &Genesis,
        welcome: &Welcome,
        reply: &HostReply,
    ) -> Result<Self, Error> {
        let is_plausible = |offer: &VolunteerOffer| {
            (1..=MAX_ROUND_STEPS).contains(&offer.inner_steps)
                && u32::from(offer.updates) <= MAX_MEMBERS
                && welcome.model_size as usize <= genesis.max_growths()
        };
        let offer =
            welcome.offer.filter(is_plausible).ok_or(JoinError::Other("an invalid offer"))?;
        let size = welcome.model_size as u8;
        let forecast = VolunteerForecast::new(genesis, size, offer.updates.into(), offer.round_ms)?;
        let files =
            forecast.disk_bytes.saturating_add(offer.dataset_bytes).saturating_add(CHAIN_BYTES);
        Ok(Self {
            name: genesis.federation.name.clone(),
            plan: genesis.member_plan(size)?,
            offer,
            kind: reply.kind,
            places: reply.places,
            forecast,
            disk_bytes: files.saturating_add(files / 4),
            download_bytes: forecast.join_bytes.saturating_add(offer.dataset_bytes),
        })
    }

    /// The payload of a round: its update goes up, and the outer step comes down.
    pub fn round_bytes(&self) -> u64 {
        self.forecast.update_bytes.saturating_add(self.forecast.step_bytes)
    }

    /// The traffic until a first update counts. After any longer pause it needs a new snapshot.
    pub(super) fn bytes_to_start(&self, dir: &VolunteerDir) -> u64 {
        let first = if dir.has_model() { self.forecast.join_bytes } else { self.download_bytes };
        first.saturating_add(self.round_bytes().saturating_mul(2))
    }

    /// Checks the disk and the memory that are free now, and the data volume.
    pub(super) fn check_room(&self, config: &VolunteerConfig, kernels: &dyn Kernels) -> Checks {
        let limits = &config.limits;
        let mut checks = Checks::default();
        let disk = Room { free: disk_bytes(config), at_best: limits.disk_bytes };
        checks.fit("disk", self.disk_bytes, disk, &MORE_DISK);
        let mut host_bytes = self.forecast.cpu_bytes();
        if let Some(gpu) = kernels.memory() {
            let room = Room { free: gpu.free_bytes, at_best: None };
            checks.fit("GPU", self.forecast.trainer.on_device(), room, "close other programs");
            host_bytes = self.forecast.host_bytes();
        }
        let at_best = [limits.memory_bytes, total_bytes()].into_iter().flatten().min();
        let free = [at_best, available_bytes()].into_iter().flatten().min().unwrap_or(u64::MAX);
        let remedy = &MORE_MEMORY;
        checks.fit("memory", host_bytes, Room { free, at_best }, remedy);
        if let Some(limit) = limits.monthly_bytes {
            let room = Room { free: limit, at_best: Some(limit) };
            checks.fit("data", self.bytes_to_start(&config.dir), room, &MORE_DATA);
        }
        checks
    }

    /// Trains a few steps twice, to check that the device is deterministic and fast enough.
    pub(super) fn try_steps(
        &self,
        limits: &VolunteerLimits,
        kernels: &Arc<dyn Kernels>,
    ) -> Result<Checks, Error> {
        let name = kernels.describe();
        let head_dim = self.plan.dims.head_dim;
        let mut results = Vec::new();
        if kernels.is_gpu() && check_gpu_heads(self.plan.precision, head_dim).is_err() {
            let what = format!("{name} has no kernels for heads of {head_dim}");
            results.push(("exact", Readiness::Bad(what, "use the CPU: set CUDA_VISIBLE_DEVICES=")));
        } else {
            let (first, first_s) = self.train(kernels)?;
            let (second, second_s) = self.train(kernels)?;
            malloc::release_free_pages();
            let exact = match first == second {
                true => Readiness::Good(format!("two trials agree on {name}")),
                false => Readiness::Bad(
                    format!("{name} gave {first} and {second} for the same steps"),
                    "its updates would fail the host's checks; test its memory, and undo any \
                     overclocking",
                ),
            };
            results.push(("exact", exact));
            results.push(("speed", self.judge_speed(first_s.min(second_s), limits)));
        }
        let is_hopeless = results.iter().any(|(_, check)| matches!(check, Readiness::Bad(..)));
        Ok(Checks { results, is_hopeless })
    }

    /// Trains on fixed tokens. Returns a digest of the last gradients, and the seconds per step.
    fn train(&self, kernels: &Arc<dyn Kernels>) -> Result<(Hash, f64), Error> {
        let (trainer, fastest) = time_steps(kernels, &self.plan, TRIAL_STEPS)?;
        Ok((trainer.gradient_digest(), fastest))
    }

    fn judge_speed(&self, step_s: f64, limits: &VolunteerLimits) -> Readiness {
        let compute_s = step_s * self.offer.inner_steps as f64;
        // It cannot send its update before it has the step and has computed.
        let transfer_s = limits
            .bytes_per_second
            .map_or(0.0, |rate| self.round_bytes() as f64 / rate.get() as f64);
        let mut what = format!("a round needs {} of compute", format_duration(compute_s));
        if transfer_s > 0.0 {
            what += &format!(" and {} of transfers", format_duration(transfer_s));
        }
        if self.offer.round_ms == 0 {
            return Readiness::Poor(what, "the federation's pace is not known yet");
        }
        let round_s = self.offer.round_ms as f64 / 1e3;
        what += &format!("; the federation closes one in {}", format_duration(round_s));
        // A round waits an eighth of its time, and the next one counts a late update.
        let rounds = (compute_s + transfer_s) / round_s;
        if rounds >= 2.0 || transfer_s >= round_s {
            Readiness::Bad(what, &TOO_SLOW)
        } else if rounds > 1.125 {
            Readiness::Poor(what, "only every other round will count an update")
        } else {
            Readiness::Good(what)
        }
    }
}

/// How much of a resource there is, in bytes.
struct Room {
    free: u64,
    /// If other programs used none. `None` if that is unknown.
    at_best: Option<u64>,
}

impl Checks {
    /// The names of those that have failed.
    pub fn failed(&self) -> Vec<&'static str> {
        let failed = self.results.iter().filter(|(_, check)| matches!(check, Readiness::Bad(..)));
        failed.map(|(name, _)| *name).collect()
    }

    pub fn extend(&mut self, more: &Self) {
        self.results.extend(more.results.iter().cloned());
        self.is_hopeless |= more.is_hopeless;
    }

    fn fit(&mut self, name: &'static str, needed: u64, room: Room, remedy: &'static str) {
        let size = |bytes| format_si(bytes as f64, "B");
        let what = match room.free {
            u64::MAX => format!("needs {}; what is free is unknown", size(needed)),
            free => format!("needs {}, may use {}", size(needed), size(free)),
        };
        let fits = needed <= room.free;
        self.results
            .push((name, if fits { Readiness::Good(what) } else { Readiness::Bad(what, remedy) }));
        self.is_hopeless |= room.at_best.is_some_and(|most| needed > most);
    }
}

/// What the directory may grow to now. If its disk cannot be measured, only the limit applies.
fn disk_bytes(config: &VolunteerConfig) -> u64 {
    let free = files::free_bytes(config.dir.path()).unwrap_or(u64::MAX);
    let room = free.saturating_add(config.dir.used_bytes());
    config.limits.disk_bytes.unwrap_or(room / 2).min(room)
}

/// The disk limit, less a margin for what is written between two measurements.
pub(super) fn usable_disk_bytes(config: &VolunteerConfig) -> u64 {
    disk_bytes(config) / 10 * 9
}

/// The recent blocks, and the logs.
const CHAIN_BYTES: u64 = 256 << 20;
/// The first one also touches the memory for the first time.
const TRIAL_STEPS: usize = 2;
static MORE_DISK: LazyLock<String> = LazyLock::new(|| {
    format!(
        "free some, raise {disk}, or use another {dir}",
        disk = named("disk_bytes"),
        dir = named("dir")
    )
});
static MORE_MEMORY: LazyLock<String> =
    LazyLock::new(|| format!("raise {}, or close other programs", named("memory_bytes")));
static MORE_DATA: LazyLock<String> = LazyLock::new(|| format!("raise {}", named("monthly_bytes")));
static TOO_SLOW: LazyLock<String> = LazyLock::new(|| {
    format!(
        "too slow: no update would count; raise {threads} or {mbit}",
        threads = named("threads"),
        mbit = named("bytes_per_second")
    )
});
