// A happens-before race detector for shared and global memory, with a vector clock for each warp
// (after FastTrack: Flanagan and Freund 2009).
//
// Two accesses to a byte race if different threads make them, one is a write, and no barrier,
// mbarrier or __syncwarp lies between them. Nothing orders two blocks of a launch. Like
// ThreadSanitizer it remembers only a few accesses of each word, so it can miss a race.
#pragma once

#include <array>
#include <cstdint>
#include <unordered_map>

namespace sass {

// For each warp of the block, the time before which its accesses are ordered before the owner's
// next one. A warp's own entry is the time of its current accesses.
using VectorClock = std::array<uint32_t, 32>;

void join_clocks(VectorClock& into, const VectorClock& other);

enum class Space { Shared, Global };
enum class AccessKind : uint8_t { Read, Write, Atomic };

class RaceDetector {
 public:
  struct Thread {
    const VectorClock& clock;
    uint8_t warp, lane;
  };

  // Returns a time later than all before.
  uint32_t tick() { return ++now; }
  void start_block() { block_start = tick(); }
  // Records an aligned access, and fails if it races with an earlier one.
  void access(const Thread& thread, Space space, AccessKind kind, uint64_t address, unsigned bytes);

 private:
  struct Access {
    uint32_t time;
    uint8_t warp, lane;
    // A bit for each byte of the word. 0: there was no access.
    uint8_t bytes;
    AccessKind kind;
  };
  // The last write of four bytes, and the reads of the last two warps.
  struct Word {
    Access write, reads[2];
  };
  static constexpr uint8_t SEVERAL_LANES = 32;
  static constexpr unsigned PAGE_WORDS = 256;
  using Page = std::array<Word, PAGE_WORDS>;

  void check(const Access& earlier, const Access& access, const Thread& thread, Space space) const;
  void record_read(Word& word, const Access& read) const;

  uint32_t now = 0, block_start = 0;
  // Shared addresses are below all global ones, so one table holds both.
  std::unordered_map<uint64_t, Page> pages;
  uint64_t last_page_number = ~0ull;
  Page* last_page = nullptr;
};

}  // namespace sass
