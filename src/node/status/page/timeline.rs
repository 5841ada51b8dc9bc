//! A timeline of recent rounds: compute and wait time, and whose updates were accepted.

use std::fmt::Write;

use crate::crypto::PeerId;
use crate::node::{ExchangeStatus, NodeStatus, OwnWork};
use crate::plot::{escape_html, format_number, line, text};

/// The picture as an HTML figure.
pub(super) fn figure(status: &NodeStatus) -> String {
    let first = status.exchanges.len().saturating_sub(ROUNDS);
    let rounds = &status.exchanges[first..];
    let mut out = String::from(
        "<figure class=\"chart\"><figcaption>Compute and wait time, and whose updates \
         counted</figcaption>\n",
    );
    if rounds.is_empty() {
        out.push_str("<p class=\"empty\">No round is done yet.</p></figure>\n");
        return out;
    }
    let members = rows(status, rounds[0].exchange);
    let height = BARS + GAP + ROW * members.len() as f64 + FOOT;
    let _ = writeln!(
        out,
        "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"Seconds that this member \
         computed and waited in each round, and whose updates counted. The table has the \
         numbers.\">"
    );
    let total = |own: &OwnWork| own.computed_seconds + own.waited_seconds;
    let longest = rounds.iter().filter_map(|done| done.own.as_ref().map(total)).fold(0.0, f64::max);
    let longest = longest.max(1e-3);
    for part in [0.0, 0.5, 1.0] {
        let y = TOP + (BARS - TOP) * (1.0 - part);
        line(&mut out, (LEFT, y), (WIDTH - RIGHT, y), "class=\"grid\"");
        let label = format!("{} s", format_number(part * longest, 2));
        text(&mut out, (LEFT - 5.0, y + 4.0), "end", "", &label);
    }
    let width = (WIDTH - LEFT - RIGHT) / rounds.len() as f64;
    for (index, done) in rounds.iter().enumerate() {
        add_round(&mut out, done, &members, LEFT + width * index as f64, width, longest);
    }
    for (row, (_, name)) in members.iter().enumerate() {
        let y = BARS + GAP + ROW * row as f64 + 0.7 * ROW;
        let name: String = name.chars().take(9).collect();
        text(&mut out, (LEFT - 5.0, y), "end", "", &name);
    }
    let ends = [(rounds.first(), LEFT, "start"), (rounds.last(), WIDTH - RIGHT, "end")];
    for (done, x, anchor) in ends {
        let label = done.map_or(String::new(), |done| format!("round {}", done.exchange));
        text(&mut out, (x, height - 4.0), anchor, "", &label);
    }
    out.push_str("</svg>\n<ul class=\"legend\">");
    for (class, name) in LEGEND {
        let _ = write!(
            out,
            "<li><svg width=\"26\" height=\"10\" aria-hidden=\"true\"><rect width=\"10\" \
             height=\"10\" x=\"12\" class=\"{class}\"/></svg>{name}</li>"
        );
    }
    out.push_str("</ul></figure>\n");
    out
}

/// The column of one round, which starts at `x`. A bar of full height is `longest` seconds.
fn add_round(
    out: &mut String,
    done: &ExchangeStatus,
    members: &[(PeerId, &str)],
    x: f64,
    width: f64,
    longest: f64,
) {
    let mut add_box = |y: f64, height: f64, class: &str, title: &str| {
        let title = escape_html(title);
        let (x, width) = (x + 0.1 * width, 0.8 * width);
        let _ = writeln!(
            out,
            "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" \
                 class=\"{class}\"><title>round {}: {title}</title></rect>",
            done.exchange
        );
    };
    if let Some(own) = done.own {
        let scale = (BARS - TOP) / longest;
        let (computed, waited) = (own.computed_seconds * scale, own.waited_seconds * scale);
        let title = |what: &str, seconds: f64| format!("{what} {} s", format_number(seconds, 3));
        add_box(BARS - computed, computed, "c2", &title("computed", own.computed_seconds));
        let y = BARS - computed - waited;
        add_box(y, waited, "c4", &title("waited", own.waited_seconds));
    }
    for (row, (member, name)) in members.iter().enumerate() {
        let refused = done.refused.iter().find(|(id, _)| id == member);
        let (class, what) = match refused {
            _ if done.counted.contains(member) => ("c0", "counted"),
            Some((_, why)) => ("c1", why.as_str()),
            None => ("none", "no update"),
        };
        let y = BARS + GAP + ROW * row as f64;
        add_box(y, 0.7 * ROW, class, &format!("{name}: {what}"));
    }
}

/// The members, and those that were ejected for an exchange from `first` on.
fn rows(status: &NodeStatus, first: u64) -> Vec<(PeerId, &str)> {
    let members = status.members.iter().map(|member| (member.id, member.name.as_str()));
    let gone = status
        .convictions
        .iter()
        .filter(|conviction| conviction.offence.is_slashable() && conviction.exchange >= first);
    members.chain(gone.map(|conviction| (conviction.id, conviction.name.as_str()))).collect()
}

const LEGEND: [(&str, &str); 5] = [
    ("c2", "computed"),
    ("c4", "waited"),
    ("c0", "counted"),
    ("c1", "rejected"),
    ("none", "no update"),
];
const ROUNDS: usize = 48;
const WIDTH: f64 = 480.0;
const LEFT: f64 = 68.0;
const RIGHT: f64 = 8.0;
const TOP: f64 = 8.0;
/// Where the bars stand.
const BARS: f64 = 150.0;
const GAP: f64 = 10.0;
const ROW: f64 = 16.0;
const FOOT: f64 = 18.0;
