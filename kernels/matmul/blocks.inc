// TILE(name, rows, columns, threads, bytes of shared memory): see common/blocks.cuh.

// matmul_tc.cu. A stage has 32 elements of k for each row and each column.
TILE(MMA, 128, 128, 128, 3 * 256 * 32 * 2);
TILE(DEEP_MMA, 128, 128, 128, 4 * 256 * 32 * 2);
TILE(TALL_MMA, 256, 128, 256, 3 * 384 * 32 * 2);
TILE(GRID_MMA, 128, 128, 256, 3 * 256 * 32 * 2);
TILE(DEEP_GRID_MMA, 128, 128, 256, 4 * 256 * 32 * 2);
TILE(SHORT_GRID_MMA, 64, 128, 128, 4 * 192 * 32 * 2);

// matmul_wgmma.cu. The stages, or the two rings of `grid`, in slots of 128 by 64 elements, and room
// to align them to 1,024 bytes.
TILE(WGMMA, 128, 256, 384, 12 * 128 * 64 * 2 + 1024);
TILE(NARROW_WGMMA, 128, 128, 384, 12 * 128 * 64 * 2 + 1024);
TILE(GRID_WGMMA, 128, 256, 384, 14 * 128 * 64 * 2 + 1024);
TILE(NARROW_GRID_WGMMA, 128, 128, 384, 14 * 128 * 64 * 2 + 1024);

// matmul_round.cu. A square keeps half of its padded rows there, and two f32 values per column.
TILE(ROUND_ROWS, 32, 256, 256, 0);
TILE(ROUND_COLUMNS, 256, 64, 256, 0);
TILE(ROUND_BOTH, 256, 256, 256, 128 * 264 * 2 + 2 * 256 * 4);
