//! Lays out the main figure as an SVG file.

use std::fmt::Write;

use super::curve::LegendEntry;
use super::strip::Density;
use super::{Figure, MemberGrid, STYLE};
use crate::text::{self, SHORT};
use crate::{FraudBanner, Page, theme};

impl Page {
    /// Renders the title, the latest conviction, the loss curve and the picture as an SVG file.
    pub fn render_svg(&self) -> String {
        // A phone shrinks a file to its own width, so a chart on its own is hardly wider.
        let is_narrow = self.picture.is_none() && self.frauds.is_empty();
        let width = if is_narrow { NARROW_WIDTH } else { WIDTH };
        let mut canvas =
            Canvas { body: String::new(), y: 34, width, left: LEFT, plot_width: PLOT_WIDTH };
        let line_chars = LINE_CHARS * width / WIDTH;
        let title = text::line(&self.title, line_chars / 2);
        canvas.write_line("title", &title);
        for line in wrap(&self.summary, line_chars).iter().take(MAX_SUMMARY_LINES) {
            canvas.write_line("", &text::line(line, line_chars));
        }
        let mut loss = self.loss.clone();
        for name in loss.series.iter_mut().map(|series| &mut series.name) {
            if let Some((end, _)) = name.char_indices().nth(line_chars) {
                name.replace_range(end.., "…");
            }
        }
        if let Some(fraud) = self.frauds.last() {
            canvas.write_line("critical strong", &text::line(&fraud.headline, LINE_CHARS));
            canvas.write_evidence(fraud);
        }
        if let Some(figure) = Figure::new(&loss, self.picture.as_ref()) {
            canvas.write_figure(&figure, &loss.y.label);
            for line in
                wrap(&loss.note, line_chars).iter().filter(|_| is_narrow).take(MAX_SUMMARY_LINES)
            {
                canvas.write_line("", &text::line(line, line_chars));
            }
        }
        let Canvas { body, y: height, .. } = canvas;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"figure\" role=\"img\" \
             viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\">\n\
             <title>{title}</title>\n<style>\n{}</style>\n\
             <rect class=\"paper\" width=\"100%\" height=\"100%\" rx=\"10\"/>\n{body}</svg>\n",
            theme::without_variables(&format!("{STYLE}.paper {{ fill: var(--bg); }}\n"))
        )
    }
}

