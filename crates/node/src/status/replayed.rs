//! How much of the work has been replayed.

use super::NodeStatus;
use super::work::WorkTotals;

impl NodeStatus {
    /// The share of all counted tokens that anybody is known to have replayed with identical
    /// results, from 0 to 1. `None` before the first update has counted.
    pub fn replayed_share(&self) -> Option<f64> {
        let WorkTotals { tokens, replayed_tokens, checked_tokens, .. } = self.work;
        let replayed = replayed_tokens.saturating_add(checked_tokens).min(tokens);
        (tokens > 0).then(|| replayed as f64 / tokens as f64)
    }

    /// How much of the counted work is known to have been replayed, as a phrase.
    pub fn replayed_text(&self) -> String {
        let share = self.replayed_share().filter(|share| *share > 0.0).map(percent);
        let has_seen_all = self.work.missed_rounds == 0 && !self.is_volunteer();
        let mut text = match share {
            Some(share) => format!("{share} of the work was replayed, with identical results"),
            None => "none of the work was confirmed by a replay".to_owned(),
        };
        if !has_seen_all {
            text += ", as far as this node has seen";
        }
        text
    }
}

/// A share from 0 to 1 as a percentage. It is rounded down, so that "100%" means all of it.
pub fn percent(share: f64) -> String {
    // In binary, 100 × 0.29 is just below 29.
    let percent = 100.0 * share + 1e-9;
    if share > 0.0 && percent < 0.1 {
        "less than 0.1%".into()
    } else if share > 0.0 && percent < 1.0 {
        format!("{:.1}%", (10.0 * percent).floor() / 10.0)
    } else {
        format!("{}%", percent.floor())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::example::example;
    use crate::{NodePhase, StartCommands};

    #[test]
    fn the_end_of_a_run_says_how_much_was_replayed() {
        for (replayed_tokens, missed_rounds, words) in [
            (0, 0, "none of the work was confirmed by a replay;"),
            (259, 0, "25% of the work was replayed, with identical results;"),
            (0, 1, "none of the work was confirmed by a replay, as far as this node has seen;"),
        ] {
            let work =
                WorkTotals { tokens: 1000, replayed_tokens, missed_rounds, ..example().work };
            let status = NodeStatus { phase: NodePhase::Finished, work, ..example() };
            let detail = status.state(&StartCommands::default(), status.time).detail;
            assert!(detail.starts_with(words), "{detail}");
        }
    }

    #[test]
    fn a_share_is_never_rounded_up_or_to_nothing() {
        let shown = [0.0, 1e-6, 0.0059, 0.29, 0.9999, 1.0].map(percent);
        assert_eq!(shown, ["0%", "less than 0.1%", "0.5%", "29%", "99%", "100%"]);
    }
}
