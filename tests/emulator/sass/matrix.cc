// The tensor cores' instructions: mma.sync and wgmma. Each comment gives the operands.
#include <algorithm>

#include "layouts.h"
#include "machine.h"
#include "tensor_core.h"

namespace sass {
namespace {

constexpr int WARPS_PER_GROUP = 4;

void read_left_fragment(MatmulTile& tile, const Warp& warp, const Operand& operand) {
  for (int word = 0; word < 4; word++) {
    const Words pairs = warp.read(operand, word);
    for (int lane = 0; lane < WARP_SIZE; lane++) {
      const auto [row, k] = fragment_coordinate(lane, 2 * word);
      memcpy(&tile.a[row][k], &pairs[lane], sizeof(uint32_t));
    }
  }
}

void read_right_fragment(MatmulTile& tile, const Warp& warp, const Operand& operand) {
  for (int word = 0; word < 2; word++) {
    const Words pairs = warp.read(operand, word);
    for (int lane = 0; lane < WARP_SIZE; lane++) {
      const auto [k, column] = right_fragment_coordinate(lane, 2 * word);
      memcpy(&tile.b[column][k], &pairs[lane], sizeof(uint32_t));
    }
  }
}

// Reads 16 values of k for `count` outputs, from output `first` on.
void read_shared_operand(uint16_t (*to)[MatmulTile::K], Block& block, uint64_t bits,
                         bool is_transposed, int first, int count) {
  const MatrixDescriptor descriptor(bits);
  if (descriptor.swizzle_mode != MatrixDescriptor::SWIZZLE_128_BYTES || descriptor.base_offset) {
    fail("a wgmma descriptor does not have the 128-byte swizzle of our tensor maps");
  }
  // Eight elements are contiguous: along the outputs if transposed, else along k.
  for (int i = 0; i < count; i += is_transposed ? 8 : 1) {
    for (int k = 0; k < MatmulTile::K; k += is_transposed ? 1 : 8) {
      const uint32_t address = descriptor.address(is_transposed, first + i, k);
      const auto* chunk = reinterpret_cast<uint16_t*>(block.resolve(Space::Shared, address, 16));
      for (int j = 0; j < 8; j++) (is_transposed ? to[i + j][k] : to[i][k + j]) = chunk[j];
    }
  }
}

// d = c + the tile's product, in all lanes.
void multiply_tile(MatmulTile& tile, Warp& warp, const Operand& d, const Operand& c) {
  for (int i = 0; i < tile.columns / 2; i++) {
    const Words values = warp.read(c, i);
    for (int lane = 0; lane < WARP_SIZE; lane++) {
      const auto [row, column] = fragment_coordinate(lane, i);
      tile.sums[column][row] = values[lane];
    }
  }
  const Launch& launch = warp.block->launch;
  TensorCore core = launch.capability < 90 ? AMPERE : HOPPER;
  if (launch.fraction_bits) core.fraction_bits = std::clamp(launch.fraction_bits, 14, 25);
  accumulate(tile, core);
  for (int i = 0; i < tile.columns / 2; i++) {
    warp.registers.at(d.index + i) = per_lane([&](int lane) {
      const auto [row, column] = fragment_coordinate(lane, i);
      return tile.sums[column][row];
    });
  }
}

// mma.sync. d, a, b, c
void warp_matmul(Warp& warp, const Instruction& in) {
  warp.require_all_lanes();
  MatmulTile tile;
  tile.columns = 8;
  read_left_fragment(tile, warp, in[1]);
  read_right_fragment(tile, warp, in[2]);
  multiply_tile(tile, warp, in[0], in[3]);
}

bool has_left_fragment(const Instruction& in) { return in[1].index < UR0; }

// wgmma. d, [a], the descriptors of a and b, c, [whether c is added], [gsb0, which commits a group]
template <int COLUMNS> void start_group_matmul(Warp& warp, const Instruction& in) {
  warp.require_all_lanes();
  const int i = 1 + has_left_fragment(in);
  const auto descriptor = [&](int word) {
    return uint64_t(warp.read(in[i], word + 1)[0]) << 32 | warp.read(in[i], word)[0];
  };
  const bool accumulates = !in.is_predicate(i + 2) || warp.read_predicate(in[i + 2]);
  warp.matmuls.push_back(
      {&in, COLUMNS, descriptor(0), descriptor(2), accumulates, warp.matmul_groups});
  if (in.operands.back().name == "gsb0") warp.matmul_groups++;
}

void finish_group_matmul(Warp& warp, const AsyncMatmul& matmul) {
  const Instruction& in = *matmul.instruction;
  Block& block = *warp.block;
  MatmulTile tile;
  tile.columns = matmul.columns;
  if (has_left_fragment(in)) {
    read_left_fragment(tile, warp, in[1]);
  } else {
    const int first_row = warp.number % WARPS_PER_GROUP * MatmulTile::ROWS;
    read_shared_operand(tile.a, block, matmul.a, in.has(Mod::tnspA), first_row, MatmulTile::ROWS);
  }
  read_shared_operand(tile.b, block, matmul.b, in.has(Mod::tnspB), 0, tile.columns);
  const Operand zero;
  multiply_tile(tile, warp, in[0], matmul.accumulates ? in[2 + has_left_fragment(in)] : zero);
}

// gsb0, the number of groups that may remain in flight. A wgmma ends in its four warps together.
void wait_for_group_matmuls(Warp& warp, const Instruction& in) {
  const uint64_t groups = warp.matmul_groups - std::min<uint64_t>(warp.matmul_groups, in[1].value);
  const int first = warp.number / WARPS_PER_GROUP * WARPS_PER_GROUP;
  for (int i = first; i < first + WARPS_PER_GROUP; i++) {
    if (warp.block->warps.at(i)->matmul_groups < groups) return warp.retry();
  }
  for (int i = first; i < first + WARPS_PER_GROUP; i++) {
    Warp& member = *warp.block->warps[i];
    while (!member.matmuls.empty() && member.matmuls.front().group < groups) {
      finish_group_matmul(member, member.matmuls.front());
      member.matmuls.pop_front();
    }
  }
}

}  // namespace

const Opcodes& MATRIX_OPCODES = *new Opcodes{
    {"HMMA.16816.F32.BF16", warp_matmul},
    {"HGMMA.64x64x16.F32.BF16", start_group_matmul<64>},
    {"HGMMA.64x128x16.F32.BF16", start_group_matmul<128>},
    {"WARPGROUP.DEPBAR.LE", wait_for_group_matmuls},
};

}  // namespace sass
