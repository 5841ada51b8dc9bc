// Counts memory traffic, and converts a launch's counts into the busy cycles of each unit of a
// multiprocessor (SM). The busiest unit bounds the speed: docs/internals/gpu-status.md, "Bounds
// from counted work".
#include <algorithm>
#include <cinttypes>
#include <cstdio>
#include <numeric>

#include "machine.h"

namespace sass {
namespace {

// Per SM and cycle, from the CUDA programming guide ("Arithmetic instructions") and the data
// sheets. The copy bandwidth is an assumption: 90% of the data sheet's.
struct Rates {
  double copy_bytes, tensor_flops, fp32_lanes, fp64_lanes;
  unsigned shared_bytes;
};
constexpr Rates A100{1.8e12 / (108 * 1.41e9), 2048, 64, 32, 164 << 10};
constexpr Rates H100{3.0e12 / (132 * 1.755e9), 4096, 128, 64, 228 << 10};
constexpr double SCHEDULERS = 4, INTEGER_LANES = 64, SPECIAL_LANES = 16;
constexpr unsigned BANKS = 32, LINE_BYTES = 128, SECTOR_BYTES = 32;

// How many warps of this launch fit on an SM.
unsigned resident_warps(const Block& block, const Rates& rates) {
  constexpr unsigned REGISTERS = 64 << 10, WARPS = 64, BLOCKS = 32, RESERVED_BYTES = 1024;
  const unsigned warps = block.warps.size();
  const unsigned registers = (block.kernel.info.registers + 7) / 8 * 8 * WARP_SIZE * warps;
  const unsigned shared = block.shared.size() - block.shared_start + RESERVED_BYTES;
  return warps *
         std::min({BLOCKS, WARPS / warps, REGISTERS / registers, rates.shared_bytes / shared});
}

uint64_t memory_bytes(const Counts& counts) {
  uint64_t sectors = 0;
  for (const auto& [_, bitmaps] : counts.sectors) {
    sectors += __builtin_popcountll(bitmaps.read) + __builtin_popcountll(bitmaps.written);
  }
  return sectors * SECTOR_BYTES;
}

// Calls `visit` once for each aligned piece of `bytes` bytes to which a lane of `mask` points.
template <class F> void for_each_piece(const Pairs& addresses, Mask mask, unsigned bytes, F visit) {
  uint64_t seen[WARP_SIZE];
  uint64_t* end = seen;
  for_each_lane(mask, [&](int lane) {
    const uint64_t start = addresses[lane] & -uint64_t(bytes);
    if (std::find(seen, end, start) != end) return;
    *end++ = start;
    visit(start);
  });
}

}  // namespace

// Lanes are served in groups that ask for 128 bytes. In a cycle, each bank delivers one word.
void Counts::add_shared_access(const Pairs& addresses, Mask mask, unsigned bytes) {
  const unsigned width = std::max(bytes, 4u), group_lanes = 4 * BANKS / width;
  for (unsigned first = 0; first < WARP_SIZE; first += group_lanes) {
    const Mask group = mask & (ALL_LANES >> (WARP_SIZE - group_lanes) << first);
    if (!group) continue;
    uint8_t words[BANKS] = {}, cycles = 0;
    // Accesses are aligned, so two that conflict do so in their first word.
    for_each_piece(addresses, group, width, [&](uint64_t address) {
      cycles = std::max(cycles, ++words[address / 4 % BANKS]);
    });
    wavefronts += cycles;
    bank_conflicts += cycles - 1;
  }
}

void Counts::add_global_access(const Pairs& addresses, Mask mask) {
  for_each_piece(addresses, mask, LINE_BYTES, [&](uint64_t) { cache_lines++; });
}

void Counts::add_sector(uint64_t address, AccessKind kind) {
  const uint64_t sector = address / SECTOR_BYTES;
  auto& [read, written] = sectors[sector / 64];
  if (kind != AccessKind::Write) read |= 1ull << sector % 64 & ~written;
  if (kind != AccessKind::Read) written |= 1ull << sector % 64;
}

void Block::report_counts() const {
  if (launch.capability != 80 && launch.capability != 90) {
    fail("work is counted only for STANDIN_GPU=a100 or h100");
  }
  const Rates& rates = launch.capability == 90 ? H100 : A100;
  const uint64_t instructions = std::reduce(std::begin(counts.by_pipe), std::end(counts.by_pipe));
  const auto lanes = [&](Pipe pipe) { return double(counts.by_pipe[size_t(pipe)]) * WARP_SIZE; };
  const double multiplies = lanes(Pipe::IntegerMultiply);
  const double fma_cycles = (lanes(Pipe::Fp32) + multiplies) / rates.fp32_lanes;
  const std::pair<const char*, double> cycles[] = {
      {"memory", memory_bytes(counts) / rates.copy_bytes},
      {"l1", counts.wavefronts + counts.cache_lines},
      {"issue", instructions / SCHEDULERS},
      {"stalls", double(counts.stall_cycles) / resident_warps(*this, rates)},
      {"fma", std::max(fma_cycles, multiplies / INTEGER_LANES)},
      {"alu", lanes(Pipe::Alu) / INTEGER_LANES},
      {"fp64", lanes(Pipe::Fp64) / rates.fp64_lanes},
      {"special", lanes(Pipe::Special) / SPECIAL_LANES},
      {"tensor", counts.tensor_flops / rates.tensor_flops},
  };
  FILE* file = fopen(launch.counts_path, "a");
  if (!file) fail(std::string("cannot write ") + launch.counts_path);
  fprintf(file, R"({"kernel":"%s","registers":%u,"resident_warps":%u,)", launch.kernel.c_str(),
          kernel.info.registers, resident_warps(*this, rates));
  fprintf(file, R"("instructions":%)" PRIu64 ",", instructions);
  fprintf(file, R"("bank_conflicts":%)" PRIu64 ",", counts.bank_conflicts);
  fprintf(file, R"("cache_lines":%)" PRIu64 ",", counts.cache_lines);
  fprintf(file, R"("per_cycle":{"copy_bytes":%g,"tensor_flops":%g,"fma_flops":%g},"cycles":)",
          rates.copy_bytes, rates.tensor_flops, 2 * rates.fp32_lanes);
  char separator = '{';
  for (const auto& [unit, count] : cycles) {
    fprintf(file, R"(%c"%s":%.1f)", separator, unit, count);
    separator = ',';
  }
  fputs("}}\n", file);
  fclose(file);
}

}  // namespace sass
