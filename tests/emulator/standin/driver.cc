// The CUDA driver API, as far as the program uses it. See standin.h.
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <random>
#include <set>
#include <sstream>
#include <utility>

#include "sass/sass.h"
#include "standin.h"

// Newer headers map this name to a function that CUDA 12.0 lacks.
#undef cuEventElapsedTime

namespace standin {

std::mutex global_mutex;
thread_local Context* current;

namespace {

std::string setting(const char* name, const char* otherwise = "") {
  const char* value = getenv(name);
  return value ? value : otherwise;
}

std::vector<std::string> split(const std::string& list) {
  std::vector<std::string> items;
  std::istringstream stream(list);
  for (std::string item; getline(stream, item, ',');) items.push_back(item);
  return items;
}

// CUDA programming guide, "Technical specifications per compute capability", and the data sheets.
struct Model {
  const char *key, *name;
  int capability, multiprocessors;
  unsigned shared_kib, memory_gib;
};
constexpr Model MODELS[] = {
    {"t4", "T4", 75, 40, 64, 15},          {"a100", "A100", 80, 108, 163, 79},
    {"4090", "RTX 4090", 89, 128, 99, 23}, {"h100", "H100", 90, 132, 227, 79},
    {"b200", "B200", 100, 148, 227, 178},  {"5090", "RTX 5090", 120, 170, 99, 31},
};
constexpr unsigned DEFAULT_SHARED_BYTES = 48 << 10, REGISTERS_PER_BLOCK = 64 << 10;
constexpr uint64_t PAGE_BYTES = 2 << 20, SMALL_ALIGNMENT = 512;
constexpr int POISON = 0xff;
constexpr uint64_t FIRST_DRY_ADDRESS = 1ull << 56;

const Model& model() {
  static const std::string key = setting("STANDIN_GPU", "h100");
  for (const Model& model : MODELS)
    if (key == model.key) return model;
  violation(CUDA_ERROR_UNKNOWN, "STANDIN_GPU: unknown model " + key);
  abort();
}

// The capability for which a fatbin is searched. With CUDA_FORCE_PTX_JIT=1, a driver ignores all machine code (CUDA
// programming guide, "CUDA environment variables"), as it must on a GPU for which there is none.
int code_capability() {
  constexpr int WITHOUT_MACHINE_CODE = 100;
  return setting("CUDA_FORCE_PTX_JIT", "0") == std::string("1") ? WITHOUT_MACHINE_CODE : model().capability;
}

int driver_version() { return stoi(setting("STANDIN_DRIVER", "13000")); }

// One for each visible GPU. Never destroyed: other threads may still run at exit.
std::vector<Context>& contexts() {
  static auto& all = *[] {
    const int count = stoi(setting("STANDIN_GPUS", "1"));
    auto* all = new std::vector<Context>;
    if (!getenv("CUDA_VISIBLE_DEVICES"))
      for (int gpu = 0; gpu < count; gpu++) all->push_back({gpu});
    for (const std::string& gpu : split(setting("CUDA_VISIBLE_DEVICES")))
      if (stoi(gpu) < count) all->push_back({stoi(gpu)});
    return all;
  }();
  return all;
}

struct Function {
  std::string name;
  sass::KernelInfo info;
  Context* context;
  unsigned max_dynamic_bytes;
  int architecture;
  bool is_loaded = true;
};

// Its functions are never deleted, so that a launch can find out that it was unloaded.
struct Module {
  Context* context;
  std::map<std::string, Function*> functions;
};

struct Graph {
  Context* context;
  std::vector<Operation> operations;
  // Unlike a kernel's arguments, the operands of a copy or memset are resolved when it is captured.
  std::set<uint64_t> operands;
  bool has_freed_operand = false;
};

struct Stream {
  Context* context;
  std::deque<Operation> queue;
  uint64_t enqueued = 0, completed = 0;
  std::optional<Graph> capture;
};

// The first `position` operations of a stream.
struct Event {
  Context* context;
  bool has_timing;
  std::shared_ptr<Stream> stream;
  uint64_t position = 0;
};

struct PinnedMemory {
  Context* context;
};

auto& modules = *new Table<CUmodule, Module>{"module"};
auto& streams = *new Table<CUstream, Stream>{"stream"};
auto& events = *new Table<CUevent, Event>{"event"};
auto& graphs = *new Table<CUgraph, Graph>{"graph"};
auto& executables = *new Table<CUgraphExec, Graph>{"executable graph"};
auto& pinned_owners = *new Table<void*, PinnedMemory>{"pinned buffer"};
auto& pinned = *new std::map<uint64_t, uint64_t>;
thread_local bool is_capturing;

bool contains(const std::map<uint64_t, uint64_t>& ranges, uint64_t address, uint64_t bytes) {
  const auto next = ranges.upper_bound(address);
  return next != ranges.begin() && address + bytes <= std::prev(next)->first + std::prev(next)->second;
}

// Runs no more of the stream than its first `position` operations. Returns whether they are done.
bool advance(Stream& stream, uint64_t position) {
  for (; stream.completed < position && stream.queue.front().run(); stream.completed++) stream.queue.pop_front();
  return stream.completed >= position;
}

CUresult finish(Lock& lock, std::shared_ptr<Stream> stream, uint64_t position) {
  while (!advance(*stream, position)) {
    lock.unlock();
    usleep(500);
    lock.lock();
  }
  return stream->context->sticky;
}

// By cuda.h, freeing memory may wait for the device, but need not.
void require_unused(uint64_t start, uint64_t bytes) {
  for (const auto& [_, stream] : streams.live)
    for (const Operation& operation : stream->queue)
      for (const uint64_t address : operation.addresses)
        if (address - start < bytes && !stream->context->sticky) crash("memory is freed while queued work uses it");
}

// A driver rounds an allocation up to whole pages. Those of at most half a page share one, which is
// returned with the last of them.
bool has_pages() {
  static const bool is_set = getenv("STANDIN_NO_PAGES");
  return !is_set;
}
bool is_small(uint64_t bytes) { return has_pages() && bytes <= PAGE_BYTES / 2; }
uint64_t round_up(uint64_t bytes, uint64_t unit) { return (bytes + unit - 1) / unit * unit; }
uint64_t whole_pages(uint64_t bytes) { return has_pages() ? round_up(bytes, PAGE_BYTES) : bytes; }

// The free memory that a new allocation takes.
uint64_t cost_of(const Context& context, uint64_t bytes) {
  const bool has_room = context.page_users.count(context.open_page) && context.open_page_bytes + bytes <= PAGE_BYTES;
  return is_small(bytes) && has_room ? 0 : whole_pages(bytes);
}

void add_allocation(Context& context, uint64_t address, uint64_t bytes) {
  const uint64_t cost = cost_of(context, bytes);
  context.allocations[address] = bytes;
  context.used_bytes += cost;
  if (!is_small(bytes)) return;
  if (cost) context.open_page++, context.open_page_bytes = 0;
  context.open_page_bytes += round_up(bytes, SMALL_ALIGNMENT);
  context.page_users[context.page_of[address] = context.open_page]++;
}

void remove_allocation(Context& context, uint64_t address) {
  const uint64_t bytes = context.allocations.extract(address).mapped();
  if (!is_dry()) free(memset((void*)address, POISON, bytes));
  if (is_small(bytes)) {
    const uint64_t page = context.page_of.extract(address).mapped();
    if (--context.page_users[page]) return;
    context.page_users.erase(page);
  }
  context.used_bytes -= whole_pages(bytes);
}

// The last release destroys everything in a context. Whoever still has a handle would use it later.
void reset(Context& context) {
  modules.require_none_in(&context);
  streams.require_none_in(&context);
  events.require_none_in(&context);
  graphs.require_none_in(&context);
  executables.require_none_in(&context);
  pinned_owners.require_none_in(&context);
  require_no_communicator(&context);
  // A failed context refuses to free memory.
  if (!context.allocations.empty() && !context.sticky) crash("a live allocation outlasts its context");
  while (!context.allocations.empty()) remove_allocation(context, context.allocations.begin()->first);
  context.sticky = CUDA_SUCCESS;
}

void log_once(const std::string& line) {
  static auto& logged = *new std::set<std::string>;
  static FILE* file = fopen(setting("STANDIN_LOG").c_str(), "a");
  if (file && logged.insert(line).second) fprintf(file, "%s\n", line.c_str()), fflush(file);
}

// The limit of the GPU or of the kernel that a launch exceeds. Empty if there is none.
std::string exceeded_limit(const Function& function, const sass::Grid& grid) {
  const sass::Dim3 &blocks = grid.blocks, &block = grid.threads;
  const uint64_t threads = uint64_t(block.x) * block.y * block.z;
  const sass::KernelInfo& info = function.info;
  if (!blocks.x || !blocks.y || !blocks.z || blocks.x >> 31 || blocks.y > 65535 || blocks.z > 65535)
    return "an invalid grid";
  if (!threads || threads > (info.max_threads ? info.max_threads : 1024) || block.z > 64)
    return "an invalid block";
  // Registers are allocated in eights, for four warps at a time.
  if ((info.registers + 7) / 8 * 8 * ((threads + 127) / 128 * 128) > REGISTERS_PER_BLOCK)
    return "too many registers";
  if (grid.shared_bytes > function.max_dynamic_bytes)
    return std::to_string(grid.shared_bytes) + " bytes of dynamic shared memory; its limit is " +
           std::to_string(function.max_dynamic_bytes);
  return "";
}

// Whether the environment variable `name` lists this kernel.
bool is_listed(const char* name, const Function& function) {
  const std::string gpu = std::to_string(function.context->gpu);
  if (setting("STANDIN_FAULTY_GPU", gpu.c_str()) != gpu) return false;
  const std::vector<std::string> kernels = split(setting(name));
  return std::count(kernels.begin(), kernels.end(), function.name);
}

void crash() {
  const rlimit no_core_dump{0, 0};
  setrlimit(RLIMIT_CORE, &no_core_dump);
  signal(SIGSEGV, SIG_DFL);
  raise(SIGSEGV);
}

// Hangs, crashes or fails the context, if a test has asked for that.
void inject_failure(const Function& function) {
  while (is_listed("STANDIN_HANG", function)) pause();
  if (is_listed("STANDIN_FAULT", function)) function.context->sticky = CUDA_ERROR_ILLEGAL_ADDRESS;
  if (is_listed("STANDIN_CRASH", function)) crash();
  if (is_listed("STANDIN_CRASH_AT_EXIT", function)) atexit(crash);
}

// Runs a kernel on the emulator. Returns why it failed, or an empty string.
std::string run(const Function& function, const sass::Grid& grid, const std::vector<uint64_t>& words) {
  if (is_dry()) {
    // A cubin does not say which parameters are pointers, but no other argument looks like one.
    for (size_t i = 0; i < words.size(); i++)
      if (words[i] >> 48 == FIRST_DRY_ADDRESS >> 48 && !function.context->owns(words[i], 1))
        return "argument word " + std::to_string(i) + " is not allocated on this GPU when the kernel runs";
    return "";
  }
  sass::Launch launch{function.name, code_capability(), grid, words, &function.context->allocations};
  if (const char* bits = getenv("STANDIN_FRACTION_BITS")) launch.fraction_bits = atoi(bits);
  const std::string failure = sass::run(launch);
  if (is_listed("STANDIN_CORRUPT", function)) *(char*)words[0] ^= 1;
  return failure;
}

CUresult enqueue_copy(void* to, const void* from, size_t bytes, CUstream stream) {
  return enqueue(stream, {[=] { return is_dry() || memcpy(to, from, bytes); }, {(uint64_t)to, (uint64_t)from}});
}

}  // namespace

bool Context::owns(uint64_t address, uint64_t bytes) const { return contains(allocations, address, bytes); }

uint64_t total_bytes() {
  static const char* limit = getenv("STANDIN_MEMORY");
  return limit ? atoll(limit) : is_dry() ? 1ull << 44 : uint64_t(model().memory_gib) << 30;
}

bool is_dry() {
  static const bool is_set = getenv("STANDIN_DRY");
  return is_set;
}

CUresult violation(CUresult error, const std::string& what) {
  fprintf(stderr, "stand-in violation: %s\n", what.c_str());
  return error;
}

void crash(const std::string& what) {
  violation(CUDA_ERROR_UNKNOWN, what);
  const rlimit no_core_dump{0, 0};
  setrlimit(RLIMIT_CORE, &no_core_dump);
  abort();
}

Lock enter() {
  static const char* seed = getenv("STANDIN_SEED");
  if (!seed) return Lock(global_mutex);
  // Each thread of each rank has its own sequence.
  static std::atomic<int> threads;
  thread_local std::mt19937 random = [] {
    std::seed_seq words{atoi(seed), stoi(setting("NEUROSHARD_RANK", "0")), threads++};
    return std::mt19937(words);
  }();
  // Mostly short, and now and then long enough for another thread to make hundreds of calls.
  if (random() % 8 == 0) usleep(random() % (random() % 32 ? 200 : 10000));
  Lock lock(global_mutex);
  if (random() % 8 == 0 && !streams.live.empty()) {
    Stream& stream = *std::next(streams.live.begin(), random() % streams.live.size())->second;
    advance(stream, stream.completed + random() % (stream.queue.size() + 1));
  }
  return lock;
}

CUresult enqueue(CUstream handle, Operation operation, Context* context) {
  Stream& stream = *streams.at(handle);
  if (stream.context != context) return violation(CUDA_ERROR_INVALID_HANDLE, "a stream from another context");
  if (stream.capture && !is_capturing)
    return violation(CUDA_ERROR_STREAM_CAPTURE_WRONG_THREAD, "another thread adds work to a capture");
  if (stream.capture) {
    stream.capture->operations.push_back(operation);
    if (!operation.is_kernel) stream.capture->operands.insert(operation.addresses.begin(), operation.addresses.end());
  } else {
    stream.queue.push_back(operation);
    stream.enqueued++;
  }
  return CUDA_SUCCESS;
}

}  // namespace standin

