//! The one judgment of a member, which `status`, its page and its public site all show.
//!
//! It is a function of the status alone, so that no view can come to another from a part of it.
//!
//! * `training`: who trains, and whether the model learns. `trust`: what the checks have found.
//! * `duties`: what the operator must do.

mod duties;
#[cfg(test)]
mod tests;
mod training;
mod trust;

use neuroshard_page::Answer;
use serde::Serialize;

use crate::{NodePhase, NodeStatus, StartCommands};

/// How things stand for a member.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Judgment {
    /// Who trains, or what the run waits for. This and the next two suit any reader.
    pub summary: String,
    /// Is it learning?
    pub learning: Answer,
    /// Can I trust it?
    pub trust: Answer,
    /// Must I do anything? There is at least one answer, and the first is the most urgent.
    pub duties: Vec<Answer>,
}

impl Judgment {
    /// The answers on the first screen.
    pub fn answers(&self) -> Vec<Answer> {
        let first = [&self.learning, &self.trust].into_iter();
        first.chain(self.duties.first()).cloned().collect()
    }
}

impl NodeStatus {
    /// How things stand at Unix time `now`. Each of its commands is one that this member can run.
    pub fn judgment(&self, commands: &StartCommands, now: u64) -> Judgment {
        Judgment {
            summary: self.describe_training(now),
            learning: self.learning(),
            trust: self.trust(),
            duties: self.duties(commands, now),
        }
    }

    /// The federation's name as a heading.
    pub fn title(&self) -> String {
        match shown_name(&self.federation_name) {
            name if name == self.federation_name => name.to_owned(),
            name => format!("{name} federation"),
        }
    }

    /// Whether `demo` has stopped this node, so that nobody needs to start it again.
    #[doc(hidden)]
    pub fn has_demo_ended(&self) -> bool {
        self.phase == NodePhase::Stopped && self.failure.is_none() && self.stops_at.is_some()
    }

    /// A remark as a sentence. A name or a setting at its start keeps its spelling.
    fn sentence(&self, remark: &str) -> String {
        let word = remark.split([' ', ',', ';', ':', '\'']).next().unwrap_or_default();
        let mut names = self.members.iter().map(|it| &it.name);
        let is_name = names.any(|name| name == word)
            || self.convictions.iter().any(|conviction| conviction.name == word);
        let mut text = remark.to_owned();
        if !word.is_empty() && !is_name && word.bytes().all(|it| it.is_ascii_lowercase()) {
            text[..1].make_ascii_uppercase();
        }
        if !text.is_empty() && !text.ends_with(['.', '!', '?']) {
            text.push('.');
        }
        text
    }
}

/// A federation's name after the label `federation`, which the default name would only repeat.
pub fn shown_name(name: &str) -> &str {
    if name == "federation" { "unnamed" } else { name }
}
