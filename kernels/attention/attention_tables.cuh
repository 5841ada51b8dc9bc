// How a block of an attention kernel finds its tokens, so that one launch serves all documents of a
// batch, or all sequences that are being decoded. The host builds the tables in
// tiles.rs and decode.rs of crates/kernels/src/backend/cuda/attention/.

#pragma once

#include "common/exact.cuh"

namespace attention_tc {

// The document of a block of training. Grids are (heads, y, z), where y and z select a tile of 128
// tokens. Tiles with more work come first, so that the last blocks are short.
struct Document {
  int first_row;
  // Zero in the entries that pad a table. Their blocks must return at once.
  int tokens;
  // How many other tiles of the document the block's tile meets.
  int other_tiles;
  // Where it begins in an array of the `grid` profile that has an entry for each token of a head.
  // This is even. Reads past its end need no bounds, because whatever they return is masked.
  int line;

  // The first token of the tile, in a block that owns queries, and in one that owns keys.
  __device__ int first_query() const { return other_tiles * 128; }
  __device__ int first_key() const { return ((tokens - 1) / 128 - other_tiles) * 128; }
  // Where a head begins in `lse`, which has (H, tokens) of one document after the other.
  __device__ int64_t lse_line(int heads, int head) const {
    return (int64_t)first_row * heads + (int64_t)head * tokens;
  }
};

// Without a `table`, the documents are sequences of `seq_len` tokens, and y counts them. All threads
// of a warp must call it.
__device__ __forceinline__ Document find_document(const int4* table, int seq_len) {
  int y = blockIdx.y, z = blockIdx.z;
  int4 entry = {y * seq_len, seq_len, (int)gridDim.z - 1 - z, y * ((seq_len + 1) & -2)};
  if (table) entry = table[z * gridDim.y + y];
  // After a shuffle, the compiler can keep a value and its addresses in uniform registers.
  auto uniform = [](int x) { return __shfl_sync(0xffffffffu, x, 0); };
  return {uniform(entry.x), uniform(entry.y), uniform(entry.z), uniform(entry.w)};
}

// A document in shared memory. A kernel that has no register to spare reads it again whenever it
// needs it. A barrier must come between `set` and `get`.
struct SharedDocument {
  volatile int first_row, tokens, other_tiles, line;

  __device__ void set(Document document) {
    if (threadIdx.x != 0) return;
    first_row = document.first_row;
    tokens = document.tokens;
    other_tiles = document.other_tiles;
    line = document.line;
  }
  __device__ Document get() const { return {first_row, tokens, other_tiles, line}; }
};

// The new tokens of a block of decoding. Grids are (chunks, heads). A chunk belongs to one sequence,
// and does not cross a multiple of 64 positions.
struct Chunk {
  int first_row, tokens, first_position;
  // The KV cache of its sequence.
  bf16* cache;
};

__device__ __forceinline__ Chunk find_chunk(const int4* chunks, bf16* const* caches) {
  int4 entry = chunks[blockIdx.x];
  bf16* cache = caches[entry.w];
  __builtin_assume(__isGlobal(cache));
  return {entry.x, entry.y, entry.z, cache};
}

// A row of the cache has [K keys | K values]. In `grid`, they are rounded, and followed by the steps
// of the K values as f32.
struct CacheRow {
  // In elements of bf16: a whole row, and a head with its padding.
  int stride, head_stride;
  int kv_heads;

  __device__ int key(int kv_head) const { return kv_head * head_stride; }
  __device__ int value(int kv_head) const { return (kv_heads + kv_head) * head_stride; }
  __device__ int step(int kv_head) const { return 2 * (kv_heads * head_stride + kv_head); }
};

}  // namespace attention_tc
