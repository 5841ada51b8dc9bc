//! The answer to "Can I trust it?"

use neuroshard_page::{Answer, count};
use neuroshard_protocol::DoubtedWork;

use crate::{NodeStatus, Severity, Standing, WorkTotals, list, percent};

impl NodeStatus {
    /// Whether the model is clean, how much of the work was replayed, and what that has found.
    pub(super) fn trust(&self) -> Answer {
        let question = "Can I trust it?".to_owned();
        let share = self.replayed_share();
        if share.is_none() && self.convictions.is_empty() {
            return Answer {
                question,
                verdict: "Nothing to check yet".into(),
                detail: "Members check each other by replaying samples of their work.".into(),
                severity: Severity::Waiting,
                command: None,
            };
        }
        let share = share.unwrap_or(0.0);
        let replayed = match self.has_seen_all_replays() {
            true => format!("{} replayed", percent(share)),
            false if share == 0.0 => "No replay seen here".into(),
            false => format!("{} or more replayed", percent(share)),
        };
        let (verdict, severity, state) = match self.blemish() {
            Some(blemish) => blemish,
            None if self.convictions.is_empty() => (replayed, self.confidence(share), None),
            None => (replayed, self.confidence(share), Some(CLEAN.to_owned())),
        };
        let sentences =
            [Vec::from_iter(state), self.replays(share), self.findings(), self.blind_spots()];
        Answer { question, verdict, detail: sentences.concat().join(" "), severity, command: None }
    }

    /// The verdict, its severity and its reason, if the weights have work of a convicted member.
    fn blemish(&self) -> Option<(String, Severity, Option<String>)> {
        let convicted = self.model_history().convicted_work(self.round);
        let gravity = |it: &&DoubtedWork| (!it.doubt.is_kept, it.is_certain, it.has_false_update);
        let work = convicted.iter().max_by_key(gravity)?;
        let (verdict, severity, state) = match gravity(&work) {
            (false, _, true) => ("Not fully: false work was kept", Severity::Warning, KEPT),
            (false, ..) => ("Not fully: doubted work was kept", Severity::Waiting, KEPT),
            (_, false, _) => ("It may have false work", Severity::Warning, "It may not be clean"),
            (.., true) => ("No: it has false work", Severity::Critical, NOT_CLEAN),
            _ => ("No: some work is in doubt", Severity::Warning, NOT_CLEAN),
        };
        let state = format!("{state}: {}.", self.describe_doubt(work));
        Some((verdict.to_owned(), severity, Some(state)))
    }

    /// For a model without known false work, of which this `share` was replayed.
    fn confidence(&self, share: f64) -> Severity {
        let is_disputed = self.audits.open.iter().any(|audit| !audit.disputes.is_empty());
        let mut convictions = self.convictions.iter();
        let has_cheater =
            convictions.any(|it| it.is_fraud() && self.standing(it.seat) != Standing::Removed);
        let has_failed_check = self.checks.as_ref().is_some_and(|it| it.counts.failed > 0);
        if is_disputed || has_cheater || has_failed_check {
            Severity::Warning
        } else if share == 0.0 || self.members.iter().any(|member| member.is_unaudited) {
            Severity::Waiting
        } else {
            Severity::Good
        }
    }

    fn has_seen_all_replays(&self) -> bool {
        self.work.missed_rounds == 0 && !self.is_volunteer()
    }

    fn replays(&self, share: f64) -> Vec<String> {
        if share == 0.0 {
            let none = "No work has been confirmed by a replay yet.";
            return Vec::from_iter(self.has_seen_all_replays().then(|| none.into()));
        }
        let own = self.contribution.replayed_tokens.saturating_add(self.work.checked_tokens);
        let own = self.share_of(own).min(share);
        let by_own = match self.is_volunteer() {
            true => String::new(),
            false => format!("; {} itself recomputed {}", self.name(&self.member), percent(own)),
        };
        vec![format!(
            "Of all work, {} was recomputed with identical results{by_own}.",
            percent(share)
        )]
    }

    fn findings(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for audit in self.audits.open.iter().filter(|it| !it.disputes.is_empty()).take(1) {
            sentences.push(format!("Work by {} is in dispute.", self.name(&audit.span.author)));
        }
        let false_updates = self.convictions.iter().filter(|it| it.proves_round_false()).count();
        let mut found = vec![match false_updates {
            0 => "No update was proven false".to_owned(),
            1 => "1 update was proven false".to_owned(),
            many => format!("{many} updates were proven false"),
        }];
        let WorkTotals { updates, down_weighted_updates, .. } = self.work;
        if down_weighted_updates > 0 {
            let verb = if down_weighted_updates == 1 { "was" } else { "were" };
            found.push(format!("{down_weighted_updates} of {updates} {verb} down-weighted"));
        }
        sentences.push(format!("{}.", found.join(", and ")));
        if let Some(failed) = self.checks.as_ref().map(|it| it.counts.failed).filter(|n| *n > 0) {
            sentences.push(format!(
                "{}'s own checks of volunteers found {}, which is the host's word and no fraud \
                 proof.",
                self.name(&self.member),
                count(failed, "false update")
            ));
        }
        sentences
    }

    /// The work that nobody can replay, and what this node does not know.
    fn blind_spots(&self) -> Vec<String> {
        let WorkTotals { private_tokens, volunteer_tokens, missed_rounds, .. } = self.work;
        let mut sentences = Vec::new();
        let unaudited = self.members.iter().filter(|member| member.is_unaudited);
        let unaudited = Vec::from_iter(unaudited.filter(|member| !member.is_private));
        if !unaudited.is_empty() {
            let names = list(unaudited.iter().map(|member| member.name.clone()));
            sentences.push(format!("Nobody can audit {names} at present."));
        }
        if private_tokens > 0 {
            // As on the card. Rounding down would understate what is unchecked.
            let share = 100.0 * self.share_of(private_tokens);
            sentences.push(format!(
                "Private members did {share:.1}% of the work, which cannot be replayed."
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
        if self.rounds_in_model.len() > 1 {
            sentences.push("These numbers include rounds that were rolled back.".into());
        }
        sentences
    }

    fn share_of(&self, tokens: u64) -> f64 {
        (tokens as f64 / self.work.tokens.max(1) as f64).min(1.0)
    }
}

const CLEAN: &str = "The model is clean: it has no work that is in doubt.";
const NOT_CLEAN: &str = "The model is not clean";
const KEPT: &str = "The operators have voted to keep the work of a convicted member";
