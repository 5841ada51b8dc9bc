//! `plan --grow`: the sizes through which pools and federations grow a model.

use neuroshard_base::units::{format_quantity, format_si};
use neuroshard_model::Dims;
use neuroshard_run::config::least_tokens;
use neuroshard_train::parallel::{JobShape, RankMemory, RankPosition};

use crate::cli::Failure;
use crate::cli::output::Stdout;

/// Prints the size of `job` and those that follow, up to the first with [`LAST_PARAMETERS`].
pub fn print(job: JobShape, out: &mut Stdout) -> Result<(), Failure> {
    out.line("\nparameters  layers  width  heads  kv_heads    ffn    memory  least tokens")?;
    for dims in std::iter::once(job.dims).chain(job.dims.larger_sizes()) {
        let Dims { layers, width, heads, kv_heads, ffn, .. } = dims;
        let position = RankPosition::single_rank(&dims);
        let bytes = RankMemory::predict(&JobShape { dims, ..job }, &position).total();
        out.line(format_args!(
            "{:>10}{layers:8}{width:7}{heads:7}{kv_heads:10}{ffn:7}{:>10}{:>14}",
            format_quantity(dims.parameters() as f64),
            format_si(bytes as f64, "B"),
            format_quantity(least_tokens(&dims) as f64)
        ))?;
        if dims.parameters() >= LAST_PARAMETERS {
            break;
        }
    }
    out.line(
        "The memory is that of one machine. A pool divides it, and keeps a machine in reserve.",
    )?;
    out.line("It takes a size only while the least tokens for that size are left.\n")
}

const LAST_PARAMETERS: u64 = 70_000_000_000;
