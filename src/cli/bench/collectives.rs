//! `neuroshard bench` on several ranks: times their step and its collectives.

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_run::config::{Devices, Hardware};
use neuroshard_run::job::{PreparationLevel, Request, place_layers, plan_without_data};
use neuroshard_train::bench::Report;
use neuroshard_train::check_equal;
use neuroshard_train::parallel::memory_of_ranks;

use super::Args;
use super::subject::{FEWER_LAYERS, job_args, step_config};
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::terminal::ScreenLine;
use crate::job::Rank;

/// Sets the ranks up as `train` would with the same arguments, but all of them data-parallel, and
/// measures. Collective.
pub fn measure(args: &Args, rank: &Rank, out: &mut Stdout) -> Result<Report, Failure> {
    let world = rank.world.as_ref();
    let hash = Hash::digest(Domain::Bench, format!("{args:?}").as_bytes());
    let remedy = "start all ranks with the same command";
    rank.agree(check_equal(world, "other arguments", remedy, hash.as_bytes()))?;

    // The settings say which devices to open, and their defaults then depend on those devices.
    let mut inputs = None;
    let settings = rank.on_rank_zero(|| {
        let mut job = job_args(args);
        job.overrides.push("parallel.stages=1".into());
        let request = Request::new(&job.job_config()?)?;
        let found = request.find_inputs(PreparationLevel::Forecast { sequences: None })?;
        Ok(inputs.insert(found).config.clone())
    })?;
    let device = rank.select_device(&settings)?;
    let kernels = device.kernels.as_ref();
    let memory = kernels.memory();
    let budgets = memory_of_ranks(world, &Default::default(), memory.as_ref())?;
    let hardware = Hardware {
        ranks: world.size(),
        is_pool: false,
        devices: Devices::gather(rank, kernels)?,
        gpu_free_bytes: memory.and(budgets.iter().map(|budget| budget.bytes).min()),
    };
    let config = rank.on_rank_zero(|| match inputs {
        Some(inputs) => step_config(inputs.resolve(hardware)?),
        None => unreachable!("rank 0 has the inputs"),
    })?;

    let plan = rank.agree(plan_without_data(&config))?;
    let ranks = rank.connect_mesh(&plan, &device)?;
    out.show(&[
        ScreenLine::field("device", kernels.describe()),
        ScreenLine::field("ranks", ranks.describe()),
    ])?;
    let placement = place_layers(&plan, &ranks.mesh, kernels);
    let placement = placement.map_err(|error| Failure::from(error).with_remedy(FEWER_LAYERS));
    let cache_bytes = rank.agree(placement)?.weight_cache[0];
    Ok(Report::from_collectives(&device.kernels, &plan, &ranks.mesh, cache_bytes, args.effort())?)
}
