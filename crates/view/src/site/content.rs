//! What the public page says.
//!
//! A node's status holds addresses, paths and error messages. So this page is not the member's page
//! with some parts removed: it names every field that it shows.

use std::time::Duration;

use neuroshard_base::shell::quote;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_federation::SiteSettings;
use neuroshard_node::{
    NodePhase, NodeStatus, RoundWait, StartCommands, VolunteerEntry, WorkTotals, unix_time,
};
use neuroshard_page::{
    Answer, Fact, Page, PageBlock, PageLink, PageProgress, PageSection, Refresh, Severity, Table,
    count,
};

use super::weights::{PublishedWeights, WEIGHTS_DIR};
use crate::dashboard::{FederationRecord, statement_section};

/// Everything that the public page is made of.
pub(super) struct PublicPage<'a> {
    pub record: &'a FederationRecord,
    pub settings: &'a SiteSettings,
    pub datasets: Table,
    /// The address with the public code, while there is one.
    pub join_address: Option<String>,
    pub weights: Option<&'a PublishedWeights>,
}

impl PublicPage<'_> {
    /// Describes the page for the renderer.
    pub fn page(&self) -> Page {
        let record = self.record;
        let status = &record.status;
        // Its duties are for the operator.
        let judgment = status.judgment(&StartCommands::default(), status.time);
        let samples = record.samples();
        let missing_samples = PageSection::for_missing_samples(&samples, CHAT.to_owned());
        Page {
            title: status.title(),
            summary: self.summary(&judgment.summary),
            reader: String::new(),
            time: status.time,
            refresh: refresh(status),
            frauds: record.frauds(),
            answers: vec![judgment.learning, judgment.trust, self.join_answer()],
            progress: Some(progress(status)),
            loss: record.loss_chart(),
            picture: Some(record.picture()),
            samples,
            sections: vec![
                missing_samples,
                self.about(),
                self.joining(),
                contributors(status),
                statement_section(status, ADAPT.map(str::to_owned)),
                self.download(),
            ],
            details: Vec::new(),
            links: Vec::new(),
        }
    }

    fn summary(&self, training: &str) -> String {
        let status = &self.record.status;
        let state = match status.phase {
            _ if is_over(status) => "",
            NodePhase::Stopped => "The host's node has stopped, so there may be no news here.",
            _ => "",
        };
        [self.settings.purpose.trim(), training, state].join(" ").trim().to_owned()
    }

    fn join_answer(&self) -> Answer {
        let status = &self.record.status;
        let hosting = status.hosting.as_ref().filter(|hosting| hosting.places > 0);
        let is_online = status.phase != NodePhase::Stopped;
        let (verdict, detail) = match (&self.join_address, hosting) {
            _ if is_over(status) => ("No, the run has ended", "The model is below.".to_owned()),
            (None, _) => ("Only by invitation", "Ask the host for an address.".to_owned()),
            _ if !is_online => ("Not now", "The host's node has stopped.".to_owned()),
            (Some(_), None) => ("Not now", "The host has no places open. You can wait.".to_owned()),
            (Some(_), Some(hosting)) => {
                let is_free = hosting.taken + hosting.applicants < usize::from(hosting.places);
                let detail = format!(
                    "Places taken: {} of {}. Waiting in line: {}. Read \"{JOINING}\" below first.",
                    hosting.taken, hosting.places, hosting.applicants
                );
                (if is_free { "Yes, a place is free" } else { "Yes, after a wait" }, detail)
            }
        };
        let is_open =
            self.join_address.is_some() && hosting.is_some() && is_online && !is_over(status);
        Answer {
            question: "Can I join?".to_owned(),
            verdict: verdict.to_owned(),
            detail,
            severity: if is_open { Severity::Good } else { Severity::Waiting },
            command: None,
        }
    }

    fn about(&self) -> PageSection {
        let SiteSettings { purpose, text, license, .. } = self.settings;
        let stated = |name: &str, value: &str| match value.trim() {
            "" => Fact::new(name, NOT_STATED),
            value => Fact::new(name, value),
        };
        let facts = vec![
            stated("Purpose", purpose),
            stated("Text", text),
            stated("License of the model", license),
            Fact::new("Model", &self.record.status.model),
        ];
        let source = "The purpose, the sources and the licenses are as the host and the creators \
            of the datasets have stated them.";
        let blocks = vec![
            PageBlock::Facts(facts),
            PageBlock::Table(self.datasets.clone()),
            PageBlock::Text(source.into()),
        ];
        PageSection { title: "About this run".to_owned(), blocks }
    }

    fn joining(&self) -> PageSection {
        let status = &self.record.status;
        let mut blocks = Vec::new();
        if let Some(address) = self.join_address.as_ref().filter(|_| !is_over(status)) {
            let upload = format_si(status.max_update_bytes as f64, "B");
            blocks = vec![
                PageBlock::Text("Install NeuroShard, and run this command:".to_owned()),
                // The name under which this program was started would reveal a path.
                PageBlock::Code(format!("neuroshard join {}", quote(address))),
                PageBlock::Text(format!(
                    "It first says how much memory, disk space and traffic the run needs, and \
                     tests whether your machine is fast enough. Then it downloads the text and \
                     the model, and uploads up to {upload} in each round. You need no open port. \
                     Ctrl-C stops it, and with --help it shows how to set limits."
                )),
                PageBlock::Text(JOIN_TERMS.to_owned()),
            ];
        }
        PageSection { title: JOINING.to_owned(), blocks }
    }

    fn download(&self) -> PageSection {
        let title = "Download the model".to_owned();
        let Some(weights) = self.weights else {
            let text = "No weights have been published yet.".to_owned();
            return PageSection { title, blocks: vec![PageBlock::Text(text)] };
        };
        let status = &self.record.status;
        let is_final = is_over(status) && weights.rounds == status.round;
        let text = format!(
            "The {} after {} ({})",
            if is_final { "final weights" } else { "weights" },
            count(weights.rounds, "round"),
            format_si(weights.bytes as f64, "B")
        );
        let path = format!("{WEIGHTS_DIR}/{}/{PAGE_FILE}", weights.name);
        let mut blocks = vec![
            PageBlock::Links(vec![PageLink::Relative { text, path }]),
            PageBlock::Text(
                "They are a Hugging Face folder, for NeuroShard or transformers.".into(),
            ),
        ];
        if status.volunteer_totals.updates > 0 {
            blocks.push(PageBlock::Text(BACKDOORS.to_owned()));
        }
        PageSection { title, blocks }
    }
}

