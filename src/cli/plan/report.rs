//! The text that `plan` prints: what everybody wants to know and, with `--verbose`, the details.

use neuroshard_base::units::{
    format_bytes, format_duration, format_number, format_quantity, format_si,
};
use neuroshard_model::ActivationMode;
use neuroshard_run::config::preset_name;
use neuroshard_run::job::{DataUse, PrivacyBudget, RunPreview};
use neuroshard_train::parallel::{
    Layout, MachineSpeeds, RankMemory, SaveMode, gpu_slowdown, slowdown_source,
};

use super::PlannedRun;
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::status::describe_dims;
use crate::cli::summary::SYNCHRONOUS_SAVING;
use crate::job::Explanation;

pub fn print(planned: &PlannedRun, is_verbose: bool, out: &mut Stdout) -> Result<(), Failure> {
    let preview = &planned.preview;
    print_model(preview, out)?;
    print_data(preview, out)?;
    print_cost(planned, out)?;
    print_profiles(planned, out)?;
    if let Ok(layout) = &planned.layout {
        print_placement(layout, is_verbose, out)?;
    }
    if let Some(limit) = &planned.scaling_limit {
        out.line(format_args!("scaling     {limit}"))?;
    }
    if preview.plan.privacy.is_on() {
        print_privacy(preview.privacy.as_ref(), out)?;
    }
    if !is_verbose {
        return out.line("details     --verbose explains the defaults, the memory and the speed");
    }
    print_defaults(&preview.explanations, out)?;
    if let Ok(layout) = &planned.layout {
        print_layout(layout, out)?;
        print_forecast(layout, &planned.speeds, out)?;
    }
    let plan = &preview.plan;
    let seq_len = plan.train.seq_len;
    let flops = format_si(plan.dims.flops_per_token_strict(seq_len) as f64, "FLOP");
    out.line(format_args!("compute     {flops} per token of training"))?;
    let bytes = RankMemory::predict_generation(&plan.dims, plan.precision, seq_len).total();
    out.line(format_args!("inference   {} for a context of {seq_len} tokens", format_bytes(bytes)))
}

fn print_model(preview: &RunPreview, out: &mut Stdout) -> Result<(), Failure> {
    let dims = &preview.plan.dims;
    out.line(format_args!(
        "model       {}{}",
        preset_name(dims).map_or(String::new(), |name| format!("{name}: ")),
        describe_dims(dims)
    ))?;
    if let Some(parent) = &preview.config.run.parent {
        out.line(format_args!("from        {parent}"))?;
    }
    Ok(())
}

fn print_data(preview: &RunPreview, out: &mut Stdout) -> Result<(), Failure> {
    let seq_len = preview.plan.train.seq_len;
    if preview.data.is_empty() {
        let missing = match preview.config.data.first_dir() {
            Some(dir) => format!("{} is not here", dir.display()),
            None => "none was named".to_owned(),
        };
        out.line(format_args!("data        {missing}; --sequences N stands in for it"))?;
    }
    if preview.config.model.vocab.is_none() {
        out.line("            its vocabulary is unknown; --set model.vocab=N replaces the guess")?;
    }
    for DataUse { name, unit, count, epochs } in &preview.data {
        match count.zip(*epochs) {
            Some((count, epochs)) => out.line(format_args!(
                "data        {name}: {count} {unit}s of {seq_len} tokens; {} epochs",
                format_number(epochs, 3)
            ))?,
            None => out.line(format_args!("data        {name}, for a trial"))?,
        }
    }
    Ok(())
}

