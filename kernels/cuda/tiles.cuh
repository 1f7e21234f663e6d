// Tiled matmul with mma.cuh. A block of 128 threads computes 128 x COLS outputs, a quarter per
// warp. Operands pass through shared memory in pipeline stages of 64 bytes along K, which are
// copied while earlier stages are multiplied.
//
// An operand is stored in 16-byte packs, in one of two layouts. "Narrow" has one line per result
// row (or column), running along K. "Wide" has one line per step of K, running along the rows (or
// columns). Packs are swizzled within a line to avoid bank conflicts.
#pragma once
#include "mma.cuh"

#ifndef COLS
#define COLS 128 // or 64 or 32
#endif
#ifndef EXACT
#define EXACT 0
#endif
#define THREADS 128
#define ROWS 128
#define STAGES (COLS == 128 ? 3 : 4) // 48 KiB
#define DEPTH (int)(64 / sizeof(REAL))
#define SHARED_PACKS (STAGES * (ROWS + COLS) * 4)

__device__ inline int narrow_at(int line, int pack) {
    return line * 4 + (pack ^ line / 2 % 4);
}
template <int WIDTH>
__device__ inline int wide_at(int line, int pack) {
    if constexpr (WIDTH / PACK == 4) return narrow_at(line, pack);
    return line * (WIDTH / PACK) + (pack ^ (sizeof(REAL) == 2 ? line % 8 : line % 4 * 2));
}

// Load the fragments of two adjacent squares, starting at `first` in half `part` of the stage: 16
// rows of the left operand, or 2 x 8 columns of the right operand.
template <bool WIDE, int WIDTH>
__device__ inline void fragments(unsigned (&r)[4], const Pack *tile, int first, int part,
                                 bool left) {
    const int lane = threadIdx.x % WARP, matrix = lane / 8;
    const int aside = left ? matrix % 2 : matrix / 2, deeper = left ? matrix / 2 : matrix % 2;
    if constexpr (WIDE && sizeof(REAL) == 4) {
        for (int i = 0; i < 4; i++) {
            const int at = first + (left ? i % 2 : i / 2) * 8 + lane / 4;
            const int line = (part * 2 + (left ? i / 2 : i % 2)) * 4 + lane % 4;
            r[i] = __float_as_uint(tile[wide_at<WIDTH>(line, at / 4)].v[at % 4]);
        }
    } else if constexpr (WIDE) {
        load_matrix_transposed(
            r, tile + wide_at<WIDTH>((part * 2 + deeper) * 8 + lane % 8, first / 8 + aside));
    } else {
        load_matrix(r, tile + narrow_at(first + aside * 8 + lane % 8, part * 2 + deeper));
    }
}

// Round a float32 fragment to TF32, unless EXACT splits it instead.
__device__ inline void round_fragment(unsigned (&r)[4]) {
    if constexpr (sizeof(REAL) == 4 && !EXACT)
        for (int i = 0; i < 4; i++) r[i] = tf32(__uint_as_float(r[i]));
}

// The sums of a warp: rows 16 i to 16 i + 15, columns 8 j to 8 j + 7 of its quarter, as fragments.
struct Sums {
    float v[ROWS / 32][COLS / 16][4];
};

// sums += one stage of the left operand times one stage of the right operand.
template <bool LEFT_WIDE, bool RIGHT_WIDE>
__device__ inline void multiply_stage(Sums &sums, const Pack *left, const Pack *right) {
    const int warp = threadIdx.x / WARP;
#pragma unroll(EXACT ? 1 : 2)
    for (int part = 0; part < 2; part++) {
        unsigned a[ROWS / 32][4], b[4];
#pragma unroll
        for (int i = 0; i < ROWS / 32; i++) {
            fragments<LEFT_WIDE, ROWS>(a[i], left, warp / 2 * (ROWS / 2) + i * 16, part, true);
            round_fragment(a[i]);
        }
#pragma unroll
        for (int j = 0; j < COLS / 16; j += 2) {
            fragments<RIGHT_WIDE, COLS>(b, right, warp % 2 * (COLS / 2) + j * 8, part, false);
            round_fragment(b);
#pragma unroll
            for (int i = 0; i < ROWS / 32; i++)
#pragma unroll
                for (int k = 0; k < 2; k++) {
                    const unsigned half[2] = {b[k * 2], b[k * 2 + 1]};
                    if constexpr (EXACT)
                        add_product(sums.v[i][j + k], Split<4>(a[i]), Split<2>(half));
                    else
                        mma(sums.v[i][j + k], a[i], half, REAL());
                }
        }
    }
}

// sums = left times right over `steps` stages. load(left, right) fills the next stage.
template <bool LEFT_WIDE, bool RIGHT_WIDE, class Load>
__device__ inline void multiply(Pack *shared, Sums &sums, int steps, Load &load) {
    const int left = ROWS * 4, stage = left + COLS * 4;
    sums = {};
    for (int s = 0; s < STAGES - 1; s++) {
        if (s < steps) load(shared + s * stage, shared + s * stage + left);
        copy_commit();
    }
    for (int s = 0, now = 0, next = STAGES - 1; s < steps; s++) {
        copy_wait<STAGES - 2>();
        __syncthreads(); // this stage has arrived, and all threads are done with the previous one
        if (s + STAGES - 1 < steps) load(shared + next * stage, shared + next * stage + left);
        copy_commit();
        multiply_stage<LEFT_WIDE, RIGHT_WIDE>(sums, shared + now * stage,
                                              shared + now * stage + left);
        next = now;
        now = now + 1 == STAGES ? 0 : now + 1;
    }
    __syncthreads();
}

// Call store(row, column, values) for every PACK consecutive outputs of the tile. They pass through
// shared memory, so that a warp's stores are coalesced into whole 32-byte sectors.
template <class Store>
__device__ inline void each_run(Pack *shared, const Sums &sums, Store store) {
    const int WIDTH = COLS / 2, LINE = WIDTH + 8, RUNS = WIDTH / PACK;
    const int warp = threadIdx.x / WARP, lane = threadIdx.x % WARP;
    float *own = (float *)shared + warp * 16 * LINE;
#pragma unroll
    for (int i = 0; i < ROWS / 32; i++) {
        __syncwarp();
#pragma unroll
        for (int j = 0; j < COLS / 16; j++)
            for (int k = 0; k < 4; k++)
                own[(lane / 4 + k / 2 * 8) * LINE + j * 8 + lane % 4 * 2 + k % 2] = sums.v[i][j][k];
        __syncwarp();
        for (int run = lane; run < 16 * RUNS; run += WARP)
            store(warp / 2 * (ROWS / 2) + i * 16 + run / RUNS, warp % 2 * WIDTH + run % RUNS * PACK,
                  own + run / RUNS * LINE + run % RUNS * PACK);
    }
    __syncthreads(); // the memory may be filled again
}
