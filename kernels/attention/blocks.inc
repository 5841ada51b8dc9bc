// HEADS(name, threads, rows of a head in shared memory, its other bytes): see common/blocks.cuh.
// The kernels with wgmma need room to align their tiles to 1,024 bytes.

// Queries, keys and values. Decoding in `grid` also gathers the steps of the keys.
HEADS(FORWARD_MMA, 128, 64 + 2 * 128, 0);
HEADS(DECODE_GRID, 128, 64 + 2 * 128, 128 * 4);
// Queries, and two stages of keys and values.
HEADS(FORWARD_WGMMA, 384, 128 + 2 * 2 * 128, 1024);
// Two stages, each with two tiles, lse and delta.
HEADS(BACKWARD_MMA, 256, 2 * 2 * 64, 2 * 64 * 2 * 4);
// The block's own four tiles, and four stages of two.
HEADS(BACKWARD_WGMMA, 384, (4 + 4 * 2) * 64, 1024);
// Two stages of three tiles.
HEADS(BACKWARD_GRID_MMA, 256, 2 * 3 * 64, 0);
// The block's own four tiles, and three stages of three.
HEADS(BACKWARD_GRID_WGMMA, 384, (4 + 3 * 3) * 64, 1024);
// attention_round.cu.
HEADS(ROUND_HEADS, 256, 0, 0);
