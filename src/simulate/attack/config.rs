//! The `attack` table of a group of Byzantine clusters.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::alie::Alie;
use super::burst::Burst;
use super::camouflage::{AttackPayload, Camouflage};
use super::direction::Scaled;
use super::labels::OwnWork;
use super::lazy::{Copy, FreeRider, Omission, Zero};
use super::line_attack::LineAttack;
use super::mimic::Mimic;
use super::min_max::{Bound, MinMax};
use super::noise::Noise;
use super::replay::Replay;
use super::spike::Spike;
use super::support::{OneTensor, Unselected};
use super::wire::Wire;
use super::{Attack, AttackKind, AttackerOutput, AttackerView, Error, UpdateFault};
use crate::codec::Layout;

/// The behaviour of a group of Byzantine clusters. docs/ATTACKERS.md has formulas and sources.
/// Setting a key that the attack does not use is an error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The attack.
    pub kind: AttackKind,
    /// Zero-based round in which the attack starts. The attackers are honest until then.
    pub from_round: u64,
    /// Which updates the attack can see. Default: `"all"` for attacks that the literature calls
    /// omniscient, otherwise `"own"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub knowledge: Option<Knowledge>,
    /// Attack strength: a number, or the name of a method that chooses it. Default: `"formula"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strength: Option<Strength>,
    /// What a tuned attack maximizes. Default: `"distance"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objective: Option<AttackGoal>,
    /// A number of rounds, 1 to 1000, whose meaning depends on the attack. Default: depends on the
    /// attack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rounds: Option<u64>,
    /// Probability that an attacker withholds its update in a round, 0 to 1. Default: `1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probability: Option<f64>,
    /// The perturbation direction of `min_max` and `min_sum`. Default: `"std"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deviation: Option<Deviation>,
    /// In (0, 1]: the fraction of each chunk's elements that `unselected` sets, or of each tensor's
    /// chunks that `camouflage` sets. Default: `1/64` and `1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub density: Option<f64>,
    /// The attacked tensor, named as in `neuroshard model`. Default: for spikes the final norm,
    /// else the tensor whose honest mean is largest per element.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tensor: Option<String>,
    /// What `camouflage` does to the weights. Default: `"shift"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<AttackPayload>,
    /// How the encoded update is malformed. Default: `"garbage"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<UpdateFault>,
}

/// Which updates an attack can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Knowledge {
    /// Each attacker sees only its own update.
    Own,
    /// The group's updates: the attackers also train honestly, and collude.
    Colluders,
    /// The updates of all honest clusters (an omniscient attack).
    All,
}

/// The strength of an attack.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Strength {
    /// A fixed value.
    Given(f64),
    /// Chosen by this method.
    Word(Word),
}

/// How the strength of an attack is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Word {
    /// Use the formula from the attack's paper.
    Formula,
    /// Search in every round, against the scenario's own codec and rule (an adaptive attack).
    Tuned,
}

/// What a tuned attack maximizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AttackGoal {
    /// The distance between the aggregate and the mean of the honest updates, as in byzfl's optimal
    /// attacks.
    #[default]
    Distance,
    /// How strongly the aggregate opposes the mean of the honest updates: `-<aggregate, mean>`.
    Backward,
}

/// The direction in which an attack perturbs the mean of the honest updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Deviation {
    /// The coordinate-wise standard deviation.
    #[default]
    Std,
    /// The unit vector in the direction of the mean.
    Unit,
    /// The coordinate-wise sign of the mean.
    Sign,
}

/// How an attacker trains before it attacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Training {
    /// The same as an honest cluster.
    Honest,
    /// The same as an honest cluster, but on the targets of [`super::flip_targets`].
    FlippedTargets,
    /// Nothing: its update is zeros, and it needs no time for training.
    None,
}

impl Config {
    /// An attack with default parameters.
    pub fn from_kind(kind: AttackKind) -> Self {
        Self { kind, ..Self::default() }
    }

    /// Builds the attack that the table describes.
    pub fn attack(&self) -> Result<Box<dyn Attack>, Error> {
        self.check()?;
        let attack = self.attack_at_once();
        Ok(match self.from_round {
            0 => attack,
            from_round => Box::new(DelayedAttack { from_round, attack }),
        })
    }

