//! The statement as a section of a page.

use neuroshard_node::NodeStatus;
use neuroshard_page::{PageBlock, PageSection, Table};

/// It ends with a sentence and the command that it introduces, and is left out without a statement.
pub(crate) fn statement_section(
    status: &NodeStatus,
    [purpose, command]: [String; 2],
) -> PageSection {
    let mut blocks = Vec::new();
    if let Some(statement) = &status.statement {
        for mut rows in statement.tables() {
            blocks.push(PageBlock::Table(Table { head: rows.remove(0), rows }));
        }
        let notes = format!("{}. {}", statement.title(), statement.notes().join(" "));
        blocks.extend([PageBlock::Text(notes), PageBlock::Text(purpose), PageBlock::Code(command)]);
    }
    // The title stays the same, because the live page knows a section by it.
    PageSection { title: "Statement".into(), blocks }
}
