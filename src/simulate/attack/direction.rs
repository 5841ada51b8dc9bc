//! Attacks along the mean: sign flipping, inner-product manipulation and norm inflation.

use super::line_attack::{AttackLine, Line};
use super::{AttackerView, moments};

/// A factor times the mean of the known updates.
///
/// ```text
/// x = strength * sign * mean(known)
/// ```
#[derive(Debug)]
pub(super) struct Scaled {
    /// 1 or -1.
    sign: f64,
    /// The strength that the attack's sources use.
    formula: f64,
}

impl Scaled {
    /// Sign flip: the update with the opposite sign. The known update is the attacker's own. If it
    /// knows all updates, this is byzfl's SignFlip. Formula: 1. Published runs also use 10
    /// (RoDiLoCo) and 1000 (BTARD, Gorbunov et al. 2022, arXiv:2106.11257), which any rule with a
    /// norm check detects.
    pub const SIGN_FLIP: Self = Self { sign: -1.0, formula: 1.0 };

    /// Inner-product manipulation (Xie, Koyejo and Gupta 2019, arXiv:1903.03936, section 4). The
    /// update opposes the mean too slightly for distances to reveal it, but with enough attackers
    /// the dot product of mean and aggregate turns negative. Formula: epsilon 0.1, as in the
    /// experiments of Karimireddy et al. 2021, arXiv:2012.10333. The authors also use up to 10.
    pub const INNER_PRODUCT: Self = Self { sign: -1.0, formula: 0.1 };

    /// Norm inflation: the right direction, but far too long. Formula: 100.
    pub const NORM_INFLATION: Self = Self { sign: 1.0, formula: 100.0 };
}

impl AttackLine for Scaled {
    fn line(&self, _view: &AttackerView<'_>, known: &[&[f32]], _colluder: usize) -> Line {
        let mut direction = moments::mean(known);
        direction.iter_mut().for_each(|d| *d *= self.sign);
        Line { base: Vec::new(), direction, formula: self.formula }
    }
}
