//! Clusters in one process that exchange updates in memory.

use std::sync::Arc;

use neuroshard::aggregate::{Aggregator, RoundLimits};
use neuroshard::codec::Codec;
use neuroshard::config::RunConfig;
use neuroshard::crypto::{Hash, PeerId};
use neuroshard::data::{Dataset, Loader};
use neuroshard::diloco::{
    Cluster, ClusterSetup, Fragment, InnerTrainer, OuterState, Received, Settings, StepAssignment,
    aggregate_round, fragments,
};
use neuroshard::ops::Kernels;
use neuroshard::parallel::Mesh;
use neuroshard::protocol::{SchedulePosition, SpanId, UpdateScale};
use neuroshard::train::{Plan, StopReasons, Trainer};
use neuroshard::{aggregate, backend, codec, diloco};

use crate::stages::even_stages;

/// A model with odd dimensions that trains in milliseconds.
const MICRO: &str = r#"
[model]
width = 48
layers = 3
heads = 3
kv_heads = 1
ffn = 72
vocab = 64
[device]
level = "auto"
threads = 1
[train]
steps = 80
seq_len = 18
batch_sequences = 6
micro_batch_sequences = 3
[optim]
lr = 3e-3
warmup_steps = 4
"#;

/// Everything that clusters of one job share.
pub struct Job {
    pub plan: Plan,
    pub device: backend::Config,
    pub kernels: Arc<dyn Kernels>,
    pub loader: Loader,
    pub codec: Arc<dyn Codec>,
    pub id: Hash,
}

impl Job {
    /// The micro model with `sets` over it.
    pub fn new(sets: &[&str]) -> Self {
        let sets: Vec<_> = sets.iter().map(|s| (*s).to_string()).collect();
        let config = RunConfig::from_text("micro", MICRO, &sets).unwrap_or_else(|e| panic!("{e}"));
        let dataset = Arc::new(Dataset::open(&config.data, 64).unwrap());
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let (seq_len, batch) = (plan.train.seq_len, plan.train.batch_sequences);
        Self {
            loader: Loader::new(dataset, plan.seed, seq_len, batch).unwrap(),
            kernels: backend::select(&config.device).unwrap(),
            device: config.device,
            codec: dense().into(),
            id: Hash([7; 32]),
            plan,
        }
    }

    pub fn trainer(&self) -> Trainer {
        self.trainer_on(&Mesh::single(self.plan.parallel.shards), &self.kernels)
    }

    /// A rank's trainer. It needs its own kernels: ranks wait for each other on their threads.
    pub fn trainer_on(&self, mesh: &Mesh, kernels: &Arc<dyn Kernels>) -> Trainer {
        let layers = even_stages(self.plan.dims.layers, mesh.stages())[mesh.stage()].clone();
        Trainer::new(kernels.clone(), &self.plan, mesh, layers).unwrap()
    }

    pub fn settings(&self, outer: &diloco::Config, peers: u64) -> Settings {
        Settings::new(outer, peers, self.codec.as_ref(), self.plan.dims.layers).unwrap()
    }

    /// The plain mean.
    pub fn aggregator(&self) -> Aggregator {
        Aggregator::new(&aggregate::Config::plain_mean())
    }
}

pub fn dense() -> Box<dyn Codec> {
    codec::Config { kind: codec::CodecKind::F32, ..Default::default() }.codec().unwrap()
}

/// Plain averaging of every `inner_steps` steps.
pub fn averaging(inner_steps: u64) -> diloco::Config {
    let (lr, momentum) = (Some(1.0), Some(0.0));
    diloco::Config { inner_steps, lr, momentum, ..diloco::Config::default() }
}

/// What a cluster has computed in an exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Work {
    pub losses: Vec<f64>,
    pub key: PeerId,
    /// With the bytes of all ranks.
    pub update: Received,
}

/// One rank of every cluster, which all train in every exchange.
pub struct Federation<'a> {
    pub job: &'a Job,
    pub clusters: Vec<Cluster>,
    /// This rank's slices.
    pub outer: Vec<OuterState>,
    /// By exchange and cluster.
    pub work: Vec<Vec<Work>>,
    /// All clusters restart after this many exchanges.
    pub span: u64,
    /// Batches per inner step.
    pub batches: u64,
}

