//! The host memory that rank 0 needs for a move in a dispute.

use neuroshard_base::naming::named;
use neuroshard_base::units::format_bytes;
use neuroshard_train::Plan;

/// The memory of a disputed step, if nothing spills to disk.
fn dispute_bytes(plan: &Plan) -> u64 {
    let state = plan.dims.trainable_parameters().saturating_mul(DISPUTE_BYTES_PER_PARAMETER);
    state.saturating_add(frozen_dispute_bytes(plan))
}

/// A warning if a dispute fits neither in `free_bytes` of memory, nor in `temp_bytes` of the
/// temporary directory. With LoRA, little of it can spill.
pub(super) fn dispute_memory_warning(
    plan: &Plan,
    free_bytes: u64,
    temp_bytes: u64,
) -> Option<String> {
    let needed = dispute_bytes(plan);
    let (place, free, remedy) = match plan.dims.lora {
        Some(_) => ("of host memory", free_bytes, "give this job more memory"),
        // The state spills if it would take more than half of the free memory.
        None if free_bytes / 2 < needed => {
            ("in $TMPDIR", temp_bytes, "set $TMPDIR to a larger disk")
        }
        None => return None,
    };
    (free < needed).then(|| {
        format!(
            "a dispute needs up to {} {place} on rank 0, but only {} are free. A member that \
             cannot move is slashed; {remedy}, {AUDITOR_REMEDY}",
            format_bytes(needed),
            format_bytes(free)
        )
    })
}

/// A warning if a dispute may exceed the host memory that a pool's leader offers.
pub fn leader_budget_warning(plan: &Plan, budget_bytes: u64) -> Option<String> {
    let needed = dispute_bytes(plan);
    let place = if plan.dims.lora.is_some() { "memory" } else { "disk space in $TMPDIR" };
    (budget_bytes < needed).then(|| {
        format!(
            "in a dispute, the leader alone needs up to {}, whatever {memory} says. A member that \
             cannot move is slashed; keep that much {place} free, {AUDITOR_REMEDY}",
            format_bytes(needed),
            memory = named("memory_bytes")
        )
    })
}

/// The memory of a dispute's largest cell with LoRA. Unlike the state between cells, it follows the
/// base model and not the adapter.
fn frozen_dispute_bytes(plan: &Plan) -> u64 {
    let dims = &plan.dims;
    if dims.lora.is_none() {
        return 0;
    }
    let product = |all: &[usize]| all.iter().fold(1_u64, |a, b| a.saturating_mul(*b as u64));
    let logit_bytes = plan.precision.activation_dtype().size_bytes();
    // The logits of one sequence, their gradients, and a copy.
    let logits = product(&[3 * logit_bytes, plan.train.seq_len, dims.vocab]);
    let head = product(&[DISPUTE_BYTES_PER_HEAD_WEIGHT, dims.vocab, dims.width]);
    let block_rows = dims.qkv_width() + dims.heads_width() + 3 * dims.ffn;
    let block = product(&[DISPUTE_BYTES_PER_BLOCK_WEIGHT, block_rows, dims.width]);
    block.max(head.saturating_add(logits))
}

const AUDITOR_REMEDY: &str = "or run an auditor job on a larger machine when a dispute opens";
/// The values of a disputed step (docs/internals/disputes.md).
const DISPUTE_BYTES_PER_PARAMETER: u64 = 40;
/// The copies of a frozen LM head or embedding in its cell.
const DISPUTE_BYTES_PER_HEAD_WEIGHT: usize = 12;
/// The same for a block, with room for its activations.
const DISPUTE_BYTES_PER_BLOCK_WEIGHT: usize = 24;

#[cfg(test)]
mod tests {
    use neuroshard_diloco::genesis::Genesis;
    use neuroshard_model::optim::InnerOptimizer;

    use super::*;

    #[test]
    fn a_dispute_about_an_adapter_has_room_for_the_frozen_embedding() {
        let mut genesis = Genesis::default();
        genesis.model.vocab = Some(1 << 16);
        genesis.optim.kind = InnerOptimizer::AdamW;
        assert_eq!(frozen_dispute_bytes(&genesis.member_plan(0).unwrap()), 0);
        genesis.model.lora_rank = Some(1);
        let plan = genesis.member_plan(0).unwrap();
        let embedding_bytes = 4 * (plan.dims.vocab * plan.dims.width) as u64;
        assert!(frozen_dispute_bytes(&plan) > 2 * embedding_bytes);
        assert!(dispute_memory_warning(&plan, 2 * embedding_bytes, u64::MAX).is_some());
        assert_eq!(dispute_memory_warning(&plan, dispute_bytes(&plan), 0), None);
    }

    #[test]
    fn a_small_leader_is_told_where_a_dispute_spills() {
        let mut genesis = Genesis::default();
        genesis.model.vocab = Some(1 << 16);
        genesis.optim.kind = InnerOptimizer::AdamW;
        let plan = genesis.member_plan(0).unwrap();
        let needed = dispute_bytes(&plan);
        assert!(leader_budget_warning(&plan, needed - 1).unwrap().contains("$TMPDIR"));
        assert_eq!(leader_budget_warning(&plan, needed), None);
        assert!(dispute_memory_warning(&plan, needed, needed - 1).unwrap().contains("$TMPDIR"));
        assert_eq!(dispute_memory_warning(&plan, 0, needed), None);
        assert_eq!(dispute_memory_warning(&plan, 2 * needed, 0), None);
    }
}
