//! [`Changes`]: an amendment in the terms of the genesis file and the members' names.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use neuroshard_protocol::{Amendment, Amount, ByzantineFraction, Economy, LearningRate, Rules};

use crate::job::Error;

/// What an amendment changes: the arguments of `neuroshard node propose`. All parts take effect
/// together. A member is given by its name or its public key.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Settings as `section.key=value`: `optim.lr`, `federation.tokens`, `outer.inner_steps`,
    /// `federation.audit_percent`, `federation.byzantine_fraction`, and all of `[economy]`.
    pub settings: Vec<String>,
    /// Members, and the stake that each is granted from now on.
    pub stakes: Vec<(String, Amount)>,
    /// A member that must leave. It keeps its earnings.
    pub remove: Option<String>,
    /// A member that has defaulted in a dispute, and whose funds are unlocked.
    pub reinstate: Option<String>,
    /// A member that trains on private text from now on, and the members that audit it.
    pub private_member: Option<(String, Vec<String>)>,
    /// Continues from the newest restore point at or before this round.
    pub rollback: Option<u64>,
    /// A text or a prepared dataset, and its weight in the mixture; 0 removes it. All members can
    /// then read it.
    pub data: Option<(PathBuf, u32)>,
}

impl Changes {
    /// Changes the setting `key`, such as `optim.lr`.
    /// [`NodeDir::propose`](super::NodeDir::propose) validates it.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.settings.push(format!("{key}={value}"));
        self
    }
}

/// Adds `key=value` to an amendment of `rules`.
pub(super) fn add_setting(
    amendment: &mut Amendment,
    setting: &str,
    rules: &Rules,
) -> Result<(), Error> {
    let Some((key, text)) = setting.split_once('=') else {
        return Err(Error::invalid(setting, "expected KEY=VALUE"));
    };
    let setting = Setting { key, text };
    let training = &mut amendment.training;
    match key {
        "optim.lr" => training.lr = Some(LearningRate::new(setting.number(LearningRate::RANGE)?)),
        "federation.tokens" => {
            let batches = setting.number(1.0..=1e18)? / rules.batch_tokens as f64;
            training.total_batches = Some(batches.ceil() as u64);
        }
        "outer.inner_steps" => training.inner_steps = Some(setting.parse("a whole number")?),
        "federation.audit_percent" => training.audit_percent = Some(setting.parse("0 to 100")?),
        "federation.byzantine_fraction" => {
            let units = setting.number(0.0..=0.3334)? * f64::from(ByzantineFraction::ONE);
            amendment.byzantine_fraction = Some(ByzantineFraction(units.round() as u16));
        }
        "train.steps" => {
            let reason = "the length of a running federation is federation.tokens";
            return Err(Error::invalid(key, reason));
        }
        _ => {
            let economy = amendment.economy.unwrap_or(rules.economy);
            amendment.economy = Some(setting.apply_to(economy)?);
        }
    }
    Ok(())
}

struct Setting<'a> {
    key: &'a str,
    text: &'a str,
}

impl Setting<'_> {
    fn parse<T: FromStr>(&self, expected: &str) -> Result<T, Error> {
        self.text.parse().map_err(|_| self.expected(expected))
    }

    fn number(&self, range: RangeInclusive<f64>) -> Result<f64, Error> {
        match self.text.parse() {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(self.expected(&format!(
                "a number from {:?} to {:?}",
                range.start(),
                range.end()
            ))),
        }
    }

    fn expected(&self, what: &str) -> Error {
        Error::invalid(self.key, format!("expected {what}, not {:?}", self.text))
    }

    fn apply_to(&self, economy: Economy) -> Result<Economy, Error> {
        let invalid = |error: serde_json::Error| Error::invalid(self.key, error);
        let mut values = serde_json::to_value(economy).map_err(invalid)?;
        let field = self.key.strip_prefix("economy.").and_then(|key| values.get_mut(key));
        let Some(field) = field else {
            let keys = economy.values().map(|(key, _)| format!("economy.{key}")).join(", ");
            let reason = format!(
                "only these can be amended: optim.lr, federation.tokens, outer.inner_steps, \
                 federation.audit_percent, federation.byzantine_fraction, {keys}"
            );
            return Err(Error::invalid(self.key, reason));
        };
        *field =
            if field.is_number() { self.parse::<u8>("0 to 50")?.into() } else { self.text.into() };
        serde_json::from_value(values).map_err(invalid)
    }
}
