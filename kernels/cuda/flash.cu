// Flash attention on tensor cores (Dao et al., 2022; Dao, 2023).
// Layouts are as in kernels/cpu/attention_impl.h.
#include "flash.cuh"

// Online softmax update for one tile of keys. Each row tracks its running maximum (`shift`, as a
// base-2 exponent) and its sum of exponentials. A fully masked tile leaves a row bitwise unchanged.
// `factor` converts scores to base-2 exponents. `__fmul_rn` is never fused with an addition: the
// compiler would fuse only in some registers, so a row's bits would depend on its place in a warp.
__device__ inline void online_softmax(float (&scores)[CHUNK / 8][4], float (&sums)[HEAD / 8][4],
                                      float (&top)[2], float (&shift)[2], float (&total)[2],
                                      float factor) {
#pragma unroll
    for (int r = 0; r < 2; r++) {
        float highest = top[r];
#pragma unroll
        for (int i = 0; i < CHUNK / 8; i++)
            highest = fmaxf(highest, fmaxf(scores[i][r * 2], scores[i][r * 2 + 1]));
        highest = fmaxf(highest, __shfl_xor_sync(FULL, highest, 1));
        highest = fmaxf(highest, __shfl_xor_sync(FULL, highest, 2));
        const float newer = highest == MASKED_SCORE ? 0.0f : __fmul_rn(highest, factor),
                    shrink = top[r] == MASKED_SCORE ? 0.0f : exp2f(shift[r] - newer);
        top[r] = highest;
        shift[r] = newer;
#pragma unroll
        for (int i = 0; i < HEAD / 8; i++)
#pragma unroll
            for (int c = r * 2; c < r * 2 + 2; c++) sums[i][c] = __fmul_rn(sums[i][c], shrink);
        total[r] = __fmul_rn(total[r], shrink);
#pragma unroll
        for (int i = 0; i < CHUNK / 8; i++)
#pragma unroll
            for (int c = r * 2; c < r * 2 + 2; c++)
                total[r] += scores[i][c] = exp2f(scores[i][c] * factor - newer);
    }
}

// Mask the scores. The first row sees `least` columns; if causal, each later row sees one more.
__device__ inline void mask_scores(float (&scores)[CHUNK / 8][4], int least, int causal) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int i = 0; i < CHUNK / 8; i++)
#pragma unroll
        for (int c = 0; c < 4; c++) {
            const int row = lane / 4 + c / 2 * 8, column = i * 8 + lane % 4 * 2 + c % 2;
            if (column >= least + (causal ? row : 0)) scores[i][c] = MASKED_SCORE;
        }
}

// scores += the queries of a warp times CHUNK keys.
__device__ inline void score(float (&scores)[WARP_TILES][CHUNK / 8][4],
                             const WarpRows (&query)[WARP_TILES], const REAL *keys) {
#pragma unroll
    for (int i = 0; i < CHUNK / 8; i += 2)
#pragma unroll UNROLLED_STEPS
        for (int step = 0; step < STEPS; step++) {
            const FragmentB key =
                transposed_rows(keys + i * 8 * TILE_STRIDE + step * STEP, TILE_STRIDE);
#pragma unroll
            for (int s = 0; s < WARP_TILES; s++)
                query[s].multiply(scores[s][i], scores[s][i + 1], step, key);
        }
}

// sums += the exponentiated scores times CHUNK values.
__device__ inline void add_values(float (&sums)[WARP_TILES][HEAD / 8][4],
                                  const float (&scores)[WARP_TILES][CHUNK / 8][4],
                                  const REAL *values) {
#pragma unroll
    for (int i = 0; i < CHUNK / 8; i += 2) {
        Weights w[WARP_TILES];
#pragma unroll
        for (int s = 0; s < WARP_TILES; s++) w[s] = weights(scores[s][i], scores[s][i + 1]);
#pragma unroll
        for (int c = 0; c < HEAD / 8; c += 2)
#pragma unroll
            for (int part = 0; part < PARTS; part++) {
                const FragmentB value =
                    tile_columns(values + i * 8 * TILE_STRIDE + c * 8, TILE_STRIDE, part);
#pragma unroll
                for (int s = 0; s < WARP_TILES; s++)
                    mma_16x16(sums[s][c], sums[s][c + 1], w[s].a[part], value);
            }
    }
}

