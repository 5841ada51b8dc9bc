// NCCL's non-blocking communicator with send and receive, between processes or threads.
//
// The unique id names a directory, and a message is a file in it. A send completes only when its
// receiver has taken the file, so a schedule that relies on buffering hangs, as it may with NCCL.
// A group reaches its stream only when a poll reports that the call is complete.
//
// A GPU takes the groups of one communicator at a time. As each ends only if its peers have launched
// theirs, a run ends only if all ranks launch in one global order.
//
// A peer takes the GPU memory that it takes on NVLink: 12 MiB for each of up to 32 channels.
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <set>
#include <utility>

#include "standin.h"

using namespace standin;
namespace fs = std::filesystem;

int standin::queued_nccl_groups = 0;

namespace {

enum Result { SUCCESS = 0, SYSTEM_ERROR = 2, INVALID_ARGUMENT = 4, INVALID_USAGE = 5, IN_PROGRESS = 7 };

struct UniqueId {
  char directory[128];
};

// The start of ncclConfig_t in NCCL 2.26, which reads as much of it as `size` covers.
struct Config {
  size_t size;
  unsigned magic, version;
  int blocking, cga_cluster_size, min_ctas, max_ctas;
  const char* net_name;
  int split_share, traffic_class;
};

struct Communicator {
  fs::path directory;
  int rank, size;
  Context* context;
  uint64_t peer_bytes;
  std::set<int> peers;
  // The messages so far, by peer.
  std::map<int, uint64_t> sent, received;
  // Polls until the last call is complete. No other call may come before that.
  int pending_polls = 1;
  Result error = SUCCESS;
  bool is_aborted = false;
  int queued_groups = 0;
  bool has_transferred = false;
  bool is_finalized = false;
  // Whether a group is being issued: from its first transfer until it is on its stream.
  bool is_issuing = false;
  std::function<CUresult()> launch;

  fs::path rank_file(int of) const { return directory / ("rank-" + std::to_string(of)); }
  fs::path message_file(int from, int to, uint64_t number) const {
    return directory / (std::to_string(from) + "-" + std::to_string(to) + "-" + std::to_string(number));
  }
};

using Handle = struct ncclComm*;
auto& communicators = *new Table<Handle, Communicator>{"NCCL communicator"};

struct Transfer {
  bool is_send;
  char* memory;
  size_t bytes;
  fs::path file;
  bool is_started = false;
};

// The calls since ncclGroupStart.
struct Group {
  std::shared_ptr<Communicator> communicator;
  CUstream stream = nullptr;
  std::vector<Transfer> transfers;
};
thread_local std::optional<Group> group;

Result refuse(Result error, const std::string& what) {
  return violation(CUDA_SUCCESS, "NCCL: " + what), error;
}

// Readers never see a partial file.
void publish(const fs::path& file, const char* data, size_t bytes) {
  const fs::path draft = file.string() + ".draft";
  std::ofstream(draft, std::ios::binary).write(data, bytes);
  std::error_code ignored;
  fs::rename(draft, file, ignored);
}

// Returns whether the transfer is complete.
bool advance(Communicator& communicator, Transfer& transfer) {
  if (transfer.is_send) {
    if (!std::exchange(transfer.is_started, true)) publish(transfer.file, transfer.memory, transfer.bytes);
    return !fs::exists(transfer.file);
  }
  if (transfer.is_started || !fs::exists(transfer.file)) return transfer.is_started;
  if (fs::file_size(transfer.file) == transfer.bytes)
    std::ifstream(transfer.file, std::ios::binary).read(transfer.memory, transfer.bytes);
  else
    communicator.error = refuse(INVALID_USAGE, "a send and its receive differ in size");
  fs::remove(transfer.file);
  return transfer.is_started = true;
}

Result add(bool is_send, const void* memory, size_t bytes, int type, int peer, Handle handle, CUstream stream) {
  Lock lock = enter();
  const auto it = communicators.at(handle);
  constexpr int UINT8 = 1;
  if (!group || (group->communicator && (group->communicator != it || group->stream != stream)))
    return refuse(INVALID_USAGE, "a transfer needs a group with one communicator and one stream");
  if (it->pending_polls) return refuse(INVALID_USAGE, "the previous call is still in progress");
  if (it->is_finalized || it->error) return refuse(INVALID_USAGE, "the communicator is finalized or has failed");
  // NCCL's user guide, "Thread Safety" and "Using multiple NCCL communicators concurrently".
  for (const auto& [_, other] : communicators.live)
    if (other != it && other->context == current && (other->is_issuing || other->queued_groups))
      crash("NCCL: the operations of two communicators on one GPU are not serialized");
  if (type != UINT8 || peer < 0 || peer >= it->size) return refuse(INVALID_ARGUMENT, "an invalid type or peer");
  if (it->context != current || !current->owns((uint64_t)memory, bytes))
    return refuse(INVALID_ARGUMENT, "a buffer that is not allocated on the communicator's GPU");
  // NCCL would connect, and allocate, now.
  if (getenv("STANDIN_NCCL_FAILS")) return SYSTEM_ERROR;
  if (peer != it->rank && it->peers.insert(peer).second) {
    current->used_bytes += it->peer_bytes;
    if (current->used_bytes > total_bytes()) return SYSTEM_ERROR;
  }
  if (it->has_transferred && !(is_send ? it->sent : it->received).count(peer))
    fputs("stand-in: NCCL connects a peer after the communicator's first group\n", stderr);
  const fs::path file = is_send ? it->message_file(it->rank, peer, it->sent[peer]++)
                                : it->message_file(peer, it->rank, it->received[peer]++);
  it->is_issuing = true;
  group->communicator = it;
  group->stream = stream;
  return group->transfers.push_back({is_send, (char*)memory, is_dry() ? 0 : bytes, file}), SUCCESS;
}

// Whether all ranks have joined. Two of them on one GPU are an error.
bool has_all_ranks(Communicator& it) {
  for (int rank = 0; rank < it.size; rank++) {
    int gpu;
    if (!(std::ifstream(it.rank_file(rank)) >> gpu)) return false;
    if (rank != it.rank && gpu == it.context->gpu) it.error = refuse(INVALID_USAGE, "two ranks share a GPU");
  }
  return true;
}

// Queued transfers keep the object alive.
Result destroy(Handle handle) {
  const auto it = communicators.remove(handle);
  it->context->used_bytes -= it->peers.size() * it->peer_bytes;
  std::error_code not_the_last;
  fs::remove(it->rank_file(it->rank), not_the_last);
  return fs::remove(it->directory, not_the_last), SUCCESS;
}

}  // namespace

