//! Completes the statement of a member's model with names, and with the loss on each corpus.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_data::{self as data, Batch, Corpus, Dataset};
use neuroshard_kernels::backend;
use neuroshard_model::MicroBatch;
use neuroshard_node::{MemberList, NodeStatus, corpus_bundle, short_id};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::provenance::{ChainSummary, CorpusCredit, Statement};
use neuroshard_train::weights::ModelFiles;
use neuroshard_train::{StopSignal, evaluate_sources};

use super::agreed::AgreedModel;
use crate::job::{Error, WeightLoader, open_device};

/// The names that the member in `dir` knows, which its `status` shows too.
pub(super) fn names_in(dir: &Path) -> impl Fn(&PeerId) -> String + use<> {
    let stated = stated_in(dir).map(|statement| statement.members).unwrap_or_default();
    let listed = MemberList::read(dir).map(|list| list.members).unwrap_or_default();
    move |key| {
        let stated = stated.iter().find(|it| it.key == *key).map(|it| it.name.clone());
        let listed = || listed.iter().find(|it| it.key == *key).map(|it| it.name.clone());
        stated.or_else(listed).unwrap_or_else(|| short_id(key))
    }
}

/// The statement in the status of the member in `dir`.
pub(super) fn stated_in(dir: &Path) -> Option<Statement> {
    NodeStatus::read(dir)?.statement
}

impl AgreedModel {
    /// Gives the statement of `chain` the losses of these weights that its member has not measured.
    /// Nothing must keep anybody from rescuing the weights, so a failure is only a warning.
    pub(super) fn complete_statement(&self, chain: Option<&mut ChainSummary>, stop: &StopSignal) {
        let Some(statement) = chain.and_then(|chain| chain.statement.as_mut()) else { return };
        match self.measure(statement.unmeasured(), 0, stop) {
            Ok(records) => statement.add_losses(&records),
            Err(error) => tracing::warn!("the card has no losses: {}", one_line(&error)),
        }
    }

    /// The held-out losses on those of the `corpora` that are here, as a trainer measures them, on
    /// so many `threads` of the CPU, or all for 0. Empty if that would take more than minutes.
    pub fn measure<'a>(
        &self,
        corpora: impl Iterator<Item = &'a CorpusCredit>,
        threads: usize,
        stop: &StopSignal,
    ) -> Result<Vec<SourceEvalRecord>, Error> {
        let dirs = Vec::from_iter(corpora.filter_map(|it| Some((it.hash, self.corpus_dir(it)?))));
        let plan = self.plan();
        let sequences = self.genesis.train.eval_sequences;
        let parameters = plan.dims.without_lora().parameters() as f64;
        let tokens = sequences as f64 * (plan.train.seq_len * dirs.len()) as f64;
        if tokens == 0.0 || parameters > MAX_PARAMETERS || 2.0 * parameters * tokens > MAX_FLOPS {
            return Ok(Vec::new());
        }
        let kernels = open_device(&backend::Config { threads, ..backend::Config::cpu() })?;
        let kernels = kernels.as_ref();
        let loader = WeightLoader { weights: self, kernels, precision: plan.precision };
        let weights = loader.load(plan.train.seq_len)?;
        let mut losses = |batch: &Batch| {
            let input = MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
            Ok(weights.token_losses(kernels, input)?)
        };
        let mesh = Mesh::single(plan.parallel.shards);
        let mut records = Vec::new();
        for (hash, dir) in dirs {
            let mut config = data::Config { dir: Some(dir), ..self.genesis.data.clone() };
            let dataset = Dataset::open(&config)?;
            super::note_later_corpora(&self.genesis, &self.history, &dataset, &mut config)?;
            let loader = plan.loader(Arc::new(Dataset::open(&config)?))?;
            let name = |_: &Corpus| hash.to_string();
            records
                .extend(evaluate_sources(&loader, sequences, &mesh, stop, &name, &mut losses)?.1);
        }
        records.iter_mut().for_each(|record| record.step = self.rounds());
        Ok(records)
    }

    fn corpus_dir(&self, corpus: &CorpusCredit) -> Option<std::path::PathBuf> {
        match corpus_bundle(corpus).filter(|id| self.history.has_bundle(*id)) {
            Some(id) => Some(self.history.bundle_dir(id)),
            None => self
                .genesis
                .data
                .dir
                .clone()
                .filter(|_| corpus.hash == self.genesis.first_corpus_hash()),
        }
    }

    /// What the members call one of its corpora. Without a status, or in a federation whose ledger
    /// has no names, that is the name of its text.
    pub(in crate::job::model) fn corpus_name(&self, corpus: &Corpus) -> String {
        let statement = stated_in(self.path()).filter(|statement| statement.tokens.is_some());
        let hash = self.genesis.corpus_hash(corpus.dir()).to_string();
        let text = Some(corpus.manifest().recipe.name.clone()).filter(|name| !name.is_empty());
        let name = statement.and_then(|statement| statement.label(&hash)).or(text);
        name.map_or_else(|| corpus.label(), |name| name.replace(char::is_control, "_"))
    }
}

/// A few minutes on one core, and a gigabyte of weights. A larger model is left to a trainer.
const MAX_FLOPS: f64 = 1e13;
const MAX_PARAMETERS: f64 = 2.5e8;
