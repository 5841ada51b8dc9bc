//! Measures what a round costs a member apart from training, with synthetic updates.
//!
//! Everything except the weights is real: files, hashes, QUIC on loopback, aggregation, snapshots.

use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_diloco::aggregate::DriftSampler;
use neuroshard_diloco::codec::{self, SLAB};
use neuroshard_diloco::genesis::{Genesis, NodeFootprint};
use neuroshard_diloco::history::{
    History, Locator, OuterSetup, ReplayInputs, SnapshotWriter, verify_blob,
};
use neuroshard_diloco::member::JobFailure;
use neuroshard_diloco::outer::{Cluster, InnerTrainer, OuterState, RankPlace};
use neuroshard_diloco::spool::{Spool, UpdateWork};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{View, ViewMut};
use neuroshard_model::Dims;
use neuroshard_node::p2p::BlobStore;
use neuroshard_protocol::{
    AcceptedUpdate, BlobRef, ClosedRound, DataShare, RoundPlan, SchedulePosition, Seat, SpanId,
    UpdateReceipt, UpdateScale, WorkResult,
};
use neuroshard_train::{self as train, WeightRange, peak_resident_bytes};
use rustix::time::{ClockId, clock_gettime};

use super::loopback::transfer_on_loopback;

/// The cost of one phase, per round.
#[derive(Clone, Debug)]
pub struct PhaseCost {
    pub phase: &'static str,
    pub wall_s: f64,
    /// CPU seconds, summed over all cores.
    pub cpu_s: f64,
    /// The size of the files that it writes.
    pub written_bytes: u64,
}

/// The costs of one process.
#[derive(Clone, Debug, Default)]
pub struct ProcessCosts {
    pub phases: Vec<PhaseCost>,
    /// The node's peak memory, or what the outer state adds to a trainer's rank.
    pub memory_bytes: u64,
}

/// A federation with synthetic updates in a scratch directory.
pub struct OverheadBench<'a> {
    genesis: &'a Genesis,
    setup: OuterSetup,
    dir: &'a Path,
    /// The other members' files.
    peers: Arc<BlobStore>,
    /// Normally distributed values, from which all weights and updates are sliced.
    noise: Vec<f32>,
    /// One snapshot interval, after the snapshot in `history`.
    rounds: Vec<ClosedRound>,
    history: History,
}

impl<'a> OverheadBench<'a> {
    /// Writes a snapshot and the updates of one snapshot interval into `dir`.
    pub fn new(genesis: &'a Genesis, dir: &'a Path) -> Result<Self, JobFailure> {
        let setup = OuterSetup::new(genesis, &genesis.plan(Hash([0; 32]))?)?;
        let mut noise = vec![0.0; SLAB + genesis.members.len()];
        let address = Address { seed: 1, purpose: Purpose::Test, step: 0, index: 0 };
        fill_normal(address, 1e-4, &mut noise);
        let peers = Arc::new(BlobStore::open(&dir.join("peers"))?);
        let history = History::create(&dir.join("history"))?;
        let mut bench = Self { genesis, setup, dir, peers, noise, rounds: Vec::new(), history };
        bench.write_snapshot()?;
        bench.write_rounds(1..1 + genesis.federation.snapshot_rounds)?;
        Ok(bench)
    }

