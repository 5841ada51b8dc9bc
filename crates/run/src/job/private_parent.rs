//! What a run may do with a private text, which its parent may have read.
//!
//! The invariant: no weights have spent more on a private text than its owner has allowed, and none
//! that have read it without noise leave their run without her word.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::Dataset;
use neuroshard_train::provenance::Lineage;

use super::inputs::JobInputs;
use super::private_text::{PrivateText, check_inputs_are_known};
use super::{EpsilonLimit, Error, PrivateMember};
use crate::progress;

impl JobInputs {
    /// Checks that the parent leaves room for this run's budget on the private `text` in `dataset`.
    pub(super) fn check_private_parent(
        &self,
        text: &PrivateText<'_>,
        dataset: &Dataset,
    ) -> Result<(), Error> {
        let Some((saved, name)) = self.open_parent()?.zip(self.request.from.as_ref()) else {
            return self.check_budget(&Lineage::default(), None, dataset);
        };
        let texts = self.parent_texts(&saved)?;
        let mut has_read = saved.manifest().plan.get("data") == Some(&dataset.hash().to_string())
            || text.is_among(&texts)?;
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        for dir in parent.iter().flat_map(|it| it.config.data.dirs()) {
            has_read |= text.is_in_dataset(dir)?;
        }
        if has_read {
            let problem = "or an ancestor of it has read the same text without noise";
            return Err(Diagnostic::new(format!("{} {problem}", name.display()))
                .with_remedy("start from a new model, or from one that was trained on other text")
                .into());
        }
        check_inputs_are_known(&texts, name.display())?;
        let lineage = Lineage::from_checkpoint(&saved)?;
        let owner = lineage.has_private_work.then(|| find_owner(Some(name), dataset));
        self.check_budget(&lineage, owner.transpose()?.flatten(), dataset)
    }

    /// Nothing public says which text a private member had, so all of the `lineage` counts.
    fn check_budget(
        &self,
        lineage: &Lineage,
        owner: Option<PrivateMember>,
        dataset: &Dataset,
    ) -> Result<(), Error> {
        let kept = owner.map(|owner| owner.limit()).transpose()?.flatten();
        let usual = lineage.has_private_work.then_some(EpsilonLimit::DEFAULT);
        let Some(limit) = self.request.max_epsilon.or(kept).or(usual) else { return Ok(()) };
        let privacy = self.config.privacy;
        let units = dataset.num_privacy_units(privacy.unit(), self.config.train.seq_len)?;
        // What a given noise spends depends on a length that is not derived yet.
        let own = privacy.epsilon.filter(|_| !self.config.given.contains("privacy.noise"));
        // A large delta would make the sum look smaller.
        let own = own.filter(|_| privacy.delta(units) <= 1.0 / units.max(1) as f64);
        let spent = lineage.spent_epsilon(privacy.unit());
        let total =
            own.zip(spent).map(|(own, spent)| ((own + spent) * 100.0 - 1e-9).ceil() / 100.0);
        let problem = match (total, limit) {
            (Some(total), EpsilonLimit::AtMost(most)) if total > most => format!(
                "with the {} that the model's private members have spent, this run would bring \
                 your text to an epsilon of {total}, but your limit is {most}",
                spent.unwrap_or_default()
            ),
            (None, EpsilonLimit::AtMost(_)) if own.is_none() => {
                let remedy = "set only privacy.epsilon, and no noise or large delta";
                let problem = "this run's privacy budget cannot be compared with your limit";
                return Err(Diagnostic::new(problem).with_remedy(remedy).into());
            }
            (None, EpsilonLimit::AtMost(_)) => NO_GUARANTEE.to_owned(),
            (total, _) => {
                if let Some(total) = total.filter(|_| lineage.has_private_work) {
                    progress::note(format_args!("with its ancestors, its epsilon is {total}"));
                }
                return Ok(());
            }
        };
        let enough = total.map_or(EpsilonLimit::Unlimited, EpsilonLimit::AtMost);
        let remedy = format!("to accept that, add {}", named("max_epsilon").with(enough));
        Err(Diagnostic::new(problem).with_remedy(remedy).into())
    }

    /// For a run without noise: fails if `dataset` has the text of a private member, unless the
    /// owner allows that. It then records it, for the run's exports.
    pub(super) fn check_has_no_private_text(&mut self, dataset: &Dataset) -> Result<(), Error> {
        if self.is_new() {
            let parent = self.open_parent()?.map(|saved| Lineage::from_checkpoint(&saved));
            // A model that is marked already stays so.
            let is_marked = parent.transpose()?.is_some_and(|it| it.reveals_private_text);
            if is_marked || self.request.max_epsilon == Some(EpsilonLimit::Unlimited) {
                self.edit_settings(|config| config.run.reveals_private_text = true);
            } else {
                self.refuse_private_text(dataset)?;
            }
        }
        if self.config.run.reveals_private_text && self.config.train.export_every > 0 {
            let reason = format!(
                "this model could recite a private text, so each of its exports needs {}",
                named("export_revealing_text")
            );
            return Err(Error::invalid(&named("train.export_every"), reason));
        }
        Ok(())
    }

    fn refuse_private_text(&self, dataset: &Dataset) -> Result<(), Error> {
        let text = match find_owner(self.request.from.as_deref(), dataset)? {
            Some(owner) => format!("has passages of the private text of {}", owner.dir().display()),
            None if self.request.max_epsilon.is_some() => "is a private text".to_owned(),
            None => return Ok(()),
        };
        let problem =
            format!("this {text}, and the run adds no noise, so its model could recite it");
        let remedy = format!(
            "name a privacy budget for it with {}. For a model that stays as secret as the text, \
             add {}",
            named("privacy.epsilon").with("EPSILON"),
            named("max_epsilon").with(EpsilonLimit::Unlimited)
        );
        Err(Diagnostic::new(problem).with_remedy(remedy).into())
    }
}

/// The member whose private text is in `dataset`: the one in `model`, or one of this account.
fn find_owner(model: Option<&Path>, dataset: &Dataset) -> Result<Option<PrivateMember>, Error> {
    for member in PrivateMember::find(model) {
        for corpus in dataset.corpora() {
            if member.has_text_of(corpus)? {
                return Ok(Some(member));
            }
        }
    }
    Ok(None)
}

const NO_GUARANTEE: &str = "a private member may have trained the model on this text without noise \
                            or with another unit, so the run can give no guarantee of privacy";
