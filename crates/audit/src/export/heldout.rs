//! Recomputes the held-out loss that an export states, and the passages that it covers.

use std::path::Path;

use neuroshard_data as data;
use neuroshard_run::job::{Error, Model};
use neuroshard_train::provenance::{HeldOutLoss, RunOrigin};

use crate::AuditReport;

/// Compares what is `stated` of `run` with the replayed `model`, which has read these `datasets`.
pub(super) fn compare(
    model: &Model,
    stated: &HeldOutLoss,
    run: &RunOrigin,
    datasets: &[&Path],
    report: &mut AuditReport,
) -> Result<(), Error> {
    let (found, scored) = model.recompute_heldout_loss(stated, datasets)?;
    let claimed = data::Config { seen: stated.seen.clone(), ..data::Config::default() };
    let both = run.datasets.iter().map(|it| [&found, &claimed].map(|data| data.seen_text(it.hash)));
    let overlap = |seen: &Option<data::SeenText>| seen.clone().map(|seen| seen.overlap);
    let differing = Vec::from_iter(both.filter(|[own, theirs]| overlap(own) != overlap(theirs)));
    if differing.iter().flatten().flatten().any(|seen| !seen.is_checked) {
        let why = "you and the author have not searched the same texts of its ancestors for them";
        report.not_checked(PASSAGES, why, None);
    } else if !differing.is_empty() {
        report.different(PASSAGES, "it leaves out others than those that the model is trained on");
    }
    let (loss, tokens) = (scored.evaluation.loss, scored.evaluation.tokens);
    let text = format!("{loss:.4} over {tokens} tokens");
    if !stated.is_confirmed_by(loss, tokens) || scored.is_trained_text {
        report.different(LOSS, format!("{text}, and not {} over {}", stated.loss, stated.tokens));
    } else {
        report.equal(format!("{LOSS}, {text}"));
    }
    Ok(())
}

const PASSAGES: &str = "the held-out passages";
const LOSS: &str = "the held-out loss";
