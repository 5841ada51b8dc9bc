//! The held-out loss of the federation's outer weights, and a sample of what they write.
//!
//! A trainer measures it where it has exactly these weights: at the start of a span, and at the end
//! of the run. Forward passes change no training state, so replays omit them.

use std::time::{Duration, Instant};

use neuroshard_base::metrics::{EvalRecord, MetricsRecord, SourceEvalRecord};
use neuroshard_data::{Corpus, Loader};
use neuroshard_train::{Disclosure, EvalOutcome, evaluate_sources};

use super::trainer::{Exit, Report};
use super::{Error, MemberTrainer, SpanEngine, TrainingEvent, from_rank_zero};

impl MemberTrainer<'_> {
    /// Whether evaluations have taken at most 2% of the time, so that a span may start with one.
    pub(super) fn is_evaluation_due(&self) -> bool {
        self.evaluating <= self.now / 50
    }

    /// Evaluates the final weights, if this process has trained. Returns `false` while the node
    /// lacks a file for them. Collective.
    pub(super) fn evaluate_final_weights(&mut self, report: Report<'_>) -> Result<bool, Exit> {
        let Some((order, (spec, plan))) = self.order.clone().zip(self.last_job.clone()) else {
            return Ok(true);
        };
        if self.engine.setup.genesis.train.eval_sequences == 0 {
            return Ok(true);
        }
        if self.try_reach(order.open, order.snapshot)?.is_none() {
            return Ok(false);
        }
        // The model may have grown since this trainer's last span, beyond its memory.
        if self.engine.outer.size() == Some(plan.size) {
            self.engine.prepare(spec, &plan)?;
            self.engine.load_outer_weights()?;
            self.evaluate(order.open, report)?;
        }
        Ok(true)
    }

    /// Evaluates the trainer's weights, which must be the outer ones before `round`.
    /// Collective.
    pub(super) fn evaluate(&mut self, round: u64, report: Report<'_>) -> Result<(), Exit> {
        let is_last = self.order.as_ref().is_some_and(|order| order.is_finished);
        self.evaluate_private_text(round)?;
        let Some(loader) = self.engine.public_data()? else { return self.observe(report) };
        let genesis = self.engine.setup.genesis;
        let name = |corpus: &Corpus| genesis.corpus_hash(corpus.dir()).to_string();
        if let Some((record, sources)) = self.engine.evaluate(&loader, &name, round, is_last)? {
            let sources = sources.into_iter().map(|it| SourceEvalRecord { step: round, ..it });
            let sources = sources.map(MetricsRecord::SourceEval);
            let records: Vec<_> = sources.chain([MetricsRecord::Eval(record)]).collect();
            self.evaluating += from_rank_zero(self.engine.world(), || {
                self.setup.spool.write_evaluation(&records);
                Ok(Duration::from_secs_f64(record.seconds()))
            })?;
            report(&TrainingEvent::Evaluated(record));
            // The held-out loss matters more, so samples get only a quarter of the time for both.
            if is_last || self.sampling <= self.now / 200 {
                self.sample(round)?;
            }
        }
        self.observe(report)
    }

    /// Keeps a private member's loss on its own text for its `status`. The node never reads that
    /// file, so it cannot send or publish it. A budget of differential privacy allows no such file.
    fn evaluate_private_text(&mut self, round: u64) -> Result<(), Error> {
        let is_allowed = self.engine.setup.genesis.privacy.may_depend_on_text(Disclosure::Losses);
        let Some(loader) = self.engine.private_data().filter(|_| is_allowed) else { return Ok(()) };
        let name = |corpus: &Corpus| {
            let dir = std::path::absolute(corpus.dir()).unwrap_or_default();
            dir.to_string_lossy().into_owned()
        };
        if let Some((record, mut sources)) = self.engine.evaluate(&loader, &name, round, false)? {
            sources.iter_mut().for_each(|source| source.step = round);
            self.evaluating += from_rank_zero(self.engine.world(), || {
                self.setup.spool.write_private_evaluation(&sources);
                Ok(Duration::from_secs_f64(record.seconds()))
            })?;
        }
        Ok(())
    }

    /// Hands the node a text from the trainer's weights, which must be the outer ones before
    /// `round`. Collective: the other ranks wait for rank 0 without a timeout.
    fn sample(&mut self, round: u64) -> Result<(), Error> {
        let engine = &self.engine;
        let took = from_rank_zero(engine.world(), || {
            let begun = Instant::now();
            let proceed = || engine.stop_request().is_empty();
            if let Some(text) = engine.setup.jobs.sample(engine.cluster().inner(), &proceed) {
                self.setup.spool.write_sample(round, &text);
            }
            Ok(begun.elapsed())
        })?;
        self.sampling += took;
        self.evaluating += took;
        Ok(())
    }
}

impl SpanEngine<'_> {
    /// The loss on the held-out data of `loader`, and on each of its corpora under their `name`.
    /// `None` if there is none, or after a stop request. Collective.
    fn evaluate(
        &mut self,
        loader: &Loader,
        name: &dyn Fn(&Corpus) -> String,
        round: u64,
        is_last: bool,
    ) -> Result<Option<(EvalRecord, Vec<SourceEvalRecord>)>, Error> {
        let begun = Instant::now();
        let stop = self.setup.stop;
        let timeout = self.setup.timeouts.disk_timeout();
        let train = &self.setup.genesis.train;
        let trainer = self.cluster_mut().inner_mut();
        trainer.set_timeout(timeout);
        let mesh = trainer.mesh().clone();
        let outcome =
            evaluate_sources(loader, train.eval_sequences, &mesh, stop, name, &mut |batch| {
                trainer.losses(batch)
            });
        let (EvalOutcome::Done(found), sources) = outcome? else { return Ok(None) };
        // A flipped bit must not look like divergence.
        self.verify()?;
        if is_last && mesh.is_rank_zero() {
            found.endings.warn_if_rare();
        }
        let record = EvalRecord {
            step: round,
            loss: found.loss,
            perplexity: found.perplexity(),
            eval_tokens: found.tokens,
            loss_se: found.loss_se,
            eval_sequences: found.sequences,
            left_out_tokens: found.left_out_tokens,
            is_unchecked: found.is_unchecked,
            eval_ms: begun.elapsed().as_secs_f64() * 1e3,
            ..EvalRecord::default()
        };
        Ok(Some((record, sources)))
    }
}
