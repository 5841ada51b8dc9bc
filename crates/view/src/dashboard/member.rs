//! The page for the operator of a member.

use neuroshard_base::units::format_duration;
use neuroshard_node::{
    EVENTS, Fact, MemberStatus, NodeStatus, RowOwner, StartCommands, Topic, round_amount,
};
use neuroshard_page::{Page, PageBlock, PageProgress, PageSection, Table, count};

use super::volunteer::VolunteerView;
use super::{FederationRecord, statement_section};

impl FederationRecord {
    /// The page for the operator of an invited member at Unix time `now`, to be saved as one file.
    pub fn member_page(&self, commands: &StartCommands, now: u64) -> Page {
        self.saved(self.operator_page(commands, now))
    }

    /// The same for the owner of a `volunteer`.
    pub fn volunteer_page(&self, volunteer: &VolunteerView, now: u64) -> Page {
        self.saved(volunteer.page(Some(self), now))
    }

    fn saved(&self, page: Page) -> Page {
        Page { frauds: self.self_contained_frauds(), time: self.status.time, ..page }
    }

    /// The page of an invited member, with links to the proofs.
    pub(super) fn operator_page(&self, commands: &StartCommands, now: u64) -> Page {
        let status = &self.status;
        let commands = &status.own_commands(commands, None);
        let judgment = status.judgment(commands, now);
        let others = judgment.duties.iter().skip(1).map(|duty| Fact {
            severity: duty.severity,
            command: duty.command.clone(),
            ..Fact::new("also", duty.verdict.trim_start_matches("Yes: ")).detail(&duty.detail)
        });
        let disputed = status.audits.open.iter().filter(|audit| !audit.disputes.is_empty());
        let mut answers = judgment.answers();
        if let Some(duty) = answers.last_mut().filter(|_| judgment.duties.len() > 1) {
            duty.detail += &format!(" See {} more below.", judgment.duties.len() - 1);
        }
        Page {
            summary: judgment.summary.clone(),
            reader: format!("You are {}.", self.own_name()),
            answers,
            picture: Some(self.picture_for(Some(RowOwner::Member(status.seat)), now)),
            sections: vec![
                fact_section("In dispute", disputed.map(|it| status.open_audit(it)).collect()),
                fact_section("What needs your attention", others.collect()),
                PageSection::for_missing_samples(&self.samples(), commands.chat.clone()),
                statement_section(status, status.adaptation(commands, None)),
            ],
            details: self.details(commands, now),
            ..self.common_page(now)
        }
    }

    /// The parts that the pages of a member and of a volunteer have in common.
    pub(super) fn common_page(&self, now: u64) -> Page {
        let status = &self.status;
        Page {
            title: status.title(),
            time: status.time,
            frauds: self.frauds(),
            progress: (!status.has_demo_ended()).then(|| progress(status, now)),
            loss: self.loss_chart(),
            samples: self.samples(),
            ..Page::default()
        }
    }

    /// All that `neuroshard status` shows, with the charts, the members' table and all events.
    pub(super) fn details(&self, commands: &StartCommands, now: u64) -> Vec<PageSection> {
        let status = &self.status;
        let mut sections = Vec::new();
        for Topic { title, facts } in status.topics(commands, now) {
            let mut section = fact_section(title, facts);
            if title == "Training" {
                section.blocks.push(PageBlock::Text(format!("The model has {}.", status.model)));
                section.blocks.push(PageBlock::Charts(self.detailed_charts()));
            } else if title.starts_with("Members") {
                section.blocks = vec![PageBlock::Table(members_table(status))];
            } else if title == EVENTS {
                section =
                    fact_section(title, status.events.iter().rev().map(|it| it.fact()).collect());
            }
            sections.push(section);
        }
        sections
    }

    /// This member's name, even if it has been removed.
    fn own_name(&self) -> String {
        let row = self.work.row(RowOwner::Member(self.status.seat));
        row.map_or_else(|| self.status.name(&self.status.member), |row| row.name.clone())
    }
}

fn progress(status: &NodeStatus, now: u64) -> PageProgress {
    let is_alive = status.is_alive(now);
    // A demo's run is far longer than the demo.
    if let Some(left) = status.seconds_until_stop().filter(|_| is_alive) {
        let elapsed = status.time.saturating_sub(status.started) as f64;
        let rounds = count(status.round, "round");
        let text = format!("{rounds} done; this demo ends within {}", format_duration(left));
        return PageProgress { fraction: elapsed / (elapsed + left).max(1.0), text };
    }
    let mut text = status.progress_text();
    if let Some(seconds) = status.seconds_left().filter(|_| is_alive) {
        text.push_str(&format!(", about {} left", format_duration(seconds)));
    }
    PageProgress { fraction: status.progress(), text }
}

/// A section that is left out if there are no `facts`.
pub(super) fn fact_section(title: &str, facts: Vec<Fact>) -> PageSection {
    let blocks = if facts.is_empty() { Vec::new() } else { vec![PageBlock::Facts(facts)] };
    PageSection { title: title.into(), blocks }
}

fn members_table(status: &NodeStatus) -> Table {
    let row = |member: &MemberStatus| {
        let latency = member.round_trip.map(|seconds| format!("{:.0} ms", 1e3 * seconds));
        vec![
            member.name.clone(),
            status.member_state(member).text(),
            member.votes.to_string(),
            member.shares.to_string(),
            format!("{:.0}%", 100.0 * member.audit_rate),
            round_amount(member.funds.deposit),
            latency.unwrap_or_default(),
        ]
    };
    let head = ["member", "state", "votes", "shares", "audit rate", "deposit", "latency"];
    Table { head: head.map(String::from).into(), rows: status.members.iter().map(row).collect() }
}