impl<'a> Federation<'a> {
    pub fn new(job: &'a Job, outer: &diloco::Config, peers: u64) -> Self {
        Self::on(job, outer, peers, &Mesh::single(job.plan.parallel.shards))
    }

    pub fn on(job: &'a Job, outer: &diloco::Config, peers: u64, mesh: &Mesh) -> Self {
        let (kernels, settings) =
            (backend::select(&job.device).unwrap(), job.settings(outer, peers));
        let cluster = |_| {
            let (trainer, settings) = (job.trainer_on(mesh, &kernels), settings.clone());
            Cluster::new(ClusterSetup { trainer, settings, codec: job.codec.clone(), job: job.id })
        };
        let clusters: Vec<Cluster> = (0..peers).map(cluster).collect();
        let initial =
            |it: &Fragment| OuterState::new(&settings, it.read(clusters[0].inner()).unwrap());
        let states = fragments(&job.plan.dims, outer.fragments).iter().map(initial).collect();
        Self { job, clusters, outer: states, work: Vec::new(), span: u64::MAX, batches: 1 }
    }

    /// Trains and applies this many more exchanges.
    pub fn run(&mut self, exchanges: u64) {
        for _ in 0..exchanges {
            let exchange = self.work.len() as u64;
            let work: Vec<_> = (0..self.clusters.len()).map(|i| self.train(i, exchange)).collect();
            let received: Vec<_> = work.iter().map(|work| work.update.clone()).collect();
            self.work.push(work);
            let (cluster, rule) = (&self.clusters[0], self.job.aggregator());
            let id = cluster.update_id(exchange);
            let (codec, fragment) =
                (self.job.codec.as_ref(), cluster.fragment(id.fragment as usize));
            let (layout, own) =
                (&fragment.layout, fragment.owned_elements(cluster.inner().place()));
            let round =
                aggregate_round(&rule, RoundLimits::default(), &id, codec, layout, &received);
            self.outer[fragment.index].step(cluster.settings(), 0, &round.unwrap().aggregate[own]);
        }
    }

    /// Cluster `i`'s part of an exchange.
    pub fn train(&mut self, i: usize, exchange: u64) -> Work {
        let (peers, batches) = (self.clusters.len() as u64 * self.batches, self.batches);
        let (cluster, peer) = (&mut self.clusters[i], PeerId::from_index(i as u64));
        let schedule = cluster.settings();
        let (since, end) = (schedule.first_step(exchange), schedule.first_step(exchange + 1));
        let restarts = exchange.is_multiple_of(self.span);
        if restarts {
            cluster.restart(SpanId { first: exchange, author: peer }, since, &self.outer).unwrap();
        }
        let first = since * peers;
        let total_batches = self.job.plan.train.steps * peers;
        cluster.assign(
            StepAssignment { peer: i as u64 * batches, peers, since, first, batches },
            SchedulePosition {
                batches_before: first,
                batches_per_step: peers,
                total_batches,
                lr: None,
            },
        );
        let mut losses = Vec::new();
        for step in 0..end - since {
            if !restarts && step == cluster.settings().overlap_steps {
                let previous = cluster.update_id(exchange - 1).fragment as usize;
                cluster.follow(previous, &self.outer).unwrap();
            }
            losses.push(cluster.step(&self.job.loader, StopReasons::NONE).unwrap().loss);
        }
        let (part, mut bytes) = (cluster.contribute(exchange, &self.outer).unwrap(), Vec::new());
        let world = cluster.inner().mesh().world();
        for rank in 0..world.size() {
            let (mut length, mut theirs) = (part.len().to_le_bytes(), part.clone());
            world.broadcast(rank, &mut length).unwrap();
            theirs.resize(usize::from_le_bytes(length), 0);
            world.broadcast(rank, &mut theirs).unwrap();
            bytes.extend(theirs);
        }
        let update = Received { peer, weight: 1, scale: UpdateScale::FULL, bytes: bytes.into() };
        Work { losses, key: cluster.execution_key().public_key(), update }
    }
}
