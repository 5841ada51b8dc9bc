//! Predicts the time of a traced step on H100s. The calls are counted; **every rate is assumed.**
//! docs/evidence/benchmarks.md has the results.

use std::collections::BTreeMap;

use neuroshard_train::Plan;
use neuroshard_train::parallel::gpu_slowdown;

use super::{Call, JOB_1B, JOB_7B, RANKS, RankTrace, StepTrace};

#[test]
#[ignore = "measurement: prints the tables of docs/evidence/benchmarks.md"]
fn predict_steps() {
    for job in [JOB_1B, JOB_7B] {
        for optimizer in ["muon", "adamw"] {
            let trace = StepTrace::record(&format!("{job} optim.kind={optimizer}"));
            let plan = &trace.plan;
            println!("{job}, bf16, {optimizer}: a rank sends {:.2} GB", trace.sent_bytes() / 1e9);
            if optimizer == "muon" {
                println!("  Muon's busiest rank: {:.3} of the mean", trace.muon_imbalance());
            }
            let tokens = plan.tokens_per_step as f64 / RANKS as f64;
            let flops = tokens * plan.dims.flops_per_token_strict(plan.train.seq_len) as f64;
            for link in [LINK_BYTES_PER_S, LINK_BYTES_PER_S / 2.0] {
                let (ms, parts) = slowest_rank(&trace, link);
                let mfu = 100.0 * flops / (ms / 1e3) / PEAK_FLOPS;
                println!("  {} GB/s: {ms:.0} ms, strict MFU {mfu:.1}%, {parts:.0?}", link / 1e9);
            }
        }
    }
    for job in [JOB_125M, JOB_350M, JOB_1B, JOB_3B, JOB_7B] {
        let (bf16_ms, parts) = slowest_rank(&with_muon(job, "bf16", u64::MAX), LINK_BYTES_PER_S);
        println!("{job}\n  bf16: {bf16_ms:.1} ms, {parts:.1?}");
        for (memory, gpu_bytes) in [("ample memory", u64::MAX), ("80 GB", 80_000_000_000)] {
            let trace = with_muon(job, "grid", gpu_bytes);
            let (ms, parts) = slowest_rank(&trace, LINK_BYTES_PER_S);
            let cache_gb = trace.placement.weight_cache[0] as f64 / 1e9;
            println!(
                "  grid, {memory}, cache {cache_gb:.1} GB: {:.3} times, {ms:.1} ms, {parts:.1?}",
                ms / bf16_ms
            );
        }
    }
}

/// `plan` has the predictions in a table, which must follow the kernels.
#[test]
fn plan_uses_the_predicted_cost_of_grid() {
    for job in [JOB_125M, JOB_1B] {
        let [bf16, grid] = ["bf16", "grid"].map(|profile| with_muon(job, profile, u64::MAX));
        let [bf16_ms, grid_ms] = [&bf16, &grid].map(|it| slowest_rank(it, LINK_BYTES_PER_S).0);
        let predicted = grid_ms / bf16_ms;
        let planned = gpu_slowdown(grid.plan.precision, grid.plan.dims.width);
        assert!((predicted - planned).abs() < 0.01, "{job}: {predicted}, but plan has {planned}");
    }
}

fn with_muon(job: &str, profile: &str, gpu_bytes: u64) -> StepTrace {
    let sets = format!("{job} numerics.profile={profile} optim.kind=muon");
    StepTrace::record_within(&sets, gpu_bytes)
}

/// The milliseconds of the slowest rank, in all and by category.
fn slowest_rank(trace: &StepTrace, link: f64) -> (f64, BTreeMap<&'static str, f64>) {
    let ranks = trace.ranks.iter().map(|rank| milliseconds(&trace.plan, rank, link));
    let with_totals = ranks.map(|parts| (parts.values().sum::<f64>(), parts));
    with_totals.max_by(|a, b| a.0.total_cmp(&b.0)).unwrap()
}

/// The time of a rank by category, with a link of `link` bytes per second.
fn milliseconds(plan: &Plan, rank: &RankTrace, link: f64) -> BTreeMap<&'static str, f64> {
    let mut parts = BTreeMap::new();
    let optimizer_start = rank.optimizer_start();
    for (index, call) in rank.compute.iter().enumerate() {
        let category = match call {
            Call::Kernel { name, .. } if name.starts_with("digest") => "checksums",
            _ if index >= optimizer_start => "optimizer",
            Call::Kernel { name, .. } => name.split('_').next().unwrap(),
            _ => "copies",
        };
        *parts.entry(category).or_default() += 1e3 * seconds(plan, call, link);
    }
    let collectives = rank.communication.split(|call| *call == Call::Event);
    for (calls, is_overlapped) in collectives.zip(rank.overlapped()) {
        let share = if is_overlapped { OVERLAPPED_SHARE } else { 1.0 };
        let all: f64 = calls.iter().map(|call| seconds(plan, call, link)).sum();
        *parts.entry("communication").or_default() += 1e3 * share * all;
    }
    parts
}

fn seconds(plan: &Plan, call: &Call, link: f64) -> f64 {
    match *call {
        Call::Kernel { name, blocks, ref extents } => kernel_seconds(plan, name, blocks, extents),
        Call::Copy(bytes) => 2e-6 + bytes as f64 / COPY_BYTES_PER_S,
        Call::Transfer { sent, received } => 30e-6 + sent.max(received) as f64 / link,
        _ => 0.0,
    }
}