/// The page that links to the `files` of one version of the weights, which come with their bytes.
///
/// The main page reloads itself, so links on it could lead to a newer version between two clicks.
pub(super) fn weights_page(federation: &str, rounds: u64, files: &[(String, u64)]) -> Page {
    let link = |(name, bytes): &(String, u64)| PageLink::Relative {
        text: format!("{name} ({})", format_si(*bytes as f64, "B")),
        path: name.clone(),
    };
    let blocks = vec![
        PageBlock::Links(files.iter().map(link).collect()),
        PageBlock::Text(
            "Save all of them in one folder. Then load it with transformers, or run:".into(),
        ),
        PageBlock::Code(CHAT.to_owned()),
    ];
    Page {
        title: federation.to_owned(),
        summary: format!("The weights after {}.", count(rounds, "round")),
        time: unix_time(),
        sections: vec![PageSection { title: "Files".to_owned(), blocks }],
        ..Page::default()
    }
}

/// Whether the last round has closed.
pub(super) fn is_over(status: &NodeStatus) -> bool {
    status.wait == RoundWait::Nothing
}

fn refresh(status: &NodeStatus) -> Refresh {
    // The last page of a complete run stays true.
    if is_over(status) && status.phase == NodePhase::Stopped {
        return Refresh::Never;
    }
    let advice = "The host's node may have stopped, or no longer publishes here.";
    Refresh::Every {
        period: RELOAD_PERIOD,
        stale_after: STALE_AFTER,
        if_stale: Fact::new("This page is out of date", advice),
    }
}

