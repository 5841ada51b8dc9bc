#include "races.h"

#include "instruction.h"

namespace sass {
namespace {

[[noreturn, gnu::noinline]] void report_race(Space space, int thread, int other_warp,
                                             bool is_same_block) {
  const std::string memory = space == Space::Shared ? "shared" : "global";
  const std::string other = is_same_block ? "warp " + std::to_string(other_warp) : "another block";
  fail("data race in " + memory + " memory between thread " + std::to_string(thread) +
       " and a thread of " + other);
}

}  // namespace

void join_clocks(VectorClock& into, const VectorClock& other) {
  for (size_t warp = 0; warp < into.size(); warp++) into[warp] = std::max(into[warp], other[warp]);
}

inline void RaceDetector::check(const Access& earlier, const Access& access, const Thread& thread,
                                Space space) const {
  if (!(earlier.bytes & access.bytes)) return;
  if (earlier.kind == AccessKind::Atomic && access.kind == AccessKind::Atomic) return;
  const bool is_same_block = earlier.time >= block_start;
  if (is_same_block) {
    if (earlier.time < thread.clock[earlier.warp]) return;
    if (earlier.warp == thread.warp && earlier.lane == thread.lane) return;
  } else if (space == Space::Shared) {
    return;
  }
  report_race(space, 32 * thread.warp + thread.lane, earlier.warp, is_same_block);
}

inline void RaceDetector::record_read(Word& word, const Access& read) const {
  Access& last = word.reads[0];
  // No two warps have the same time.
  if (last.time == read.time && last.bytes == read.bytes) {
    if (last.lane != read.lane) last.lane = SEVERAL_LANES;
    return;
  }
  const bool is_same_warp = last.warp == read.warp && last.time >= block_start;
  if (!is_same_warp || last.bytes != read.bytes) word.reads[1] = last;
  last = read;
}

void RaceDetector::access(const Thread& thread, Space space, AccessKind kind, uint64_t address,
                          unsigned bytes) {
  if (const uint64_t number = address / 4 / PAGE_WORDS; number != last_page_number) {
    last_page_number = number;
    last_page = &pages[number];
  }
  const uint8_t byte_mask = bytes >= 4 ? 15 : ((1 << bytes) - 1) << address % 4;
  const Access access{thread.clock[thread.warp], thread.warp, thread.lane, byte_mask, kind};
  for (unsigned i = 0; 4 * i < bytes; i++) {
    Word& word = (*last_page)[address / 4 % PAGE_WORDS + i];
    check(word.write, access, thread, space);
    if (kind == AccessKind::Read) {
      record_read(word, access);
    } else {
      for (const Access& read : word.reads) check(read, access, thread, space);
      word.write = access;
    }
  }
}

}  // namespace sass
