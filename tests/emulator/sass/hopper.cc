// Hopper's mbarriers, TMA and setmaxnreg. Each comment gives the operands.
#include "layouts.h"
#include "machine.h"

namespace sass {
namespace {

// The format of a real tensor map is secret. The stand-in driver and the tests write this one: bf16
// matrices, copied in boxes of 64 x 64 elements with the 128-byte swizzle.
struct TensorMap {
  uint64_t matrices, rows, columns, address;
};
constexpr int BOX_SIDE = 64, BOX_BYTES = BOX_SIDE * BOX_SIDE * 2, CHUNK_BYTES = 16;

Mbarrier& mbarrier_at(Block& block, uint32_t address) {
  const auto found = block.mbarriers.find(address);
  if (found == block.mbarriers.end()) fail("an mbarrier is not initialized");
  return found->second;
}

void end_phase_if_complete(Mbarrier& barrier) {
  if (barrier.pending_arrivals || barrier.pending_bytes) return;
  barrier.pending_arrivals = barrier.arrivals;
  barrier.phase ^= 1;
  barrier.completed = barrier.arrived;
}

// URZ, address, the barrier's bits, which hold the negated count of arrivals from bit 1 on
void init_mbarrier(Warp& warp, const Instruction& in) {
  const int lane = warp.first_lane();
  const uint32_t address = warp.read_address(in[1])[lane];
  const int32_t arrivals = -(warp.read(in[2])[lane] >> 1) & 0xfffff;
  warp.access(lane, Space::Shared, AccessKind::Write, address, sizeof(uint64_t));
  warp.block->mbarriers[address] = {arrivals, arrivals};
}

// Its initialization must happen before this use.
Mbarrier& use_mbarrier(Warp& warp, int lane, uint32_t address) {
  warp.access(lane, Space::Shared, AccessKind::Read, address, sizeof(uint64_t));
  return mbarrier_at(*warp.block, address);
}

// RZ, address, expected bytes (none with .A1T0)
void arrive_at_mbarrier(Warp& warp, const Instruction& in) {
  const Pairs addresses = warp.read_address(in[1]);
  const Words bytes = warp.read(in[2]);
  // A part of a warp releases only the accesses before the last __syncwarp.
  if (warp.mask == warp.live) warp.order_lanes();
  for_each_lane(warp.mask, [&](int l) {
    Mbarrier& barrier = use_mbarrier(warp, l, addresses[l]);
    if (barrier.pending_arrivals == 0) fail("more arrivals than an mbarrier expects");
    barrier.pending_arrivals--;
    if (!in.has(Mod::A1T0)) barrier.pending_bytes += bytes[l];
    join_clocks(barrier.arrived, warp.clock);
    end_phase_if_complete(barrier);
  });
}

// p, address, the parity of the phase in bit 31. It never times out, so p becomes true.
void wait_for_mbarrier(Warp& warp, const Instruction& in) {
  const Pairs addresses = warp.read_address(in[1]);
  const Words parity = warp.read(in[2]);
  const int lane = warp.first_lane();
  const auto differs = [&](int l) {
    return addresses[l] != addresses[lane] || parity[l] != parity[lane];
  };
  if (warp.mask & lanes_where(differs)) fail("waits for several mbarriers are not implemented");
  const Mbarrier& barrier = use_mbarrier(warp, lane, addresses[lane]);
  if (barrier.phase == parity[lane] >> 31) return warp.retry();
  join_clocks(warp.clock, barrier.completed);
  warp.write_predicate(in[0], ALL_LANES);
}

// Uniform registers with the target, mbarrier and coordinates; others with the tensor map's address
void start_tma_copy(Warp& warp, const Instruction& in) {
  const auto word = [&](int operand, int i) {
    return warp.registers.at(in[operand].uniform + i)[0];
  };
  const uint64_t map = (uint64_t(word(1, 1)) << 32 | word(1, 0)) - PARAMETER_WINDOW;
  // A map in global memory would need fences, whose absence we could not notice.
  if (map >= warp.block->parameters.size()) fail("a tensor map is not a parameter of the kernel");
  if (map % 64) fail("a tensor map is not aligned to 64 bytes");
  const int32_t column = word(0, 2), row = word(0, 3), matrix = word(0, 4);
  const TmaCopy copy{word(0, 0), word(0, 1), map, column, row, matrix};
  if (copy.to % 1024) fail("a swizzled box does not begin at a multiple of 1,024 bytes");
  if (copy.column % 8) fail("a box does not begin at a multiple of 16 bytes in its row");
  for (uint32_t to = copy.to; to < copy.to + BOX_BYTES; to += CHUNK_BYTES) {
    char* chunk = warp.access(warp.first_lane(), Space::Shared, AccessKind::Write, to, CHUNK_BYTES);
    memset(chunk, POISON, CHUNK_BYTES);
  }
  warp.block->tma_copies.push_back(copy);
}

// [p], registers. It waits until other warps of the block have given up enough, so p becomes true.
void set_register_limit(Warp& warp, const Instruction& in) {
  const int more = int(in.operands.back().value) - int(warp.register_limit);
  if (in.has(Mod::DEALLOC) ? more > 0 : more < 0) fail("setmaxnreg in the wrong direction");
  if (more > warp.block->free_registers) return warp.retry();
  warp.block->free_registers -= more;
  warp.register_limit += more;
  if (in.is_predicate(0)) warp.write_predicate(in[0], ALL_LANES);
}

}  // namespace

void Block::finish_tma_copy() {
  const TmaCopy copy = tma_copies.back();
  tma_copies.pop_back();
  const auto& map = *reinterpret_cast<TensorMap*>(&parameters[copy.map]);
  for (int offset = 0; offset < BOX_BYTES; offset += CHUNK_BYTES) {
    const uint64_t matrix = copy.matrix, row = copy.row + offset / 2 / BOX_SIDE;
    const uint64_t column = copy.column + offset / 2 % BOX_SIDE;
    char* to = resolve(Space::Shared, swizzle(copy.to + offset), CHUNK_BYTES);
    if (matrix >= map.matrices || row >= map.rows || column >= map.columns) {
      memset(to, 0, CHUNK_BYTES);
      continue;
    }
    const uint64_t from = map.address + ((matrix * map.rows + row) * map.columns + column) * 2;
    memcpy(to, resolve(Space::Global, from, CHUNK_BYTES), CHUNK_BYTES);
  }
  Mbarrier& barrier = mbarrier_at(*this, copy.barrier);
  barrier.pending_bytes -= BOX_BYTES;
  end_phase_if_complete(barrier);
}

const Opcodes& HOPPER_OPCODES = *new Opcodes{
    {"SYNCS.EXCH.64", init_mbarrier},
    {"SYNCS.ARRIVE.TRANS64", arrive_at_mbarrier, "A1T0"},
    {"SYNCS.PHASECHK.TRANS64.TRYWAIT", wait_for_mbarrier},
    {"UTMALDG.3D", start_tma_copy},
    {"USETMAXREG", set_register_limit, "DEALLOC TRY_ALLOC CTAPOOL"},
};

}  // namespace sass