    fn attack_at_once(&self) -> Box<dyn Attack> {
        let deviation = self.deviation.unwrap_or_default();
        let rounds = |default| self.rounds.unwrap_or(default);
        let strength = |default| self.given_strength().unwrap_or(default);
        let spike = |is_blind, strength| Spike { is_blind, strength, tensor: self.tensor.clone() };
        match self.kind {
            AttackKind::SignFlip => Box::new(LineAttack::new(self, Scaled::SIGN_FLIP)),
            AttackKind::Noise => Box::new(LineAttack::new(self, Noise::Fresh)),
            AttackKind::FixedDirection => Box::new(LineAttack::new(self, Noise::Fixed)),
            AttackKind::InnerProduct => Box::new(LineAttack::new(self, Scaled::INNER_PRODUCT)),
            AttackKind::Alie => Box::new(LineAttack::new(self, Alie)),
            AttackKind::MinMax => {
                Box::new(LineAttack::new(self, MinMax { bound: Bound::Farthest, deviation }))
            }
            AttackKind::MinSum => {
                Box::new(LineAttack::new(self, MinMax { bound: Bound::Sum, deviation }))
            }
            AttackKind::Mimic => Box::new(Mimic::new(rounds(5))),
            AttackKind::LabelFlip => Box::new(OwnWork),
            AttackKind::NormInflation => Box::new(LineAttack::new(self, Scaled::NORM_INFLATION)),
            AttackKind::Zero => Box::new(Zero),
            AttackKind::FreeRider => Box::new(FreeRider),
            AttackKind::Copy => Box::new(Copy),
            AttackKind::StaleReplay => Box::new(Replay::new(rounds(5))),
            AttackKind::Omission => {
                Box::new(Omission { probability: self.probability.unwrap_or(1.0) })
            }
            AttackKind::Unselected => {
                let density = self.density.unwrap_or(1.0 / 64.0);
                Box::new(LineAttack::new(self, Unselected { density }))
            }
            AttackKind::OneTensor => {
                Box::new(LineAttack::new(self, OneTensor { tensor: self.tensor.clone() }))
            }
            AttackKind::Burst => Box::new(Burst::new(rounds(4), strength(1.0))),
            AttackKind::HiddenSpike => Box::new(spike(false, strength(0.5))),
            AttackKind::BlindSpike => Box::new(spike(true, strength(0.25))),
            AttackKind::Camouflage => Box::new(Camouflage {
                payload: self.payload.unwrap_or_default(),
                strength: strength(0.6),
                density: self.density.unwrap_or(1.0),
                rounds: rounds(3),
            }),
            AttackKind::Wire => Box::new(Wire { fault: self.fault.unwrap_or_default() }),
        }
    }

    fn given_strength(&self) -> Option<f64> {
        if let Some(Strength::Given(strength)) = self.strength { Some(strength) } else { None }
    }

    /// What the members train in round `round`.
    pub fn training(&self, round: u64) -> Training {
        match self.kind {
            _ if round < self.from_round => Training::Honest,
            AttackKind::LabelFlip => Training::FlippedTargets,
            AttackKind::Zero | AttackKind::FreeRider | AttackKind::Mimic => Training::None,
            kind if kind.needs_others() || self.known() == Some(Knowledge::All) => Training::None,
            _ => Training::Honest,
        }
    }

    /// Whose updates the attack uses. `None` if it uses none.
    pub(super) fn known(&self) -> Option<Knowledge> {
        self.knowledge.or(self.kind.knowledge())
    }

    /// Checks the parameters and returns the first error.
    pub fn check(&self) -> Result<(), Error> {
        let allowed = self.kind.reads();
        let given = [
            ("knowledge", self.knowledge.is_some()),
            ("strength", self.strength.is_some()),
            ("objective", self.objective.is_some()),
            ("rounds", self.rounds.is_some()),
            ("probability", self.probability.is_some()),
            ("deviation", self.deviation.is_some()),
            ("density", self.density.is_some()),
            ("tensor", self.tensor.is_some()),
            ("payload", self.payload.is_some()),
            ("fault", self.fault.is_some()),
        ];
        for (field, given) in given {
            if given && !allowed.contains(&field) {
                let allowed = allowed.to_vec();
                return Err(Error::Unread { field, kind: self.kind.name(), allowed });
            }
        }
        let searched = self.strength == Some(Strength::Word(Word::Tuned));
        if self.objective.is_some() && !searched {
            let value = "an objective without strength = \"tuned\"".to_owned();
            return Err(Error::OutOfRange {
                field: "objective",
                value,
                bounds: "only a tuned attack has an objective",
            });
        }
        if searched && !allowed.contains(&"objective") {
            let (value, bounds) =
                ("tuned".to_owned(), "the strength of this attack must be a number");
            return Err(Error::OutOfRange { field: "strength", value, bounds });
        }
        self.check_numbers()
    }