using namespace standin;

#define REQUIRE(condition, error) \
  if (!(condition)) return violation(error, std::string(__func__) + " requires " #condition)
#define VALID(condition) REQUIRE(condition, CUDA_ERROR_INVALID_VALUE)
#define WITH_CONTEXT   \
  Lock lock = enter(); \
  REQUIRE(current && current->retains, CUDA_ERROR_INVALID_CONTEXT)
#define IN_CONTEXT \
  WITH_CONTEXT;    \
  if (current->sticky) return current->sticky
#define OUTSIDE_CAPTURE \
  IN_CONTEXT;           \
  REQUIRE(!is_capturing, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED)
#define OUTSIDE_COLLECTIVES REQUIRE(queued_nccl_groups == 0, CUDA_ERROR_NOT_PERMITTED)

extern "C" {

CUresult cuInit(unsigned) { return contexts().empty() ? CUDA_ERROR_NO_DEVICE : CUDA_SUCCESS; }
CUresult cuDriverGetVersion(int* version) { return *version = driver_version(), CUDA_SUCCESS; }
CUresult cuGetErrorString(CUresult, const char** text) { return *text = "refused by the stand-in", CUDA_SUCCESS; }
CUresult cuDeviceGetCount(int* count) { return *count = contexts().size(), CUDA_SUCCESS; }
CUresult cuDeviceTotalMem(size_t* bytes, CUdevice) { return *bytes = total_bytes(), CUDA_SUCCESS; }

CUresult cuDeviceGet(CUdevice* device, int index) {
  REQUIRE(size_t(index) < contexts().size(), CUDA_ERROR_INVALID_DEVICE);
  return *device = index, CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char* text, int bytes, CUdevice) {
  return snprintf(text, bytes, "stand-in %s", model().name), CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char* text, int bytes, CUdevice device) {
  return snprintf(text, bytes, "0000:%02X:00.0", 0x18 + (getenv("STANDIN_MIG") ? 0 : contexts()[device].gpu)), CUDA_SUCCESS;
}

// The first version of this function gives all MIG instances the UUID of their card.
CUresult cuDeviceGetUuid_v2(CUuuid* uuid, CUdevice device) {
  return memset(uuid->bytes, 1 + contexts()[device].gpu, sizeof uuid->bytes), CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice) {
  switch (attribute) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR: *value = model().capability / 10; break;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR: *value = model().capability % 10; break;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN: *value = model().shared_kib << 10; break;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      *value = stoi(setting("STANDIN_MULTIPROCESSORS", std::to_string(model().multiprocessors).c_str()));
      break;
    case CU_DEVICE_ATTRIBUTE_CLOCK_RATE:
    case CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE: *value = 0; break;
    default: return violation(CUDA_ERROR_INVALID_VALUE, "unknown device attribute " + std::to_string(attribute));
  }
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  Lock lock = enter();
  contexts()[device].retains++;
  return *context = (CUcontext)&contexts()[device], CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease(CUdevice device) {
  Lock lock = enter();
  Context& context = contexts()[device];
  if (!context.retains) crash("a context is released more often than it was retained");
  if (--context.retains == 0) reset(context);
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
  Lock lock = enter();
  if (context && !((Context*)context)->retains) crash("cuCtxSetCurrent uses a destroyed context");
  return current = (Context*)context, CUDA_SUCCESS;
}

CUresult cuModuleLoadData(CUmodule* handle, const void* fatbin) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  const auto image = sass::load_module((const char*)fatbin, code_capability());
  REQUIRE(image, CUDA_ERROR_NO_BINARY_FOR_GPU);
  REQUIRE(image->driver_version <= driver_version(), CUDA_ERROR_UNSUPPORTED_PTX_VERSION);
  Module module{current};
  for (const auto& [name, info] : image->kernels) {
    module.functions[name] =
        new Function{name, info, current, DEFAULT_SHARED_BYTES - info.static_shared_bytes, image->architecture};
    log_once("loaded " + name);
  }
  return *handle = modules.add(module), CUDA_SUCCESS;
}

CUresult cuModuleUnload(CUmodule handle) {
  WITH_CONTEXT;
  OUTSIDE_COLLECTIVES;
  VALID(modules.at(handle)->context == current);
  const auto module = modules.remove(handle);
  for (const auto& [_, function] : module->functions) function->is_loaded = false;
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule handle, const char* name) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  const auto& module = modules.at(handle)->functions;
  if (!module.count(name)) return CUDA_ERROR_NOT_FOUND;
  return *function = (CUfunction)module.at(name), CUDA_SUCCESS;
}

