//! The rule that answers "Is it learning?".
//!
//! Single losses are noisy, so the rule compares the medians of windows.

use neuroshard_base::units::format_number;

use crate::{Answer, Series, Severity};

impl Answer {
    /// Answers "Is it learning?" from a series of losses, oldest first.
    ///
    /// The name of the series, such as "held-out loss", appears in the answer. A value that is not
    /// finite counts as divergence, so leave out losses that are merely unknown.
    pub fn learning(loss: &Series) -> Self {
        Self::from_losses(loss, Start::Untrained)
    }

    /// The same for losses that begin with a trained model, such as those since a rollback.
    pub fn still_learning(loss: &Series) -> Self {
        Self::from_losses(loss, Start::Trained)
    }

    fn from_losses(loss: &Series, origin: Start) -> Self {
        let name = if loss.name.is_empty() { "loss" } else { &loss.name };
        let values: Vec<f64> = loss.points.iter().map(|point| point.y).collect();
        let finite: Vec<f64> = values.iter().copied().filter(|it| it.is_finite()).collect();
        let window = values.len().div_ceil(WINDOWS);
        if window > 0 && !values.iter().rev().take(window).any(|it| it.is_finite()) {
            let detail = format!("The {name} is no longer a finite number.");
            return answer("No: it has diverged".into(), detail, Severity::Critical);
        }
        match finite[..] {
            [] => too_early(format!("No {name} has been measured yet.")),
            [only] => too_early(format!("The first {name} is {}.", format_loss(only))),
            _ => judge(name, &finite, origin),
        }
    }
}

/// The model of the first loss. That of a trained one may fall too slowly to show.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Untrained,
    Trained,
}

/// Judges two or more finite losses.
fn judge(name: &str, losses: &[f64], origin: Start) -> Answer {
    let window = (losses.len() / WINDOWS).max(1);
    // The newest window comes first.
    let medians: Vec<f64> = losses.rchunks_exact(window).map(median).collect();
    let recent = medians[0];
    let halfway = medians[medians.len() / 2];
    let best = medians.iter().copied().fold(recent, f64::min);
    // A run that diverges at once has only its very first loss to show where it began.
    let has_exploded = recent - losses[0] > (EXPLOSION * losses[0].abs()).max(3.0 * noise(losses));
    let start = if has_exploded { losses[0] } else { median(&losses[..window.min(FIRST_LOSSES)]) };
    let chance = 3.0 * noise(losses) / (window as f64).sqrt();
    let first = format_loss(losses[0]);
    let now = format_loss(losses[losses.len() - 1]);

    if recent - best.min(start) > (RISE * best.abs()).max(chance) {
        let lowest = format_loss(best.min(start));
        let detail = format!("The {name} has risen from {lowest} to {now}.");
        let verdict = if recent < start { "Not any more" } else { "No" };
        return answer(format!("{verdict}: loss {now}"), detail, Severity::Warning);
    }
    if start - recent <= LEAST_FALL * start.abs() {
        let detail = format!("The {name} has gone from {first} to {now}.");
        if losses.len() < WINDOWS {
            return too_early(detail);
        }
        return match origin {
            Start::Untrained => answer(format!("Hardly: loss {now}"), detail, Severity::Warning),
            Start::Trained => answer(format!("It is level at {now}"), detail, Severity::Waiting),
        };
    }
    if losses.len() >= WINDOWS && halfway - recent < FLAT * halfway.abs() {
        let detail = format!("The {name} fell from {first}, and has stopped falling.");
        return answer(format!("It has leveled off at {now}"), detail, Severity::Waiting);
    }
    let detail = format!("The {name} has fallen from {first}.");
    answer(format!("Yes: loss {now}"), detail, Severity::Good)
}

fn too_early(detail: String) -> Answer {
    answer("Too early to tell".into(), detail, Severity::Waiting)
}

