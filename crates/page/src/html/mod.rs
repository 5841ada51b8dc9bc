//! Renders a [`Page`] as one HTML document.
//!
//! The script matches the elements of two versions of a page by their position and their `id`, so
//! everything that can come, go or be unfolded has an `id`.

mod blocks;
mod links;

use std::fmt::Write;

pub(crate) use blocks::write_omitted;
use data_encoding::HEXLOWER;
use links::LinkWriter;
use sha2::{Digest, Sha256};

use crate::policy::{POLICY, SCRIPT, STYLE};
use crate::text::{self, LONG, MEDIUM, SHORT, format_count, format_time};
use crate::{Answer, FraudBanner, Page, PageProgress, PageSection, Refresh, Sample, figure};

impl Page {
    /// Renders one HTML document, which needs no other file and makes no request to another site.
    pub fn render(&self) -> String {
        let mut out = format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
             <meta http-equiv=\"Content-Security-Policy\" content=\"{}\">\n\
             <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
             <meta name=\"color-scheme\" content=\"light dark\">\n\
             <meta name=\"referrer\" content=\"no-referrer\">\n\
             <link rel=\"icon\" href=\"data:,\">\n\
             <title>{}</title>\n<style>{}</style></head>\n<body>",
            *POLICY,
            text::line(&self.title, SHORT),
            *STYLE
        );
        let links = &mut LinkWriter::default();
        self.write_header(&mut out);
        write_frauds(&mut out, &self.frauds, links);
        write_answers(&mut out, &self.answers);
        if let Some(progress) = &self.progress {
            write_progress(&mut out, progress);
        }
        figure::write_html(&mut out, &self.loss, self.picture.as_ref());
        write_samples(&mut out, &self.samples);
        for (id, section) in with_ids("section", &self.sections) {
            _ = write!(out, "<section id=\"{id}\"><h2>{}</h2>", text::line(&section.title, SHORT));
            blocks::write(&mut out, &section.blocks, links);
            out.push_str("</section>");
        }
        out.push_str("<div id=\"details\">");
        for (id, section) in with_ids("details", &self.details) {
            let title = text::line(&section.title, SHORT);
            _ = write!(out, "<details id=\"{id}\"><summary>{title}</summary>");
            blocks::write(&mut out, &section.blocks, links);
            out.push_str("</details>");
        }
        _ = write!(out, "</div><footer><span>NeuroShard {}</span>", env!("CARGO_PKG_VERSION"));
        for link in self.links.iter().take(MAX_SECTIONS) {
            _ = write!(out, "<span>{}</span>", links.render(link));
        }
        out.push_str("</footer></main>\n");
        if self.refresh != Refresh::Never {
            _ = write!(out, "<script>{SCRIPT}</script>");
        }
        out + "</body></html>\n"
    }

    /// Opens `<main>`, whose attributes tell the script how to refresh the page.
    fn write_header(&self, out: &mut String) {
        let age = match &self.refresh {
            Refresh::Never => {
                out.push_str("<main>");
                "As of"
            }
            Refresh::Every { period, stale_after, if_stale } => {
                _ = write!(
                    out,
                    "<main data-time=\"{}\" data-period-ms=\"{}\" data-stale-ms=\"{}\">\
                     <div id=\"stale\" role=\"alert\" hidden><p><b>This page is out of date.</b> \
                     {} {}</p>{}</div>",
                    self.time,
                    period.as_millis(),
                    stale_after.as_millis(),
                    text::line(&if_stale.value, MEDIUM),
                    text::line(&if_stale.detail, MEDIUM),
                    command(if_stale.command.as_deref())
                );
                "Updated"
            }
        };
        _ = write!(
            out,
            "<header><h1>{}</h1><p class=\"age\">{age} {}</p><p class=\"summary\">{}</p></header>",
            text::line(&self.title, SHORT),
            time(self.time),
            text::line(format!("{} {}", self.summary, self.reader).trim_end(), MEDIUM)
        );
    }
}

