//! The answer to "Can I trust it?"

use neuroshard_node::node::{Severity, Standing, WorkTotals, list, percent};
use neuroshard_page::{Answer, count};

use super::FederationRecord;

impl FederationRecord {
    /// Answers "Can I trust it?" with the share of the work that has been replayed, and with what
    /// was found.
    pub fn trust(&self) -> Answer {
        let status = &self.status;
        let question = "Can I trust it?".to_owned();
        let Some(share) = status.replayed_share() else {
            return Answer {
                question,
                verdict: "Nothing to check yet".into(),
                detail: "Members check each other by replaying samples of their work.".into(),
                severity: Severity::Waiting,
                command: None,
            };
        };
        let is_disputed = status.audits.open.iter().any(|audit| !audit.disputes.is_empty());
        let mut convictions = status.convictions.iter();
        let has_convicted_member =
            convictions.any(|it| it.is_fraud() && status.standing(it.seat) != Standing::Removed);
        let is_tainted = has_convicted_member || self.work.has_false_update_in_model();
        let severity = if is_disputed || is_tainted {
            Severity::Warning
        } else if share == 0.0 || status.members.iter().any(|member| member.is_unaudited) {
            Severity::Waiting
        } else {
            Severity::Good
        };
        let sentences = [self.replays(share), self.findings(), self.blind_spots()].concat();
        Answer {
            question,
            verdict: match self.has_seen_all_replays() {
                true => format!("{} replayed", percent(share)),
                false if share == 0.0 => "No replay seen here".into(),
                false => format!("{} or more replayed", percent(share)),
            },
            detail: sentences.join(" "),
            severity,
            command: None,
        }
    }

    fn has_seen_all_replays(&self) -> bool {
        self.status.work.missed_rounds == 0 && !self.is_volunteer()
    }

    fn replays(&self, share: f64) -> Vec<String> {
        let status = &self.status;
        if share == 0.0 {
            let none = "No work has been confirmed by a replay yet.";
            return Vec::from_iter(self.has_seen_all_replays().then(|| none.into()));
        }
        let own = status.contribution.replayed_tokens.saturating_add(status.work.checked_tokens);
        let own = self.share_of(own).min(share);
        let by_own = match self.is_volunteer() {
            true => String::new(),
            false => format!("; {} itself recomputed {}", self.own_name(), percent(own)),
        };
        vec![format!("That much of the work was recomputed with identical results{by_own}.")]
    }

    fn findings(&self) -> Vec<String> {
        let status = &self.status;
        let mut sentences = Vec::new();
        for audit in status.audits.open.iter().filter(|it| !it.disputes.is_empty()).take(1) {
            sentences.push(format!("Work by {} is in dispute.", status.name(&audit.span.author)));
        }
        let false_updates = status.convictions.iter().filter(|it| it.proves_round_false()).count();
        let mut found = vec![match false_updates {
            0 => "No update was proven false".to_owned(),
            1 => "1 update was proven false".to_owned(),
            many => format!("{many} updates were proven false"),
        }];
        let WorkTotals { updates, down_weighted_updates, .. } = status.work;
        if down_weighted_updates > 0 {
            let verb = if down_weighted_updates == 1 { "was" } else { "were" };
            found.push(format!("{down_weighted_updates} of {updates} {verb} down-weighted"));
        }
        sentences.push(format!("{}.", found.join(", and ")));
        if self.work.has_false_update_in_model() {
            sentences.push("False work stays in the model unless it is rolled back.".into());
        }
        if let Some(failed) = status.checks.as_ref().map(|it| it.counts.failed).filter(|n| *n > 0) {
            sentences.push(format!(
                "{}'s own checks of volunteers found {}, which is the host's word and no fraud \
                 proof.",
                self.own_name(),
                count(failed, "false update")
            ));
        }
        sentences
    }

    /// The work that nobody can replay, and what this node does not know.
    fn blind_spots(&self) -> Vec<String> {
        let WorkTotals { private_tokens, volunteer_tokens, missed_rounds, .. } = self.status.work;
        let mut sentences = Vec::new();
        let unaudited = self.status.members.iter().filter(|member| member.is_unaudited);
        let unaudited = Vec::from_iter(unaudited.filter(|member| !member.is_private));
        if !unaudited.is_empty() {
            let names = list(unaudited.iter().map(|member| member.name.clone()));
            sentences.push(format!("Nobody can audit {names} at present."));
        }
        if private_tokens > 0 {
            let share = percent(self.share_of(private_tokens));
            sentences.push(format!(
                "Private members did {share} of the work, which cannot be replayed."
            ));
        }
        if volunteer_tokens > 0 {
            let share = percent(self.share_of(volunteer_tokens));
            sentences
                .push(format!("Volunteers did {share} of the work, which only their hosts check."));
        }
        if self.is_volunteer() {
            sentences.push("This page cannot show their checks, or what was down-weighted.".into());
        }
        if missed_rounds > 0 {
            let rounds = count(missed_rounds, "round");
            sentences.push(format!("Replays in {rounds} that this node missed are left out."));
        }
        if !self.work.rollbacks.is_empty() {
            sentences.push("These numbers include rounds that were rolled back.".into());
        }
        sentences
    }

    fn share_of(&self, tokens: u64) -> f64 {
        (tokens as f64 / self.status.work.tokens.max(1) as f64).min(1.0)
    }
}
