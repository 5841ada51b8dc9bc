// Parses the disassembler's text.
#include <algorithm>
#include <cmath>

#include "instruction.h"

namespace sass {
namespace {

using Text = std::string_view;

// Removes `prefix` from the text, if it starts with it.
bool consume(Text& text, Text prefix) {
  if (text.substr(0, prefix.size()) != prefix) return false;
  text.remove_prefix(prefix.size());
  return true;
}

// Removes and returns the text before the next separator.
Text next_word(Text& text, Text separators) {
  const Text word = text.substr(0, text.find_first_of(separators));
  text.remove_prefix(std::min(text.size(), text.find_first_not_of(separators, word.size())));
  return word;
}

uint32_t consume_integer(Text& text) {
  char* end;
  const uint32_t value = strtoll(text.data(), &end, 0);
  if (end == text.data()) fail("unknown operand");
  text.remove_prefix(end - text.data());
  return value;
}

std::optional<int> consume_register(Text& text) {
  if (consume(text, "RZ") || consume(text, "SRZ")) return RZ;
  if (consume(text, "URZ")) return URZ;
  if (consume(text, "R")) return consume_integer(text);
  if (consume(text, "UR")) return UR0 + consume_integer(text);
  return {};
}

std::optional<int> consume_predicate(Text& text) {
  if (consume(text, "PT")) return PT;
  if (consume(text, "UPT")) return UPT;
  if (consume(text, "P")) return consume_integer(text);
  if (consume(text, "UP")) return UP0 + consume_integer(text);
  return {};
}

// The terms between brackets, and the closing one.
void consume_address(Text& text, Operand& operand) {
  do {
    if (const auto index = consume_register(text)) {
      (*index >= UR0 ? operand.uniform : operand.index) = *index;
      if (consume(text, ".64")) operand.is_wide = true;
      if (consume(text, ".X")) operand.scale = consume_integer(text);
    } else {
      operand.value = consume_integer(text);
    }
  } while (consume(text, "+"));
  consume(text, "]");
}

std::optional<Operand> parse_immediate(Text text) {
  const Text magnitude = text.substr(text[0] == '-' || text[0] == '+');
  if (!isdigit(magnitude[0]) && magnitude != "INF" && magnitude != "QNAN") return {};
  Operand operand;
  if (magnitude.substr(0, 2) == "0x") {
    operand.value = consume_integer(text);
  } else if (magnitude == "QNAN") {
    // The disassembler hides the payload; `decode` takes it from the encoding.
    operand.real = NAN;
  } else {
    operand.real = strtod(text.data(), nullptr);
    operand.value = bit_cast<uint32_t>(float(operand.real));
  }
  return operand;
}

bool is_name(Text text) {
  return text == "PR" || text == "SB0" || text == "gsb0" || consume(text, "SR_");
}

Operand parse_operand(Text text, Instruction& instruction) {
  if (const auto immediate = parse_immediate(text)) return *immediate;
  Operand operand;
  operand.is_negated = consume(text, "-");
  operand.is_inverted = consume(text, "~") || consume(text, "!");
  operand.is_absolute = consume(text, "|");
  // This descriptor only selects a cache policy.
  if (consume(text, "desc[")) next_word(text, "]");
  if (is_name(text)) {
    operand.kind = Operand::Name;
    operand.name = next_word(text, " ");
  } else if (consume(text, "B")) {
    operand.kind = Operand::Name;
    operand.index = consume_integer(text);
  } else if (consume(text, "[")) {
    operand.kind = Operand::Address;
    consume_address(text, operand);
  } else if (consume(text, "c[")) {
    operand.kind = Operand::Constant;
    operand.bank = consume_integer(text);
    consume(text, "][");
    consume_address(text, operand);
  } else if (consume(text, "gdesc[")) {
    operand.kind = Operand::Register;
    operand.index = consume_register(text).value();
    consume(text, "]");
    instruction.modifiers[size_t(Mod::tnspA)] = consume(text, ".tnspA");
    instruction.modifiers[size_t(Mod::tnspB)] = consume(text, ".tnspB");
  } else if (const auto index = consume_register(text)) {
    operand.kind = Operand::Register;
    operand.index = *index;
  } else if (const auto index = consume_predicate(text)) {
    operand.kind = Operand::Predicate;
    operand.index = *index;
  }
  consume(text, "|");
  consume(text, ".reuse");
  if (!text.empty()) fail("unknown operand");
  return operand;
}

// Removes the opcode from the mnemonic, and leaves the modifiers. Null if there is no such opcode.
const Opcode* consume_opcode(Text& mnemonic) {
  static const auto& by_name = *[] {
    auto* all = new std::map<Text, const Opcode*>;
    for (const Opcodes* table : {&INTEGER_OPCODES, &FLOAT_OPCODES, &CONTROL_OPCODES,
                                 &MEMORY_OPCODES, &MATRIX_OPCODES, &HOPPER_OPCODES}) {
      for (const Opcode& opcode : *table) (*all)[opcode.name] = &opcode;
    }
    return all;
  }();
  for (size_t end = mnemonic.size(); end != Text::npos; end = mnemonic.rfind('.', end - 1)) {
    const auto found = by_name.find(mnemonic.substr(0, end));
    if (found == by_name.end()) continue;
    mnemonic.remove_prefix(end);
    consume(mnemonic, ".");
    return found->second;
  }
  return nullptr;
}

void add_modifier(Text modifier, const Opcode& opcode, Instruction& instruction) {
  Text accepted = opcode.modifiers;
  while (next_word(accepted, " ") != modifier) {
    if (accepted.empty()) fail("unknown modifier " + std::string(modifier));
  }
#define NAME(name) Text(#name).substr(#name[0] == '_'),
  static constexpr Text NAMES[] = {SASS_MODIFIERS(NAME)};
#undef NAME
  const size_t index = std::find(std::begin(NAMES), std::end(NAMES), modifier) - NAMES;
  if (index < std::size(NAMES)) instruction.modifiers[index] = true;
}

void parse_mnemonic(Text mnemonic, Instruction& instruction) {
  const Opcode* opcode = consume_opcode(mnemonic);
  // UIADD3 is IADD3 on uniform registers, which have a datapath of their own.
  if (!opcode && consume(mnemonic, "U")) opcode = consume_opcode(mnemonic);
  if (!opcode) fail("unknown opcode");
  instruction.execute = opcode->execute;
  while (!mnemonic.empty()) add_modifier(next_word(mnemonic, "."), *opcode, instruction);
}

}  // namespace

Instruction decode(Text line) {
  Instruction instruction;
  const uint64_t low_bits = strtoull(next_word(line, " ").data(), nullptr, 16);
  next_word(line, " ");  // The control field, which is not modeled.
  instruction.text = line;
  next_word(line, " ");  // The address.
  instruction.guard = parse_operand(consume(line, "@") ? next_word(line, " ") : "PT", instruction);
  parse_mnemonic(next_word(line, " "), instruction);
  // Braces list scoreboards, which are not modeled.
  while (!line.empty() && line[0] != '{') {
    Operand operand = parse_operand(next_word(line, ", "), instruction);
    if (std::isnan(operand.real)) operand.value = low_bits >> 32;
    if (operand.kind == Operand::Register && operand.index < RZ) {
      instruction.registers = std::max<unsigned>(instruction.registers, operand.index + 1);
    }
    instruction.operands.push_back(operand);
  }
  return instruction;
}

}  // namespace sass
