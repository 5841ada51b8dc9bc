//! The status as HTML. Every text that others chose is escaped.

use std::fmt::Write;

use super::timeline;
use crate::node::{Condition, ExchangeStatus, Fact, NodeStatus, StartCommands};
use crate::plot;
use crate::plot::{Axis, Chart, Scale, Series, escape_html, format_number};

/// Refreshes the page.
pub(super) const SCRIPT: &str = include_str!("page.js");
/// The page template, with a placeholder for the sections.
const PAGE: &str = include_str!("page.html");
const SECTIONS: &str = "<!-- sections -->";

/// The style sheet: the colours of all pages, then those of this one.
pub(super) fn style() -> String {
    format!("{}\n{}", plot::STYLE, include_str!("page.css"))
}

/// The whole page. `now` is Unix time.
pub(super) fn page(status: &NodeStatus, commands: &StartCommands, now: u64) -> String {
    PAGE.replacen(SECTIONS, &sections(status, commands, now), 1)
}

/// The dynamic sections, each with its element ID.
pub(super) fn sections(status: &NodeStatus, commands: &StartCommands, now: u64) -> String {
    let (name, restart) = (status.name(&status.member), escape_html(&commands.node));
    let mut out = format!(
        "<section id=\"name\" data-restart=\"{restart}\"><h1>{}</h1></section>\n",
        escape_html(&name)
    );
    for (index, topic) in status.topics(commands, now).iter().enumerate() {
        let title = escape_html(topic.title);
        let _ = writeln!(out, "<section id=\"topic-{index}\"><h2>{title}</h2>\n<dl>");
        topic.facts.iter().for_each(|fact| add_fact(&mut out, fact));
        out.push_str("</dl></section>\n");
    }
    out.push_str("<section id=\"rounds\"><h2>Recent rounds</h2>\n<div class=\"charts\">\n");
    out.push_str(&loss_chart(status).figure());
    out.push_str(&timeline::figure(status));
    out.push_str("</div>\n");
    add_rounds(&mut out, status);
    out.push_str("</section>\n");
    out
}

fn add_fact(out: &mut String, fact: &Fact) {
    let class = match fact.condition {
        Condition::Good => "",
        Condition::Attention => " class=\"attention\"",
    };
    let (name, value) = (escape_html(&fact.name), escape_html(&fact.value));
    let _ = write!(out, "<div{class}><dt>{name}</dt><dd>{value}");
    if let Some(time) = fact.time {
        let _ = write!(out, " {}", time_element(time));
    }
    if let Some(command) = &fact.command {
        let _ = write!(out, "<code>{}</code>", escape_html(command));
    }
    out.push_str("</dd></div>\n");
}

/// A time of day, which the script turns into an age.
fn time_element(time: u64) -> String {
    let [hours, minutes, seconds] = [time / 3600 % 24, time / 60 % 60, time % 60];
    format!("<time data-at=\"{time}\">{hours:02}:{minutes:02}:{seconds:02} UTC</time>")
}

fn loss_chart(status: &NodeStatus) -> Chart {
    let series = |name: &str, of: fn(&ExchangeStatus) -> Option<f64>| {
        let points = status.exchanges.iter().map(|done| {
            let loss = of(done).unwrap_or(f64::NAN);
            [done.exchange as f64, loss]
        });
        Series { name: name.into(), points: points.collect(), band: Vec::new() }
    };
    Chart {
        title: "Training loss".into(),
        x: Axis::new("round", Scale::Linear),
        y: Axis::new("nats per token", Scale::Auto),
        series: vec![
            series("all members", |done| done.loss),
            series("this member", |done| done.own?.loss),
        ],
        ..Chart::default()
    }
}

fn add_rounds(out: &mut String, status: &NodeStatus) {
    // Focusable, so that arrow keys scroll it.
    out.push_str(
        "<div class=\"scroll\" role=\"region\" aria-label=\"Table of rounds\" \
         tabindex=\"0\"><table><thead><tr><th>round</th><th>done</th><th>loss</th><th>took</th>\
         <th>computed</th><th>waited</th><th>counted</th><th>not \
         counted</th></tr></thead>\n<tbody>",
    );
    let seconds = |seconds: f64| format!("{} s", format_number(seconds, 3));
    for done in status.exchanges.iter().rev().take(LISTED_ROUNDS) {
        let counted: Vec<_> = done.counted.iter().map(|id| status.name(id)).collect();
        let refused = done.refused.iter().map(|(id, why)| format!("{}: {why}", status.name(id)));
        let refused: Vec<_> = refused.chain(done.skipped.clone()).collect();
        let number = |text: Option<String>| text.unwrap_or_else(|| "–".into());
        let _ = write!(out, "<tr><td>{}</td><td>{}</td>", done.exchange, time_element(done.time));
        for cell in [
            number(done.loss.map(|loss| format!("{loss:.4}"))),
            seconds(done.seconds),
            number(done.own.map(|own| seconds(own.computed_seconds))),
            number(done.own.map(|own| seconds(own.waited_seconds))),
            counted.join(", "),
            refused.join("; "),
        ] {
            let _ = write!(out, "<td>{}</td>", escape_html(&cell));
        }
        out.push_str("</tr>\n");
    }
    out.push_str("</tbody></table></div>\n");
}

/// Rounds in the table.
const LISTED_ROUNDS: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::status::example;

    #[test]
    fn names_and_reasons_are_text() {
        let commands = StartCommands { node: "\"><script>".into(), trainer: "x".into() };
        let html = page(&example(), &commands, 1_000_004);
        // The script of the page itself is the only one.
        assert_eq!((html.matches("<script").count(), html.matches("<b>far").count()), (1, 0));
        assert!(html.contains("&lt;script&gt;alert(1)") && html.contains("it is &lt;b&gt;far"));
        // A name that contains the placeholder does not duplicate the sections.
        assert_eq!(html.matches("<h1>").count(), 1);
        assert!(html.ends_with("</html>\n") && !html.contains("NaN"));
        for part in ["section", "dl", "figure", "svg", "table", "main"] {
            let (open, close) = (format!("<{part}"), format!("</{part}>"));
            assert_eq!(html.matches(&open).count(), html.matches(&close).count(), "{part}");
        }
    }

    #[test]
    fn a_node_without_rounds_has_a_page() {
        let commands = StartCommands { node: "x".into(), trainer: "x".into() };
        let status = NodeStatus { exchanges: Vec::new(), members: Vec::new(), ..example() };
        let html = page(&status, &commands, 0);
        assert!(html.contains("No round is done yet") && !html.contains("NaN"));
    }
}
