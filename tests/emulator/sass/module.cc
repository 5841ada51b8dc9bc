// The loaded kernels. A fatbin is disassembled when one of its kernels is first launched.
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>
#include <stdexcept>

#include "instruction.h"

namespace sass {
namespace {

// By name and compute capability. Never destroyed: other threads may still run at exit.
auto& loaded_kernels = *new std::map<std::pair<std::string, int>, Kernel>;

std::string read_to_end(FILE* file) {
  std::string bytes;
  char buffer[1 << 14];
  while (const size_t count = fread(buffer, 1, sizeof buffer, file)) bytes.append(buffer, count);
  return bytes;
}

const char* architecture_name(int architecture) { return architecture == 90 ? "sm_90a" : "sm_80"; }

void log_event(const char* event, int architecture, const std::string& name) {
  static const char* path = getenv("NEUROSHARD_EMULATOR_LOG");
  static FILE* file = path ? fopen(path, "a") : nullptr;
  if (!file) return;
  fprintf(file, "%s %s %s\n", event, architecture_name(architecture), name.c_str());
  fflush(file);
}

std::string disassemble(const char* fatbin, int architecture) {
  const int input = memfd_create("fatbin", 0);
  const ssize_t bytes = fatbin_bytes(fatbin);
  if (write(input, fatbin, bytes) != bytes) fail("cannot pass a fatbin to the disassembler");
  const std::string command = "'" DISASSEMBLE_SCRIPT "' /dev/fd/" + std::to_string(input) + " " +
                              architecture_name(architecture);
  FILE* output = popen(command.c_str(), "re");
  close(input);
  if (!output) fail("cannot start " + command);
  const std::string listing = read_to_end(output);
  if (pclose(output) != 0) fail(command + " failed; run scripts/cuda/build-emulator.sh again");
  return listing;
}

std::vector<Instruction> decode_kernel(std::string_view listing, const std::string& name) {
  const std::string heading = "kernel " + name + "\n";
  const size_t start = listing.find(heading);
  if (start == listing.npos) fail("the disassembler does not list this kernel");
  listing.remove_prefix(start + heading.size());
  std::vector<Instruction> code;
  while (listing.substr(0, 2) == "0x") {
    const std::string_view line = listing.substr(0, listing.find('\n'));
    listing.remove_prefix(line.size() + 1);
    try {
      code.push_back(decode(line));
    } catch (const std::exception& error) {
      fail(error.what() + (" in `" + std::string(line) + "`; implement it in tests/emulator/sass"));
    }
  }
  return code;
}

}  // namespace

void fail(std::string_view why) { throw std::runtime_error(std::string(why)); }

// The first kernel of a name stays.
std::optional<Image> load_module(const char* fatbin, int capability) {
  const auto image = read_fatbin(fatbin, capability);
  if (!image) return {};
  for (const auto& [name, info] : image->kernels) {
    loaded_kernels.insert({{name, capability}, {info, image->architecture, fatbin}});
    log_event("loaded", image->architecture, name);
  }
  return image;
}

const KernelInfo* find_kernel(const std::string& name, int capability) {
  const auto found = loaded_kernels.find({name, capability});
  return found == loaded_kernels.end() ? nullptr : &found->second.info;
}

const Kernel& kernel_to_execute(const std::string& name, int capability) {
  static auto& listings = *new std::map<std::pair<const char*, int>, std::string>;
  Kernel& kernel = loaded_kernels.at({name, capability});
  if (!kernel.code.empty()) return kernel;
  std::string& listing = listings[{kernel.fatbin, kernel.architecture}];
  if (listing.empty()) listing = disassemble(kernel.fatbin, kernel.architecture);
  kernel.code = decode_kernel(listing, name);
  log_event("executed", kernel.architecture, name);
  return kernel;
}

}  // namespace sass