    /// The node's phases. Call this first, because it reports the peak memory of this process.
    pub fn node(&self) -> Result<ProcessCosts, JobFailure> {
        let format = self.setup.format();
        let mut costs = ProcessCosts::default();
        let own = Arc::new(BlobStore::open(&self.dir.join("blobs"))?);
        let updates = &self.rounds[0].updates;
        let blobs: Vec<_> = updates.iter().map(|it| it.receipt.result.update).collect();
        costs.measure("store its update; download and upload the others'", 1, || {
            own.add_stream(File::open(self.peers.path_of(blobs[0].hash))?)?;
            transfer_on_loopback(&self.peers, &own, &blobs[1..])?;
            Ok(own.total_bytes())
        })?;
        costs.measure("validate the updates", 1, || {
            for (update, blob) in updates.iter().zip(&blobs) {
                verify_blob(&own.path_of(blob.hash), *blob)?;
                let file = File::open(own.path_of(blob.hash))?;
                format.check(1, 0, update.member, file, DriftSampler::new(blob.hash))?;
            }
            Ok(0)
        })?;
        let draft = self.dir.join("blobs/snapshot");
        let rounds = self.rounds.len() as u64;
        let pool = rayon::ThreadPoolBuilder::new().num_threads(NodeFootprint::threads(blobs.len()));
        let pool = pool.build()?;
        let snapshot = &self.history.snapshot_path(1);
        costs.measure("aggregate, step and hash into the next snapshot", rounds, || {
            let locate = &|it: BlobRef| self.peers.path_of(it.hash);
            let inputs = ReplayInputs {
                first: 1,
                snapshot,
                rounds: &self.rounds,
                locator: Locator::Updates(locate),
            };
            pool.install(|| self.setup.stream(inputs, Some(&draft)))?;
            Ok(format.snapshot_bytes(0))
        })?;
        costs.measure("hash the snapshot for serving", rounds, || {
            let (hash, size_bytes) =
                own.move_file(&draft).map(|it| (it.hash(), it.size_bytes()))?;
            own.retire(hash, size_bytes);
            own.purge(hash)?;
            Ok(0)
        })?;
        costs.memory_bytes = peak_resident_bytes().unwrap_or(0);
        Ok(costs)
    }

    /// The phases of rank 0 of `ranks`, without copies from a device or between ranks.
    pub fn trainer(&self, ranks: usize) -> Result<ProcessCosts, JobFailure> {
        let place = RankPlace { rank: 0, ranks };
        let format = self.setup.format();
        let mut costs = ProcessCosts::default();
        let mut model = None;
        let mut bytes = Vec::new();
        let kernels = backend::select(&backend::Config::cpu())?;
        let trainer =
            NoTraining { kernels, dims: *format.dims(0), place, weights: self.noise.clone() };
        let before = train::resident_bytes().unwrap_or(0);
        let mut cluster = Cluster::new(trainer, format.codec.clone(), format.job);
        self.history.catch_up(&self.setup, &mut model, place, 1..1, &|| true)?;
        let outer = model.as_ref().ok_or("no outer state")?.slice();
        cluster.restart(SpanId { first: 1, author: PeerId::from_index(0) }, 1, outer)?;
        costs.measure("read the weights and encode the update", 1, || {
            bytes = cluster.contribute(1, outer)?;
            Ok(0)
        })?;
        let spool = Spool::open(&self.dir.join("spool"))?;
        let own = &self.rounds[0].updates[0];
        bytes.resize(own.receipt.result.update.size_bytes as usize, 1);
        costs.measure("hash and publish the update", 1, || {
            std::hint::black_box(blake3::Hasher::new().update_rayon(&bytes).finalize());
            spool.write_update(&own.receipt, UpdateWork::default(), &bytes)?;
            Ok(bytes.len() as u64)
        })?;
        costs.measure("aggregate, step and hash (overlapped)", 1, || {
            self.history.catch_up(&self.setup, &mut model, place, 1..2, &|| true)?;
            Ok(0)
        })?;
        costs.measure("merge the outer step into the weights", 1, || {
            cluster.follow(model.as_ref().ok_or("no outer state")?.slice())?;
            Ok(0)
        })?;
        costs.memory_bytes = train::resident_bytes().unwrap_or(0).saturating_sub(before);
        Ok(costs)
    }

    fn write_snapshot(&self) -> Result<(), JobFailure> {
        let settings = self.genesis.outer_settings()?;
        let mut writer = SnapshotWriter::create(&self.setup, &self.history.snapshot_path(1), 1, 0)?;
        for slab in self.setup.format().layout(0).slabs() {
            writer.add(&OuterState::new(&settings, self.noise[..slab.range.len()].to_vec()))?;
        }
        Ok(writer.finish()?)
    }