fn kernel_seconds(plan: &Plan, name: &str, blocks: f64, extents: &[f64]) -> f64 {
    let dims = &plan.dims;
    let rows = (plan.train.micro_batch_sequences * plan.train.seq_len) as f64;
    let per_row = |bytes: usize| rows * bytes as f64;
    let attention_flops = 2.0 * rows * (dims.heads_width() * plan.train.seq_len) as f64;
    // A memory-bound kernel, at a share of the speed of a copy.
    let streaming = |bytes: f64, share: f64| 3e-6 + bytes / (COPY_BYTES_PER_S * share);
    // How much longer a kernel of `grid` takes than its counterpart in `bf16`.
    let on_grid = |factor| if name.contains("_grid") { factor } else { 1.0 };
    // The extra bytes of each pass of a row kernel over an f32 residual stream.
    let wider = per_row((plan.precision.stream_dtype().size_bytes() - 2) * dims.width);
    let is = |prefix| name.starts_with(prefix);
    match name {
        // Waves of one block per SM. A block has a fixed cost, and 0.75 us for 64 of K.
        _ if is("matmul") => {
            let fixed = if extents[3] > 0.0 { 8e-6 } else { 5e-6 };
            // The tensor cores drain after each group.
            (blocks / SMS).ceil() * (fixed + extents[2] / 64.0 * 0.75e-6 * on_grid(1.05))
        }
        // A block reads 64 tokens of a head. The backward pass, whose rows include dout, writes
        // two copies.
        _ if is("round_heads") => {
            let passes = if extents[0] > dims.qkv_width() as f64 { 3.0 } else { 2.0 };
            streaming(blocks * 64.0 * extents[3] * 2.0 * passes, 0.85)
        }
        // One read and two writes. Its blocks are large, so a small matrix leaves SMs idle.
        _ if is("round_both") => {
            streaming(6.0 * extents[0] * extents[1], 0.9 * (blocks / SMS).min(1.0))
        }
        _ if is("round") => streaming(4.0 * extents[0] * extents[1], 0.9),
        _ if is("attention_delta") => streaming(per_row(4 * dims.heads_width()), 0.8),
        _ if is("attention_forward") => on_grid(1.3) * attention_flops / (0.47 * PEAK_FLOPS),
        // Each of the backward kernels: two in `bf16`, three in `grid`.
        _ if is("attention") => {
            on_grid(1.25 * 2.0 / 3.0) * 1.25 * attention_flops / (0.40 * PEAK_FLOPS)
        }
        _ if is("digest") => streaming(blocks * 32768.0, 0.9),
        _ if is("rope") => {
            streaming(per_row(4 * (dims.heads + dims.kv_heads) * dims.head_dim), 0.85)
        }
        _ if is("swiglu_forward") => streaming(per_row(6 * dims.ffn), 0.9),
        _ if is("swiglu") => streaming(per_row(10 * dims.ffn), 0.9),
        _ if is("cross_entropy") => streaming(4.0 * blocks * dims.vocab as f64, 0.85),
        // Bound by latency, with 16 loads in flight.
        _ if is("rmsnorm_backward_weight") => extents[0] * extents[2] / 16.0 * 0.3e-6,
        // A block takes a whole group of rows, so a small micro-batch leaves SMs idle.
        _ if is("rmsnorm_backward") => {
            streaming(per_row(8 * dims.width) + 3.0 * wider, 0.85 * (blocks / SMS).min(1.0))
        }
        _ if is("rmsnorm_forward_residual") => {
            streaming(per_row(8 * dims.width) + 2.0 * wider, 0.9)
        }
        _ if is("rmsnorm") => streaming(per_row(4 * dims.width) + wider, 0.9),
        _ if is("embedding_forward") => streaming(per_row(4 * dims.width) + wider, 1.0),
        _ if is("embedding") => streaming(per_row(10 * dims.width) + wider, 0.1),
        _ if is("adamw") => streaming(blocks * 4096.0 * 28.0, 0.85),
        "norm_block_sums" => streaming(blocks * 4096.0 * 4.0, 1.0),
        "elementwise_add_parts_f32" => streaming(blocks * 4096.0 * 12.0, 0.93),
        "elementwise_add_f32" => streaming(12.0 * extents[0], 1.0),
        "elementwise_add_bf16" => streaming(6.0 * extents[0], 1.0),
        _ if is("elementwise") => streaming(6.0 * extents[0], 0.6),
        _ => panic!("no cost model for the kernel {name}"),
    }
}

/// The defaults for 20 tokens per parameter, with micro-batches that fit in 80 GB.
const JOB_125M: &str = "model.preset=125m train.tokens=2.5e9";
const JOB_350M: &str = "model.preset=350m train.tokens=7e9";
const JOB_3B: &str = "model.preset=3b train.tokens=6e10 train.micro_batch_sequences=4";

const LINK_BYTES_PER_S: f64 = 360e9;
/// Dense bf16, from the datasheet of the H100 SXM.
const PEAK_FLOPS: f64 = 989.4e12;
const SMS: f64 = 132.0;
const COPY_BYTES_PER_S: f64 = 2.7e12;
/// An overlapped collective still takes SMs and memory bandwidth from the compute stream.
const OVERLAPPED_SHARE: f64 = 0.25;