CUresult cuFuncGetAttribute(int* value, CUfunction_attribute attribute, CUfunction function) {
  OUTSIDE_CAPTURE;
  if (attribute == CU_FUNC_ATTRIBUTE_PTX_VERSION) return *value = ((Function*)function)->architecture, CUDA_SUCCESS;
  VALID(attribute == CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES);
  return *value = ((Function*)function)->info.static_shared_bytes, CUDA_SUCCESS;
}

CUresult cuFuncSetAttribute(CUfunction handle, CUfunction_attribute attribute, int bytes) {
  OUTSIDE_CAPTURE;
  Function& function = *(Function*)handle;
  VALID(attribute == CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES);
  VALID(bytes + function.info.static_shared_bytes <= model().shared_kib << 10);
  return function.max_dynamic_bytes = bytes, CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction handle, unsigned gx, unsigned gy, unsigned gz, unsigned bx, unsigned by,
                        unsigned bz, unsigned shared_bytes, CUstream stream, void** parameters, void**) {
  IN_CONTEXT;
  const Function* function = (Function*)handle;
  const auto refuse = [=](CUresult error, const std::string& why) { return violation(error, function->name + ": " + why); };
  const sass::Grid grid{{gx, gy, gz}, {bx, by, bz}, shared_bytes};
  const auto& declared = function->info.parameters;
  REQUIRE(function->context == current, CUDA_ERROR_INVALID_HANDLE);
  if (const std::string limit = exceeded_limit(*function, grid); !limit.empty())
    return refuse(CUDA_ERROR_INVALID_VALUE, limit);
  std::vector<uint64_t> words;
  for (size_t i = 0; i < declared.size(); i++) {
    // The program passes each argument as a zero-extended word, so a truncation is visible.
    words.insert(words.end(), (uint64_t*)parameters[i], (uint64_t*)parameters[i] + declared[i].words());
    if (declared[i].bytes < 8 && words.back() >> 8 * declared[i].bytes)
      return refuse(CUDA_ERROR_INVALID_VALUE, "argument " + std::to_string(i) + " is wider than its parameter");
  }
  log_once("launched " + function->name);
  const auto execute = [=] {
    if (!function->is_loaded) crash(function->name + " runs after its module was unloaded");
    inject_failure(*function);
    const std::string failure = function->context->sticky ? "" : run(*function, grid, words);
    if (!failure.empty()) function->context->sticky = refuse(CUDA_ERROR_LAUNCH_FAILED, failure);
    return true;
  };
  return enqueue(stream, {execute, words, true});
}