/// Shows the latest conviction, and folds the others so that the answers stay on the first screen.
fn write_frauds(out: &mut String, frauds: &[FraudBanner], links: &mut LinkWriter) {
    let Some((latest, earlier)) = frauds.split_last() else { return };
    out.push_str("<section id=\"frauds\" aria-label=\"Convictions\">");
    write_fraud(out, latest, links);
    if !earlier.is_empty() {
        let count = format_count(earlier.len() as u64);
        let noun = if earlier.len() == 1 { "conviction" } else { "convictions" };
        _ = write!(out, "<details id=\"earlier-frauds\"><summary>{count} earlier {noun}</summary>");
        for fraud in earlier.iter().rev().take(MAX_FRAUDS) {
            write_fraud(out, fraud, links);
        }
        write_omitted(out, earlier.len(), MAX_FRAUDS);
        out.push_str("</details>");
    }
    out.push_str("</section>");
}

fn write_fraud(out: &mut String, fraud: &FraudBanner, links: &mut LinkWriter) {
    _ = write!(
        out,
        "<div class=\"fraud\"><p><b>{}</b> {}</p>",
        text::line(&fraud.headline, MEDIUM),
        text::line(&fraud.detail, MEDIUM)
    );
    if !fraud.narrowing.is_empty() {
        let steps = text::line(&fraud.narrowing.join(" "), MEDIUM);
        _ = write!(out, "<p>The dispute narrowed down {steps}</p>");
    }
    out.push_str("<div class=\"proof\">");
    if let Some(proof) = &fraud.proof {
        _ = write!(out, "<span>{}</span>", links.render(proof));
    }
    _ = write!(out, "{}</div></div>", command(fraud.command.as_deref()));
}

fn write_answers(out: &mut String, answers: &[Answer]) {
    out.push_str("<div id=\"answers\">");
    for answer in answers.iter().take(MAX_SECTIONS) {
        _ = write!(
            out,
            "<section class=\"answer\"><h2>{}</h2><p class=\"verdict {}\">{}</p><p>{}</p>{}\
             </section>",
            text::line(&answer.question, SHORT),
            answer.severity.class(),
            text::line(&answer.verdict, SHORT),
            text::line(&answer.detail, MEDIUM),
            command(answer.command.as_deref())
        );
    }
    out.push_str("</div>");
}

fn write_progress(out: &mut String, progress: &PageProgress) {
    let fraction = if progress.fraction.is_nan() { 0.0 } else { progress.fraction.clamp(0.0, 1.0) };
    _ = write!(
        out,
        "<label id=\"progress\"><progress value=\"{fraction:.4}\"></progress><span>{}</span>\
         </label>",
        text::line(&progress.text, MEDIUM)
    );
}

fn write_samples(out: &mut String, samples: &[Sample]) {
    if samples.is_empty() {
        return;
    }
    out.push_str("<section id=\"samples\"><h2>What the model writes</h2><div>");
    for sample in samples.iter().take(MAX_SECTIONS) {
        _ = write!(
            out,
            "<figure><figcaption>{}</figcaption><blockquote dir=\"auto\" tabindex=\"0\">{}\
             </blockquote></figure>",
            text::line(&sample.label, SHORT),
            text::lines(sample.text.trim(), LONG)
        );
    }
    out.push_str("</div></section>");
}

/// The sections that have contents, each with an `id` that depends only on its title.
fn with_ids<'a>(kind: &str, sections: &'a [PageSection]) -> Vec<(String, &'a PageSection)> {
    let shown = sections.iter().filter(|section| !section.blocks.is_empty()).take(MAX_SECTIONS);
    let id = |title: &str| format!("{kind}-{}", HEXLOWER.encode(&Sha256::digest(title)[..4]));
    shown.map(|section| (id(&section.title), section)).collect()
}

/// A command that one click selects.
fn command(command: Option<&str>) -> String {
    command.map(|it| format!("<code>{}</code>", text::lines(it, LONG))).unwrap_or_default()
}

/// A point in time. The script of a live page turns it into an age.
fn time(time: u64) -> String {
    format!("<time data-at=\"{time}\">{}</time>", format_time(time))
}

const MAX_FRAUDS: usize = 500;
/// The most answers, samples, sections and links in the footer.
const MAX_SECTIONS: usize = 64;
