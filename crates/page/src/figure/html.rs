//! Lays out the main figure and the smaller charts on a page.

use std::fmt::Write;

use super::curve::LegendEntry;
use super::strip::{Density, count_kinds};
use super::{Figure, MemberGrid};
use crate::html::write_omitted;
use crate::text::{self, MEDIUM, SHORT, format_count};
use crate::{Chart, Picture, PictureRow};

/// Appends the main figure, unless there is nothing to draw.
pub(crate) fn write_html(out: &mut String, loss: &Chart, picture: Option<&Picture>) {
    let Some(figure) = Figure::new(loss, picture) else { return };
    _ = write!(out, "<section id=\"figure\" class=\"figure {}\">", layout_classes(&figure));
    if let Some(curves) = &figure.curves {
        let title = curves.with_scale(if loss.title.is_empty() { "Loss" } else { &loss.title });
        _ = write!(out, "<div class=\"caption\"><h2>{title}</h2>");
        write_legend(out, &curves.legend(|name, _| name));
        _ = write!(
            out,
            "</div><div class=\"row\"><svg class=\"loss\" role=\"img\" aria-label=\"{title}\">{}{}\
             </svg></div>",
            curves.draw(TYPICAL_SIZE),
            curves.label_ends()
        );
    }
    let mut rows = String::new();
    if let Some(grid) = &figure.grid {
        write_rows(&mut rows, grid, &grid.rows);
    }
    let key = axis_and_key(&figure, &loss.note);
    // Under many rows, the key would be far from the first screen.
    let is_dense = figure.grid.as_ref().is_some_and(|grid| grid.density == Density::Dense);
    out.extend(if is_dense { [key, rows] } else { [rows, key] });
    if let Some(grid) = figure.grid.as_ref().filter(|grid| !grid.folded.is_empty()) {
        let count = format_count(grid.folded.len() as u64);
        _ = write!(out, "<details id=\"more-rows\"><summary>Other members ({count})</summary>");
        write_rows(out, grid, &grid.folded[..grid.folded.len().min(MAX_FOLDED_ROWS)]);
        write_omitted(out, grid.folded.len(), MAX_FOLDED_ROWS);
        out.push_str("</details>");
    }
    out.push_str("</section>");
}

/// Appends one of the smaller charts, unless it has no point.
pub(crate) fn write_chart(out: &mut String, chart: &Chart) {
    let Some(figure) = Figure::new(chart, None) else { return };
    let Some(curves) = &figure.curves else { return };
    let title = text::line(&chart.title, SHORT);
    _ = write!(
        out,
        "<figure class=\"figure chart\"><figcaption>{title}</figcaption><p class=\"note\">{}</p>\
         <svg class=\"plot\" role=\"img\" aria-label=\"{title}\">{}</svg>\
         <svg aria-hidden=\"true\">{}</svg><p class=\"note x-label\">{}</p>",
        curves.with_scale(&chart.y.label),
        curves.draw(TYPICAL_SIZE),
        figure.draw_ticks(),
        figure.x_label
    );
    let describe = |name, last| match chart.is_over_a_setting() {
        true => name,
        false => format!("{name} <b>{last}</b>"),
    };
    write_legend(out, &curves.legend(describe));
    _ = write!(out, "<p class=\"note\">{}</p></figure>", text::line(&chart.note, MEDIUM));
}

fn axis_and_key(figure: &Figure<'_>, note: &str) -> String {
    let mut out = format!(
        "<div class=\"row axis\" aria-hidden=\"true\"><span class=\"name\">{}</span>\
         <svg class=\"overview\">{}</svg>",
        figure.x_label,
        figure.draw_ticks()
    );
    if let Some(latest) = figure.grid.as_ref().and_then(|grid| grid.latest) {
        _ = write!(out, "<span class=\"latest\">last {}</span>", latest.count);
    }
    out.push_str("</div><div class=\"key\">");
    if let Some(grid) = &figure.grid {
        write_legend(&mut out, &grid.legend());
        out.extend(grid.note().map(|note| format!("<p class=\"note\">{note}</p>")));
    }
    if figure.curves.is_some() && !note.is_empty() {
        _ = write!(out, "<p class=\"note\">{}</p>", text::line(note, MEDIUM));
    }
    out + "</div>"
}

fn layout_classes(figure: &Figure<'_>) -> String {
    let Some(grid) = &figure.grid else { return "alone".into() };
    let density = if grid.density == Density::Roomy { "roomy" } else { "dense" };
    let columns = match grid.latest {
        Some(_) => " split",
        None if grid.overview.count > MAX_SYMBOLS_ON_A_PHONE => " narrow",
        None => "",
    };
    format!("{density}{columns}")
}

fn write_rows(out: &mut String, grid: &MemberGrid<'_>, rows: &[&PictureRow]) {
    out.push_str("<ul class=\"members\" aria-label=\"Members by rounds\">");
    for row in rows {
        let name = text::line(&row.name, SHORT);
        let state = text::line(&row.state, SHORT);
        _ = write!(
            out,
            "<li class=\"row {}\"><span class=\"name\" title=\"{name}: {state}\"><bdi>{name}</bdi>\
             {}</span><svg class=\"overview\" role=\"img\" aria-label=\"{}\">{}</svg>",
            row.severity.class(),
            if row.is_own { "<i>(you)</i>" } else { "" },
            describe(row),
            grid.overview.draw(row, grid.density)
        );
        if let Some(latest) = grid.latest {
            let cells = latest.draw(row, grid.density);
            _ = write!(out, "<svg class=\"latest\" aria-hidden=\"true\">{cells}</svg>");
        }
        _ = write!(out, "<span class=\"state\" title=\"{state}\">{state}</span></li>");
    }
    out.push_str("</ul>");
}

/// A row in words, for a screen reader.
fn describe(row: &PictureRow) -> String {
    let [replayed, used, outliers, proven_false, _absent] = count_kinds(&row.cells);
    format!(
        "Rounds: {replayed} replayed, {used} used but not replayed, {outliers} down-weighted, \
         {proven_false} proven false"
    )
}

fn write_legend(out: &mut String, entries: &[LegendEntry]) {
    out.push_str("<ul class=\"legend\">");
    for (key, meaning) in entries {
        _ = write!(out, "<li><svg aria-hidden=\"true\">{key}</svg><span>{meaning}</span></li>");
    }
    out.push_str("</ul>");
}

/// The style sheet stretches the curves from this size to the room that they have.
const TYPICAL_SIZE: [usize; 2] = [600, 200];
const MAX_FOLDED_ROWS: usize = 448;
/// With more columns, a cell on a phone is narrower than its symbol.
const MAX_SYMBOLS_ON_A_PHONE: u64 = 28;