CUresult cuMemGetInfo(size_t* free_bytes, size_t* total) {
  IN_CONTEXT;
  *total = total_bytes();
  return *free_bytes = *total - current->used_bytes, CUDA_SUCCESS;
}

CUresult cuMemAlloc(CUdeviceptr* address, size_t bytes) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  VALID(bytes > 0);
  if (cost_of(*current, bytes) > total_bytes() - current->used_bytes) return CUDA_ERROR_OUT_OF_MEMORY;
  // Addresses that no process can map, with gaps between the allocations.
  static uint64_t next_dry = FIRST_DRY_ADDRESS;
  void* memory = (void*)next_dry;
  if (is_dry()) next_dry += (bytes / 256 + 2) * 256;
  else if (posix_memalign(&memory, 256, bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  else memset(memory, POISON, bytes);
  return add_allocation(*current, *address = (uint64_t)memory, bytes), CUDA_SUCCESS;
}

CUresult cuMemFree(CUdeviceptr address) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  if (!current->allocations.count(address)) crash("cuMemFree of memory that is not allocated in this context");
  const uint64_t bytes = current->allocations[address];
  require_unused(address, bytes);
  for (const auto& [_, graph] : executables.live)
    graph->has_freed_operand |= graph->operands.lower_bound(address) != graph->operands.lower_bound(address + bytes);
  return remove_allocation(*current, address), CUDA_SUCCESS;
}