/// The tokens include the volunteers', although only the invited members' advance the schedule.
fn progress(status: &NodeStatus) -> PageProgress {
    let mut text = status.progress_text();
    if let Some(seconds) = status.seconds_left().filter(|_| !is_over(status)) {
        text += &format!(", about {} left", format_duration(seconds));
    }
    let WorkTotals { tokens, volunteer_tokens, missed_rounds, .. } = status.work;
    // This node does not know what volunteers did in the rounds that it has missed.
    let bound = if missed_rounds > 0 { "at least " } else { "" };
    text += &format!(". Trained on {bound}{} tokens", format_si(tokens as f64, ""));
    if volunteer_tokens > 0 {
        text += &format!(", {} of them by volunteers", format_si(volunteer_tokens as f64, ""));
    }
    PageProgress { fraction: status.progress(), text: text + "." }
}

/// The host's record of its volunteers, without their pay.
fn contributors(status: &NodeStatus) -> PageSection {
    let invited = status.members.iter().filter(|member| !member.is_volunteer);
    let invited = invited.filter(|member| !status.is_removed(member.id));
    let invited: Vec<_> = invited.map(|member| member.name.as_str()).collect();
    let mut blocks = vec![PageBlock::Text(format!("Invited members: {}.", invited.join(", ")))];
    if let Some(checks) = status.checks.as_ref().filter(|checks| !checks.record.is_empty()) {
        let head = ["Volunteer", "Tokens", "Checks passed", "Checks failed"].map(String::from);
        let rows = checks.record.iter().map(volunteer_row).collect();
        blocks.push(PageBlock::Table(Table { head: head.into(), rows }));
        let mut note = RECORD_NOTE.to_owned();
        if checks.unlisted > 0 {
            note += &format!(" Volunteers that are not listed: {}.", checks.unlisted);
        }
        blocks.push(PageBlock::Text(note));
    }
    PageSection { title: "Contributors".to_owned(), blocks }
}

fn volunteer_row(entry: &VolunteerEntry) -> Vec<String> {
    let VolunteerEntry { name, tokens, passed_checks, failed_checks, is_barred, .. } = entry;
    vec![
        if *is_barred { format!("{name} (dismissed)") } else { name.clone() },
        tokens.map_or_else(|| "-".to_owned(), |tokens| format_si(tokens as f64, "")),
        passed_checks.to_string(),
        failed_checks.to_string(),
    ]
}

pub(super) const NOT_STATED: &str = "not stated";
/// The name of every page's file, which a web server shows for its directory.
pub(super) const PAGE_FILE: &str = "index.html";
const CHAT: &str = "neuroshard chat DOWNLOADED_FOLDER";
const ADAPT: [&str; 2] = [
    "To adapt the model to your own text, download it, and run:",
    "neuroshard train TEXT --from DOWNLOADED_FOLDER",
];
const JOINING: &str = "Join as a volunteer";
const JOIN_TERMS: &str = "You trust the host with what you train on, also in its later runs, and \
    with your pay in NEURO, which is the run's own credit. With this public address you are paid \
    by lot, so a short visit may earn nothing. The members see your IP address, and this page may \
    list you under the first digits of your key. Your machine runs no code of theirs.";
const RECORD_NOTE: &str = "This is the host's own record. A check is the host's replay of one \
    update. It counts tokens only for volunteers whom it has invited by name.";
const BACKDOORS: &str = "Volunteers have helped to train this model. A false update stays in it \
    even if its author is caught, and could have planted a backdoor.";
const RELOAD_PERIOD: Duration = Duration::from_secs(30);
/// A host may copy the site to its web server only every few minutes.
const STALE_AFTER: Duration = Duration::from_secs(30 * 60);