    fn check_numbers(&self) -> Result<(), Error> {
        let strength = self.given_strength();
        let within = [
            ("strength", strength, f64::MIN..=f64::MAX, "it must be a finite number"),
            ("probability", self.probability, 0.0..=1.0, "it must be from 0 to 1"),
            ("density", self.density, f64::MIN_POSITIVE..=1.0, "it must be above 0 and at most 1"),
        ];
        for (field, value, range, bounds) in within {
            if let Some(value) = value
                && !range.contains(&value)
            {
                return Err(Error::OutOfRange { field, value: value.to_string(), bounds });
            }
        }
        match self.rounds {
            Some(rounds) if !(1..=1000).contains(&rounds) => Err(Error::OutOfRange {
                field: "rounds",
                value: rounds.to_string(),
                bounds: "it must be from 1 to 1000",
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the attack is possible for updates of `layout`.
    pub fn check_layout(&self, layout: &Layout) -> Result<(), Error> {
        match &self.tensor {
            Some(name) if !layout.tensors().iter().any(|s| s.name == *name) => {
                let bounds = "the model has no such tensor; `neuroshard model` lists them";
                Err(Error::OutOfRange { field: "tensor", value: name.clone(), bounds })
            }
            _ => Ok(()),
        }
    }
}

/// An attack that starts later.
struct DelayedAttack {
    from_round: u64,
    attack: Box<dyn Attack>,
}

impl Attack for DelayedAttack {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        if view.round < self.from_round {
            vec![AttackerOutput::Own; view.colluders.len()]
        } else {
            self.attack.round(view)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::*;

    #[test]
    fn before_its_round_an_attack_is_honest() {
        let config = Config { from_round: 2, ..Config::from_kind(AttackKind::SignFlip) };
        let mut attack = config.attack().expect("valid");
        for round in 0..4 {
            let test_round = TestRound { round, ..TestRound::new(2, 2, 3) };
            let sent = test_round.view(|view| attack.round(&view));
            assert_eq!(sent == vec![AttackerOutput::Own; 2], round < 2, "{round}");
        }
    }

    #[test]
    fn every_name_is_read_and_written_alike() {
        for kind in AttackKind::ALL {
            let text = format!("kind = \"{}\"\n", kind.name());
            let config: Config = toml::from_str(&text).expect("a name");
            assert_eq!(config, Config::from_kind(kind));
            assert!(toml::to_string(&config).expect("writes").contains(&text));
            assert!(config.attack().is_ok());
            assert_eq!(kind.reads().contains(&"knowledge"), kind.knowledge().is_some());
        }
        for strength in ["2.5", "3", "\"tuned\"", "\"formula\""] {
            let text = format!("kind = \"alie\"\nstrength = {strength}\n");
            let config: Config = toml::from_str(&text).expect("a strength");
            let again: Config =
                toml::from_str(&toml::to_string(&config).expect("writes")).expect("reads");
            assert_eq!(again, config);
        }
    }

    #[test]
    fn what_cannot_be_is_named_with_what_can() {
        let of = |text: &str| -> String {
            let config: Config = toml::from_str(text).expect("a table");
            config.attack().err().map(|e| e.to_string()).unwrap_or_default()
        };
        let cases = [
            ("kind = \"zero\"\nstrength = 2", "attack.strength: zero does not use it"),
            ("kind = \"omission\"\nprobability = 1.5", "attack.probability: 1.5 is invalid"),
            ("kind = \"omission\"\nprobability = nan", "attack.probability: NaN is invalid"),
            ("kind = \"alie\"\nstrength = inf", "attack.strength: inf is invalid"),
            ("kind = \"mimic\"\nrounds = 0", "attack.rounds: 0 is invalid"),
            ("kind = \"unselected\"\ndensity = 0.0", "attack.density: 0 is invalid"),
            ("kind = \"burst\"\nstrength = \"tuned\"", "attack.strength: tuned is invalid"),
            ("kind = \"alie\"\nobjective = \"backward\"", "attack.objective"),
        ];
        for (text, expected) in cases {
            assert!(of(text).starts_with(expected), "{text}: {}", of(text));
        }
        for text in ["kind = \"nothing\"", "kinds = \"zero\"", "kind = \"alie\"\nstrength = \"x\""]
        {
            assert!(toml::from_str::<Config>(text).is_err(), "{text}");
        }
        let config =
            Config { tensor: Some("c".to_owned()), ..Config::from_kind(AttackKind::OneTensor) };
        assert!(config.check_layout(&Layout::new([("a", 1)])).is_err());
        assert!(config.check_layout(&Layout::new([("c", 1)])).is_ok());
    }

    #[test]
    fn only_who_needs_an_own_update_trains() {
        use Training::{FlippedTargets, Honest, None};
        let of = |text: &str| toml::from_str::<Config>(text).expect("a table").training(2);
        assert_eq!(of("kind = \"sign_flip\""), Honest);
        assert_eq!(of("kind = \"sign_flip\"\nknowledge = \"all\""), None);
        assert_eq!(of("kind = \"alie\""), None);
        assert_eq!(of("kind = \"alie\"\nfrom_round = 3"), Honest);
        assert_eq!(of("kind = \"label_flip\"\nfrom_round = 3"), Honest);
        assert_eq!(of("kind = \"alie\"\nfrom_round = 2"), None);
        assert_eq!(of("kind = \"alie\"\nknowledge = \"colluders\""), Honest);
        assert_eq!(of("kind = \"label_flip\""), FlippedTargets);
        assert_eq!(of("kind = \"wire\""), Honest);
    }
}
