//! `neuroshard plan`: `train` without the training. It resolves the same arguments to the same
//! settings, and forecasts the time and the memory of the run.

mod growth;
mod hardware;
mod json;
mod report;
mod scaling;

use hardware::{MachineArgs, PlannedMachine};
use neuroshard_kernels::ops::{DeviceType, Profile};
use neuroshard_run::config::Layer;
use neuroshard_run::job::{PreparationLevel, RunPreview, check_gpu_heads};
use neuroshard_train::parallel::{
    DoesNotFit, Forecast, Layout, LayoutSearch, MachineSpeeds, PlacementInput, place,
};

use super::job_args::request;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::run_args::RunArgs;
use super::settings::key_of;
use super::{CommandStatus, Failure, dataset_report};
use crate::config::RunConfig;
use crate::job::JobConfig;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    machine: MachineArgs,
    /// Plan for data that is not here yet, and has this many training sequences or chats.
    #[arg(long, value_name = "N", conflicts_with = "data", help_heading = "Advanced")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    sequences: Option<u64>,
    #[command(flatten)]
    federation: super::federation::ForecastArgs,
    /// Also list the sizes through which the model would grow to 70B parameters.
    #[arg(long, conflicts_with = "json")]
    grow: bool,
    /// Print JSON. It also has the model's tensors, and all settings as a config file.
    #[arg(long)]
    json: bool,
    #[arg(from_global)]
    verbose: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard plan book.txt
  neuroshard plan --size 7b --tokens 140B --ranks 64 --memory 141GB
  neuroshard plan --sequences 100000 --batch 256 --steps 2000 --set privacy.epsilon=8
  neuroshard plan --size 1b --memory 80GB --members 4,16 --mbit 100
The first plans for this machine, the second finds the fastest layout on a GPU cluster, the third
computes the noise of a private run, and the fourth the traffic of a federation. None starts a run.
Raw text is prepared once, and `train` reuses the result. A run that does not fit in memory is still
described, and the exit code is then 1. --verbose explains the defaults, the memory and the speed.";

/// A run on a machine.
struct PlannedRun {
    preview: RunPreview,
    /// The machine, in words.
    machine: String,
    /// Where the speed of its GPUs is from, unless that is measured here or given.
    record: Option<String>,
    speeds: MachineSpeeds,
    layout: Result<Layout, Box<DoesNotFit>>,
    /// The overrides with which `train` takes this layout.
    chosen: Vec<String>,
    /// Why more GPUs would not help, if they would not.
    scaling_limit: Option<String>,
    /// The predicted seconds in each profile, if it fits. Empty unless the run has that choice.
    profiles: Vec<(Profile, Option<f64>)>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut job = args.run.job_config()?;
    let auto = job.overrides.extract_if(.., |set| is_auto(set));
    let auto = Vec::from_iter(auto.map(|set| key_of(&set).to_owned()));
    if args.federation.is_given() {
        return run_for_federation(args, &job, &auto, out);
    }
    let preparation = PreparationLevel::Forecast { sequences: args.sequences };
    let mut request = request(&job)?;
    let inputs = request.find_inputs(preparation)?;
    let mut machine = PlannedMachine::open(&args.machine, &inputs.config.device, args.run.ranks)?;
    let resolved = inputs.resolve(machine.hardware())?;
    dataset_report::print_warnings(resolved.dataset_reports())?;
    let is_new = resolved.is_new();
    let preview = RunPreview::new(resolved, args.sequences)?;
    let speeds = machine.speeds(&preview)?;
    let mut planned = PlannedRun::new(preview, is_new, &machine, speeds, &auto)?;
    let chosen = planned.chosen.clone();
    if !chosen.is_empty() {
        // The default batch depends on the layout.
        request.settings.command = request.settings.command.under(&Layer::from_overrides(&chosen));
        let preview =
            RunPreview::new(request.resolve(preparation, machine.hardware())?, args.sequences)?;
        planned = PlannedRun::new(preview, is_new, &machine, speeds, &[])?;
    }
    if args.json {
        out.json(&json::describe(&planned)?)?;
    } else {
        report::print(&planned, args.verbose, out)?;
    }
    if args.grow {
        growth::print(planned.preview.plan.job_shape(), out)?;
    }
    match planned.layout {
        Err(error) if machine.is_this_one() => {
            return Err(format!("{error}\n{FOR_THIS_MACHINE}").into());
        }
        Err(error) => return Err((*error).into()),
        Ok(_) if args.json || !machine.is_this_one() || planned.preview.lacks_data() => {}
        Ok(_) => next_commands(out, &[("train it", train_command(&chosen))])?,
    }
    Ok(CommandStatus::Done)
}

