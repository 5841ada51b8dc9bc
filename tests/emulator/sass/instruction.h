// Decoded instructions and kernels.
#pragma once

#include <bitset>
#include <cstring>
#include <string_view>

#include "sass.h"

namespace sass {

// Ends the launch with this message.
[[noreturn, gnu::noinline]] void fail(std::string_view why);

template <class To, class From> To bit_cast(const From& from) {
  static_assert(sizeof(To) == sizeof(From));
  To to;
  memcpy(&to, &from, sizeof to);
  return to;
}

// Uniform registers and predicates, which a warp has once, are numbered after those of a thread.
// RZ and URZ read as zero, PT and UPT as true, and writes to them are dropped.
constexpr int RZ = 255, UR0 = 256, URZ = UR0 + 63;
constexpr int PT = 7, UP0 = 8, UPT = UP0 + 7;
constexpr int INSTRUCTION_BYTES = 16;

struct Operand {
  enum Kind {
    Register,   // R1, UR1, and gdesc[UR4], the descriptors of a wgmma
    Predicate,  // P1, UP1
    Immediate,  // 0x10, -1.5, +INF
    Constant,   // c[0x0][0x160]
    Address,    // [R2.64+UR4+0x10]
    Name,       // SR_TID.X, B0, gsb0
  };
  Kind kind = Immediate;
  // Of the register, predicate or convergence barrier; for an address, of its register.
  int index = RZ;
  // An immediate's bits (f32 if it is written in decimal), or an offset in bytes.
  uint32_t value = 0;
  // An immediate that is written in decimal.
  double real = 0;
  // -x, ~x or !x, and |x|.
  bool is_negated = false, is_inverted = false, is_absolute = false;
  // An address is index * scale + uniform + value. If it is wide, its registers are pairs.
  int uniform = URZ, scale = 1;
  bool is_wide = false;
  int bank = 0;
  std::string name;
};

// The suffixes of opcodes that change a result. Those that start with a digit get an underscore.
#define SASS_MODIFIERS(M)                                                                         \
  M(X) M(EX) M(HI) M(WIDE) M(SX32) M(L) M(W) M(U8) M(S8) M(U16) M(S16) M(U32) M(S32) M(U64)       \
  M(S64) M(_64) M(_128) M(LT) M(LE) M(EQ) M(NE) M(GE) M(GT) M(LTU) M(LEU) M(EQU) M(NEU) M(GEU)    \
  M(GTU) M(NUM) M(_NAN) M(OR) M(XOR) M(ADD) M(MIN) M(MAX) M(FTZ) M(RM) M(RP) M(RZ) M(TRUNC)       \
  M(FLOOR) M(CEIL) M(RSQ) M(BFLY) M(UP) M(DOWN) M(ALL) M(DIV) M(CONV) M(A1T0) M(DEALLOC) M(tnspA) \
  M(tnspB)

enum class Mod {
#define ENUMERATOR(name) name,
  SASS_MODIFIERS(ENUMERATOR) Count
#undef ENUMERATOR
};

struct Warp;
struct Instruction;

struct Opcode {
  // The first words of the mnemonic. The longest match wins.
  const char* name;
  void (*execute)(Warp&, const Instruction&);
  // The suffixes that it accepts. Those that are no Mod are defaults or hints.
  const char* modifiers = "";
};

using Opcodes = std::vector<Opcode>;
extern const Opcodes &INTEGER_OPCODES, &FLOAT_OPCODES, &CONTROL_OPCODES, &MEMORY_OPCODES,
    &MATRIX_OPCODES, &HOPPER_OPCODES;

struct Instruction {
  void (*execute)(Warp&, const Instruction&);
  // One more than the highest register of a thread that it names.
  unsigned registers = 0;
  std::bitset<size_t(Mod::Count)> modifiers;
  Operand guard;
  // Destinations first.
  std::vector<Operand> operands;
  std::string_view text;

  bool has(Mod modifier) const { return modifiers[size_t(modifier)]; }
  const Operand& operator[](size_t i) const { return operands.at(i); }
  bool is_predicate(size_t i) const {
    return i < operands.size() && operands[i].kind == Operand::Predicate;
  }
};

// Decodes a line of scripts/cuda/disassemble.sh, which must outlive the result.
Instruction decode(std::string_view line);

struct Kernel {
  KernelInfo info;
  int architecture;
  const char* fatbin;
  // Empty before the first launch.
  std::vector<Instruction> code;
};

// A loaded kernel with all its instructions decoded, whether a launch reaches them or not.
const Kernel& kernel_to_execute(const std::string& name, int capability);

}  // namespace sass
