// Branches, barriers, and exchanges between lanes. Each comment gives the operands.
#include "machine.h"

namespace sass {
namespace {

// Fences, scoreboards and hints: here, every instruction finishes before the next one starts.
void ignore(Warp&, const Instruction&) {}

// Where the compiler knows that a warp is converged, a NOP is all that remains of __syncwarp.
void no_operation(Warp& warp, const Instruction&) {
  if (warp.mask == warp.live) warp.order_lanes();
}

// Some instructions have a second guard as their first operand.
Mask guarded_lanes(const Warp& warp, const Instruction& in) {
  return warp.mask & (in.is_predicate(0) ? warp.read_predicate(in[0]) : ALL_LANES);
}

// [p], target. With .DIV or .CONV, it is taken if the warp is diverged or converged.
void branch(Warp& warp, const Instruction& in) {
  const bool is_converged = warp.active == warp.live;
  if (in.has(is_converged ? Mod::DIV : Mod::CONV)) return;
  const Mask taken = guarded_lanes(warp, in);
  const uint32_t target = in.operands.back().value / INSTRUCTION_BYTES;
  if (taken == warp.active) {
    warp.pc = target;
  } else if (taken) {
    warp.suspend(taken, target, Path::Ready);
    warp.suspend(warp.active, warp.pc, Path::Ready);
  }
}

// The register in which the caller has put the return address.
void return_from_call(Warp& warp, const Instruction& in) {
  const Words address = warp.read(in[0]);
  while (warp.mask) {
    const uint32_t target = address[warp.first_lane()];
    const Mask lanes = warp.mask & lanes_where([&](int l) { return address[l] == target; });
    warp.suspend(lanes, target / INSTRUCTION_BYTES, Path::Ready);
    warp.mask &= ~lanes;
  }
}

// [p]
void exit_thread(Warp& warp, const Instruction& in) {
  warp.live &= ~guarded_lanes(warp, in);
  warp.active &= warp.live;
}

// barrier, address: these lanes will meet again at a BSYNC.
void set_convergence_barrier(Warp& warp, const Instruction& in) {
  warp.convergence_barriers.at(in[0].index) = warp.mask;
}

// [p], barrier
void leave_convergence_barrier(Warp& warp, const Instruction& in) {
  warp.convergence_barriers.at(in.operands.back().index) &= ~guarded_lanes(warp, in);
}

// barrier
void wait_for_convergence(Warp& warp, const Instruction& in) {
  const Mask expected = warp.convergence_barriers.at(in[0].index);
  if (warp.mask & ~expected) fail("BSYNC without BSSY");
  if (warp.mask == expected) return;
  warp.suspend(warp.mask, warp.pc, Path::AtConvergenceBarrier, in[0].index);
}

// [lanes]
void wait_for_warp(Warp& warp, const Instruction& in) {
  const Mask lanes = in.has(Mod::ALL) ? ALL_LANES : warp.read(in[0])[warp.first_lane()];
  warp.suspend(warp.mask, warp.pc, Path::AtWarpBarrier, lanes);
}

// barrier
void wait_for_block(Warp& warp, const Instruction& in) {
  const bool is_plain = in.operands.size() == 1 && warp.read(in[0])[warp.first_lane()] == 0;
  if (!is_plain) fail("named barriers are not implemented");
  warp.suspend(warp.mask, warp.pc, Path::AtBlockBarrier);
}

// source is in range, d, a, lane or distance, segment mask and bound: as `shfl.sync` in PTX.
void shuffle(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[2]), b = warp.read(in[3]), c = warp.read(in[4]);
  Words result = a;
  Mask in_range = 0;
  for_each_lane(warp.mask, [&](int lane) {
    const int operand = b[lane] & 31, segment = c[lane] >> 8 & 31;
    const int bound = (lane & segment) | (c[lane] & 31 & ~segment);
    int source = (lane & segment) | (operand & ~segment);
    if (in.has(Mod::BFLY)) source = lane ^ operand;
    if (in.has(Mod::UP)) source = lane - operand;
    if (in.has(Mod::DOWN)) source = lane + operand;
    if (in.has(Mod::UP) ? source < bound : source > bound) return;
    if (!bit(warp.mask, source)) fail("a shuffle reads an inactive lane");
    result[lane] = a[source];
    in_range |= 1u << lane;
  });
  warp.write_predicate(in[0], in_range);
  warp.write(in[1], result);
}

// [ballot], any or all, p
void vote(Warp& warp, const Instruction& in) {
  const int i = !in.is_predicate(0);
  const Mask ballot = warp.read_predicate(in[i + 1]) & warp.mask;
  const bool result = in.has(Mod::ALL) ? ballot == warp.mask : ballot != 0;
  if (i > 0) warp.write(in[0], per_lane([&](int) { return ballot; }));
  warp.write_predicate(in[i], result ? ALL_LANES : 0);
}

// p, which becomes true in one lane
void elect(Warp& warp, const Instruction& in) {
  warp.write_predicate(in[0], 1u << warp.first_lane());
}

Words special_register(const Warp& warp, std::string_view name) {
  const Dim3 size = warp.block->launch.grid.threads, block = warp.block->index;
  const uint32_t first = warp.number * WARP_SIZE;
  const auto uniform = [](uint32_t value) { return per_lane([&](int) { return value; }); };
  if (name == "SR_TID.X") return per_lane([&](int l) { return (first + l) % size.x; });
  if (name == "SR_TID.Y") return per_lane([&](int l) { return (first + l) / size.x % size.y; });
  if (name == "SR_TID.Z") return per_lane([&](int l) { return (first + l) / size.x / size.y; });
  if (name == "SR_LANEID") return per_lane([](int l) { return l; });
  if (name == "SR_CTAID.X") return uniform(block.x);
  if (name == "SR_CTAID.Y") return uniform(block.y);
  if (name == "SR_CTAID.Z") return uniform(block.z);
  if (name == "SR_SWINHI") return uniform(SHARED_WINDOW);
  // The block's rank in its cluster.
  if (name == "SR_CgaCtaId") return uniform(0);
  fail("unknown special register");
}

// d, special register
void read_special_register(Warp& warp, const Instruction& in) {
  warp.write(in[0], special_register(warp, in[1].name));
}

}  // namespace

const Opcodes& CONTROL_OPCODES = *new Opcodes{
    {"NOP", no_operation},
    {"BRA", branch, "DIV CONV U ANY"},
    {"CALL.REL.NOINC", branch},
    {"RET.REL.NODEC", return_from_call},
    {"EXIT", exit_thread},
    {"BSSY", set_convergence_barrier},
    {"BREAK", leave_convergence_barrier},
    {"BSYNC", wait_for_convergence},
    {"WARPSYNC", wait_for_warp, "ALL COLLECTIVE"},
    {"BAR.SYNC", wait_for_block, "DEFER_BLOCKING"},
    {"SHFL", shuffle, "IDX BFLY UP DOWN"},
    {"VOTE", vote, "ANY ALL"},
    {"VOTEU", vote, "ANY ALL"},
    {"ELECT", elect},
    {"S2R", read_special_register},
    {"S2UR", read_special_register},
    {"YIELD", ignore},
    {"ENDCOLLECTIVE", ignore},
    {"DEPBAR", ignore},
    {"MEMBAR.ALL.CTA", ignore},
    {"FENCE.VIEW.ASYNC.S", ignore},
    {"WARPGROUP.ARRIVE", ignore},
    {"SYNCS.CCTL.IV", ignore},
    {"UTMACCTL.PF", ignore},
};

}  // namespace sass
