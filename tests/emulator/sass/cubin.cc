// Reads the kernels' metadata from a fatbin. NVIDIA does not document these formats; the fields are
// those that `cuobjdump -elf` prints.
#include <elf.h>

#include <algorithm>
#include <cstring>

#include "sass.h"

namespace sass {
namespace {

template <typename T> T load(const char* at) {
  T value;
  memcpy(&value, at, sizeof value);
  return value;
}

// The header of a cubin or of a PTX text in a fatbin.
struct Entry {
  uint16_t kind, version;
  uint32_t header_bytes;
  uint64_t payload_bytes;
  uint32_t compressed_bytes, options;
  // For PTX, its ISA version.
  uint16_t minor, major;
  uint32_t architecture;
};
constexpr uint16_t PTX = 1, CUBIN = 2;

// Attributes in the sections .nv.info and .nv.info.KERNEL.
constexpr uint8_t MAX_THREADS = 0x05, PARAMETER = 0x17, REGISTERS = 0x2f;
// The format of an attribute that has a length and a payload.
constexpr uint8_t SIZED = 4;
// From sm_90 on, a kernel's shared section includes this much that the system reserves.
constexpr unsigned RESERVED_SHARED_BYTES = 1024;

template <typename F> void for_each_attribute(const char* at, uint64_t bytes, F visit) {
  for (const char* end = at + bytes; at < end;) {
    const bool is_sized = at[0] == SIZED;
    if (is_sized) visit(uint8_t(at[1]), at + 4);
    at += 4 + (is_sized ? load<uint16_t>(at + 2) : 0);
  }
}

void read_kernel_attribute(KernelInfo& kernel, uint8_t attribute, const char* value) {
  if (attribute == MAX_THREADS)
    kernel.max_threads = load<uint32_t>(value) * load<uint32_t>(value + 4) * load<uint32_t>(value + 8);
  if (attribute != PARAMETER) return;
  const size_t ordinal = load<uint16_t>(value + 4);
  kernel.parameters.resize(std::max(kernel.parameters.size(), ordinal + 1));
  kernel.parameters[ordinal] = {load<uint16_t>(value + 6), load<uint32_t>(value + 8) >> 18};
}

std::map<std::string, KernelInfo> read_cubin(const char* elf, unsigned architecture) {
  const auto header = load<Elf64_Ehdr>(elf);
  const auto section = [&](unsigned i) { return load<Elf64_Shdr>(elf + header.e_shoff + i * header.e_shentsize); };
  const char* names = elf + section(header.e_shstrndx).sh_offset;
  std::map<std::string, KernelInfo> kernels;
  for (unsigned i = 0; i < header.e_shnum; i++) {
    const Elf64_Shdr it = section(i);
    const std::string name = names + it.sh_name;
    if (name == ".nv.info") {
      const Elf64_Shdr symbols = section(it.sh_link);
      for_each_attribute(elf + it.sh_offset, it.sh_size, [&](uint8_t attribute, const char* value) {
        if (attribute != REGISTERS) return;
        const auto symbol = load<Elf64_Sym>(elf + symbols.sh_offset + load<uint32_t>(value) * sizeof(Elf64_Sym));
        kernels[elf + section(symbols.sh_link).sh_offset + symbol.st_name].registers = load<uint32_t>(value + 4);
      });
    } else if (name.rfind(".nv.info.", 0) == 0) {
      KernelInfo& kernel = kernels[name.substr(strlen(".nv.info."))];
      for_each_attribute(elf + it.sh_offset, it.sh_size,
                         [&](uint8_t attribute, const char* value) { read_kernel_attribute(kernel, attribute, value); });
    } else if (name.rfind(".nv.constant2.", 0) == 0) {
      kernels[name.substr(strlen(".nv.constant2."))].literals.assign(elf + it.sh_offset, it.sh_size);
    } else if (name.rfind(".nv.shared.", 0) == 0 && name.rfind(".nv.shared.reserved", 0) != 0) {
      const unsigned reserved = architecture >= 90 && it.sh_size ? RESERVED_SHARED_BYTES : 0;
      kernels[name.substr(strlen(".nv.shared."))].static_shared_bytes = it.sh_size - reserved;
    }
  }
  return kernels;
}

// The CUDA version that introduced a PTX ISA version (PTX manual, release notes). 8.6 has no
// toolkit of its own.
int cuda_version(const Entry& ptx) {
  return (ptx.major + 4) * 1000 + 10 * (ptx.minor + (ptx.major == 8 && ptx.minor >= 6));
}

}  // namespace

uint64_t fatbin_bytes(const char* fatbin) {
  return load<uint16_t>(fatbin + 6) + load<uint64_t>(fatbin + 8);
}

std::optional<Image> read_fatbin(const char* fatbin, int capability) {
  if (load<uint32_t>(fatbin) != 0xba55ed50) return {};
  const char* at = fatbin + load<uint16_t>(fatbin + 6);
  std::map<unsigned, const char*> cubins;
  std::optional<Entry> ptx;
  for (const char* end = fatbin + fatbin_bytes(fatbin); at < end;) {
    const auto entry = load<Entry>(at);
    const char* payload = at + entry.header_bytes;
    if (entry.kind == CUBIN && !memcmp(payload, ELFMAG, SELFMAG)) cubins[entry.architecture] = payload;
    if (entry.kind == PTX && int(entry.architecture) <= capability) ptx = entry;
    at = payload + entry.payload_bytes;
  }
  const auto image = [&](int architecture, int driver_version) {
    return Image{read_cubin(cubins[architecture], architecture), architecture, driver_version};
  };
  // Machine code runs on later GPUs of its major version, and on any driver of its compiler's.
  const auto next = cubins.upper_bound(capability);
  if (next != cubins.begin() && int(std::prev(next)->first) / 10 == capability / 10)
    return image(std::prev(next)->first, ptx ? cuda_version(*ptx) / 1000 * 1000 : 0);
  // The driver compiles the PTX. The cubin of the same source stands for the result.
  if (!ptx || !cubins.count(ptx->architecture)) return {};
  return image(ptx->architecture, cuda_version(*ptx));
}

}  // namespace sass
