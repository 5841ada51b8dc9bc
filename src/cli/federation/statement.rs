//! The statement in a member's `status`, and what only its owner learns there.

use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_diloco::spool::Spool;
use neuroshard_node::{NodeStatus, SPOOL, StartCommands};
use serde_json::{Value, json};

use crate::job::federation::NodeDir;

/// The part of `status` that no page has, because a page is served, saved and published.
pub struct OwnStatement {
    /// The loss on this member's private text.
    private: Option<SourceEvalRecord>,
    is_private: bool,
    /// The sentence and the command that adapt the model.
    adaptation: [String; 2],
    /// The commands to offer, which name the private text.
    pub commands: StartCommands,
}

impl OwnStatement {
    pub fn read(status: &NodeStatus, dir: &NodeDir) -> Self {
        let is_private = status.own().is_some_and(|own| own.is_private);
        let spool = Spool::in_storage(Default::default(), &dir.path().join(SPOOL));
        let records = is_private.then(|| spool.private_evaluation().ok()).flatten();
        let private = records.and_then(|records| records.into_iter().next());
        let text = dir.private_text().filter(|_| is_private);
        let commands = status.own_commands(&dir.start_commands(), text.as_deref());
        let mut adaptation = status.adaptation(&commands, text.as_deref());
        if text.is_some() {
            SECOND_BUDGET.clone_into(&mut adaptation[0]);
            adaptation[1] += " --set privacy.epsilon=EPSILON";
        }
        // A rollback has discarded the weights of an earlier evaluation.
        let history = status.model_history();
        let private = private.filter(|record| history.descends_from(status.round, record.step));
        Self { private, is_private, adaptation, commands }
    }

    /// Adds its fields to the JSON of a status.
    pub fn add_to(&self, json: &mut Value) {
        json["adapt_command"] = json!(self.adaptation[1]);
        if let Some(SourceEvalRecord { step, loss, bits_per_byte, .. }) = &self.private {
            json["private_heldout"] =
                json!({ "rounds": step, "loss": loss, "bits_per_byte": bits_per_byte });
        }
    }

    /// The statement of `status`, if it has one. The last line is the command.
    pub fn lines(&self, status: &NodeStatus) -> Vec<String> {
        let Some(statement) = &status.statement else { return Vec::new() };
        let mut lines = Vec::new();
        if self.is_private {
            lines.extend([String::new(), "Your private text (only shown here)".to_owned()]);
            lines.push(format!("  held-out loss  {}", self.describe_private()));
        }
        lines.extend([String::new(), statement.title()]);
        for table in statement.tables() {
            lines.extend(align(&table));
            lines.push(String::new());
        }
        let [purpose, command] = &self.adaptation;
        lines.extend(statement.notes().iter().chain([purpose]).map(|text| format!("  {text}")));
        lines.push(format!("  {command}"));
        lines
    }

    fn describe_private(&self) -> String {
        let Some(SourceEvalRecord { step, loss, bits_per_byte, .. }) = &self.private else {
            return "not recorded; `neuroshard eval MEMBER TEXT` prints it".to_owned();
        };
        let bits = bits_per_byte.map(|bits| format!(", {bits:.4} bits per byte"));
        format!("{loss:.4}{} (before round {step})", bits.unwrap_or_default())
    }
}

/// The rows of a table, with its columns under each other.
fn align(table: &[Vec<String>]) -> impl Iterator<Item = String> {
    let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max();
    // A wider column would make `format!` panic.
    let widths = (0..table[0].len()).map(|column| width(column).unwrap_or(0).min(MAX_COLUMNS));
    let widths = Vec::from_iter(widths);
    table.iter().map(move |row| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("  {cell:width$}"));
        String::from_iter(cells).trim_end().to_owned()
    })
}

const SECOND_BUDGET: &str =
    "To adapt the model to your text, name a second privacy budget, which adds to the first:";
const MAX_COLUMNS: usize = 64;
