//! Validation of a genesis file.

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::MAX_SPAN_ROUNDS;

use super::{Genesis, is_plain_name};
use crate::aggregate::{Clip, MAX_PEERS};

impl Genesis {
    /// Checks every setting, and reports all errors at once.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        errors.merge(self.plan(Hash([0; 32])));
        let reason = "a federation computes in \"grid\", the only profile that all its devices can \
            audit; leave this key out";
        errors.require(self.numerics.profile.is_portable(), "numerics.profile", reason);
        let reason = "a member's shares say how many batches it accumulates; leave this key out";
        errors.require(self.train.accumulation_steps == 1, "train.accumulation_steps", reason);
        errors.merge(self.outer_settings());
        let steps = self.train.steps;
        let inner = self.outer.inner_steps;
        if inner > 0 && !steps.is_multiple_of(inner) {
            let whole = steps.next_multiple_of(inner);
            let reason =
                format!("{steps} is not a multiple of outer.inner_steps = {inner}; use {whole}");
            errors.push("train.steps", reason);
        }
        errors.merge(self.validate_growth());
        errors.merge(self.privacy.validate(&self.train.without_losses()));
        let are_rounds_valid = errors.merge(self.validate_rounds()).is_some();
        let are_members_valid = errors.merge(self.validate_members()).is_some();
        let is_spent = self.federation.privacy_steps.is_some()
            && are_members_valid
            && self.max_rounds() == Some(0);
        let reason = "the private members have spent their budget, and the others are no quorum";
        errors.require(!is_spent, "federation.privacy_steps", reason);
        if are_rounds_valid
            && !is_spent
            && are_members_valid
            && let Err(error) = self.rules(Hash([0; 32]), &vec![0; 1 + self.max_growths()]).check()
        {
            errors.push("federation", error);
        }
        let reason = "\"none\" lets one member move the model arbitrarily; leave it out, or set \
            federation.byzantine_fraction = 0 to trust every update";
        let is_unbounded = self.aggregate.clip == Clip::None && self.may_distrust_updates();
        errors.require(!is_unbounded, "aggregate.clip", reason);
        let most = self.federation.max_members;
        let reason = format!("{most} is above {MAX_PEERS}, the most updates that are aggregated");
        errors.require(most as usize <= MAX_PEERS, "federation.max_members", reason);
        let name = &self.federation.name;
        let reason = format!("{name:?} must have 1 to 64 letters, digits, `-`, `_`, `.`");
        errors.require(is_plain_name(name), "federation.name", reason);
        errors.merge(self.validate_inputs());
        errors.merge(self.validate_corpora());
        let reason = "the file exceeds the 1 MiB that a fraud proof can carry; drop small balances";
        errors.require(self.to_toml().len() <= Self::MAX_BYTES, "balances", reason);
        errors.into_result()
    }

    /// Checks the dataset and the initial model.
    fn validate_inputs(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let reason = "name the corpora in the command, as in `federation create books=3 code=1`";
        errors.require(self.data.mixture.is_empty(), "data.mixture", reason);
        // Nodes fetch the model's bundles without checking them as datasets.
        let data = self.federation.data_bundle;
        let model = [self.federation.initial_weights, self.federation.model_files];
        let reason = "names the initial model; write the file with `federation create`";
        errors.require(data.is_none() || !model.contains(&data), "federation.data_bundle", reason);
        // Exports include those files, so they must follow from a parent that an auditor can name.
        let reason = "belongs to an initial model, but federation.initial_weights names none";
        let has_only_files = matches!(model, [None, Some(_)]);
        errors.require(!has_only_files, "federation.model_files", reason);
        let reason = "needs model.lora_rank and federation.initial_weights";
        let lacks_base = self.has_initial_adapter() && self.frozen_weights().is_none();
        errors.require(!lacks_base, "federation.initial_adapter", reason);
        let reason = "members do not share these directories; use `neuroshard eval MODEL DATA`";
        errors.require(self.data.validation.is_empty(), "data.validation", reason);
        let reason = "federation.initial_weights names a federation's base model; remove this";
        errors.require(self.model.lora_base.is_none(), "model.lora_base", reason);
        errors.into_result()
    }

    /// Checks the budget, spans, snapshots and windows.
    fn validate_rounds(&self) -> Result<(), ValidationErrors> {
        let federation = &self.federation;
        let mut errors = ValidationErrors::new();
        let inner = self.outer.inner_steps.max(1);
        for (key, value, most) in [
            ("span_steps", federation.span_steps, MAX_SPAN_ROUNDS.saturating_mul(inner)),
            ("snapshot_rounds", federation.snapshot_rounds, MAX_SPAN_ROUNDS),
            ("audit_percent", federation.audit_percent.into(), 100),
            ("draw_window_s", federation.draw_window_s, federation.audit_window_s),
        ] {
            let least = u64::from(key != "audit_percent");
            let reason = format!("{value} must be from {least} to {most}");
            errors.require((least..=most).contains(&value), format!("federation.{key}"), reason);
        }
        if let Some(tokens) = federation.tokens.filter(|tokens| !(1.0..=1e18).contains(tokens)) {
            errors.push("federation.tokens", format!("{tokens} must be from 1 to 1e18"));
        }
        if let Some(f) = federation.byzantine_fraction.filter(|f| !(0.0..=0.3334).contains(f)) {
            let reason = format!("{f} must be from 0 to 0.3333; consensus tolerates no more");
            errors.push("federation.byzantine_fraction", reason);
        }
        errors.into_result()
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;
    use neuroshard_protocol::{Amount, BlobRef};
    use neuroshard_train::PrivacyConfig;

    use super::*;
    use crate::genesis::GenesisMember;
    use crate::genesis::tests::genesis;

    /// Makes a member differentially private, and returns the settings for that.
    fn private(genesis: &mut Genesis) -> &mut PrivacyConfig {
        genesis.members[1].private = true;
        genesis.privacy.epsilon = Some(8.0);
        &mut genesis.privacy
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        assert_eq!(genesis().validate(), Ok(()));
        let mut wrong = genesis();
        wrong.members[0].key = PeerId([0; 32]);
        wrong.members[1].addresses = vec!["example.org".into()];
        wrong.federation.name = String::new();
        wrong.outer.inner_steps = 0;
        wrong.federation.max_members = 257;
        let errors = wrong.validate().unwrap_err().to_string();
        for words in [
            "members.key: m1",
            "m2: \"example.org\"",
            "federation.name",
            "inner_steps",
            "max_members: 257",
        ] {
            assert!(errors.contains(words), "no {words} in\n{errors}");
        }
    }

    #[test]
    fn settings_that_the_protocol_cannot_honor_are_rejected() {
        type Change = fn(&mut Genesis);
        let changes: [(&str, Change); 14] = [
            ("federation.model_files: belongs", |g| {
                g.federation.model_files = Some(BlobRef { hash: Hash([1; 32]), size_bytes: 1 });
            }),
            ("model.lora_base: federation", |g| {
                g.model.lora_rank = Some(2);
                g.model.lora_base = Some(Hash([1; 32]));
            }),
            ("federation.span_steps: 0", |g| g.federation.span_steps = 0),
            ("federation.snapshot_rounds: 5000", |g| g.federation.snapshot_rounds = 5000),
            ("federation.draw_window_s: 60", |g| g.federation.audit_window_s = 59),
            ("federation.tokens: NaN", |g| g.federation.tokens = Some(f64::NAN)),
            ("byzantine_fraction: 0.4", |g| g.federation.byzantine_fraction = Some(0.4)),
            ("byzantine_fraction: -1", |g| g.federation.byzantine_fraction = Some(-1.0)),
            ("aggregate.clip", |g| g.aggregate.clip = Clip::None),
            ("privacy.noise: must be", |g| private(g).noise = Some(0.0)),
            ("privacy.clip: must be", |g| private(g).clip = Some(0.0)),
            ("the sum of the balances", |g| {
                g.balances.insert(PeerId::from_index(9), Amount(u64::MAX));
            }),
            ("balances: the file exceeds", |g| {
                g.balances = (0..20_000).map(|key| (PeerId::from_index(key), Amount(1))).collect();
            }),
            ("outer.overlap_steps: 50 must be below", |g| g.outer.overlap_steps = 50),
        ];
        let mut four = genesis();
        let key = PeerId::from_index(4);
        four.members.push(GenesisMember { name: "m4".into(), key, ..GenesisMember::default() });
        for (words, change) in changes {
            let mut wrong = four.clone();
            change(&mut wrong);
            let errors = wrong.validate().unwrap_err().to_string();
            assert!(errors.contains(words), "no {words} in {errors}");
        }
        four.members[3].shares = 30;
        assert_eq!(four.validate(), Ok(()));
        four.aggregate.clip = Clip::None;
        four.federation.byzantine_fraction = Some(0.0);
        assert_eq!(four.validate(), Ok(()));
    }
}
