//! The page for the owner of a volunteer's computer.

use neuroshard_base::units::{format_duration, format_si};
use neuroshard_node::{
    Fact, NodeStatus, RoundWait, RowOwner, Severity, StartCommands, round_amount, shown_name,
};
use neuroshard_page::{Answer, Page, PageBlock, PageSection, count};
use neuroshard_protocol::Amount;

use super::FederationRecord;
use super::member::fact_section;

/// What a volunteer knows about itself, with or without a place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolunteerView {
    pub state: VolunteerState,
    /// What it does or waits for, or the error with which it has ended.
    pub activity: String,
    /// The name of the federation, once the host has answered.
    pub run: Option<String>,
    /// Its balance, and the Unix time at which it learned that.
    pub balance: Option<(Amount, u64)>,
    /// Whether it has the public code, whose users are paid by lot.
    pub is_paid_by_lot: bool,
    /// Its traffic in this calendar month.
    pub month_bytes: u64,
    /// Whether it has weights that its owner can chat with.
    pub has_model: bool,
    /// The commands that the page suggests.
    pub commands: StartCommands,
}

/// Whether a volunteer gets on without its owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VolunteerState {
    /// It works, or waits for something that passes.
    #[default]
    Running,
    /// It cannot work until its owner or its host does what its activity says.
    Blocked,
    /// Its owner has paused it.
    Paused,
    Stopped,
    /// An error has ended it.
    Failed,
}

impl VolunteerView {
    /// The page at Unix time `now`. There is a `record` once it has had a place in this run.
    pub(super) fn page(&self, record: Option<&FederationRecord>, now: u64) -> Page {
        let sections = vec![self.contribution(record, now), self.model_section()];
        let duty = self.duty(record.map(|record| &record.status), now);
        let Some(record) = record else {
            let unknown = |question: &str| Answer {
                question: question.into(),
                verdict: "Not known yet".into(),
                detail: "This computer follows the run once it has a place.".into(),
                severity: Severity::Waiting,
                command: None,
            };
            return Page {
                title: self.run.as_deref().map_or("NeuroShard", shown_name).to_owned(),
                summary: format!("This computer has offered to help train a model. {}", self.now()),
                time: now,
                answers: vec![unknown("Is it learning?"), unknown("Can I trust it?"), duty],
                sections,
                ..Page::default()
            };
        };
        let status = &record.status;
        let is_seated = status.is_alive(now);
        let judgment = status.judgment(&self.commands, now);
        let mut summary =
            format!("{} This computer is a volunteer. {}", judgment.summary, self.now());
        let mut answers = vec![judgment.learning, judgment.trust];
        if !is_seated && status.wait != RoundWait::Nothing {
            let age = format_duration(now.saturating_sub(status.time) as f64);
            summary += &format!(" The run is shown as it was {age} ago, when it last had a place.");
            for answer in &mut answers {
                answer.verdict += " (out of date)";
                answer.severity = answer.severity.max(Severity::Waiting);
            }
        }
        answers.push(duty);
        Page {
            summary,
            time: now,
            answers,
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

    /// Answers "Must I do anything?" at Unix time `now`, for the page and for `status`. `node` is
    /// the last status of its node.
    pub fn duty(&self, node: Option<&NodeStatus>, now: u64) -> Answer {
        let StartCommands { volunteer, pause, resume, .. } = &self.commands;
        let seated = node.filter(|status| status.is_alive(now));
        let problem = seated.and_then(|it| it.fault_notice().or_else(|| it.wasted_work()));
        let reason = format!("The reason: {}.", self.activity.trim_end_matches('.'));
        let (verdict, detail, severity, command) = match (self.state, problem) {
            (VolunteerState::Stopped, _) => {
                let detail = "This volunteer is not running.".to_owned();
                ("Start it again, if you like", detail, Severity::Waiting, Some(volunteer))
            }
            (VolunteerState::Failed, _) => {
                ("Yes: an error has ended it", reason, Severity::Critical, Some(volunteer))
            }
            (VolunteerState::Paused, _) => {
                let detail = "This computer does nothing until you resume it.".to_owned();
                ("You have paused it", detail, Severity::Waiting, Some(resume))
            }
            (VolunteerState::Blocked, _) => {
                ("Yes: it cannot work", reason, Severity::Warning, None)
            }
            (VolunteerState::Running, Some(Fact { value, detail, .. })) => {
                let detail = format!("The problem: {value}; {detail}.");
                ("Check this computer", detail, Severity::Warning, None)
            }
            (VolunteerState::Running, None) => {
                let detail = "A volunteer needs no attention while it runs. You can pause it at \
                              any time.";
                ("No", detail.to_owned(), Severity::Good, Some(pause))
            }
        };
        let question = "Must I do anything?".to_owned();
        Answer {
            question,
            verdict: verdict.to_owned(),
            detail,
            severity,
            command: command.cloned(),
        }
    }

    fn contribution(&self, record: Option<&FederationRecord>, now: u64) -> PageSection {
        let given = record.map(|record| record.status.contribution).unwrap_or_default();
        let work = Fact::new("work", format!("{} counted", count(given.updates, "update")));
        let tokens = format_si(given.tokens as f64, "");
        let time = format_duration(given.computed_seconds);
        let mut facts = vec![match given.updates {
            0 => work,
            _ => work.detail(format!("{tokens} tokens, in {time} of computing")),
        }];
        facts.extend(self.balance.map(|(balance, time)| {
            let amount = format!("{} NEURO", round_amount(balance));
            let is_current = self.state == VolunteerState::Running && now < time + FRESH_SECONDS;
            if is_current {
                let detail = "what your host has paid you, and you have not spent";
                return Fact::new("balance", amount).detail(detail);
            }
            let fact = Fact::new("balance", format!("{amount}, which may be out of date")).at(time);
            let fact = fact.detail("your host may have paid you since; to ask it");
            fact.with_severity(Severity::Waiting).fix_with(&self.commands.balance)
        }));
        facts.extend(self.is_paid_by_lot.then(|| Fact::new("pay", "by lot").detail(BY_LOT)));
        let traffic = Fact::new("traffic", format_si(self.month_bytes as f64, "B"));
        facts.push(traffic.detail("in this month"));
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

const BY_LOT: &str = "your host checks one of many updates, and its author wins the pay for all of \
    them if it is correct. So pay comes late and in lumps, and a short visit may win nothing";
/// A volunteer that runs learns its balance more often than this.
const FRESH_SECONDS: u64 = 60;
