//! `neuroshard simulate --speedup`: prints and draws a speedup study. Also the speedup that
//! `federation create` predicts.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::files;
use neuroshard_diloco::genesis::{Genesis, MIN_ROUNDS};
use neuroshard_diloco::simulate::{
    Curve, RunKind, Scenario, Speedup, SpeedupReport, SpeedupStudy, Trial,
};
use neuroshard_kernels::ops::Kernels;
use neuroshard_page::{Axis, Chart, Scale, Series};
use serde_json::json;

use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{CommandStatus, Failure};

pub struct StudyOptions<'a> {
    /// Empty: the scenario's own.
    pub seeds: &'a [u64],
    pub dir: &'a Path,
    pub format: Format,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
}

/// Measures `scenarios`, which differ only in their members. Progress goes to standard error.
pub fn run(
    scenarios: &[Scenario],
    kernels: Arc<dyn Kernels>,
    options: &StudyOptions<'_>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let own_seed = [scenarios[0].genesis.federation.seed];
    let seeds = if options.seeds.is_empty() { &own_seed } else { options.seeds };
    let runs_dir = options.dir.join("runs").join(program_id()?);
    std::fs::create_dir_all(&runs_dir).map_err(files::Error::new("create", &runs_dir))?;
    print_to_stderr(format_args!(
        "{:<12}{:>8}{:>9}{:>6}{:>10}{:>8}{:>10}{:>10}\n",
        "run", "members", "steps", "seed", "lr", "decay", "schedule", "held-out"
    ));
    let mut observe = print_trial;
    let mut study = SpeedupStudy::new(kernels, seeds, &runs_dir, &mut observe);
    let mut reports = Vec::new();
    let draw = |name: String, chart: Chart| {
        let path = options.dir.join(name);
        files::replace(&path, chart.render_svg().as_bytes())?;
        print_to_stderr(format_args!("chart       {}\n", path.display()));
        Ok::<_, Failure>(())
    };
    for scenario in scenarios {
        let report = study.measure(scenario)?;
        let name = describe_members(&report).replace(' ', "-");
        draw(format!("loss-{name}.svg"), loss_chart(&report))?;
        reports.push(report);
    }
    if reports.len() > 1 {
        draw("speedup.svg".into(), speedup_chart(&reports))?;
    }
    let factor = reports[0].tuned_lr_factor;
    if !(0.5..=2.0).contains(&factor) {
        tracing::warn!(
            "one member alone does best with {factor} times the default learning rate for this \
             model and batch; the federation is not tuned, so try other values of optim.lr"
        );
    }
    for report in &reports {
        match options.format {
            Format::Text => print_report(report, out)?,
            Format::Json => out.line(to_json(report))?,
        }
    }
    Ok(CommandStatus::Done)
}

/// Prints the speedup that the founders can expect net of their audits, from the measured ones.
pub fn print_expected(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let members = genesis.members.len();
    let shown = if members == 1 { 4 } else { members.min(MEASURED[MEASURED.len() - 1].0) };
    let [low, high] = measured_range(shown).map(|gross| gross / (1.0 + genesis.audit_overhead()));
    let typical = (low * high).sqrt();
    out.line(format_args!(
        "speedup     about {typical:.1} over one member alone, with {shown} equal members, net \
         of audits (measured on small models: {low:.1} to {high:.1})"
    ))?;
    let rounds = genesis.rounds();
    if rounds < MIN_ROUNDS {
        out.line(format_args!(
            "            expect less in only {rounds} rounds; a lower outer.inner_steps gives more"
        ))?;
    }
    let steps = genesis.outer.inner_steps;
    if steps > MEASURED_ROUND_STEPS {
        out.line(format_args!(
            "            expect less in rounds of {steps} steps; with 200 steps and one bit per \
             weight, four members measured 2.3"
        ))?;
    }
    Ok(())
}

/// The lowest and highest speedup for 2 to 64 members, interpolated as a power law.
fn measured_range(members: usize) -> [f64; 2] {
    let index = MEASURED.iter().position(|(known, _)| *known >= members).unwrap_or(0).max(1);
    let (fewer, below) = MEASURED[index - 1];
    let (more, above) = MEASURED[index];
    let position = (members as f64 / fewer as f64).log(more as f64 / fewer as f64);
    [0, 1].map(|end| below[end] * (above[end] / below[end]).powf(position))
}

/// A hash of this executable. The recipe is partly code, so another build must not reuse results.
fn program_id() -> Result<String, Failure> {
    let path = std::env::current_exe()?;
    let program = std::fs::read(&path).map_err(files::Error::new("read", &path))?;
    Ok(format!("{:.16}", Hash::digest(Domain::Scenario, &program).to_string()))
}