/// Prints how long the run takes, and whether it fits.
fn print_cost(planned: &PlannedRun, out: &mut Stdout) -> Result<(), Failure> {
    let steps = planned.preview.steps_left;
    let tokens = format_quantity(steps as f64 * planned.preview.plan.tokens_per_step as f64);
    let time = planned.seconds().map(|seconds| format!(": about {}", format_duration(seconds)));
    out.line(format_args!(
        "run         {steps} steps, {tokens} tokens{}",
        time.unwrap_or_default()
    ))?;
    let (placement, verdict) = match &planned.layout {
        Ok(layout) => (&layout.placement, "it fits"),
        Err(why) => (&*why.table, "it does NOT fit"),
    };
    let stages = placement.used_bytes().into_iter().zip(&placement.available);
    let fullest = stages.min_by_key(|(used, budget)| i128::from(budget.bytes) - i128::from(*used));
    if let Some((used, budget)) = fullest {
        let has_one_rank = placement.dp_size * placement.stages.len() == 1;
        out.line(format_args!(
            "memory      {} of {}{}: {verdict}",
            format_si(used as f64, "B"),
            format_si(budget.bytes as f64, "B"),
            if has_one_rank { "" } else { " on the fullest rank" }
        ))?;
    }
    out.line(format_args!("machine     {}", planned.machine))?;
    match &planned.record {
        Some(record) => out.line(format_args!("            {record}")),
        None => Ok(()),
    }
}

/// Prints how long the run takes in each profile, and who can audit it then.
fn print_profiles(planned: &PlannedRun, out: &mut Stdout) -> Result<(), Failure> {
    for (nth, &(precision, seconds)) in planned.profiles.iter().enumerate() {
        let label = if nth == 0 { "profile" } else { "" };
        let name = precision.name();
        let choice = if precision == planned.preview.plan.precision {
            format!("{name}, as planned")
        } else {
            format!("--set numerics.profile={name}")
        };
        let auditors = match precision {
            _ if planned.preview.plan.privacy.is_on() => "nobody else",
            _ if precision.is_exact() => "any machine",
            _ => "only the same kind of GPU",
        };
        let outcome = match seconds {
            Some(seconds) => format!("about {}; {auditors} can audit it", format_duration(seconds)),
            None => "it does not fit".to_owned(),
        };
        out.line(format_args!("{label:12}{choice}: {outcome}"))?;
    }
    Ok(())
}

fn print_privacy(budget: Option<&PrivacyBudget>, out: &mut Stdout) -> Result<(), Failure> {
    let Some(PrivacyBudget { epsilon, delta, noise, sampling_rate, steps, accountant }) = budget
    else {
        return out.line("privacy     the budget depends on the size of the data");
    };
    // An upper bound must not be rounded down.
    let bound = (epsilon * 1e4).ceil() / 1e4;
    out.line(format_args!(
        "privacy     epsilon {bound} at delta {delta:.1e}, with a noise multiplier of {noise}"
    ))?;
    let remark = if *epsilon == 0.0 {
        "delta alone covers the influence of a sequence".to_owned()
    } else if epsilon.is_infinite() {
        "this little noise protects nothing".to_owned()
    } else {
        format!("accounted by {accountant}")
    };
    let rate = format_number(*sampling_rate, 3);
    out.line(format_args!("            {steps} steps at a sampling rate of {rate}; {remark}"))
}

/// Prints how several ranks divide the model, and what a tight memory costs.
fn print_placement(
    Layout { input, placement, .. }: &Layout,
    is_verbose: bool,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let is_recomputed = input.job.activation_mode == ActivationMode::Recomputed;
    if is_verbose || is_recomputed || input.budgets.len() > 1 {
        out.line(format_args!(
            "placement   pipeline stages {}, data-parallel size {}, ZeRO-{}, activations {}",
            input.stages,
            input.dp_size(),
            u8::from(input.job.zero),
            if is_recomputed { "recomputed" } else { "stored" }
        ))?;
    }
    if placement.save_mode == SaveMode::Synchronous {
        out.line(format_args!("saving      {SYNCHRONOUS_SAVING}"))?;
    }
    Ok(())
}