CUresult cuMemHostAlloc(void** memory, size_t bytes, unsigned) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  *memory = memset(malloc(bytes), POISON, bytes);
  pinned_owners.live[*memory] = std::make_shared<PinnedMemory>(PinnedMemory{current});
  return pinned[(uint64_t)*memory] = bytes, CUDA_SUCCESS;
}

CUresult cuMemFreeHost(void* memory) {
  WITH_CONTEXT;
  OUTSIDE_COLLECTIVES;
  pinned_owners.remove(memory);
  require_unused((uint64_t)memory, pinned.extract((uint64_t)memory).mapped());
  return free(memory), CUDA_SUCCESS;
}

CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t bytes, CUstream stream) {
  IN_CONTEXT;
  VALID(current->owns(to, bytes));
  return enqueue(stream, {[=] { return is_dry() || memset((void*)to, value, bytes); }, {to}});
}

CUresult cuMemcpyDtoDAsync(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
  IN_CONTEXT;
  VALID(current->owns(to, bytes) && current->owns(from, bytes));
  VALID(to + bytes <= from || from + bytes <= to);
  return enqueue_copy((void*)to, (void*)from, bytes, stream);
}

CUresult cuMemcpyHtoDAsync(CUdeviceptr to, const void* from, size_t bytes, CUstream stream) {
  IN_CONTEXT;
  VALID(current->owns(to, bytes) && contains(pinned, (uint64_t)from, bytes));
  return enqueue_copy((void*)to, from, bytes, stream);
}