/// Breaks `text` between words into lines of about `max_chars`.
fn wrap(text: &str, max_chars: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < max_chars => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// An SVG that is written from top to bottom.
struct Canvas {
    body: String,
    y: usize,
    width: usize,
    /// Where the plot and the rows begin.
    left: usize,
    plot_width: usize,
}

impl Canvas {
    /// Shows how the dispute has narrowed down, if there was one.
    fn write_evidence(&mut self, fraud: &FraudBanner) {
        if fraud.narrowing.is_empty() {
            return self.write_line("", &text::line(&fraud.detail, LINE_CHARS));
        }
        self.write_line("", "A replay gave other bits, and the dispute narrowed down to");
        for (step, depth) in fraud.narrowing.iter().zip(1..=MAX_NARROWING_STEPS) {
            self.write_text(MARGIN + depth * INDENT, 0, "strong", &text::line(step, SHORT));
            self.y += LINE_HEIGHT;
        }
    }

    fn write_figure(&mut self, figure: &Figure<'_>, y_label: &str) {
        let mut height = LOSS_HEIGHT;
        // Without the names and states of members, the chart has their room.
        if figure.grid.is_none() {
            self.left = LEFT / 2;
            self.plot_width = self.width - self.left - LAST_LABEL_WIDTH;
            height *= 2;
        }
        if let Some(curves) = &figure.curves {
            self.write_legend(&curves.legend(|name, _| name));
            self.y += GAP;
            // In its true size, a line needs no `vector-effect`, which few renderers know.
            let plot = curves.draw([self.plot_width, height]) + &curves.label_ends();
            self.write_part(self.left, self.plot_width, height, &plot);
            _ = writeln!(
                self.body,
                "<text transform=\"translate({} {}) rotate(-90)\" text-anchor=\"middle\">{}</text>",
                MARGIN + 10,
                self.y + height / 2,
                curves.with_scale(y_label)
            );
            self.y += height + GAP;
        }
        if let Some(grid) = &figure.grid {
            self.write_rows(grid);
        }
        self.write_part(self.left, self.plot_width, LINE_HEIGHT, &figure.draw_ticks());
        self.y += LINE_HEIGHT;
        let x_label =
            format!("<text x=\"50%\" y=\"10\" text-anchor=\"middle\">{}</text>", figure.x_label);
        self.write_part(self.left, self.plot_width, LINE_HEIGHT, &x_label);
        self.y += LINE_HEIGHT + GAP / 2;
        if let Some(grid) = &figure.grid {
            self.write_legend(&grid.legend());
            self.y += GAP;
            if let Some(note) = grid.note() {
                self.write_line("", &note);
            }
            if !grid.folded.is_empty() {
                self.write_line("", &format!("Members not shown: {}.", grid.folded.len()));
            }
        }
    }

    fn write_rows(&mut self, grid: &MemberGrid<'_>) {
        let height = if grid.density == Density::Roomy { 30 } else { 14 };
        for row in &grid.rows {
            let baseline = height / 2 + 4;
            self.write_text(MARGIN, baseline, "strong", &text::line(&row.name, NAME_CHARS));
            self.write_part(LEFT, self.plot_width, height, &grid.overview.draw(row, grid.density));
            let state = text::line(&row.state, STATE_CHARS);
            self.write_text(LEFT + PLOT_WIDTH + GAP, baseline, row.severity.class(), &state);
            self.y += height + 3;
        }
    }

    fn write_legend(&mut self, entries: &[LegendEntry]) {
        let left = if self.width == WIDTH { self.left } else { MARGIN };
        let mut x = left;
        for (key, meaning) in entries {
            // An SVG file cannot measure its text.
            let width = 46 + 7 * meaning.chars().count().min(SHORT);
            if x > left && x + width > self.width {
                x = left;
                self.y += LINE_HEIGHT;
            }
            self.write_part(x, 16, 16, key);
            self.write_text(x + 22, 13, "", meaning);
            x += width;
        }
        self.y += LINE_HEIGHT + GAP / 2;
    }

    fn write_line(&mut self, class: &str, html: &str) {
        self.write_text(MARGIN, 0, class, html);
        self.y += LINE_HEIGHT;
    }

    fn write_text(&mut self, x: usize, baseline: usize, class: &str, html: &str) {
        let y = self.y + baseline;
        _ = writeln!(self.body, "<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{html}</text>");
    }

    fn write_part(&mut self, x: usize, width: usize, height: usize, part: &str) {
        let y = self.y;
        _ = writeln!(
            self.body,
            "<svg x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\">{part}</svg>"
        );
    }
}

const WIDTH: usize = 980;
const NARROW_WIDTH: usize = 440;
const LAST_LABEL_WIDTH: usize = 56;
const MAX_SUMMARY_LINES: usize = 3;
const MARGIN: usize = 20;
const GAP: usize = 12;
const LEFT: usize = 180;
const PLOT_WIDTH: usize = 610;
const INDENT: usize = 20;
/// A stage, a cell, an operation and a tile.
const MAX_NARROWING_STEPS: usize = 4;
const LOSS_HEIGHT: usize = 160;
const LINE_HEIGHT: usize = 22;
/// The characters that fit on a line, left of the picture, and right of it.
const LINE_CHARS: usize = 115;
const NAME_CHARS: usize = 19;
const STATE_CHARS: usize = 24;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_light_and_dark_colors_without_css_variables() {
        let svg = Page::default().render_svg();
        assert!(!svg.contains("var("), "{svg}");
        let (light, dark) = svg.split_once("prefers-color-scheme: dark").unwrap();
        assert!(light.contains(".paper { fill: #fff; }"), "{light}");
        assert!(dark.contains(".paper { fill: #14181d; }"), "{dark}");
    }
}