fn print_layout(choice: &Layout, out: &mut Stdout) -> Result<(), Failure> {
    let Layout { input, placement, forecast } = choice;
    let job = &input.job;
    let sub_batches = match job.accumulation_steps {
        1 => String::new(),
        count => format!("{count} sub-batches of "),
    };
    out.line(format_args!(
        "\nbatch       {} x {} tokens in {sub_batches}{} batch shards, {} micro-batches of {} per \
         rank, profile {}",
        job.batch_sequences,
        job.seq_len,
        job.shards,
        job.accumulation_steps * job.micro_batches(input.dp_size()),
        job.micro_batch_sequences,
        job.precision.name(),
    ))?;
    out.line("")?;
    out.print(&placement.to_string())?;
    out.line("")?;
    if input.budgets.len() == 1 {
        return Ok(());
    }
    out.line(format_args!(
        "  {:20} {:>14} {:>14} {:>14} {:>14}",
        "bytes sent per rank", "reduce-scatter", "all-gather", "all-to-all", "activations"
    ))?;
    for (stage, traffic) in forecast.traffic.iter().enumerate() {
        let gigabytes = |bytes: u64| format!("{:.3} GB", bytes as f64 / 1e9);
        out.line(format_args!(
            "  stage {stage:14} {:>14} {:>14} {:>14} {:>14}",
            gigabytes(traffic.reduce_scatter),
            gigabytes(traffic.all_gather),
            gigabytes(traffic.all_to_all),
            gigabytes(traffic.pipeline)
        ))?;
    }
    out.line("")
}

/// Prints the speeds, and the times that follow from them.
fn print_forecast(
    choice: &Layout,
    machine: &MachineSpeeds,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let Layout { input, placement, forecast, .. } = choice;
    out.line(format_args!(
        "speeds      {} in training and {} memory bandwidth per rank",
        format_si(machine.flops_per_s, "FLOP/s"),
        format_si(machine.memory_bytes_per_s, "B/s")
    ))?;
    let slowdown = gpu_slowdown(input.job.precision, input.job.dims.width);
    if placement.has_gpus() && slowdown > 1.0 {
        out.line(format_args!(
            "            grid is predicted to take {slowdown:.2} times as long as bf16 on an {}, \
             with a full weight cache",
            slowdown_source()
        ))?;
    }
    if input.budgets.len() > 1 {
        out.line(format_args!(
            "            {} between hosts, {} among the {} ranks of a host, latency {} us",
            format_si(machine.network_bytes_per_s, "B/s"),
            format_si(machine.host_bytes_per_s, "B/s"),
            machine.host_ranks,
            machine.latency_s * 1e6
        ))?;
    }
    let communication = match input.budgets.len() {
        1 => String::new(),
        _ => format!(
            " + {} exposed communication (of {})",
            seconds(forecast.exposed_s),
            seconds(forecast.communication_s)
        ),
    };
    out.line(format_args!(
        "step        {} = {} compute{communication} + {} optimizer",
        seconds(forecast.step_s),
        seconds(forecast.compute_s),
        seconds(forecast.update_s)
    ))?;
    if input.stages > 1 {
        let bubble = 100.0 * forecast.bubble;
        out.line(format_args!("bubble      {bubble:.1}% of compute time"))?;
    }
    out.line(format_args!(
        "speed       {:.0} tokens/s, {:.0} per rank",
        forecast.tokens_per_s,
        forecast.tokens_per_s / input.budgets.len() as f64
    ))
}

/// Prints each derived setting with its reason.
fn print_defaults(explanations: &[Explanation], out: &mut Stdout) -> Result<(), Failure> {
    if explanations.is_empty() {
        return Ok(());
    }
    out.line("\ndefaults    derived from the model, the data and the ranks; --set overrides each")?;
    for Explanation { key, value, reason, .. } in explanations {
        out.line(format_args!("  {:33} {reason}", format!("{key} = {value}")))?;
    }
    Ok(())
}

/// Formats seconds with a suitable unit.
fn seconds(s: f64) -> String {
    if s >= 1.0 { format!("{s:.2} s") } else { format!("{:.2} ms", s * 1e3) }
}
