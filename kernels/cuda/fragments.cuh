// Tensor-core matmuls of shared-memory tiles (mma.cuh), for 16-bit types and float. A warp owns 16
// rows, and one instruction reduces over 32 bytes of a row. A 16 x 16 result is two 16 x 8
// fragments.
#pragma once
#include "mma.cuh"

#ifndef EXACT // float32 accuracy from three TF32 products
#define EXACT 0
#endif
#define STEP (int)(32 / sizeof(REAL))
#define PARTS (int)(sizeof(REAL) / 2) // instructions that sum over 16 rows of a tile

struct alignas(2 * sizeof(REAL)) Pair {
    REAL v[2];
};

__device__ inline unsigned word(Pair pair) {
    unsigned bits;
    memcpy(&bits, &pair, 4);
    return bits;
}

// Convert a register to instruction input: floats are rounded to TF32, unless `mma_16x16` splits
// them.
__device__ inline unsigned to_operand(unsigned bits) {
    if constexpr (sizeof(REAL) == 2 || EXACT) return bits;
    return tf32(__uint_as_float(bits));
}
__device__ inline unsigned to_operand(float value) {
    return to_operand(__float_as_uint(value));
}

// The right operand of 16 result columns: two registers for each half.
struct FragmentB {
    unsigned low[2], high[2];
};

// 16 x 16 sums += a b.
__device__ inline void mma_16x16(float (&low)[4], float (&high)[4], const unsigned (&a)[4],
                                 const FragmentB &b) {
    if constexpr (EXACT) {
        const Split<4> left(a);
        add_product(low, left, Split<2>(b.low));
        add_product(high, left, Split<2>(b.high));
    } else {
        mma(low, a, b.low, REAL());
        mma(high, a, b.high, REAL());
    }
}

// Load 16 rows of a left operand from global memory, starting at element `step` * STEP. Rows from
// `count` on are zero.
__device__ inline void load_fragment_a(unsigned (&a)[4], const REAL *rows, idx stride, int count,
                                       int step) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        const int row = lane / 4 + i % 2 * 8,
                  at = step * STEP + (lane % 4 * 4 + i / 2 * 16) / (int)sizeof(REAL);
        a[i] = row < count ? to_operand(*(const unsigned *)(rows + row * stride + at)) : 0;
    }
}

// Load 32 bytes of each of 16 rows of a tile, from `row` on, as the columns of a right operand.
__device__ inline FragmentB transposed_rows(const REAL *row, int length) {
    const int lane = threadIdx.x;
    unsigned b[4];
    load_matrix(b, row + (lane % 8 + lane / 16 * 8) * length + lane / 8 % 2 * PACK);
    return {{to_operand(b[0]), to_operand(b[1])}, {to_operand(b[2]), to_operand(b[3])}};
}

// A 16 x 16 result, converted to the left operand of another matmul.
struct Weights {
    unsigned a[PARTS][4];
};
__device__ inline Weights weights(const float (&low)[4], const float (&high)[4]) {
    Weights w;
    if constexpr (sizeof(REAL) == 2) {
#pragma unroll
        for (int i = 0; i < 4; i++) {
            const float *from = i < 2 ? low : high;
            Pair pair;
            pair.v[0] = from[i % 2 * 2];
            pair.v[1] = from[i % 2 * 2 + 1];
            w.a[0][i] = word(pair);
        }
    } else { // number `place` of a fragment is column 2 place here, number place + 4 the next one
#pragma unroll
        for (int i = 0; i < 4; i++) {
            w.a[0][i] = to_operand(low[i % 2 * 2 + i / 2]);
            w.a[PARTS - 1][i] = to_operand(high[i % 2 * 2 + i / 2]);
        }
    }
    return w;
}

// Load 16 columns of 16 rows of a tile, from `corner` on, as the right operand of w.a[part].
__device__ inline FragmentB tile_columns(const REAL *corner, int length, int part) {
    const int lane = threadIdx.x;
    if constexpr (sizeof(REAL) == 2) {
        unsigned b[4];
        load_matrix_transposed(b, corner + lane % 16 * length + lane / 16 * 8);
        return {{b[0], b[1]}, {b[2], b[3]}};
    } else {
        const REAL *at = corner + (part * 8 + lane % 4 * 2) * length + lane / 4;
        return {{to_operand(at[0]), to_operand(at[length])},
                {to_operand(at[8]), to_operand(at[length + 8])}};
    }
}
