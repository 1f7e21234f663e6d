// Tensor-core matmuls of shared-memory tiles (mma.cuh), for 16-bit types and float. A warp owns 16
// rows, and one instruction reduces over 32 bytes of a row. A 16 x 16 result is two 16 x 8
// fragments.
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

// Convert a register to instruction input: floats are rounded to TF32, 16-bit values are unchanged.
__device__ inline unsigned readable(unsigned bits) {
    if constexpr (sizeof(REAL) == 2) return bits;
    float value;
    memcpy(&value, &bits, 4);
    return tf32(value);
}

// Load 16 rows of a left operand from global memory, starting at element `step` * STEP. Rows from
// `count` on are zero.
__device__ inline void load_factor(unsigned (&a)[4], const REAL *rows, idx stride, int count,
                                   int step) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        const int row = lane / 4 + i % 2 * 8,
                  at = step * STEP + (lane % 4 * 4 + i / 2 * 16) / (int)sizeof(REAL);
        a[i] = row < count ? readable(*(const unsigned *)(rows + row * stride + at)) : 0;
    }
}

// 16 x 16 sums += a times 32 bytes of each of 16 rows of a tile, from `row` on, `length` apart.
__device__ inline void times_rows(float (&low)[4], float (&high)[4], const unsigned (&a)[4],
                                  const REAL *row, int length) {
    const int lane = threadIdx.x;
    unsigned b[4];
    load_matrix(b, row + (lane % 8 + lane / 16 * 8) * length + lane / 8 % 2 * PACK);
    const unsigned left[2] = {readable(b[0]), readable(b[1])},
                   right[2] = {readable(b[2]), readable(b[3])};
    mma(low, a, left, REAL());
    mma(high, a, right, REAL());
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
            w.a[0][i] = tf32(low[i % 2 * 2 + i / 2]);
            w.a[PARTS - 1][i] = tf32(high[i % 2 * 2 + i / 2]);
        }
    }
    return w;
}

// d += w times 16 columns of 16 rows of a tile, from `corner` on.
__device__ inline void times_columns(float (&low)[4], float (&high)[4], const Weights &w,
                                     const REAL *corner, int length) {
    const int lane = threadIdx.x;
    if constexpr (sizeof(REAL) == 2) {
        unsigned b[4];
        load_matrix_transposed(b, corner + lane % 16 * length + lane / 16 * 8);
        const unsigned left[2] = {b[0], b[1]}, right[2] = {b[2], b[3]};
        mma(low, w.a[0], left, REAL());
        mma(high, w.a[0], right, REAL());
    } else {
#pragma unroll
        for (int part = 0; part < PARTS; part++) {
            const REAL *at = corner + (part * 8 + lane % 4 * 2) * length + lane / 4;
            const unsigned left[2] = {tf32(at[0]), tf32(at[length])},
                           right[2] = {tf32(at[8]), tf32(at[length + 8])};
            mma(low, w.a[part], left, REAL());
            mma(high, w.a[part], right, REAL());
        }
    }
}
