// Access to registers and memory.
#include "machine.h"

namespace sass {
namespace {

bool is_zero_register(int index) { return index == RZ || index == URZ; }

}  // namespace

Words Warp::read(const Operand& operand, int word) const {
  if (operand.kind == Operand::Register) {
    return registers.at(is_zero_register(operand.index) ? RZ : operand.index + word);
  }
  uint32_t value;
  if (operand.kind == Operand::Immediate) {
    value = word == 0 ? operand.value : int32_t(operand.value) >> 31;
  } else if (operand.kind == Operand::Constant && operand.index == RZ) {
    const uint32_t offset = registers[operand.uniform][0] + operand.value + 4 * word;
    value = block->read_constant(operand.bank, offset);
  } else {
    fail("unknown kind of source operand");
  }
  return per_lane([&](int) { return value; });
}

Pairs Warp::read_pair(const Operand& operand) const {
  const Words low = read(operand), high = read(operand, 1);
  return per_lane<uint64_t>([&](int l) { return uint64_t(high[l]) << 32 | low[l]; });
}

Pairs Warp::read_address(const Operand& operand) const {
  if (operand.kind != Operand::Address) fail("an operand is not an address");
  const Words& low = registers[operand.index];
  if (!operand.is_wide) {
    const uint32_t offset = registers[operand.uniform][0] + operand.value;
    return per_lane<uint64_t>([&](int l) { return low[l] * operand.scale + offset; });
  }
  if (operand.uniform != URZ || operand.index == RZ) fail("unknown addressing mode");
  const Words& high = registers[operand.index + 1];
  const int64_t offset = int32_t(operand.value);
  return per_lane<uint64_t>([&](int l) { return (uint64_t(high[l]) << 32 | low[l]) + offset; });
}

void Warp::write(const Operand& operand, const Words& values, int word) {
  if (operand.kind != Operand::Register) fail("a destination is not a register");
  if (is_zero_register(operand.index)) return;
  Words& target = registers.at(operand.index + word);
  if (operand.index >= UR0) {
    target.fill(uint32_t(values[first_lane()]));
  } else if (mask == ALL_LANES) {
    target = values;
  } else {
    target = per_lane([&](int l) { return target[l] ^ ((target[l] ^ values[l]) & -bit(mask, l)); });
  }
}

void Warp::write_pair(const Operand& operand, const Pairs& values) {
  write(operand, per_lane([&](int l) { return values[l]; }));
  write(operand, per_lane([&](int l) { return values[l] >> 32; }), 1);
}

void Warp::write_predicate(const Operand& operand, Mask values) {
  if (operand.kind != Operand::Predicate) fail("a destination is not a predicate");
  if (operand.index == PT || operand.index == UPT) return;
  Mask& target = predicates[operand.index];
  if (operand.index >= UP0) {
    target = bit(values, first_lane()) ? ALL_LANES : 0;
  } else {
    target = (target & ~mask) | (values & mask);
  }
}

void Warp::write_comparison(const Instruction& in, Mask condition) {
  const Mask other = read_predicate(in[4]);
  const auto combine = [&](Mask x) {
    if (in.has(Mod::OR)) return x | other;
    return in.has(Mod::XOR) ? x ^ other : x & other;
  };
  write_predicate(in[0], combine(condition));
  write_predicate(in[1], combine(~condition));
}

char* Warp::access(int lane, Space space, AccessKind kind, uint64_t address, unsigned bytes) {
  char* memory = block->resolve(space, address, bytes);
  if (block->launch.detects_races) {
    block->races.access({clock, uint8_t(number), uint8_t(lane)}, space, kind, address, bytes);
  }
  return memory;
}

void Warp::suspend(Mask lanes, uint32_t next, Path::State state, uint32_t awaited) {
  if (lanes) paths.push_back({lanes, next, state, awaited});
  active &= ~lanes;
}

void Warp::order_lanes() { clock[number] = block->races.tick(); }

void Warp::require_all_lanes() const {
  if (mask != ALL_LANES) fail("only some lanes execute an instruction that needs the whole warp");
}

char* Block::resolve(Space space, uint64_t address, unsigned bytes) {
  if (address & (bytes - 1)) fail("misaligned access");
  if (space == Space::Shared) {
    const bool is_inside = address >= shared_start && address + bytes <= shared.size();
    if (!is_inside) fail("shared access out of bounds");
    return &shared[address];
  }
  if (address < allocation_start || address >= allocation_end) {
    const auto next = launch.allocations->upper_bound(address);
    if (next == launch.allocations->begin()) fail("global access out of bounds");
    allocation_start = std::prev(next)->first;
    allocation_end = allocation_start + std::prev(next)->second;
  }
  if (address > allocation_end - bytes) fail("global access out of bounds");
  return reinterpret_cast<char*>(address);
}

uint32_t Block::read_constant(int bank, uint32_t offset) const {
  if (bank != 0 && bank != 2) fail("unknown constant bank");
  const std::string& bytes = bank == 0 ? parameters : kernel.info.literals;
  if (uint64_t(offset) + 4 > bytes.size()) fail("constant access out of bounds");
  uint32_t value;
  memcpy(&value, &bytes[offset], sizeof value);
  return value;
}

}  // namespace sass
