//! The flags that label corpora, the offers of `join`, and corpora as lines and as JSON.

use serde_json::json;

use super::datasets::DatasetPrinter;
use super::steer::print_offer;
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::job::StopSignal;
use crate::job::federation::{CorpusEntry, CorpusLabels, ListedCorpus, NodeDir, OfferConfig};

/// The flags of every command that takes a federation's corpora.
#[derive(Debug, clap::Args)]
pub struct LabelArgs {
    /// The license of the text, which all members see. With several corpora, CORPUS= says for
    /// which, and this can be repeated. Default: what a prepared dataset states.
    #[arg(long = "license", value_name = "[CORPUS=]LICENSE", help_heading = CORPORA)]
    licenses: Vec<String>,
    /// The name under which all members see the text. Default: that of its folder, or text.
    #[arg(long = "corpus-name", value_name = "[CORPUS=]NAME", help_heading = CORPORA)]
    names: Vec<String>,
}

impl LabelArgs {
    pub fn labels(&self) -> CorpusLabels {
        CorpusLabels { names: self.names.clone(), licenses: self.licenses.clone() }
    }
}

/// Offers the corpora of a member whose node runs, and prints the proposals.
pub fn offer(dir: &NodeDir, config: &OfferConfig, stop: &StopSignal) -> Result<(), Failure> {
    let datasets = DatasetPrinter::default();
    let outcomes = dir.offer_corpora(config, stop, |event| datasets.print(event))?;
    let out = &mut Stdout::new();
    if outcomes.iter().all(|outcome| outcome.is_accepted()) {
        return out.line("the federation trains on your text");
    }
    outcomes.iter().filter_map(|it| it.open.as_ref()).try_for_each(|it| print_offer(it, out))
}

/// A line for each corpus, and below it how the tokenizer fits if there are several to compare.
pub fn lines(corpora: &[ListedCorpus]) -> Vec<String> {
    let mut lines = Vec::new();
    for corpus in corpora {
        lines.push(corpus.line());
        let fit = corpus.relative_tokens.and(corpus.tokenizer_fit());
        lines.extend(fit.map(|fit| format!("  {fit}")));
    }
    lines
}

pub fn to_json(corpus: &ListedCorpus) -> serde_json::Value {
    let CorpusEntry { name, owner, weight, visibility, bundle, size, license } = &corpus.entry;
    json!({
        "name": name, "owner": corpus.owner_name, "owner_seat": owner, "weight": weight,
        "visibility": visibility, "share": corpus.share, "license": license,
        "bundle": bundle.map(|bundle| bundle.hash),
        "tokens": size.map(|size| size.tokens),
        "text_bytes": size.map(|size| size.text_bytes),
        "bytes_per_token": size.map(|size| size.bytes_per_token()),
        "relative_tokens": corpus.relative_tokens,
    })
}

/// The heading of these flags in `--help`.
pub const CORPORA: &str = "Corpora";
