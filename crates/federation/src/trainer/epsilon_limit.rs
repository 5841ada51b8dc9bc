//! Holds a federation to the privacy budget that the owner of a private text allows.
//!
//! The founders choose the noise, but the text is not theirs. So the member keeps its own limit,
//! and its trainer compares the federation's mechanism with it before it reads the text.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::{files, naming};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::access::STATE;
pub use neuroshard_run::job::EpsilonLimit;
use neuroshard_run::job::{Error, PrivateMember};
use neuroshard_train::privacy;
use neuroshard_train::privacy::DpSgd;
use neuroshard_train::{Plan, PrivacyConfig};

/// The limit in a member's directory.
pub(crate) struct KeptLimit {
    trainer: PathBuf,
    member: PrivateMember,
}

impl KeptLimit {
    pub fn new(member: &Path) -> Self {
        Self { trainer: member.join(STATE), member: PrivateMember::new(member) }
    }

    /// Fails if the federation adds no noise, and the owner has not agreed to that: now with
    /// `named`, or earlier. It needs no dataset.
    pub fn check_noise(&self, genesis: &Genesis, named: Option<EpsilonLimit>) -> Result<(), Error> {
        if genesis.privacy.is_on() || self.read_unless(named)? == Some(EpsilonLimit::Unlimited) {
            return Ok(());
        }
        Err(Diagnostic::new(
            "this federation has no privacy budget, so your updates would have no noise and could \
             reveal your text",
        )
        .with_remedy(format!(
            "ask for a federation with privacy.epsilon. To train without noise, add {}",
            naming::named("max_epsilon").with(EpsilonLimit::Unlimited)
        ))
        .into())
    }

    /// Fails if the federation could spend more than the limit on a text with this `plan` and
    /// these many `units`. Keeps the limit for later starts.
    pub fn enforce(
        &self,
        genesis: &Genesis,
        plan: &Plan,
        units: u64,
        named: Option<EpsilonLimit>,
    ) -> Result<(), Error> {
        let needed = whole_epsilon(genesis, plan.privacy, units)?;
        let limit = self.choose(genesis, needed, named)?;
        self.write(limit)?;
        self.compare(genesis, needed, limit)
    }

    /// The same check for an epsilon that is `needed`. It keeps nothing.
    pub fn check(
        &self,
        genesis: &Genesis,
        needed: f64,
        named: Option<EpsilonLimit>,
    ) -> Result<(), Error> {
        self.compare(genesis, needed, self.choose(genesis, needed, named)?)
    }

    fn choose(
        &self,
        genesis: &Genesis,
        needed: f64,
        named: Option<EpsilonLimit>,
    ) -> Result<EpsilonLimit, Error> {
        Ok(match self.read_unless(named)? {
            Some(limit) => limit,
            // It has begun under a release that kept no limit.
            None if self.has_secret() && needed.is_finite() => EpsilonLimit::AtMost(needed),
            None if genesis.privacy.is_on() && genesis.privacy.unit.is_none() => {
                let problem = "this federation protects single sequences, and not whole documents";
                return Err(Diagnostic::new(problem)
                    .with_remedy(format!(
                        "to accept that, name your budget with {}",
                        naming::named("max_epsilon")
                    ))
                    .into());
            }
            None => EpsilonLimit::DEFAULT,
        })
    }

    fn compare(&self, genesis: &Genesis, needed: f64, limit: EpsilonLimit) -> Result<(), Error> {
        self.check_noise(genesis, Some(limit))?;
        let problem = match limit {
            SPENT => "this federation does not count what its model has spent already".to_owned(),
            EpsilonLimit::AtMost(most) if needed > most => format!(
                "this federation spends an epsilon of {:.2} on your text, but your limit is {most}",
                round_up(needed)
            ),
            _ => return Ok(()),
        };
        let enough = Some(round_up(needed)).filter(|epsilon| epsilon.is_finite());
        let enough = enough.map_or(EpsilonLimit::Unlimited, EpsilonLimit::AtMost);
        Err(Diagnostic::new(problem)
            .with_remedy(format!(
                "ask for a federation with more noise. To spend that much, add {} \
                 {enough}",
                naming::named("max_epsilon")
            ))
            .into())
    }

    /// Whether the member has ever been started on a private text.
    pub fn is_in_use(&self) -> bool {
        self.has_secret() || self.member.has_limit()
    }

    /// Leaves nothing to spend if the directory `old` of a predecessor has had a private text, so
    /// that only the owner's word renews the budget.
    pub fn exhaust_after(&self, old: &Path) -> Result<(), Error> {
        let old = Self::new(old);
        if old.is_in_use() && old.read_unless(None)? != Some(EpsilonLimit::Unlimited) {
            self.write(SPENT)?;
        }
        Ok(())
    }

    /// The same, unless the member has begun to train in this federation.
    pub fn exhaust_unless_begun(&self) -> Result<(), Error> {
        if self.has_secret() { Ok(()) } else { self.write(SPENT) }
    }

    fn has_secret(&self) -> bool {
        files::exists(&RunDir::new(&self.trainer).privacy_secret())
    }

    fn read_unless(&self, named: Option<EpsilonLimit>) -> Result<Option<EpsilonLimit>, Error> {
        match named {
            Some(limit) => Ok(Some(limit)),
            None => self.member.limit(),
        }
    }

    fn write(&self, epsilon: EpsilonLimit) -> Result<(), Error> {
        self.member.set_limit(epsilon)
    }
}

/// The epsilon of all steps that the budget covers. A large delta cannot make it look smaller.
pub(super) fn whole_epsilon(
    genesis: &Genesis,
    config: PrivacyConfig,
    units: u64,
) -> Result<f64, Error> {
    let Some(noise) = config.noise else { return Ok(f64::INFINITY) };
    let usual = PrivacyConfig { delta: None, ..config }.delta(units);
    let delta = config.delta(units).min(usual);
    let rate = config.sampling_rate(genesis.train.batch_sequences, units);
    DpSgd::new(rate, noise, genesis.privacy_steps().total)
        .and_then(|training| privacy::epsilon(&training, delta))
        .map(|bound| bound.epsilon)
        .map_err(|error| Error::invalid("privacy", error))
}

fn round_up(epsilon: f64) -> f64 {
    (epsilon * 100.0).ceil() / 100.0
}

const SPENT: EpsilonLimit = EpsilonLimit::AtMost(0.0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_renews_a_budget_that_a_successor_does_not_count() {
        let temp = tempfile::tempdir().unwrap();
        let old = temp.path().join("old");
        let new = KeptLimit::new(&temp.path().join("new"));
        new.exhaust_after(&old).unwrap();
        assert!(!new.is_in_use());
        KeptLimit::new(&old).write(EpsilonLimit::DEFAULT).unwrap();
        new.exhaust_after(&old).unwrap();

        let mut genesis = Genesis::default();
        genesis.privacy.noise = Some(50.0);
        let mut plan = genesis.plan(genesis.hash()).unwrap();
        plan.privacy = genesis.privacy;
        let refusal = new.enforce(&genesis, &plan, 1000, None).unwrap_err().to_string();
        assert!(refusal.contains("has spent already"), "{refusal}");
        new.enforce(&genesis, &plan, 1000, Some(EpsilonLimit::DEFAULT)).unwrap();
        new.enforce(&genesis, &plan, 1000, None).unwrap();
    }
}
