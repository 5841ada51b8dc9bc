//! Renders the status as HTML. All untrusted text is escaped.

use std::fmt::Write;

use neuroshard_base::plot;
use neuroshard_base::plot::{Axis, Chart, Scale, Series, escape_html};

use crate::node::status::curves::{
    Curves, HELDOUT_LOSS, LEARNING_RATE, SOURCE_LOSS, THROUGHPUT, TRAINING_LOSS,
};
use crate::node::status::pool;
use crate::node::{Fact, MemberStatus, NodeStatus, Severity, StartCommands, Topic, round_amount};

/// Refreshes the page.
pub(super) const SCRIPT: &str = include_str!("page.js");
/// The page template, with a placeholder for the sections.
const PAGE: &str = include_str!("page.html");
const SECTIONS: &str = "<!-- sections -->";

/// The style sheet: the colours of all pages, then those of this one.
pub(super) fn style() -> String {
    format!("{}\n{}", plot::STYLE, include_str!("page.css"))
}

/// The whole page around its [`sections`].
pub(super) fn page(sections: &str) -> String {
    PAGE.replacen(SECTIONS, sections, 1)
}

/// The dynamic sections, each with its element ID. `now` is Unix time.
pub(super) fn sections(
    status: &NodeStatus,
    charts: &[Chart],
    commands: &StartCommands,
    now: u64,
) -> String {
    let state = status.state(commands, now);
    let [federation, model, name, restart] =
        [&status.federation_name, &status.model, &status.name(&status.member), &commands.node]
            .map(|text| escape_html(text));
    let mut out = format!(
        "<section id=\"name\" data-member=\"{name}\" data-restart=\"{restart}\"><div>\
         <h1>{federation}</h1>{}</div><p>{model} · node of <b>{name}</b></p></section>\n",
        badge(&state)
    );
    out.push_str("<section id=\"notices\"><dl>");
    let problems = [state, status.trainer(commands)].into_iter();
    for it in problems.filter(|it| it.severity > Severity::Good) {
        add_fact(&mut out, &it);
    }
    for it in &status.notices(commands) {
        add_fact(&mut out, it);
    }
    let _ = write!(
        out,
        "</dl></section>\n<section id=\"summary\"><progress aria-label=\"progress\" \
         value=\"{:.4}\"></progress><dl>",
        status.progress()
    );
    for fact in status.summary().iter() {
        add_fact(&mut out, fact);
    }
    out.push_str("</dl></section>\n<section id=\"charts\">");
    out.extend(charts.iter().map(Chart::figure));
    out.push_str("</section>\n");
    add_members(&mut out, status);
    add_pool(&mut out, status);
    for (id, Topic { title, facts }) in [
        ("volunteers", status.volunteer_topic()),
        ("tolerance", status.tolerance_topic()),
        ("audits", status.audit_topic()),
        ("own", status.own_topic()),
        ("rewards", status.reward_topic()),
        ("restore", status.restore_topic()),
    ] {
        // The script can only replace sections, so an empty one is there too.
        if facts.is_empty() {
            let _ = write!(out, "<section id=\"{id}\"></section>");
            continue;
        }
        let _ = writeln!(out, "<section id=\"{id}\"><h2>{title}</h2><dl>");
        for fact in facts.iter() {
            add_fact(&mut out, fact);
        }
        out.push_str("</dl></section>\n");
    }
    out
}

