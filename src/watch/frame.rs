//! Draws one frame of the dashboard: progress, plots, metrics and host load.

use std::time::Duration;

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{LineGauge, Paragraph, Widget};

use super::gpu::Gpu;
use super::monitor::RunStatus;
use super::plots;
use crate::plot::{format_duration, format_number, format_si};

/// Draws all of it.
pub(super) fn draw(status: &RunStatus, area: Rect, buffer: &mut Buffer) {
    let words = words(status);
    let foot = words.len().min(usize::from(area.height / 2)) as u16;
    let [head, progress, middle, foot] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(foot),
    ])
    .areas(area);
    let title = if status.device.is_empty() {
        status.name.clone()
    } else {
        format!("{}   {}", status.name, status.device)
    };
    Line::from(title).bold().render(head, buffer);
    gauge(status, progress, buffer);
    plots::draw(&status.history, middle, buffer);
    Paragraph::new(words.into_iter().map(Line::from).collect::<Vec<_>>()).render(foot, buffer);
}

/// Draws the progress bar.
fn gauge(status: &RunStatus, area: Rect, buffer: &mut Buffer) {
    let done = status.history.steps_done();
    let Some([steps, eval_every]) = status.steps.filter(|steps| steps[0] > 0.0) else {
        let unit = if status.is_member { "round" } else { "step" };
        return Line::from(format!("{unit} {}", format_number(done, 9))).render(area, buffer);
    };
    let part = (done / steps).clamp(0.0, 1.0);
    let left = status.history.seconds_left(steps, eval_every);
    let left = match left {
        _ if done >= steps => "done".to_owned(),
        Some(left) => format!("{} left", format_duration(left)),
        None => "waiting for the first step".to_owned(),
    };
    let label = format!(
        "step {} of {} ({:.0}%), {left} ",
        format_number(done, 9),
        format_number(steps, 9),
        100.0 * part
    );
    LineGauge::default()
        .ratio(part)
        .label(label)
        .filled_style(Style::new().fg(Color::Cyan))
        .unfilled_style(Style::new().fg(Color::DarkGray))
        .render(area, buffer);
}

/// The numbers.
fn words(status: &RunStatus) -> Vec<String> {
    let history = &status.history;
    let mut out = vec![training(status)];
    if let Some(line) = history.evaluated {
        out.push(format!(
            "held out    loss {}, perplexity {}, after step {}",
            number_or_none(line.loss, 5),
            number_or_none(line.loss.exp(), 5),
            format_number(line.step as f64, 9)
        ));
        let epsilon = line.epsilon.map(|epsilon| format_number(epsilon, 3));
        out.extend(epsilon.map(|epsilon| format!("privacy     epsilon {epsilon} so far")));
    }
    out.extend(speed(status));
    out.push(match &status.checkpoint {
        Some((name, age, count)) => {
            format!("checkpoint  {name}, {} ago ({count} kept)", format_duration(age.as_secs_f64()))
        }
        None if status.is_member => "member      a step is a round of the federation".to_owned(),
        None => "checkpoint  none yet".to_owned(),
    });
    out.extend(host(status));
    out.extend(status.usage.gpus.iter().map(gpu));
    if status.unreadable > 0 {
        out.push(format!(
            "warning     {} lines of metrics.jsonl cannot be read",
            status.unreadable
        ));
    }
    out
}

fn training(status: &RunStatus) -> String {
    let Some(line) = status.history.last else { return "training    no step yet".to_owned() };
    let skipped = match status.history.skipped {
        0 => String::new(),
        n => format!(", {n} steps skipped"),
    };
    format!(
        "training    loss {}, learning rate {}, |gradient| {}, {} tokens{skipped}",
        number_or_none(line.loss, 5),
        number_or_none(line.lr, 3),
        number_or_none(line.grad_norm, 4),
        if line.tokens == 0 { NONE.to_owned() } else { format_si(line.tokens as f64, "") },
    )
}

/// A number, if it is known.
fn number_or_none(x: f64, digits: usize) -> String {
    if x.is_nan() { NONE.to_owned() } else { format_number(x, digits) }
}

/// The run's speed, and whether it is still making progress.
fn speed(status: &RunStatus) -> Option<String> {
    let ([ms, exchange], line) = (status.history.step_ms()?, status.history.last?);
    let mut words = format!("speed       {} ms per step", format_number(ms, 4));
    if exchange > 0.0 && ms > 0.0 {
        words += &format!(" ({:.0}% exchange)", 100.0 * exchange / ms);
    }
    if !line.tokens_per_s.is_nan() {
        words += &format!(", {} tokens/s", format_si(line.tokens_per_s, ""));
    }
    if let Some(mfu) = line.mfu {
        words += &format!(", MFU {:.1}%", 100.0 * mfu);
    }
    words += &format!(", {} of training", format_duration(status.history.seconds));
    let is_done = status.steps.is_some_and(|[steps, _]| status.history.steps_done() >= steps);
    // An evaluation or a checkpoint takes longer than a step.
    let timeout = Duration::from_secs_f64((30.0 * ms / 1e3).clamp(30.0, 3600.0));
    if let Some(quiet) = status.since_last_line.filter(|quiet| !is_done && *quiet > timeout) {
        words += &format!("; no update for {}: stopped?", format_duration(quiet.as_secs_f64()));
    }
    Some(words)
}

fn host(status: &RunStatus) -> Option<String> {
    let mut words = Vec::new();
    if let Some(cpu) = status.usage.cpu {
        let cpus = status.usage.cpus;
        let plural = if cpus == 1 { "" } else { "s" };
        words.push(format!("{:.0}% of {cpus} CPU{plural}", 100.0 * cpu));
    }
    if let Some([used, all]) = status.usage.memory {
        words.push(format!("{:.1} of {:.1} GiB", used / GIB, all / GIB));
    }
    if let Some(bytes) = status.history.last.and_then(|line| line.memory_bytes) {
        words.push(format!("the run {:.2} GiB", bytes as f64 / GIB));
    }
    (!words.is_empty()).then(|| format!("this host   {}", words.join(", ")))
}

fn gpu(gpu: &Gpu) -> String {
    let of = |x: f64, words: String| if x.is_finite() { words } else { NONE.to_owned() };
    let [used, all] = gpu.memory_mib;
    format!(
        "GPU {:<7} {}: {}, {}",
        gpu.index,
        gpu.name,
        of(gpu.busy, format!("{:.0}% busy", gpu.busy)),
        of(used + all, format!("{:.1} of {:.1} GiB", used / 1024.0, all / 1024.0)),
    )
}

/// Placeholder for an unknown number.
const NONE: &str = "–";

const GIB: f64 = (1u64 << 30) as f64;
