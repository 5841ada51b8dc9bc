//! What each member has put into a federation's model, and how good that is on each corpus.
//!
//! The figures come from the ledger and from the weights, so every member has the same. `status`,
//! the page and the model card all show this one value, in the tables that it words itself.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_base::units::format_si;
use serde::{Deserialize, Serialize};

use super::TokenCounts;
use super::manifest::percent;

/// The statement for the weights after some rounds. It says nothing about a private text but how
/// many tokens its owner has claimed in its receipts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// The rounds in these weights, including any that were rolled back.
    pub rounds: u64,
    /// Whether these are the final weights, whose last audits and pay are still to come.
    pub awaits_audits: bool,
    /// The tokens in the weights. `None` if the federation's ledger keeps no totals.
    pub tokens: Option<TokenCounts>,
    /// The invited members, in the order of their seats, including those that have left.
    pub members: Vec<MemberCredit>,
    /// All volunteers together, with what their hosts have received for them.
    pub volunteers: Option<Contribution>,
    /// The public corpora that the weights have read, and those that they are about to.
    pub corpora: Vec<CorpusCredit>,
}

/// A member in a statement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberCredit {
    /// Its name or, if this node has never learned that, the first digits of its key.
    pub name: String,
    /// Its last key.
    pub key: PeerId,
    /// `None` if the federation's ledger keeps no totals.
    pub contribution: Option<Contribution>,
}

/// What somebody has done and earned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Contribution {
    /// The tokens of its updates in the weights.
    pub trained_tokens: u64,
    /// The tokens of others that it has replayed, even if a rollback has undone them.
    pub audited_tokens: u64,
    /// The tokens that the weights have read of its public corpora, whoever has trained on them.
    pub supplied_tokens: u64,
    /// Those of its trained tokens that came from its private text.
    pub private_tokens: u64,
    /// The NEURO that it has earned and not forfeited, even if it has spent them since.
    pub neuro: f64,
    /// Its share of the NEURO that all have earned, from 0 to 1.
    pub neuro_share: f64,
}

/// A public corpus in a statement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CorpusCredit {
    /// Its name, which another owner may use too.
    pub name: String,
    /// The name of its owner.
    pub owner: String,
    /// The hash of its bundle or, if nodes do not share it, of its tokens.
    pub hash: Hash,
    /// The size of that bundle's index, if there is one.
    pub bundle_bytes: Option<u64>,
    /// As its owner has stated it.
    pub license: Option<String>,
    /// Whether the mixture still has it. Nodes keep no other, so only these have a loss.
    pub is_in_use: bool,
    /// The tokens that the weights have read of it. `None` if the ledger keeps no totals.
    pub tokens: Option<u64>,
    /// `None` until this member has measured it.
    pub heldout: Option<CorpusLoss>,
}

/// The loss on the held-out sequences of a corpus, which is the same on every machine.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CorpusLoss {
    /// The rounds in the weights that were measured, which may be earlier than the statement's.
    pub rounds: u64,
    /// In nats per token.
    pub loss: f64,
    /// The same in bits per byte, if the corpus has text.
    pub bits_per_byte: Option<f64>,
}

/// A table of a statement. Its first row has the headings.
pub type StatementTable = Vec<Vec<String>>;

