//! Attacks along a line: `base + strength * direction`. The strength is fixed, given by a formula,
//! or tuned against the actual rule.

use super::config::Word;
use super::{
    Attack, AttackGoal, AttackerOutput, AttackerView, Config, Knowledge, KnownUpdate, Strength,
    moments, search,
};

/// The part that differs between line attacks.
pub(super) trait AttackLine: Send {
    /// The line of a round, from `known` updates (at least one), for attacker number `colluder` of
    /// `view.colluders`.
    fn line(&self, view: &AttackerView<'_>, known: &[&[f32]], colluder: usize) -> Line;

    /// Which attackers have the same line.
    fn scope(&self) -> Scope {
        Scope::Shared
    }
}

/// Which attackers have the same line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// All that know the same updates.
    Shared,
    /// Each attacker has its own line.
    PerAttacker,
}

/// The possible updates of an attack.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Line {
    /// The start of the line; empty for zero.
    pub base: Vec<f64>,
    /// The direction of the line.
    pub direction: Vec<f64>,
    /// The strength according to the formula of the attack.
    pub formula: f64,
}

impl Line {
    /// The point at `strength`.
    pub fn point_at(&self, strength: f64) -> Vec<f32> {
        let from = |i: usize| self.base.get(i).copied().unwrap_or(0.0);
        let at = |(i, d): (usize, &f64)| moments::narrow(from(i) + strength * d);
        self.direction.iter().enumerate().map(at).collect()
    }
}

/// An attack along a line.
#[derive(Debug)]
pub(super) struct LineAttack<F> {
    attack: F,
    knowledge: Knowledge,
    strength: Strength,
    objective: AttackGoal,
    /// The result of the previous search.
    found: Option<f64>,
}

impl<F: AttackLine> LineAttack<F> {
    /// An attack with the knowledge, strength and objective of `config`.
    pub fn new(config: &Config, attack: F) -> Self {
        Self {
            attack,
            knowledge: config.known().unwrap_or(Knowledge::Own),
            strength: config.strength.unwrap_or(Strength::Word(Word::Formula)),
            objective: config.objective.unwrap_or_default(),
            found: None,
        }
    }

    /// The lines of the attackers: one for all, or one for each.
    fn lines(&self, view: &AttackerView<'_>) -> Vec<Line> {
        let of = |known: &[KnownUpdate<'_>]| -> Vec<Line> {
            let known: Vec<&[f32]> = known.iter().map(|k| k.update).collect();
            let lines = if self.attack.scope() == Scope::Shared { 1 } else { view.colluders.len() };
            (0..lines).map(|i| self.attack.line(view, &known, i)).collect()
        };
        match self.knowledge {
            Knowledge::All if !view.honest.is_empty() => of(view.honest),
            Knowledge::All | Knowledge::Colluders => of(view.colluders),
            Knowledge::Own => {
                let own = view.colluders.iter().enumerate();
                own.map(|(i, k)| self.attack.line(view, &[k.update], i)).collect()
            }
        }
    }

    /// What each attacker sends. `strength` gives the strength for a line.
    fn points(
        view: &AttackerView<'_>,
        lines: &[Line],
        strength: impl Fn(&Line) -> f64,
    ) -> Vec<Vec<f32>> {
        let points: Vec<_> = lines.iter().map(|line| line.point_at(strength(line))).collect();
        match points.len() {
            1 => vec![points[0].clone(); view.colluders.len()],
            _ => points,
        }
    }

    fn tuned(&self, view: &AttackerView<'_>, lines: &[Line]) -> f64 {
        let honest: Vec<&[f32]> = view.honest.iter().map(|k| k.update).collect();
        let mean = moments::mean(&honest);
        let score = |strength: f64| {
            let points = Self::points(view, lines, |_| strength);
            let points: Vec<&[f32]> = points.iter().map(Vec::as_slice).collect();
            let Some(aggregate) = (view.aggregate)(&points) else { return f64::NAN };
            let of = |i: usize| (f64::from(aggregate[i]), mean[i]);
            match self.objective {
                AttackGoal::Distance => moments::sum(mean.len(), |i| {
                    let (a, m) = of(i);
                    (a - m) * (a - m)
                }),
                AttackGoal::Backward => moments::sum(mean.len(), |i| {
                    let (a, m) = of(i);
                    -a * m
                }),
            }
        };
        search::maximize(self.found, score).0
    }
}

