// The thread blocks of the tiled kernels are listed once, in the files `blocks.inc`. The kernels
// include those, and build.rs hands them to the launchers (crates/kernels/src/backend/cuda/blocks.rs).

#pragma once

// A block that owns a tile of a matrix. Shared memory is the dynamic part.
struct TileBlock {
  int rows, columns, threads, shared_bytes;
};

// A block of attention, whose shared memory has `head_rows` rows of one head in bf16.
struct HeadBlock {
  int threads, head_rows, other_bytes;
};

#define TILE(NAME, ...) constexpr TileBlock NAME{__VA_ARGS__}
#define HEADS(NAME, ...) constexpr HeadBlock NAME{__VA_ARGS__}