impl Statement {
    /// Takes over the losses of the `records` whose source is the hash of a corpus.
    pub fn add_losses<'a>(&mut self, records: impl IntoIterator<Item = &'a SourceEvalRecord>) {
        for record in records.into_iter().filter(|record| record.loss.is_finite()) {
            let SourceEvalRecord { step: rounds, loss, bits_per_byte, .. } = *record;
            let is_measured =
                |it: &&mut CorpusCredit| it.is_in_use && it.hash.to_string() == record.source;
            for corpus in self.corpora.iter_mut().filter(is_measured) {
                corpus.heldout = Some(CorpusLoss { rounds, loss, bits_per_byte });
            }
        }
    }

    /// The corpora in use that have no loss for exactly these weights.
    pub fn unmeasured(&self) -> impl Iterator<Item = &CorpusCredit> {
        let is_measured =
            |it: &CorpusCredit| it.heldout.is_some_and(|loss| loss.rounds == self.rounds);
        self.corpora.iter().filter(move |it| it.is_in_use && !is_measured(it))
    }

    /// The name of the corpus with this `hash`, with its owner's if another has that name too.
    pub fn label(&self, hash: &str) -> Option<String> {
        let corpus = self.corpora.iter().rfind(|it| it.hash.to_string() == hash)?;
        let is_shared =
            self.corpora.iter().any(|it| it.name == corpus.name && it.hash != corpus.hash);
        Some(if is_shared {
            format!("{}-{}", corpus.owner, corpus.name)
        } else {
            corpus.name.clone()
        })
    }

    /// Such as "Statement after 12 rounds".
    pub fn title(&self) -> String {
        format!("Statement after {} round{}", self.rounds, if self.rounds == 1 { "" } else { "s" })
    }

    /// The table of the members, and that of the corpora.
    pub fn tables(&self) -> [StatementTable; 2] {
        let head = |names: &[&str]| vec![Vec::from_iter(names.iter().map(|it| (*it).to_owned()))];
        let mut members =
            head(&["member", "trained", "audited", "supplied", "NEURO", "of all NEURO"]);
        members.extend(self.members.iter().map(|it| member_row(&it.name, it.contribution)));
        members.extend(self.volunteers.map(|all| member_row("all volunteers", Some(all))));
        let mut corpora = head(&[
            "corpus",
            "owner",
            "read",
            "of all tokens",
            "held-out loss",
            "bits per byte",
            "license",
        ]);
        corpora.extend(self.corpora.iter().map(|corpus| self.corpus_row(corpus)));
        if self.corpora.iter().all(|corpus| corpus.license.is_none()) {
            corpora.iter_mut().for_each(|row| _ = row.pop());
        }
        [members, corpora]
    }

    fn corpus_row(&self, corpus: &CorpusCredit) -> Vec<String> {
        let share = corpus.tokens.zip(self.tokens).map(|(own, all)| percent(own, all.total));
        let cells = [
            Some(corpus.name.clone()),
            Some(corpus.owner.clone()),
            corpus.tokens.map(format_tokens),
            share.map(|share| format!("{share:.1}%")),
            corpus.heldout.map(|it| format!("{:.4}", it.loss)),
            corpus.heldout.and_then(|it| it.bits_per_byte).map(|bits| format!("{bits:.4}")),
            corpus.license.clone(),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| UNKNOWN.to_owned())).into()
    }

    /// How to read the tables, in sentences that quote nobody's text.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = vec![if self.tokens.is_some() { UNITS } else { NO_TOTALS }.to_owned()];
        notes.extend(
            self.awaits_audits.then(|| "The last audits and their pay are still to come.".into()),
        );
        let losses = self.corpora.iter().filter_map(|corpus| corpus.heldout);
        if let Some(rounds) = losses.map(|loss| loss.rounds).find(|rounds| *rounds != self.rounds) {
            notes.push(format!("The losses are those of the weights before round {rounds}."));
        }
        if self.corpora.iter().any(|corpus| corpus.is_in_use && corpus.heldout.is_none()) {
            notes.push(
                "A loss that is missing has not been measured here; `neuroshard eval` does that."
                    .into(),
            );
        }
        notes
    }
}

fn member_row(name: &str, contribution: Option<Contribution>) -> Vec<String> {
    let cells = contribution.map(|it| {
        let supplied = match [it.supplied_tokens, it.private_tokens] {
            [public, 0] => format_tokens(public),
            [0, private] => format!("{} private", format_tokens(private)),
            [public, private] => {
                format!("{} + {} private", format_tokens(public), format_tokens(private))
            }
        };
        [
            format_tokens(it.trained_tokens),
            format_tokens(it.audited_tokens),
            supplied,
            if it.neuro < 100.0 { it.neuro } else { it.neuro.floor() }.to_string(),
            format!("{:.1}%", 100.0 * it.neuro_share),
        ]
    });
    let cells = cells.unwrap_or_else(|| [UNKNOWN; 5].map(str::to_owned));
    [name.to_owned()].into_iter().chain(cells).collect()
}

fn format_tokens(tokens: u64) -> String {
    format_si(tokens as f64, "").trim_end().to_owned()
}

const UNKNOWN: &str = "-";
const UNITS: &str =
    "Work is in tokens. A member has supplied what the model has read of its corpora.";
const NO_TOTALS: &str = "This federation was founded without totals in its ledger.";
