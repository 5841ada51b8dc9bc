// Loads, stores, atomics and cp.async. Each comment gives the operands.
#include "machine.h"

namespace sass {
namespace {

unsigned access_bytes(const Instruction& in) {
  if (in.has(Mod::_128)) return 16;
  if (in.has(Mod::_64)) return 8;
  if (in.has(Mod::U16) || in.has(Mod::S16)) return 2;
  return in.has(Mod::U8) || in.has(Mod::S8) ? 1 : 4;
}

// Checks the access of a warp, and returns the host address for each lane of its mask.
[[gnu::flatten]] PerLane<char*> access_lanes(Warp& warp, const Operand& operand, Space space,
                                             AccessKind kind, unsigned bytes) {
  const Pairs addresses = warp.read_address(operand);
  PerLane<char*> memory;
  for_each_lane(warp.mask, [&](int l) {
    memory[l] = warp.access(l, space, kind, addresses[l], bytes);
  });
  return memory;
}

template <class T> Words gather(const PerLane<char*>& memory, Mask mask, int index = 0) {
  Words values{};
  for_each_lane(mask, [&](int l) { values[l] = reinterpret_cast<const T*>(memory[l])[index]; });
  return values;
}

template <class T>
void scatter(const PerLane<char*>& memory, Mask mask, const Words& values, int index = 0) {
  for_each_lane(mask, [&](int l) { reinterpret_cast<T*>(memory[l])[index] = values[l]; });
}

// d, address
template <Space SPACE> void load_registers(Warp& warp, const Instruction& in) {
  const unsigned bytes = access_bytes(in);
  const auto memory = access_lanes(warp, in[1], SPACE, AccessKind::Read, bytes);
  if (in.has(Mod::U8)) warp.write(in[0], gather<uint8_t>(memory, warp.mask));
  if (in.has(Mod::S8)) warp.write(in[0], gather<int8_t>(memory, warp.mask));
  if (in.has(Mod::U16)) warp.write(in[0], gather<uint16_t>(memory, warp.mask));
  if (in.has(Mod::S16)) warp.write(in[0], gather<int16_t>(memory, warp.mask));
  for (unsigned word = 0; word < bytes / 4; word++) {
    warp.write(in[0], gather<uint32_t>(memory, warp.mask, word), word);
  }
}

// address, a
template <Space SPACE> void store_registers(Warp& warp, const Instruction& in) {
  const unsigned bytes = access_bytes(in);
  const auto memory = access_lanes(warp, in[0], SPACE, AccessKind::Write, bytes);
  if (bytes == 1) scatter<uint8_t>(memory, warp.mask, warp.read(in[1]));
  if (bytes == 2) scatter<uint16_t>(memory, warp.mask, warp.read(in[1]));
  for (unsigned word = 0; word < bytes / 4; word++) {
    scatter<uint32_t>(memory, warp.mask, warp.read(in[1], word), word);
  }
}

// address, a: an atomic operation on unsigned integers, without a result.
void reduce_in_memory(Warp& warp, const Instruction& in) {
  const unsigned bytes = access_bytes(in);
  const auto memory = access_lanes(warp, in[0], Space::Global, AccessKind::Atomic, bytes);
  const Pairs operands = warp.read_pair(in[1]);
  for_each_lane(warp.mask, [&](int l) {
    const uint64_t operand = bytes == 8 ? operands[l] : uint32_t(operands[l]);
    uint64_t value = 0;
    memcpy(&value, memory[l], bytes);
    if (in.has(Mod::ADD)) value += operand;
    if (in.has(Mod::OR)) value |= operand;
    if (in.has(Mod::MIN)) value = std::min(value, operand);
    if (in.has(Mod::MAX)) value = std::max(value, operand);
    memcpy(memory[l], &value, bytes);
  });
}

// ldmatrix. d, address: lanes 8i to 8i + 7 point to the rows of 8 x 8 matrix i.
template <bool TRANSPOSED> void load_matrices(Warp& warp, const Instruction& in) {
  warp.require_all_lanes();
  const auto rows = access_lanes(warp, in[1], Space::Shared, AccessKind::Read, 16);
  for (int matrix = 0; matrix < 4; matrix++) {
    uint16_t elements[8][8];
    for (int row = 0; row < 8; row++) memcpy(elements[row], rows[8 * matrix + row], 16);
    const auto transposed = [&](int l) {
      return elements[l % 4 * 2][l / 4] | uint32_t(elements[l % 4 * 2 + 1][l / 4]) << 16;
    };
    warp.write(in[0], TRANSPOSED ? per_lane(transposed) : bit_cast<Words>(elements), matrix);
  }
}

// cp.async. shared address, global address, [p]: where p is false, it writes zeros.
void start_copy(Warp& warp, const Instruction& in) {
  const unsigned bytes = access_bytes(in);
  const auto targets = access_lanes(warp, in[0], Space::Shared, AccessKind::Write, bytes);
  const Pairs to = warp.read_address(in[0]), from = warp.read_address(in[1]);
  const Mask reads = in.is_predicate(2) ? warp.read_predicate(in[2]) : ALL_LANES;
  for_each_lane(warp.mask, [&](int l) {
    const char* source = nullptr;
    if (bit(reads, l)) source = warp.access(l, Space::Global, AccessKind::Read, from[l], bytes);
    memset(targets[l], POISON, bytes);
    warp.copies.push_back({uint32_t(to[l]), bytes, source, l, warp.copy_groups});
  });
}

void commit_copies(Warp& warp, const Instruction&) {
  warp.require_all_lanes();
  warp.copy_groups++;
}

// SB0, the number of groups that may remain in flight
void wait_for_copies(Warp& warp, const Instruction& in) {
  warp.require_all_lanes();
  while (!warp.copies.empty() && warp.copies.front().group + in[1].value < warp.copy_groups) {
    const AsyncCopy& copy = warp.copies.front();
    char* target = warp.access(copy.lane, Space::Shared, AccessKind::Write, copy.to, copy.bytes);
    if (copy.from) {
      memcpy(target, copy.from, copy.bytes);
    } else {
      memset(target, 0, copy.bytes);
    }
    warp.copies.pop_front();
  }
}

constexpr char WIDTHS[] = "U8 S8 U16 S16 64 128 CONSTANT";
constexpr char REDUCTIONS[] = "ADD OR MIN MAX 64 STRONG GPU";

}  // namespace

// LD and ST take generic addresses. Ours are all global; a shared one would be out of bounds.
const Opcodes& MEMORY_OPCODES = *new Opcodes{
    {"LD.E", load_registers<Space::Global>, WIDTHS},
    {"LDG.E", load_registers<Space::Global>, WIDTHS},
    {"LDS", load_registers<Space::Shared>, WIDTHS},
    {"ST.E", store_registers<Space::Global>, WIDTHS},
    {"STG.E", store_registers<Space::Global>, WIDTHS},
    {"STS", store_registers<Space::Shared>, WIDTHS},
    {"RED.E", reduce_in_memory, REDUCTIONS},
    {"REDG.E", reduce_in_memory, REDUCTIONS},
    {"LDSM.16.M88.4", load_matrices<false>},
    {"LDSM.16.MT88.4", load_matrices<true>},
    {"LDGSTS.E", start_copy, "BYPASS 128 LTC128B"},
    {"LDGDEPBAR", commit_copies},
    {"DEPBAR.LE", wait_for_copies},
};

}  // namespace sass