extern "C" __global__ void __launch_bounds__(WARPS *WARP, RESIDENT)
    attention_flash(const REAL *q, const REAL *k, const REAL *v, REAL *out, ACC *lse,
                    const attention_geometry g, ACC scale, int causal, int exact, int warps) {
    alignas(16) __shared__ Tile keys[2], values[2];
    const Rows block = block_rows(g, g.tq, causal);
    const int lane = threadIdx.x, tq = (int)g.tq, tk = (int)g.tk,
              first = block.first + threadIdx.y * WARP_ROWS, later = tk - tq;
    const int last = block.first + WARPS * WARP_ROWS < tq ? block.first + WARPS * WARP_ROWS : tq,
              all = causal ? last + later : tk;
    const int least = causal ? first + 1 + later : tk; // keys that the first row of the warp sees
    idx start = head_start(g, block.pair, g.tk, g.kv_stride);
    const int stride = (int)g.kv_stride;
    WarpRows query[WARP_TILES];
    float sums[WARP_TILES][HEAD / 8][4] = {}, top[WARP_TILES][2], shift[WARP_TILES][2] = {},
                                  total[WARP_TILES][2] = {};
    q += head_start(g, block.pair, g.tq, g.q_stride);
#pragma unroll
    for (int s = 0, row = first; s < WARP_TILES; s++, row += 16) {
        query[s].load(q + row * (idx)g.q_stride, g.q_stride, tq - row);
        top[s][0] = top[s][1] = MASKED_SCORE;
    }
    load_tile(keys[0], k + start, stride, all);
    load_tile(values[0], v + start, stride, all);
    copy_commit();
    for (int j = 0; j < all; j += TILE_ROWS) {
        const int turn = j / TILE_ROWS % 2, next = j + TILE_ROWS;
        copy_wait<0>();
        __syncthreads();
        if (next < all) {
            start += TILE_ROWS * stride;
            load_tile(keys[turn ^ 1], k + start, stride, all - next);
            load_tile(values[turn ^ 1], v + start, stride, all - next);
            copy_commit();
        }
#pragma unroll 1
        for (int at = 0; at < TILE_ROWS; at += CHUNK) {
            const int key = j + at;
            if (key >= least + (causal ? WARP_ROWS - 1 : 0))
                break; // the whole warp sees none of them
            float scores[WARP_TILES][CHUNK / 8][4] = {};
            score(scores, query, keys[turn] + at * TILE_STRIDE);
#pragma unroll
            for (int s = 0; s < WARP_TILES; s++) {
                const int visible = least - key + (causal ? s * 16 : 0);
                if (visible < CHUNK) mask_scores(scores[s], visible, causal);
                online_softmax(scores[s], sums[s], top[s], shift[s], total[s], scale * LOG2E);
            }
            add_values(sums, scores, values[turn] + at * TILE_STRIDE);
        }
    }
    const idx wide = (idx)g.heads * HEAD;
    out += head_start(g, block.pair, g.tq, wide);
#pragma unroll
    for (int s = 0, row = first; s < WARP_TILES; s++, row += 16) {
        float share[2];
#pragma unroll
        for (int r = 0; r < 2; r++) {
            float sum = total[s][r] + __shfl_xor_sync(FULL, total[s][r], 1);
            sum += __shfl_xor_sync(FULL, sum, 2);
            const int t = row + lane / 4 + r * 8;
            share[r] = sum == 0 ? 0 : 1 / sum;
            if (t < tq && lane % 4 == 0)
                lse[(idx)block.pair * tq + t] = top[s][r] * scale + logf(sum);
        }
        store_rows(out + row * wide, wide, tq - row, sums[s], share[0], share[1]);
    }
}
