//! The page for the owner of a volunteer's computer.

use neuroshard_base::units::{format_duration, format_si};
use neuroshard_node::node::{
    Fact, NodeStatus, RoundWait, RowOwner, Severity, StartCommands, round_amount,
};
use neuroshard_page::{Answer, Page, PageBlock, PageSection, count};
use neuroshard_protocol::Amount;

use super::FederationRecord;
use super::duties::answer;
use super::member::fact_section;

/// What a volunteer knows about itself, with or without a place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolunteerView {
    /// What it does or waits for.
    pub activity: String,
    /// The name of the federation, once the host has answered.
    pub run: Option<String>,
    /// Its balance, once it has learned it.
    pub balance: Option<Amount>,
    /// Its traffic in this calendar month, if that is known.
    pub month_bytes: Option<u64>,
    /// Whether its owner has paused it.
    pub is_paused: bool,
    /// Whether it has weights that its owner can chat with.
    pub has_model: bool,
    /// The commands that the page suggests.
    pub commands: StartCommands,
}

impl VolunteerView {
    /// What the last status of its node tells at Unix time `now`.
    pub(super) fn from_status(status: &NodeStatus, commands: &StartCommands, now: u64) -> Self {
        let activity = match status.is_alive(now) {
            true => status.state(commands, now).value,
            false => "it has no place in the run at the moment".into(),
        };
        Self {
            activity,
            run: Some(status.federation_name.clone()),
            balance: Some(status.funds.balance),
            month_bytes: None,
            is_paused: false,
            has_model: status.contribution.updates > 0,
            commands: commands.clone(),
        }
    }

    /// The page at Unix time `now`. There is a `record` once it has had a place in this run.
    pub(super) fn page(&self, record: Option<&FederationRecord>, now: u64) -> Page {
        let sections = vec![self.contribution(record), self.model_section()];
        let Some(record) = record else {
            let unknown = |question: &str| Answer {
                question: question.into(),
                verdict: "Not known yet".into(),
                detail: "This computer follows the run once it has a place.".into(),
                severity: Severity::Waiting,
                command: None,
            };
            return Page {
                title: self.run.clone().unwrap_or_else(|| "NeuroShard".into()),
                summary: format!("This computer has offered to help train a model. {}", self.now()),
                time: now,
                answers: vec![
                    unknown("Is it learning?"),
                    unknown("Can I trust it?"),
                    self.duty(None),
                ],
                sections,
                ..Page::default()
            };
        };
        let status = &record.status;
        let is_seated = status.is_alive(now);
        let mut summary =
            format!("{} This computer is a volunteer. {}", record.summary(now), self.now());
        if !is_seated && status.wait != RoundWait::Nothing {
            let age = format_duration(now.saturating_sub(status.time) as f64);
            summary.push_str(&format!(
                " The run is shown as it was {age} ago, when it last had a place."
            ));
        }
        let duty = self.duty(is_seated.then_some(status));
        Page {
            summary,
            time: now,
            answers: vec![record.learning(), record.trust(), duty],
            picture: Some(record.picture_for(Some(RowOwner::OwnVolunteer), now)),
            sections,
            // Their advice is for a running node, and a volunteer starts its nodes by itself.
            details: if is_seated { record.details(&self.commands, now) } else { Vec::new() },
            ..record.common_page(now)
        }
    }

    fn now(&self) -> String {
        let activity = if self.activity.is_empty() { "starting" } else { &self.activity };
        format!("Now: {}.", activity.trim_end_matches('.'))
    }

    /// `seated` is the status of its running node.
    fn duty(&self, seated: Option<&NodeStatus>) -> Answer {
        let problem = seated.and_then(|it| it.fault_notice().or_else(|| it.wasted_work()));
        if self.is_paused {
            let detail = "this computer does nothing until you resume it";
            let waiting = Fact::default().with_severity(Severity::Waiting);
            answer("You have paused it", detail, &waiting.fix_with(&self.commands.resume))
        } else if let Some(problem) = problem {
            let detail = format!("{}: {}", problem.value, problem.detail);
            let warning = Fact::default().with_severity(Severity::Warning);
            answer("Check this computer", &detail, &warning)
        } else {
            let detail =
                "a volunteer needs no attention while it runs. You can pause it at any time";
            answer("No", detail, &Fact::default().fix_with(&self.commands.pause))
        }
    }

    fn contribution(&self, record: Option<&FederationRecord>) -> PageSection {
        let given = record.map(|record| record.status.contribution).unwrap_or_default();
        let work = Fact::new("work", format!("{} counted", count(given.updates, "update")));
        let tokens = format_si(given.tokens as f64, "");
        let time = format_duration(given.computed_seconds);
        let mut facts = vec![match given.updates {
            0 => work,
            _ => work.detail(format!("{tokens} tokens, in {time} of computing")),
        }];
        facts.extend(self.balance.map(|balance| {
            Fact::new("balance", format!("{} NEURO", round_amount(balance)))
                .detail("what your host has paid you, and you have not spent")
        }));
        facts.extend(self.month_bytes.map(|bytes| {
            Fact::new("traffic", format_si(bytes as f64, "B")).detail("in this month")
        }));
        fact_section("Your contribution", facts)
    }

    fn model_section(&self) -> PageSection {
        let blocks = match self.has_model {
            true => vec![
                PageBlock::Text("The model is on this computer, and you can chat with it:".into()),
                PageBlock::Code(self.commands.chat.clone()),
            ],
            false => {
                vec![PageBlock::Text("You can chat with the model once it is downloaded.".into())]
            }
        };
        PageSection { title: "Try the model".into(), blocks }
    }
}