fn print_trial(trial: &Trial<'_>) {
    let Trial { kind, scenario, loss, is_reused } = *trial;
    let name = match kind {
        RunKind::Federation => "federation",
        RunKind::Synchronous => "synchronous",
        RunKind::Alone => "alone",
    };
    print_to_stderr(format_args!(
        "{name:<12}{:>8}{:>9}{:>6}{:>10.2e}{:>8}{:>10}{loss:>10.4}{}\n",
        scenario.genesis.members.len(),
        scenario.steps(),
        scenario.genesis.federation.seed,
        scenario.genesis.optim.lr,
        scenario.genesis.optim.weight_decay,
        scenario.genesis.optim.schedule.name(),
        if is_reused { "  (saved)" } else { "" }
    ));
}

fn describe_members(report: &SpeedupReport) -> String {
    format!("{} members{}", report.members, if report.has_places { " with places" } else { "" })
}

fn print_report(report: &SpeedupReport, out: &mut Stdout) -> Result<(), Failure> {
    let describe = |speedup: Option<Speedup>| match speedup {
        Some(Speedup { factor, is_extrapolated: false }) => format!("{factor:.2}"),
        Some(Speedup { factor, .. }) => format!("{factor:.2} (extrapolated)"),
        None => "unknown: too far from the losses of one member alone".to_owned(),
    };
    let share = report.speedup.zip(report.synchronous_speedup).map(|(own, synchronous)| {
        format!(", {:.0}% of the synchronous one", 100.0 * own.factor / synchronous.factor)
    });
    out.line(format_args!(
        "{}\n  alone        held-out loss {:.4}\n  synchronous  held-out loss {:.4}  \
         speedup {}\n  federation   held-out loss {:.4}  speedup {}{}\n  \
         audits       add {:.1}% to the federation's compute; its speedup is net of that",
        describe_members(report),
        report.alone_loss,
        report.synchronous.final_loss(),
        describe(report.synchronous_speedup),
        report.federation.final_loss(),
        describe(report.speedup),
        share.unwrap_or_default(),
        100.0 * report.audit_overhead
    ))
}

fn to_json(report: &SpeedupReport) -> serde_json::Value {
    let speedups = [report.speedup, report.synchronous_speedup];
    json!({
        "members": report.members,
        "has_places": report.has_places,
        "speedup": report.speedup.map(|it| it.factor),
        "audit_overhead": report.audit_overhead,
        "synchronous_speedup": report.synchronous_speedup.map(|it| it.factor),
        "is_extrapolated": speedups.iter().flatten().any(|it| it.is_extrapolated),
        "heldout_loss": report.federation.final_loss(),
        "synchronous_heldout_loss": report.synchronous.final_loss(),
        "alone": report.alone.points,
    })
}

fn loss_chart(report: &SpeedupReport) -> Chart {
    let series = |name: &str, curve: &Curve| Series {
        name: name.to_owned(),
        points: curve.points.iter().map(|(step, loss)| [*step as f64, *loss]).collect(),
    };
    Chart {
        title: format!("Held-out loss with {}", describe_members(report)),
        x: Axis::new("steps per member", Scale::LogIfPositive),
        y: Axis::new("cross-entropy", Scale::Linear),
        series: vec![
            series("federation", &report.federation),
            series("synchronous", &report.synchronous),
            series("one member alone, at the end of a run of that length", &report.alone),
        ],
        ..Chart::default()
    }
}

fn speedup_chart(reports: &[SpeedupReport]) -> Chart {
    let series = |name: &str, speedup: fn(&SpeedupReport) -> Option<Speedup>| {
        let point = |report: &SpeedupReport| Some([report.members as f64, speedup(report)?.factor]);
        let mut points: Vec<_> = reports.iter().filter_map(point).collect();
        points.sort_by(|a, b| a[0].total_cmp(&b[0]));
        Series { name: name.to_owned(), points: points.into_iter().collect() }
    };
    Chart {
        title: "Speedup over one member alone, net of audits".into(),
        x: Axis::new("members", Scale::LogIfPositive),
        y: Axis::new("speedup", Scale::LogIfPositive),
        series: vec![
            series("federation", |report| report.speedup),
            series("synchronous training, with a trusted fast network", |report| {
                report.synchronous_speedup
            }),
        ],
        ..Chart::default()
    }
}

/// The round length of [`MEASURED`].
const MEASURED_ROUND_STEPS: u64 = 50;
/// Members, and the lowest and highest speedup with the defaults, before audits
/// (docs/internals/measurements.md).
const MEASURED: [(usize, [f64; 2]); 4] =
    [(2, [1.6, 1.9]), (4, [2.7, 3.1]), (16, [6.3, 7.7]), (64, [9.3, 9.3])];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expected_speedup_passes_through_the_measurements() {
        for (members, range) in MEASURED {
            let found = measured_range(members);
            assert!((0..2).all(|end| (found[end] - range[end]).abs() < 1e-9), "{found:?}");
        }
        assert!((2..64).all(|members| measured_range(members)[0] < measured_range(members + 1)[0]));
    }
}