fn answer(verdict: String, detail: String, severity: Severity) -> Answer {
    Answer { question: "Is it learning?".into(), verdict, detail, severity, command: None }
}

/// The typical distance of a loss from the mean of its two neighbors, which ignores the trend.
/// It is zero for a short series, where a bend cannot be told from noise.
fn noise(losses: &[f64]) -> f64 {
    if losses.len() < WINDOWS {
        return 0.0;
    }
    let distance = |three: &[f64]| (three[1] - 0.5 * (three[0] + three[2])).abs();
    median(&losses.windows(3).map(distance).collect::<Vec<_>>())
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    let middle = values.len() / 2;
    *values.select_nth_unstable_by(middle, f64::total_cmp).1
}

/// Formats a loss as the page shows it everywhere: `1.70`.
pub fn format_loss(loss: f64) -> String {
    if (0.1..100.0).contains(&loss) { format!("{loss:.2}") } else { format_number(loss, 3) }
}

/// A series is divided into about this many windows.
const WINDOWS: usize = 10;
/// The start is the median of at most this many losses, because the first ones fall quickly.
const FIRST_LOSSES: usize = 5;
/// A rise by this fraction of the lowest loss is reported, unless noise explains it.
const RISE: f64 = 0.05;
/// A single batch is hardly ever easier than the others by this fraction.
const EXPLOSION: f64 = 0.25;
/// A model has learned something once its loss has fallen by this fraction.
const LEAST_FALL: f64 = 0.01;
/// A loss has leveled off if it fell by less than this fraction in the second half.
const FLAT: f64 = 0.003;

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(losses: impl IntoIterator<Item = f64>) -> String {
        let points = losses.into_iter().zip(0..).map(|(y, x)| [f64::from(x), y]).collect();
        Answer::learning(&Series { name: "loss".into(), points }).verdict
    }

    /// 200 losses along `curve`, each off by up to 10%.
    fn noisy(curve: impl Fn(f64) -> f64) -> impl Iterator<Item = f64> {
        (0..200).map(move |i| curve(f64::from(i) / 200.0) * (0.9 + 0.02 * f64::from(i * 37 % 11)))
    }

    #[test]
    fn short_series_are_judged_with_care() {
        assert_eq!(verdict([]), "Too early to tell");
        assert_eq!(verdict([6.2]), "Too early to tell");
        assert_eq!(verdict([6.2, 6.19]), "Too early to tell");
        assert_eq!(verdict([6.2, 1.7]), "Yes: loss 1.70");
        assert_eq!(verdict([6.0, 3.0, 4.0]), "Not any more: loss 4.00");
        assert_eq!(verdict([6.0, 3.0, 9.0]), "No: loss 9.00");
    }

    #[test]
    fn recovering_from_an_explosion_is_not_learning() {
        let after = (0..29).map(|step| 40.0 - f64::from(step));
        assert_eq!(verdict([6.25].into_iter().chain(after)), "No: loss 12.00");
    }

    #[test]
    fn only_recent_nans_are_divergence() {
        assert_eq!(verdict([6.0, 3.0, f64::NAN]), "No: it has diverged");
        assert_eq!(verdict([f64::INFINITY]), "No: it has diverged");
        assert_eq!(verdict([6.0, f64::NAN, 3.0]), "Yes: loss 3.00");
    }

    #[test]
    fn noise_is_not_mistaken_for_a_trend() {
        assert!(verdict(noisy(|done| 6.0 - 3.0 * done)).starts_with("Yes"));
        assert!(verdict(noisy(|_| 6.0)).starts_with("Hardly"));
        assert!(verdict(noisy(|done| 3.0 + 6.0 * (done - 0.7).abs())).starts_with("Not any more"));
        let plateau = (0..100).map(|i| 2.0 + 4.0 * 0.5f64.powi(i));
        assert_eq!(verdict(plateau), "It has leveled off at 2.00");
    }
}
