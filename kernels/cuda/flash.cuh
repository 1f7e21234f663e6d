// Shared code of flash attention (flash.cu, flash_backward.cu). A block owns 128 rows (queries or
// keys) of one head, 16 or 32 per warp. The other operand streams through shared memory in
// double-buffered tiles. Compiled for head dimension HEAD, a multiple of 16.
#pragma once
#include "fragments.cuh"

#ifndef HEAD
#define HEAD 64
#endif
#define TILE_ROWS (HEAD * (int)sizeof(REAL) <= 128 ? 64 : HEAD * (int)sizeof(REAL) <= 256 ? 32 : 16)
#define CHUNK (TILE_ROWS < 32 ? TILE_ROWS : 32) // rows of a tile that are worked on at once
#define TILE_STRIDE (HEAD + PACK) // row stride of a tile, padded to avoid bank conflicts
#define STEPS (HEAD / STEP)
#ifndef WARPS
#define WARPS 8 // or 4 in the forward pass, where 32 rows then share each load from shared memory
#endif
#define WARP_ROWS (128 / WARPS)     // rows of a warp
#define WARP_TILES (WARP_ROWS / 16) // fragments of 16 rows
// Blocks that share a multiprocessor
#define RESIDENT (WARPS == 4 || (HEAD * (int)sizeof(REAL) <= 128 && !EXACT) ? 2 : 1)
#define LOG2E 1.4426950408889634f
#define MASKED_SCORE -1e30f // score of masked positions

typedef REAL Tile[TILE_ROWS * TILE_STRIDE];

// The rows of a thread block.
struct Rows {
    int pair;  // index of (sample, head)
    int first; // row of the block
};

// Schedule later blocks first if they have more work.
__device__ inline Rows block_rows(const attention_geometry &g, idx rows, bool later_first) {
    const int pairs = (int)(g.n * g.heads), block = blockIdx.x / pairs,
              last = (int)((rows + WARPS * WARP_ROWS - 1) / (WARPS * WARP_ROWS)) - 1;
    return {(int)(blockIdx.x % pairs), (later_first ? last - block : block) * WARPS * WARP_ROWS};
}

// The first element of a head in an array (n, tokens, heads, dim) whose tokens are `stride` apart.
__device__ inline idx head_start(const attention_geometry &g, int pair, idx tokens, idx stride) {
    const int heads = (int)g.heads;
    return pair / heads * tokens * stride + pair % heads * HEAD;
}

// Start an asynchronous copy of `count` rows to a tile, zero-filling the rest.
__device__ inline void load_tile(REAL *tile, const REAL *from, int stride, int count) {
#pragma unroll 1 // unrolling would use too many registers
    for (int i = 0; i < TILE_ROWS * (HEAD / PACK); i += WARPS * WARP) {
        const int mine = i + threadIdx.y * WARP + threadIdx.x, row = mine / (HEAD / PACK),
                  at = mine % (HEAD / PACK) * PACK;
        const bool valid = row < count;
        if (mine < TILE_ROWS * (HEAD / PACK))
            copy_async(tile + row * TILE_STRIDE + at, valid ? from + row * stride + at : from,
                       valid);
    }
}

// 16 rows as a left operand. With EXACT they do not fit in registers, and are read through L1.
struct WarpRows {
    const REAL *from;
    idx stride;
    int count;
    unsigned kept[STEPS][4];

    __device__ void load(const REAL *rows, idx row_stride, int row_count) {
        from = rows, stride = row_stride, count = row_count;
#pragma unroll
        for (int step = 0; step < STEPS && !EXACT; step++)
            load_fragment_a(kept[step], from, stride, count, step);
    }
    // 16 x 16 sums += one step of these rows times b.
    __device__ void multiply(float (&low)[4], float (&high)[4], int step,
                             const FragmentB &b) const {
        if constexpr (EXACT) {
            unsigned a[4];
            load_fragment_a(a, from, stride, count, step);
            mma_16x16(low, high, a, b);
        } else {
            mma_16x16(low, high, kept[step], b);
        }
    }
};
constexpr int UNROLLED_STEPS = !EXACT ? STEPS : HEAD <= 64 ? 2 : 1; // more would spill registers

// Writes 16 rows of sums, row r of a thread times factors[r].
__device__ inline void store_rows(REAL *to, idx stride, int count, const float (&sums)[HEAD / 8][4],
                                  float upper, float lower) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int i = 0; i < HEAD / 8; i++) {
        const int at = i * 8 + lane % 4 * 2;
#pragma unroll
        for (int half = 0; half < 2; half++) {
            const int row = lane / 4 + half * 8;
            const float factor = half ? lower : upper;
            if (row >= count) continue;
            Pair pair;
            pair.v[0] = sums[i][half * 2] * factor;
            pair.v[1] = sums[i][half * 2 + 1] * factor;
            *(Pair *)(to + row * stride + at) = pair;
        }
    }
}