/// Plans the trainer of one member, and the nodes of the whole federation. Other members have other
/// machines, so a model that does not fit this one is not an error.
fn run_for_federation(
    args: &Args,
    job: &JobConfig,
    auto: &[String],
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let (device, overrides) = super::settings::split_device_settings(&job.overrides)?;
    let job = &request(&JobConfig { overrides, ..job.clone() })?;
    let (config, forecast) = args.federation.forecast(job, device)?;
    let mut machine = PlannedMachine::open(&args.machine, &config.device, args.run.ranks)?;
    let preview = RunPreview::from_settings(job, config, machine.hardware(), args.sequences)?;
    let speeds = machine.speeds(&preview)?;
    let planned = PlannedRun::new(preview, false, &machine, speeds, auto)?;
    if args.json {
        let mut json = json::describe(&planned)?;
        json["federation"] = forecast.to_json();
        out.json(&json)?;
    } else {
        out.line("for one member alone:")?;
        report::print(&planned, args.verbose, out)?;
        if let Err(error) = &planned.layout {
            out.line(format_args!("\n{error}"))?;
        }
        out.line("\nfor the federation:")?;
        forecast.print(out)?;
        if args.grow {
            growth::print(planned.preview.plan.job_shape(), out)?;
        }
    }
    Ok(CommandStatus::Done)
}

impl PlannedRun {
    /// Plans the run in the layout that `train` would take. If some keys are `auto`, it searches
    /// again for them, with the `speeds` of this machine.
    fn new(
        preview: RunPreview,
        is_new: bool,
        machine: &PlannedMachine<'_>,
        speeds: MachineSpeeds,
        auto: &[String],
    ) -> Result<Self, Failure> {
        let RunConfig { parallel, given, .. } = &preview.config;
        let job = preview.plan.job_shape();
        let budgets = machine.budgets(parallel)?;
        let usual = PlacementInput { job, stages: parallel.stages, budgets, speeds: Vec::new() };
        let is_auto = |key: &str| auto.iter().any(|it| it == key);
        let is_free = |key: &str| is_auto(key) || is_new && !given.contains(key);
        let search = LayoutSearch { usual: &usual, is_free: &is_free, machine: &speeds };
        let found = if auto.is_empty() { None } else { search.choose() };
        let found = found.unwrap_or_else(|| usual.clone());
        let changes = found.changes_from(&usual);
        let chosen = found.layout_settings().into_iter();
        let chosen = chosen.filter(|it| is_auto(it.0) || changes.contains(it));
        let chosen = chosen.map(|(key, value)| format!("{key}={value}")).collect();

        let input = PlacementInput::new(found.job, found.stages, found.budgets)?;
        let input = input.with_save_mode_that_fits();
        let layout = place(&input).map_err(Box::new).map(|placement| {
            let forecast = Forecast::new(&input, &placement, &speeds);
            Layout { input, placement, forecast }
        });
        // Otherwise, more GPUs would get a larger batch.
        let has_fixed_batch = !is_new || preview.config.given.contains("train.batch_sequences");
        let fitting = layout.as_ref().ok().filter(|_| has_fixed_batch);
        let scaling_limit = fitting.and_then(|it| scaling::limit(it, is_new, &speeds));
        let seconds = |layout: &Layout| preview.steps_left as f64 * layout.forecast.step_s;
        let in_profile = |precision| match precision == usual.job.precision {
            true => (precision, layout.as_ref().ok().map(seconds)),
            false => (precision, search.best_in(precision).as_ref().map(seconds)),
        };
        let has_choice = is_new
            && machine.hardware().devices.has_gpus()
            && check_gpu_heads(Profile::Bf16, usual.job.dims.head_dim).is_ok();
        let profiles = Profile::all_on(DeviceType::Gpu).filter(|_| has_choice);
        let profiles = profiles.map(in_profile).collect();
        let record = machine.describe_record();
        let machine = machine.describe();
        Ok(Self { preview, machine, record, speeds, layout, chosen, scaling_limit, profiles })
    }

    /// The predicted seconds until the run ends, if it fits.
    fn seconds(&self) -> Option<f64> {
        let layout = self.layout.as_ref().ok()?;
        Some(self.preview.steps_left as f64 * layout.forecast.step_s)
    }
}

fn is_auto(set: &str) -> bool {
    let is_layout = ["parallel.stages", "parallel.zero"].contains(&key_of(set));
    is_layout && set.split_once('=').is_some_and(|(_, value)| value.trim() == "auto")
}

/// The command that trains what was planned on this machine: this process's own arguments, without
/// `--hardware`, `--verbose` and `--grow`, and with the `chosen` values in place of `auto`.
fn train_command(chosen: &[String]) -> String {
    let mut words = vec!["train".to_owned()];
    let given = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let mut given = given.skip(1).skip_while(|word| word != "plan").skip(1).peekable();
    while let Some(word) = given.next() {
        let is_dropped = word.starts_with("--hardware=")
            || ["--verbose", "--grow"].contains(&word.as_str())
            || word.strip_prefix("--set=").is_some_and(is_auto);
        if word == "--hardware" || word == "--set" && given.peek().is_some_and(|it| is_auto(it)) {
            given.next();
        } else if !is_dropped {
            words.push(word);
        }
    }
    words.extend(chosen.iter().flat_map(|set| ["--set".to_owned(), set.clone()]));
    command_line(words)
}

const FOR_THIS_MACHINE: &str = "This plan is for this machine; for another, use --memory";
