//! The privacy budgets that private members have spent on a model, and their sum.

use neuroshard_base::bounded_toml;
use neuroshard_base::crypto::Hash;
use neuroshard_data::PrivacyUnit;
use serde::{Deserialize, Serialize};

use super::{FederationOrigin, Lineage};
use crate::PrivacyConfig;

/// What a federation has spent on the text of each of its private members.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FederationBudget {
    /// `None` for one that an earlier release has not recorded.
    pub federation: Option<Hash>,
    /// `None` if it had no noise, or states no bound.
    pub epsilon: Option<f64>,
    /// `None` for a tenth of one over the size of each text, which is private.
    pub delta: Option<f64>,
    pub unit: PrivacyUnit,
}

impl FederationBudget {
    const UNKNOWN: Self =
        Self { federation: None, epsilon: None, delta: None, unit: PrivacyUnit::Document };

    fn describe(&self) -> String {
        let whose = match self.federation {
            Some(hash) => {
                format!("the private members of the federation `{:.16}`", hash.to_string())
            }
            None => "the private members of an earlier federation".to_owned(),
        };
        let Some(epsilon) = self.epsilon else {
            return format!("There is no guarantee of privacy for the texts of {whose}.");
        };
        let delta = describe_delta(self.delta.unwrap_or(0.0), usize::from(self.delta.is_none()));
        let unit = unit_name(self.unit);
        format!(
            "Each {unit} of {whose} has differential privacy with epsilon {epsilon} and {delta}."
        )
    }
}

impl Lineage {
    /// Notes that private members of the federation of `origin` may have trained the model.
    pub fn add_private_work(&mut self, origin: &FederationOrigin) {
        let genesis = bounded_toml::from_str::<toml::Table>(&origin.genesis).unwrap_or_default();
        let privacy = genesis.get("privacy").and_then(|it| it.clone().try_into().ok());
        let privacy: PrivacyConfig = privacy.unwrap_or_default();
        let budget = FederationBudget {
            federation: Some(origin.hash),
            // What a given noise spends depends on the size of each text.
            epsilon: privacy.epsilon.filter(|_| privacy.noise.is_none()),
            delta: privacy.delta,
            unit: privacy.unit(),
        };
        if self.budgets.contains(&budget) {
            return;
        }
        if genesis.get("federation").is_some_and(|it| it.get("privacy_steps").is_some()) {
            // A successor goes on with its predecessor's budget.
            self.budgets.pop_if(|last| {
                FederationBudget { federation: budget.federation, ..*last } == budget
            });
        } else if origin.initial_weights.is_some() {
            self.budgets = self.spent_budgets();
        }
        self.budgets.push(budget);
        self.has_private_work = true;
    }

    /// Oldest first.
    fn spent_budgets(&self) -> Vec<FederationBudget> {
        let is_unrecorded = self.has_private_work && self.budgets.is_empty();
        self.budgets
            .iter()
            .copied()
            .chain(is_unrecorded.then_some(FederationBudget::UNKNOWN))
            .collect()
    }

    /// The epsilon that federations have spent on a text that all of them have read, for each
    /// `unit`. `None` if one has no bound, or protects another unit.
    pub fn spent_epsilon(&self, unit: PrivacyUnit) -> Option<f64> {
        let budgets = self.spent_budgets().into_iter();
        let of_federations = budgets.map(|it| it.epsilon.filter(|_| it.unit == unit)).sum();
        if self.reveals_private_text { None } else { of_federations }
    }

    /// The guarantee of each federation, and that of all budgets together, as sentences.
    pub(super) fn describe_budgets(&self) -> Vec<String> {
        if self.reveals_private_text {
            return vec![REVEALED.to_owned()];
        }
        let budgets = self.spent_budgets();
        let mut sentences = Vec::from_iter(budgets.iter().map(FederationBudget::describe));
        let own = self.privacy.map(|own| FederationBudget {
            federation: None,
            epsilon: own.epsilon,
            delta: Some(own.delta),
            unit: own.unit.unwrap_or(PrivacyUnit::Sequence),
        });
        let all = Vec::from_iter(budgets.into_iter().chain(own));
        let [first, _, ..] = all[..] else { return sentences };
        let epsilon = all.iter().map(|it| it.epsilon.filter(|_| it.unit == first.unit));
        let text = "A text that all of these trainings have read";
        sentences.push(match epsilon.sum::<Option<f64>>() {
            Some(epsilon) => {
                let epsilon = (epsilon * 100.0 - 1e-9).ceil() / 100.0;
                let by_size = all.iter().filter(|it| it.delta.is_none()).count();
                let delta = describe_delta(all.iter().filter_map(|it| it.delta).sum(), by_size);
                format!("{text} has only their sum: epsilon {epsilon} and {delta}.")
            }
            None => format!("{text} has no guarantee: their units differ, or one has no bound."),
        });
        sentences
    }
}

/// The sum of `stated` and of so many deltas that follow from the size of a text.
fn describe_delta(stated: f64, by_size: usize) -> String {
    let share = by_size as f64 / 10.0;
    let size = "N, for a member's text of N such units";
    match (stated > 0.0, by_size > 0) {
        (true, true) => format!("delta {stated:.2e} + {share}/{size}"),
        (false, true) => format!("delta {share}/{size}"),
        (_, false) => format!("delta {stated:.2e}"),
    }
}

fn unit_name(unit: PrivacyUnit) -> &'static str {
    match unit {
        PrivacyUnit::Document => "document",
        PrivacyUnit::Sequence => "sequence",
    }
}

const REVEALED: &str = "**Warning.** This model was trained on a private text without noise. It \
                        has no guarantee of privacy, and may recite that text.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PrivacyStatement;

    fn after(genesis_files: &[&str]) -> Lineage {
        let mut lineage = Lineage::default();
        for (index, genesis) in genesis_files.iter().enumerate() {
            let origin = FederationOrigin {
                hash: Hash([index as u8; 32]),
                genesis: genesis.to_string(),
                initial_weights: (index > 0).then_some(Hash([9; 32])),
                rounds: 1,
                mixture_round: None,
                is_from_site: false,
                chain: None,
            };
            lineage.add_private_work(&origin);
            lineage.add_private_work(&origin);
        }
        lineage
    }

    #[test]
    fn each_budget_counts_once_and_only_like_ones_have_a_sum() {
        let spent = |files: &[&str]| after(files).spent_epsilon(PrivacyUnit::Document);
        let first = "privacy = { epsilon = 3.0, delta = 1e-6, unit = 'document' }";
        let successor = &format!("{first}\nfederation.privacy_steps = {{ total = 9, spent = 1 }}");
        assert_eq!(
            [spent(&[]), spent(&[first]), spent(&[first, first])],
            [0.0, 3.0, 6.0].map(Some)
        );
        assert_eq!(spent(&[first, successor]), Some(3.0));
        for other in ["", "privacy.epsilon = 1.0", "privacy = { noise = 9.0, unit = 'document' }"] {
            assert_eq!((spent(&[first, other]), spent(&[other, first])), (None, None));
        }
        let unrecorded = Lineage { has_private_work: true, ..Lineage::default() };
        assert_eq!(unrecorded.spent_epsilon(PrivacyUnit::Document), None);

        let unit = Some(PrivacyUnit::Document);
        let privacy = Some(PrivacyStatement { epsilon: Some(0.5), delta: 1e-5, unit });
        let card = Lineage { privacy, ..after(&[first]) }.describe_budgets().join(" ");
        assert!(card.ends_with("their sum: epsilon 3.5 and delta 1.10e-5."), "{card}");
    }
}
