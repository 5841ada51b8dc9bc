//! The blocks of a section.

use std::fmt::Write;

use super::links::LinkWriter;
use super::{command, time};
use crate::text::{self, FILE, LONG, MEDIUM, SHORT, format_count};
use crate::{Fact, PageBlock, Table, figure};

/// Appends the blocks of one section.
pub(super) fn write(out: &mut String, blocks: &[PageBlock], links: &mut LinkWriter) {
    for block in blocks.iter().take(MAX_ITEMS) {
        match block {
            PageBlock::Text(words) => _ = write!(out, "<p>{}</p>", text::line(words, LONG)),
            PageBlock::Facts(facts) => write_facts(out, facts),
            PageBlock::Table(table) => write_table(out, table),
            PageBlock::Charts(charts) => {
                out.push_str("<div class=\"charts\">");
                charts.iter().take(MAX_CHARTS).for_each(|chart| figure::write_chart(out, chart));
                out.push_str("</div>");
                write_omitted(out, charts.len(), MAX_CHARTS);
            }
            PageBlock::Code(code) => {
                _ = write!(out, "<pre tabindex=\"0\">{}</pre>", text::lines(code, FILE));
            }
            PageBlock::Links(all) => {
                out.push_str("<ul class=\"links\">");
                for link in all.iter().take(MAX_ITEMS) {
                    _ = write!(out, "<li>{}</li>", links.render(link));
                }
                out.push_str("</ul>");
                write_omitted(out, all.len(), MAX_ITEMS);
            }
        }
        out.push('\n');
    }
    write_omitted(out, blocks.len(), MAX_ITEMS);
}

/// Says how many items of a list were left out, if any.
pub(crate) fn write_omitted(out: &mut String, count: usize, shown: usize) {
    if count > shown {
        let omitted = format_count((count - shown) as u64);
        _ = write!(out, "<p class=\"note\">{omitted} more not shown.</p>");
    }
}

fn write_facts(out: &mut String, facts: &[Fact]) {
    out.push_str("<dl>");
    for fact in facts.iter().take(MAX_ITEMS) {
        _ = write!(
            out,
            "<div><dt>{}</dt><dd><span class=\"value {}\">{}</span>",
            text::line(&fact.name, SHORT),
            fact.severity.class(),
            text::line(&fact.value, LONG)
        );
        if !fact.detail.is_empty() {
            _ = write!(out, " <span class=\"note\">{}</span>", text::line(&fact.detail, LONG));
        }
        if let Some(since) = fact.time {
            _ = write!(out, " <span class=\"note\">({})</span>", time(since));
        }
        _ = write!(out, "{}</dd></div>", command(fact.command.as_deref()));
    }
    out.push_str("</dl>");
    write_omitted(out, facts.len(), MAX_ITEMS);
}

/// On a phone, each row of a wide table becomes a card, whose cells repeat their headings.
fn write_table(out: &mut String, table: &Table) {
    let rows = &table.rows[..table.rows.len().min(MAX_ROWS)];
    let columns = rows.iter().map(Vec::len).fold(table.head.len(), usize::max).min(MAX_COLUMNS);
    let is_wide = columns > MAX_NARROW_COLUMNS;
    let head = |column: usize| text::line(table.head.get(column).map_or("", |it| it), SHORT);
    let class = if is_wide { "table wide" } else { "table" };
    _ = write!(out, "<div class=\"{class}\" tabindex=\"0\"><table><thead><tr>");
    let mut cell_tags = Vec::new();
    for column in 0..columns {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let class = if column > 0 && are_numbers(cells) { " class=\"n\"" } else { "" };
        // Long keys may break after a dot or an underscore.
        let breakable = head(column).replace('.', ".<wbr>").replace('_', "_<wbr>");
        _ = write!(out, "<th{class}>{breakable}</th>");
        let label = if is_wide { format!(" data-head=\"{}\"", head(column)) } else { "".into() };
        cell_tags.push(format!("<td{label}{class}>"));
    }
    out.push_str("</tr></thead><tbody>");
    for row in rows {
        out.push_str("<tr>");
        for (tag, cell) in cell_tags.iter().zip(row) {
            _ = write!(out, "{tag}{}</td>", text::line(cell, MEDIUM));
        }
        out.push_str("</tr>");
    }
    out.push_str("</tbody></table></div>");
    write_omitted(out, table.rows.len(), MAX_ROWS);
}

/// Whether a column holds short quantities, such as `12.5 MB`, apart from placeholders.
fn are_numbers<'a>(cells: impl Iterator<Item = &'a String>) -> bool {
    let is_number = |cell: &String| {
        cell.len() <= 14 && cell.trim_start_matches('-').starts_with(|c: char| c.is_ascii_digit())
    };
    let mut filled = cells.filter(|cell| cell.contains(char::is_alphanumeric)).peekable();
    filled.peek().is_some() && filled.all(is_number)
}

/// The most blocks of a section, and the most facts or links of a block.
const MAX_ITEMS: usize = 1000;
const MAX_CHARTS: usize = 32;
const MAX_ROWS: usize = 10_000;
const MAX_COLUMNS: usize = 32;
/// A table with this many columns still fits on a phone.
const MAX_NARROW_COLUMNS: usize = 3;
