//! Keeps the held-out losses that this member has measured, for the curves and the statement.

use neuroshard_base::metrics::{MetricsRecord, SourceEvalRecord, StepRecord};
use neuroshard_protocol::Ledger;
use neuroshard_train::provenance::Statement;

use super::Reporter;
use crate::read_statement;
use crate::status::from_ledger::counted_tokens;

impl Reporter {
    /// Notes the records of the last evaluation, and logs them unless they are logged already.
    pub fn add_evaluation(&mut self, ledger: &Ledger, records: &[MetricsRecord]) {
        let step = records.last().map(MetricsRecord::step);
        let Some(step) = step.filter(|step| *step <= ledger.open_round()) else { return };
        let sources = records.iter().filter_map(|record| match record {
            MetricsRecord::SourceEval(source) => Some(source.clone()),
            _ => None,
        });
        self.corpus_losses = sources.collect();
        let curves = &self.curves.curves;
        let is_old = curves.heldout.as_ref().is_some_and(|last| last.rounds >= step);
        // Only a trainer's evaluation ends with the loss on the whole mixture.
        let Some(whole @ MetricsRecord::Eval(_)) = records.last().filter(|_| !is_old) else {
            return;
        };
        if step > curves.last_step {
            // After a state sync, readers need the tokens that precede it.
            let tokens = counted_tokens(ledger);
            self.curves.add(&MetricsRecord::Step(StepRecord {
                step,
                tokens,
                ..Default::default()
            }));
        }
        let statement = self.statement(ledger).unwrap_or_default();
        for record in self.corpus_losses.iter().filter(|_| self.corpus_losses.len() > 1) {
            let source = statement.label(&record.source).unwrap_or_else(|| record.source.clone());
            self.curves
                .add(&MetricsRecord::SourceEval(SourceEvalRecord { source, ..record.clone() }));
        }
        self.curves.add(whole);
    }

    /// The statement for the weights before the open round.
    pub(super) fn statement(&self, ledger: &Ledger) -> Option<Statement> {
        let name = |id: &_| self.name(id);
        let mut statement = read_statement(ledger, &self.genesis, ledger.open_round(), &name)?;
        // A rollback has discarded the weights of an earlier evaluation.
        let since = ledger.credits().map_or(self.losses.since, |credits| credits.since());
        statement.add_losses(self.corpus_losses.iter().filter(|record| record.step >= since));
        Some(statement)
    }
}