impl<F: AttackLine> Attack for LineAttack<F> {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        if view.colluders.is_empty() {
            return Vec::new();
        }
        let lines = self.lines(view);
        let points = match self.strength {
            Strength::Given(strength) => Self::points(view, &lines, |_| strength),
            // Without honest updates there is nothing to search for.
            Strength::Word(Word::Tuned) if !view.honest.is_empty() => {
                let found = self.tuned(view, &lines);
                self.found = Some(found);
                Self::points(view, &lines, |_| found)
            }
            Strength::Word(_) => Self::points(view, &lines, |line| line.formula),
        };
        points.into_iter().map(AttackerOutput::Dense).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestRound, mean};
    use super::super::{AggregateFn, AttackKind};
    use super::*;

    fn sent(test_round: &TestRound, config: &Config, rule: &AggregateFn<'_>) -> Vec<Vec<f32>> {
        let mut attack = config.attack().expect("valid");
        let sent = test_round.view_under(rule, |view| attack.round(&view));
        let values =
            |sent| if let AttackerOutput::Dense(x) = sent { x } else { panic!("{sent:?}") };
        sent.into_iter().map(values).collect()
    }

    /// The expected value, by the number of the attacker and of the element.
    type Expected<'a> = &'a dyn Fn(usize, usize) -> f64;

    fn tuned(kind: AttackKind) -> Config {
        Config { strength: Some(Strength::Word(Word::Tuned)), ..Config::from_kind(kind) }
    }

    /// A rule that leaves out updates that are more than twice as long as the first.
    fn clipped(updates: &[&[f32]]) -> Option<Vec<f32>> {
        let limit = 2.0 * moments::norm(updates[0]);
        let kept: Vec<&[f32]> =
            updates.iter().copied().filter(|u| moments::norm(u) <= limit).collect();
        mean(&kept)
    }

    #[test]
    fn formulas_are_those_of_plain_loops() {
        let test_round = TestRound::new(5, 2, 300);
        let honest =
            |i: usize| test_round.honest.iter().map(|u| f64::from(u[i])).sum::<f64>() / 5.0;
        let own = |c: usize, i: usize| f64::from(test_round.colluders[c][i]);
        let cases: [(Config, Expected<'_>); 5] = [
            (Config::from_kind(AttackKind::SignFlip), &|c, i| -own(c, i)),
            (
                Config {
                    knowledge: Some(Knowledge::All),
                    ..Config::from_kind(AttackKind::SignFlip)
                },
                &|_, i| -honest(i),
            ),
            (
                Config {
                    knowledge: Some(Knowledge::Colluders),
                    strength: Some(Strength::Given(10.0)),
                    ..Config::from_kind(AttackKind::SignFlip)
                },
                &|_, i| -10.0 * (own(0, i) + own(1, i)) / 2.0,
            ),
            (Config::from_kind(AttackKind::InnerProduct), &|_, i| -0.1 * honest(i)),
            (Config::from_kind(AttackKind::NormInflation), &|c, i| 100.0 * own(c, i)),
        ];
        for (config, expected) in cases {
            for (c, x) in sent(&test_round, &config, &mean).iter().enumerate() {
                for (i, x) in x.iter().enumerate() {
                    let expected = expected(c, i);
                    let error = (f64::from(*x) - expected).abs();
                    assert!(error <= 1e-6 * expected.abs() + 1e-12, "{config:?} {i}");
                }
            }
        }
    }

    #[test]
    fn a_tuned_attack_harms_more_than_its_formula_and_is_not_thrown_out() {
        let test_round = TestRound::new(6, 2, 500);
        let honest: Vec<&[f32]> = test_round.honest.iter().map(Vec::as_slice).collect();
        let target = moments::mean(&honest);
        let harm = |config: &Config| {
            let sent = sent(&test_round, config, &clipped);
            let all: Vec<&[f32]> =
                honest.iter().copied().chain(sent.iter().map(Vec::as_slice)).collect();
            let aggregate = clipped(&all).expect("some");
            moments::sum(500, |i| (f64::from(aggregate[i]) - target[i]).powi(2))
        };
        for kind in [
            AttackKind::SignFlip,
            AttackKind::InnerProduct,
            AttackKind::Alie,
            AttackKind::MinMax,
            AttackKind::Noise,
        ] {
            let (formula, tuned) = (harm(&Config::from_kind(kind)), harm(&tuned(kind)));
            assert!(tuned > 1.05 * formula, "{kind:?}: {tuned} {formula}");
        }
        // The rule rejects inflation by 100. The tuned attack stays below the limit.
        assert!(harm(&Config::from_kind(AttackKind::NormInflation)) < 1e-9);
        let inflated = sent(&test_round, &tuned(AttackKind::NormInflation), &clipped);
        let limit = 2.0 * moments::norm(&test_round.honest[0]);
        assert!((0.8 * limit..=limit).contains(&moments::norm(&inflated[0])));
    }

    #[test]
    fn backward_turns_the_aggregate_around() {
        let test_round = TestRound::new(6, 2, 500);
        let config =
            Config { objective: Some(AttackGoal::Backward), ..tuned(AttackKind::InnerProduct) };
        let sent = sent(&test_round, &config, &clipped);
        let honest: Vec<&[f32]> = test_round.honest.iter().map(Vec::as_slice).collect();
        let mean = moments::mean(&honest);
        let product = moments::sum(500, |i| f64::from(sent[0][i]) * mean[i]);
        assert!(product < 0.0);
    }

    #[test]
    fn a_rule_that_refuses_and_rooms_without_people_do_no_harm() {
        let test_round = TestRound::new(4, 2, 9);
        let refused = sent(&test_round, &tuned(AttackKind::SignFlip), &|_| None);
        assert!(refused.iter().flatten().all(|x| *x == 0.0));
        for kind in AttackKind::ALL {
            for (honest, colluders, elements) in [(0, 2, 9), (3, 0, 9), (1, 1, 0), (1, 1, 1)] {
                let mut test_round = TestRound::new(honest, colluders, elements);
                for tune in [false, true] {
                    let config = match tune {
                        true if !kind.reads().contains(&"objective") => continue,
                        true => tuned(kind),
                        false => Config::from_kind(kind),
                    };
                    let mut attack = config.attack().expect("valid");
                    for round in 0..7 {
                        test_round.round = round;
                        let sent = test_round.view(|view| attack.round(&view));
                        assert_eq!(sent.len(), colluders, "{kind:?}");
                        for sent in sent {
                            if let AttackerOutput::Dense(x) = sent {
                                assert_eq!(x.len(), elements);
                                assert!(x.iter().all(|x| x.is_finite()), "{kind:?}");
                            }
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn extreme_updates_stay_finite() {
        let mut test_round = TestRound::new(3, 2, 50);
        for u in test_round.honest.iter_mut().chain(&mut test_round.colluders) {
            u.iter_mut().enumerate().for_each(|(i, x)| {
                *x = [f32::MAX / 2.0, f32::MIN / 2.0, f32::MIN_POSITIVE / 8.0, 0.0][i % 4];
            });
        }
        for kind in AttackKind::ALL {
            let mut attack = Config::from_kind(kind).attack().expect("valid");
            for sent in test_round.view(|view| attack.round(&view)) {
                if let AttackerOutput::Dense(x) = sent {
                    assert!(x.iter().all(|x| x.is_finite()), "{kind:?}");
                }
            }
        }
    }
}