fn class(severity: Severity) -> &'static str {
    match severity {
        Severity::Good => "good",
        Severity::Waiting => "waiting",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// A state in its colour.
fn badge(state: &Fact) -> String {
    format!("<span class=\"badge {}\">{}</span>", class(state.severity), escape_html(&state.value))
}

fn add_fact(out: &mut String, fact: &Fact) {
    let [name, value, detail] = [&fact.name, &fact.value, &fact.detail].map(|it| escape_html(it));
    let class = class(fact.severity);
    let _ =
        write!(out, "<div class=\"{class}\"><dt>{name}</dt><dd>{value} <small>{detail}</small>");
    if let Some(time) = fact.time {
        // The script turns it into an age.
        let hours = time / 3600 % 24;
        let minutes = time / 60 % 60;
        let _ = write!(out, " <time data-at=\"{time}\">{hours:02}:{minutes:02} UTC</time>");
    }
    if let Some(command) = &fact.command {
        let _ = write!(out, "<code>{}</code>", escape_html(command));
    }
    out.push_str("</dd></div>\n");
}

fn add_members(out: &mut String, status: &NodeStatus) {
    // The table is focusable, so that arrow keys scroll it.
    out.push_str(
        "<section id=\"members\"><h2>Members</h2><div class=\"scroll\" role=\"region\" \
         aria-label=\"Members\" tabindex=\"0\"><table><thead><tr><th>member</th><th>state</th>\
         <th>recent updates</th><th>votes</th><th>shares</th>\
         <th>audit rate</th><th>deposit</th><th>latency</th></tr></thead>\n",
    );
    for member in &status.members {
        add_member(out, status, member);
    }
    out.push_str(
        "</table></div><p class=\"key\"><i class=\"good\"></i> counted <i class=\"critical\"></i> \
         rejected <i></i> no update</p></section>\n",
    );
}

fn add_member(out: &mut String, status: &NodeStatus, member: &MemberStatus) {
    let state = status.member_state(member);
    let name = escape_html(&member.name);
    let detail = escape_html(&state.detail);
    let _ = write!(out, "<tr><th>{name}</th><td>{}<small>{detail}</small></td><td>", badge(&state));
    for done in &status.rounds[status.rounds.len().saturating_sub(SHOWN_ROUNDS)..] {
        let (class, what) = match done.refused.iter().find(|(id, _)| *id == member.id) {
            _ if done.counted.contains(&member.id) => ("good", "counted".to_owned()),
            Some((_, why)) => ("critical", escape_html(why)),
            None => ("", "no update".to_owned()),
        };
        let _ = write!(out, "<i class=\"{class}\" title=\"round {}: {what}\"></i>", done.round);
    }
    let latency = member.round_trip.map(|seconds| format!("{:.0} ms", 1e3 * seconds));
    let _ = writeln!(
        out,
        "</td><td>{}</td><td>{}</td><td>{:.0}%</td><td>{}</td><td>{}</td></tr>",
        member.votes,
        member.shares,
        100.0 * member.audit_rate,
        round_amount(member.funds.deposit),
        latency.as_deref().unwrap_or("–")
    );
}

/// A row per machine, with its layers marked in a bar of all layers. The script can only replace
/// sections, so this one exists even without a pool.
fn add_pool(out: &mut String, status: &NodeStatus) {
    out.push_str("<section id=\"pool\">");
    if let Some(pool) = &status.pool {
        let _ = writeln!(out, "<h2>{}</h2><dl>", status.pool_title());
        let layers = pool.machines.iter().map(|it| it.layers.end).max().unwrap_or(0).max(1);
        for machine in &pool.machines {
            let Fact { name, value, detail, .. } = pool::machine(machine);
            let name = escape_html(&name);
            let first = machine.layers.start;
            let held = machine.layers.len();
            let _ = writeln!(
                out,
                "<div class=\"good\"><dt>{name}</dt><dd><svg aria-hidden=\"true\" \
                 viewBox=\"0 0 {layers} 1\" preserveAspectRatio=\"none\"><rect x=\"{first}\" \
                 width=\"{held}\" height=\"1\"/></svg>{value} <small>{detail}</small></dd></div>"
            );
        }
        for fact in pool::capacity(pool).iter() {
            add_fact(out, fact);
        }
        out.push_str("</dl>");
    }
    out.push_str("</section>\n");
}

/// The charts of the whole run.
pub(super) fn charts(curves: &Curves) -> Vec<Chart> {
    let series = |name: &str, tag: &str| {
        let points = curves.series.get(tag).map(|it| it.points()).unwrap_or_default();
        let points = points.into_iter().map(Into::into).collect();
        Series { name: name.to_owned(), points }
    };
    let chart = |title: &str, y: Axis, series| Chart {
        title: title.to_owned(),
        x: Axis::new("rounds", Scale::Linear),
        y,
        series,
        max_points: CHART_POINTS,
        ..Chart::default()
    };
    let mut losses = vec![series("training", TRAINING_LOSS), series("held-out", HELDOUT_LOSS)];
    losses.extend(curves.series.keys().filter_map(|tag| {
        Some(series(&format!("held-out, {}", tag.strip_prefix(SOURCE_LOSS)?), tag))
    }));
    let vertical_lines =
        curves.annotations.iter().map(|it| (it.label.clone(), it.step as f64)).collect();
    let single =
        |title, unit, tag| chart(title, Axis::new(unit, Scale::Linear), vec![series("", tag)]);
    vec![
        Chart {
            vertical_lines,
            note: LOSS_NOTE.to_owned(),
            ..chart("Loss", Axis::new("cross-entropy", Scale::Auto), losses)
        },
        single("Learning rate", "", LEARNING_RATE),
        single("Throughput", "tokens/s", THROUGHPUT),
    ]
}

const LOSS_NOTE: &str = "Training: the members' local weights on their own batches, as they report \
    it. Held-out: the shared weights on a fixed sample of other text, which may be harder or \
    easier, so compare the trends. It is measured only where a span starts and the optimizers \
    restart; the line between those points is interpolated.";
/// Rounds in the table of members.
const SHOWN_ROUNDS: usize = 24;
const CHART_POINTS: usize = 200;

#[cfg(test)]
mod tests {
    use neuroshard_base::plot::DownsampledSeries;

    use super::*;
    use crate::node::status::curves::Annotation;
    use crate::node::status::example;

    #[test]
    fn names_and_reasons_are_escaped() {
        let commands = StartCommands { node: "\"><script>".into(), ..Default::default() };
        let mut curves = Curves::default();
        let mut loss = DownsampledSeries::default();
        loss.push(1.0, 2.0);
        curves.series.insert(format!("{SOURCE_LOSS}<script>"), loss);
        curves.annotations.push(Annotation { step: 3, label: "<script> lr".into() });
        let html = page(&sections(&example(), &charts(&curves), &commands, 1_000_004));
        // The script of the page itself is the only one.
        assert_eq!((html.matches("<script").count(), html.matches("<b>far").count()), (1, 0));
        for text in ["&lt;script&gt;alert", "&lt;b&gt;far", "held-out, &lt;", "&gt; lr</li>"] {
            assert!(html.contains(text), "{text}");
        }
        assert_eq!(html.matches("only where a span starts").count(), 1);
        assert!(html.contains("&lt;script&gt;lap") && html.contains("<rect x=\"5\" width=\"1\""));
        // A name that contains the placeholder does not duplicate the sections.
        assert_eq!(html.matches("<h1>").count(), 1);
        assert!(html.ends_with("</html>\n") && !html.contains("NaN"));
        for part in ["section", "dl", "div", "figure", "svg", "table", "main"] {
            let open = format!("<{part}");
            let close = format!("</{part}>");
            assert_eq!(html.matches(&open).count(), html.matches(&close).count(), "{part}");
        }
    }

    #[test]
    fn a_node_without_rounds_has_a_page() {
        let status = NodeStatus { rounds: Vec::new(), members: Vec::new(), ..example() };
        let html = sections(&status, &charts(&Curves::default()), &StartCommands::default(), 0);
        assert!(html.contains("nothing to show") && !html.contains("NaN"));
    }
}
