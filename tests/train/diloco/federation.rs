//! Clusters in one process that exchange updates in memory.

use std::sync::Arc;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_data::Loader;
use neuroshard_diloco::aggregate::{Aggregator, RoundLimits};
use neuroshard_diloco::codec::{Codec, CodecKind};
use neuroshard_diloco::outer::{
    Cluster, InnerTrainer, OuterState, Received, Settings, StepAssignment, aggregate_round,
};
use neuroshard_diloco::{aggregate, codec, outer};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::{SchedulePosition, SpanId, UpdateScale};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, StopReasons, Trainer};

use crate::flat_weights::FlatWeights;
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
        let dataset = crate::datasets::with_tokens_below(64);
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let seq_len = plan.train.seq_len;
        let batch = plan.train.batch_sequences;
        Self {
            loader: Loader::new(dataset, plan.seed, seq_len, batch).unwrap(),
            kernels: backend::select(&config.device).unwrap(),
            device: config.device,
            codec: codec_of(CodecKind::F32),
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
        let mut trainer = Trainer::new(kernels.clone(), &self.plan, mesh, layers).unwrap();
        // On a GPU, outer steps and private steps must not leave stale weights in the cache.
        trainer.cache_weights(u64::MAX).unwrap();
        trainer
    }

    /// The plain mean.
    pub fn aggregator(&self) -> Aggregator {
        Aggregator::new(&aggregate::Config::plain_mean())
    }
}

pub fn codec_of(kind: CodecKind) -> Arc<dyn Codec> {
    codec::Config { kind }.codec().into()
}

/// All weights, in canonical order.
pub fn flat_weights(trainer: &Trainer) -> Vec<f32> {
    let mut weights = vec![f32::NAN; trainer.plan().dims.parameters() as usize];
    trainer.read_weights(&mut weights).unwrap();
    weights
}

/// Plain averaging of every `inner_steps` steps.
pub fn averaging(inner_steps: u64) -> outer::Config {
    outer::Config { inner_steps, lr: 1.0, momentum: Some(0.0), overlap_steps: 0 }
}

/// What a cluster has computed in a round.
#[derive(Clone, Debug, PartialEq)]
pub struct Work {
    pub losses: Vec<f64>,
    pub key: PeerId,
    /// With the bytes of all ranks.
    pub update: Received,
}

/// One rank of every cluster, which all train in every round.
pub struct Federation<'a> {
    pub job: &'a Job,
    pub settings: Settings,
    pub clusters: Vec<Cluster>,
    /// This rank's slice.
    pub outer: OuterState,
    /// By round and cluster.
    pub work: Vec<Vec<Work>>,
    /// All clusters restart after this many rounds.
    pub span: u64,
    /// Batches per inner step.
    pub batches: u64,
    /// If set, every inner step of cluster 0 adds its old minus its new weights.
    pub progress: Option<Vec<f64>>,
}

impl<'a> Federation<'a> {
    pub fn new(job: &'a Job, outer: &outer::Config, peers: u64) -> Self {
        Self::on(job, outer, peers, &Mesh::single(job.plan.parallel.shards))
    }

    pub fn on(job: &'a Job, outer: &outer::Config, peers: u64, mesh: &Mesh) -> Self {
        let kernels = backend::select(&job.device).unwrap();
        let settings = Settings::new(outer).unwrap();
        let cluster = |_| {
            let trainer = job.trainer_on(mesh, &kernels);
            Cluster::new(trainer, job.codec.clone(), job.id)
        };
        let clusters: Vec<Cluster> = (0..peers).map(cluster).collect();
        let weights = clusters[0].partition().read(clusters[0].inner()).unwrap();
        let outer = OuterState::new(&settings, weights);
        Self {
            job,
            settings,
            clusters,
            outer,
            work: Vec::new(),
            span: u64::MAX,
            batches: 1,
            progress: None,
        }
    }

    /// Trains and applies this many more rounds.
    pub fn run(&mut self, rounds: u64) {
        for _ in 0..rounds {
            let round = self.work.len() as u64;
            let work: Vec<_> = (0..self.clusters.len()).map(|i| self.train(i, round)).collect();
            let received: Vec<_> = work.iter().map(|work| work.update.clone()).collect();
            self.work.push(work);
            let cluster = &self.clusters[0];
            let rule = self.job.aggregator();
            let id = cluster.update_id(round);
            let codec = self.job.codec.as_ref();
            let layout = &cluster.partition().layout;
            let own = cluster.partition().owned_elements(cluster.inner().place());
            let aggregated =
                aggregate_round(&rule, RoundLimits::default(), &id, codec, layout, &received);
            let rounds = self.job.plan.train.steps / self.settings.inner_steps;
            let weights = received.iter().map(|update| update.weight);
            let rates = self.settings.rates(round, rounds, weights);
            self.outer.step(rates, 0, &aggregated.unwrap()[own]);
        }
    }

    /// Cluster `i`'s part of a round.
    pub fn train(&mut self, i: usize, round: u64) -> Work {
        let peers = self.clusters.len() as u64 * self.batches;
        let batches = self.batches;
        let cluster = &mut self.clusters[i];
        let peer = PeerId::from_index(i as u64);
        let steps = self.settings.inner_steps;
        let since = round * steps;
        let restarts = round.is_multiple_of(self.span);
        if restarts {
            cluster.restart(SpanId { first: round, author: peer }, since, &self.outer).unwrap();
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
        for step in 0..steps {
            if !restarts && step == self.settings.overlap_steps {
                cluster.follow(&self.outer).unwrap();
            }
            let progress = self.progress.as_mut().filter(|_| i == 0);
            let watched = progress.map(|progress| (progress, flat_weights(cluster.inner())));
            losses.push(cluster.step(&self.job.loader, StopReasons::NONE).unwrap().loss);
            if let Some((progress, old)) = watched {
                let new = flat_weights(cluster.inner());
                for (index, sum) in progress.iter_mut().enumerate() {
                    *sum += f64::from(old[index]) - f64::from(new[index]);
                }
            }
        }
        let part = cluster.contribute(round, &self.outer).unwrap();
        let mut bytes = Vec::new();
        let world = cluster.inner().mesh().world();
        for rank in 0..world.size() {
            let mut length = part.len().to_le_bytes();
            let mut theirs = part.clone();
            world.broadcast(rank, &mut length).unwrap();
            theirs.resize(usize::from_le_bytes(length), 0);
            world.broadcast(rank, &mut theirs).unwrap();
            bytes.extend(theirs);
        }
        let update = Received {
            peer,
            weight: 1,
            scale: UpdateScale::FULL,
            is_exempt: false,
            bytes: bytes.into(),
        };
        Work { losses, key: cluster.execution_key().public_key(), update }
    }
}