    /// A member sends the same values in every round.
    fn write_rounds(&mut self, numbers: Range<u64>) -> Result<(), JobFailure> {
        let format = self.setup.format();
        let steps = self.genesis.outer.inner_steps;
        let members = self.genesis.members.len() as u64;
        let byzantine_weight = self.genesis.byzantine_fraction().times(members);
        let schedule =
            SchedulePosition { batches_before: 0, batches_per_step: 1, total_batches: 1, lr: None };
        let plan = |round| RoundPlan {
            round,
            first_step: 0,
            steps,
            size: 0,
            schedule,
            sources: Vec::new(),
            is_step_coded: false,
        };
        let empty = |plan| ClosedRound {
            plan,
            grows: false,
            byzantine_weight,
            updates: vec![],
            exempts_private: false,
        };
        self.rounds = numbers.map(plan).map(empty).collect();
        let codec = format.codec.as_ref();
        let layout = format.layout(0);
        let body = self.dir.join("body");
        for index in 0..members {
            let member = PeerId::from_index(index);
            let mut file = File::create(&body)?;
            for slab in layout.slabs() {
                let values = &self.noise[index as usize..][..slab.range.len()];
                let mut bytes = vec![];
                codec::encode_slab(codec, &mut values.to_vec(), &mut bytes);
                std::io::Write::write_all(&mut file, &bytes)?;
            }
            for closed in &mut self.rounds {
                let round = closed.plan.round;
                let header = codec::header(codec, layout, &format.id(round, member));
                let hash = self.peers.add_stream(header.chain(File::open(&body)?))?.hash();
                let update = BlobRef { hash, size_bytes: self.peers.size_bytes(hash).unwrap_or(0) };
                closed.updates.push(accepted(member, round, update));
            }
        }
        Ok(self.history.add_round(&self.rounds[0], |hash| self.peers.path(hash))?)
    }
}

fn accepted(member: PeerId, round: u64, update: BlobRef) -> AcceptedUpdate {
    let receipt = UpdateReceipt {
        round,
        span_start: round,
        outer_state: Hash([0; 32]),
        batches: 1,
        requested_batches: 1,
        largest_size: 0,
        result: WorkResult {
            update,
            losses: vec![],
            execution_key: None,
            epsilon_millionths: None,
        },
    };
    let data = DataShare { slot: 0, batches: 1, slots: 1, first: 0 };
    AcceptedUpdate {
        place: None,
        code: None,
        pay: Default::default(),
        member,
        seat: Seat(0),
        weight: 1,
        scale: UpdateScale::FULL,
        data,
        receipt,
    }
}

impl ProcessCosts {
    /// Runs a phase that serves `rounds` rounds, and returns the bytes that it has written.
    fn measure(
        &mut self,
        phase: &'static str,
        rounds: u64,
        run: impl FnOnce() -> Result<u64, JobFailure>,
    ) -> Result<(), JobFailure> {
        let cpu = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        let begun = Instant::now();
        let used = cpu();
        let written_bytes = run()? / rounds;
        let [wall_s, cpu_s] =
            [begun.elapsed(), cpu() - used].map(|it| it.as_secs_f64() / rounds as f64);
        self.phases.push(PhaseCost { phase, wall_s, cpu_s, written_bytes });
        Ok(())
    }
}

/// A trainer all of whose slabs share one buffer.
struct NoTraining {
    kernels: Arc<dyn Kernels>,
    dims: Dims,
    place: RankPlace,
    weights: Vec<f32>,
}

impl InnerTrainer for NoTraining {
    fn dims(&self) -> &Dims {
        &self.dims
    }

    fn kernels(&self) -> &dyn Kernels {
        self.kernels.as_ref()
    }

    fn place(&self) -> RankPlace {
        self.place
    }

    fn steps_done(&self) -> u64 {
        0
    }

    fn skip(&mut self, _: u64) {}

    fn read_ranges(&self, _: &[WeightRange], own: ViewMut<'_>) -> Result<(), train::Error> {
        let weights = View::from_slice(&self.weights[1..][..own.shape().len()], &own.shape());
        Ok(elementwise::copy(self.kernels.as_ref(), own, weights)?)
    }

    fn write_ranges(&mut self, _: &[WeightRange], own: ViewMut<'_>) -> Result<(), train::Error> {
        let weights = ViewMut::from_slice(&mut self.weights[..own.shape().len()], &own.shape());
        Ok(elementwise::copy(self.kernels.as_ref(), weights, own.as_view())?)
    }

    fn restart(&mut self, _: u64) -> Result<(), train::Error> {
        Ok(())
    }
}
