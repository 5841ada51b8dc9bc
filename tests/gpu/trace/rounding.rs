//! What the `grid` profile rounds for its matmuls, counted in the traces.

use neuroshard_model::Dims;

use super::{Call, RankTrace, StepTrace};

/// Two micro-batches of 16,384 tokens on each rank.
const JOB: &str = "model.preset=125m model.layers=3 numerics.profile=grid optim.kind=adamw \
                   train.seq_len=2048 train.batch_sequences=128 train.micro_batch_sequences=8";
const MICRO_BATCHES: usize = 2;
const TOKENS: usize = MICRO_BATCHES * 8 * 2048;

/// The elements that a rank reads for rounding both ways, and for rounding one way.
fn rounded_elements(rank: &RankTrace) -> [usize; 2] {
    let mut elements = [0; 2];
    for call in &rank.compute {
        let Call::Kernel { name, extents, .. } = call else { continue };
        let index = match *name {
            "round_both" | "round_both_dithered" => 0,
            "round_rows" | "round_rows_dithered" | "round_columns" => 1,
            _ => continue,
        };
        elements[index] += (extents[0] * extents[1]) as usize;
    }
    elements
}

/// The elements of a block's matrices.
fn block_weights(dims: &Dims) -> usize {
    dims.width * (dims.qkv_width() + dims.heads_width() + 3 * dims.ffn)
}

/// [`rounded_elements`] without the weights. Only attention's output takes two passes.
fn activations(dims: &Dims) -> [usize; 2] {
    let inputs = 2 * dims.width + dims.ffn;
    let gradients = dims.qkv_width() + 2 * dims.width + 2 * dims.ffn;
    let both_ways = dims.layers * (inputs + gradients) + dims.width + dims.vocab;
    [TOKENS * both_ways, TOKENS * dims.layers * 2 * dims.heads_width()]
}

#[test]
fn operands_are_rounded_in_one_pass_and_weights_once_per_step() {
    let trace = StepTrace::record(JOB);
    trace.check();
    let dims = &trace.plan.dims;
    let [both_ways, one_way] = activations(dims);
    let weights = dims.layers * block_weights(dims) + dims.vocab * dims.width;
    assert_eq!(rounded_elements(&trace.ranks[0]), [both_ways + weights, one_way]);

    // The head's input gradient, whose sums run over the vocabulary, has a tile for each SM.
    let head_blocks = trace.ranks[0].compute.iter().filter_map(|call| match call {
        Call::Kernel { name, blocks, extents } if name.starts_with("matmul_backward_input") => {
            (extents[2] == dims.vocab as f64).then_some(*blocks)
        }
        _ => None,
    });
    assert_eq!(Vec::from_iter(head_blocks), [192.0; TOKENS / 8192]);
}

#[test]
fn the_weight_cache_takes_only_spare_memory() {
    let unlimited = StepTrace::record(JOB);
    let dims = &unlimited.plan.dims;
    let cached = dims.vocab * dims.width + block_weights(dims);
    let needed = unlimited.placement.memory[0].on_device();
    // Half of the spare memory holds the head and one block, at four bytes per weight.
    let trace = StepTrace::record_within(JOB, needed + 2 * 4 * cached as u64 + 1000);
    trace.check();
    assert_eq!(trace.placement.weight_cache, [4 * cached as u64]);
    let [both_ways, one_way] = activations(dims);
    let uncached = 2 * MICRO_BATCHES * (dims.layers - 1) * block_weights(dims);
    assert_eq!(rounded_elements(&trace.ranks[0]), [both_ways + cached, one_way + uncached]);
    assert!(trace.forecast.step_s > unlimited.forecast.step_s);
}

#[test]
fn zero_3_caches_one_block_at_a_time() {
    let trace = StepTrace::record(&format!("{JOB} parallel.zero=3"));
    trace.check();
    let dims = &trace.plan.dims;
    let head = dims.vocab * dims.width;
    assert_eq!(trace.placement.weight_cache, [4 * (head + block_weights(dims)) as u64]);
    // Once forward and once backward, but the last block is still there when backward begins.
    let weights = (2 * dims.layers - 1) * block_weights(dims) + head;
    let [both_ways, one_way] = activations(dims);
    assert_eq!(rounded_elements(&trace.ranks[0]), [both_ways + weights, one_way]);
}

#[test]
fn each_pipeline_stage_caches_its_own_layers() {
    let trace = StepTrace::record(&format!("{JOB} parallel.stages=2"));
    trace.check();
    let dims = &trace.plan.dims;
    let last_stage = &trace.placement.stages[1];
    let weights = last_stage.len() * block_weights(dims) + dims.vocab * dims.width;
    assert_eq!(trace.placement.weight_cache[1], 4 * weights as u64);
    // A rank has twice the tokens, and rounds no weight one way.
    let [_, one_way] = rounded_elements(&trace.ranks[trace.placement.dp_size]);
    assert_eq!(one_way, 2 * TOKENS * last_stage.len() * 2 * dims.heads_width());
}