CUresult cuMemcpyDtoHAsync(void* to, CUdeviceptr from, size_t bytes, CUstream stream) {
  IN_CONTEXT;
  VALID(current->owns(from, bytes) && contains(pinned, (uint64_t)to, bytes));
  static uint64_t total_bytes = 0;
  log_once("downloaded " + std::to_string(total_bytes += bytes));
  if (is_dry()) return enqueue(stream, {[=] { return memset(to, 0, bytes) != nullptr; }, {(uint64_t)to, from}});
  return enqueue_copy(to, (void*)from, bytes, stream);
}

CUresult cuStreamCreateWithPriority(CUstream* handle, unsigned, int priority) {
  IN_CONTEXT;
  log_once(priority < 0 ? "stream high priority" : "stream default priority");
  return *handle = streams.add({current}), CUDA_SUCCESS;
}

// Its queued work still runs.
CUresult cuStreamDestroy(CUstream handle) {
  WITH_CONTEXT;
  const auto stream = streams.remove(handle);
  REQUIRE(!stream->capture, CUDA_ERROR_ILLEGAL_STATE);
  return finish(lock, stream, stream->enqueued);
}

CUresult cuStreamSynchronize(CUstream handle) {
  OUTSIDE_CAPTURE;
  const auto stream = streams.at(handle);
  REQUIRE(!stream->capture, CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
  return finish(lock, stream, stream->enqueued);
}

CUresult cuEventCreate(CUevent* event, unsigned flags) {
  IN_CONTEXT;
  return *event = events.add({current, !(flags & CU_EVENT_DISABLE_TIMING)}), CUDA_SUCCESS;
}

CUresult cuEventDestroy(CUevent event) {
  Lock lock = enter();
  return events.remove(event), CUDA_SUCCESS;
}

CUresult cuEventRecord(CUevent handle, CUstream stream_handle) {
  IN_CONTEXT;
  Event& event = *events.at(handle);
  const auto stream = streams.at(stream_handle);
  REQUIRE(stream->context == event.context, CUDA_ERROR_INVALID_HANDLE);
  REQUIRE(!stream->capture, CUDA_ERROR_CAPTURED_EVENT);
  event.stream = stream;
  return event.position = stream->enqueued, CUDA_SUCCESS;
}

CUresult cuEventQuery(CUevent handle) {
  OUTSIDE_CAPTURE;
  const Event& event = *events.at(handle);
  return !event.stream || advance(*event.stream, event.position) ? current->sticky : CUDA_ERROR_NOT_READY;
}

CUresult cuEventSynchronize(CUevent handle) {
  OUTSIDE_CAPTURE;
  const Event& event = *events.at(handle);
  return event.stream ? finish(lock, event.stream, event.position) : CUDA_SUCCESS;
}

CUresult cuEventElapsedTime(float* milliseconds, CUevent start, CUevent end) {
  IN_CONTEXT;
  for (const auto& event : {events.at(start), events.at(end)}) {
    REQUIRE(event->has_timing && event->stream, CUDA_ERROR_INVALID_HANDLE);
    REQUIRE(event->stream->completed >= event->position, CUDA_ERROR_NOT_READY);
  }
  return *milliseconds = 1, CUDA_SUCCESS;
}

CUresult cuStreamWaitEvent(CUstream stream, CUevent handle, unsigned) {
  IN_CONTEXT;
  const Event event = *events.at(handle);
  if (getenv("STANDIN_DROP_WAITS")) return CUDA_SUCCESS;
  return enqueue(stream, {[=] { return !event.stream || advance(*event.stream, event.position); }});
}

CUresult cuStreamBeginCapture(CUstream handle, CUstreamCaptureMode mode) {
  OUTSIDE_CAPTURE;
  // The global mode would forbid other threads to allocate or wait.
  VALID(mode == CU_STREAM_CAPTURE_MODE_THREAD_LOCAL);
  const auto stream = streams.at(handle);
  REQUIRE(!stream->capture, CUDA_ERROR_ILLEGAL_STATE);
  stream->capture = Graph{current};
  return is_capturing = true, CUDA_SUCCESS;
}

CUresult cuStreamEndCapture(CUstream handle, CUgraph* graph) {
  WITH_CONTEXT;
  const auto stream = streams.at(handle);
  REQUIRE(is_capturing && stream->capture, CUDA_ERROR_ILLEGAL_STATE);
  *graph = graphs.add(*std::exchange(stream->capture, std::nullopt));
  return is_capturing = false, CUDA_SUCCESS;
}

CUresult cuGraphInstantiateWithFlags(CUgraphExec* executable, CUgraph graph, unsigned long long) {
  OUTSIDE_CAPTURE;
  OUTSIDE_COLLECTIVES;
  return *executable = executables.add(*graphs.at(graph)), CUDA_SUCCESS;
}

CUresult cuGraphDestroy(CUgraph graph) {
  Lock lock = enter();
  return graphs.remove(graph), CUDA_SUCCESS;
}

CUresult cuGraphExecDestroy(CUgraphExec graph) {
  Lock lock = enter();
  OUTSIDE_COLLECTIVES;
  return executables.remove(graph), CUDA_SUCCESS;
}

CUresult cuGraphLaunch(CUgraphExec handle, CUstream stream) {
  OUTSIDE_CAPTURE;
  const auto graph = executables.at(handle);
  VALID(graph->context == current);
  if (graph->has_freed_operand) crash("a graph copies or clears memory that was freed after its capture");
  for (const Operation& operation : graph->operations)
    if (const CUresult error = enqueue(stream, operation)) return error;
  return CUDA_SUCCESS;
}

CUresult cuTensorMapEncodeTiled(CUtensorMap* map, CUtensorMapDataType type, cuuint32_t rank, void* address,
                                const cuuint64_t* extents, const cuuint64_t* strides, const cuuint32_t* box,
                                const cuuint32_t* steps, CUtensorMapInterleave interleave, CUtensorMapSwizzle swizzle,
                                CUtensorMapL2promotion, CUtensorMapFloatOOBfill fill) {
  IN_CONTEXT;
  // The rules of cuda.h.
  REQUIRE(model().capability >= 90, CUDA_ERROR_NOT_SUPPORTED);
  VALID((uint64_t)map % 64 == 0 && (uint64_t)address % 16 == 0 && rank == 3);
  for (int i = 0; i < 3; i++) VALID(extents[i] > 0 && extents[i] <= 1ull << 32 && steps[i] == 1);
  for (int i = 0; i < 2; i++) VALID(strides[i] % 16 == 0 && strides[i] < 1ull << 40);
  // The only kind of map that the emulator implements.
  VALID(type == CU_TENSOR_MAP_DATA_TYPE_BFLOAT16 && box[0] == 64 && box[1] == 64 && box[2] == 1);
  VALID(!interleave && !fill && swizzle == CU_TENSOR_MAP_SWIZZLE_128B);
  VALID(strides[0] == 2 * extents[0] && strides[1] == strides[0] * extents[1]);
  VALID(current->owns((uint64_t)address, strides[1] * extents[2]));
  const uint64_t words[sizeof(CUtensorMap) / 8] = {extents[2], extents[1], extents[0], (uint64_t)address};
  return memcpy(map, words, sizeof words), CUDA_SUCCESS;
}

}  // extern "C"