void standin::require_no_communicator(const Context* context) { communicators.require_none_in(context); }

extern "C" {

int ncclGetVersion(int* version) { return *version = 22602, SUCCESS; }
const char* ncclGetErrorString(int) { return "refused by the stand-in"; }
const char* ncclGetLastError(Handle) { return ""; }

int ncclGetUniqueId(UniqueId* id) {
  snprintf(id->directory, sizeof id->directory, "%s/nccl-XXXXXX", fs::temp_directory_path().c_str());
  return mkdtemp(id->directory) ? SUCCESS : SYSTEM_ERROR;
}

int ncclCommInitRankConfig(Handle* handle, int size, UniqueId id, int rank, const Config* config) {
  Lock lock = enter();
  if (!current || !current->retains || rank < 0 || rank >= size) return refuse(INVALID_ARGUMENT, "no context, or an invalid rank");
  if (config->size != sizeof(Config) || config->magic != 0xcafebeef || config->blocking)
    return refuse(INVALID_ARGUMENT, "not the config of a non-blocking communicator");
  if (config->traffic_class != INT_MIN) return refuse(INVALID_ARGUMENT, "the config's padding sets trafficClass");
  const uint64_t channels = config->max_ctas == INT_MIN ? 32 : std::min(config->max_ctas, 32);
  *handle = communicators.add({id.directory, rank, size, current, channels * (12 << 20)});
  const std::string gpu = std::to_string(current->gpu);
  return publish(communicators.at(*handle)->rank_file(rank), gpu.data(), gpu.size()), IN_PROGRESS;
}

int ncclCommGetAsyncError(Handle handle, int* state) {
  Lock lock = enter();
  const auto it = communicators.at(handle);
  const bool is_joining = !it->is_finalized && it->sent.empty() && it->received.empty() && it->pending_polls == 1;
  if (it->pending_polls && (!is_joining || has_all_ranks(*it))) it->pending_polls--;
  if (!it->pending_polls && it->launch) {
    it->is_issuing = false;
    if (std::exchange(it->launch, nullptr)()) it->error = INVALID_ARGUMENT;
  }
  return *state = it->error ? it->error : it->pending_polls ? IN_PROGRESS : SUCCESS, SUCCESS;
}

int ncclGroupStart() { return group.emplace(), SUCCESS; }

int ncclSend(const void* memory, size_t bytes, int type, int peer, Handle it, CUstream stream) {
  return add(true, memory, bytes, type, peer, it, stream);
}

int ncclRecv(void* memory, size_t bytes, int type, int peer, Handle it, CUstream stream) {
  return add(false, memory, bytes, type, peer, it, stream);
}

int ncclGroupEnd() {
  Lock lock = enter();
  if (!group) return refuse(INVALID_USAGE, "no group was started");
  Group ended = *std::exchange(group, std::nullopt);
  if (!ended.communicator) return SUCCESS;
  ended.communicator->pending_polls = 2;
  ended.communicator->has_transferred = true;
  ended.communicator->queued_groups++;
  queued_nccl_groups++;
  const auto advance_all = [ended]() mutable {
    if (ended.communicator->is_aborted) return true;
    bool is_complete = true;
    for (Transfer& transfer : ended.transfers) is_complete &= advance(*ended.communicator, transfer);
    if (is_complete) {
      ended.communicator->queued_groups--;
      queued_nccl_groups--;
    }
    return is_complete;
  };
  Operation operation{advance_all};
  for (const Transfer& transfer : ended.transfers) operation.addresses.push_back((uint64_t)transfer.memory);
  ended.communicator->launch = [=] { return enqueue(ended.stream, operation, ended.communicator->context); };
  return IN_PROGRESS;
}

int ncclCommFinalize(Handle handle) {
  Lock lock = enter();
  const auto it = communicators.at(handle);
  if (it->pending_polls || it->is_finalized) return refuse(INVALID_USAGE, "finalized twice, or during another call");
  it->is_finalized = true;
  return it->pending_polls = 2, IN_PROGRESS;
}

int ncclCommDestroy(Handle handle) {
  Lock lock = enter();
  const auto it = communicators.at(handle);
  if (!it->is_finalized || it->pending_polls) crash("NCCL: a communicator is destroyed before it is finalized");
  if (queued_nccl_groups) crash("NCCL: destroying a communicator frees memory while a transfer is queued");
  return destroy(handle);
}

int ncclCommAbort(Handle handle) {
  Lock lock = enter();
  const auto it = communicators.at(handle);
  queued_nccl_groups -= std::exchange(it->queued_groups, 0);
  it->launch = nullptr;
  return it->is_aborted = true, destroy(handle);
}

}  // extern "C"
