// Backward pass of flash attention (Dao et al., 2022).
// Two kernels without atomics keep results bitwise reproducible. The first runs over queries and
// also writes `along`, the dot product of each row of out with its gradient. The second runs over
// keys.
#include "flash.cuh"

// Dot products of the 16 rows of a warp with 16 rows of a tile.
__device__ inline void products(float (&found)[2][4], const WarpRows &own, const REAL *rows) {
#pragma unroll
    for (int i = 0; i < 4; i++) found[0][i] = found[1][i] = 0;
#pragma unroll UNROLLED_STEPS
    for (int step = 0; step < STEPS; step++)
        own.multiply(found[0], found[1], step, transposed_rows(rows + step * STEP, TILE_STRIDE));
}

// sums (16, HEAD) += factors (16, 16) times 16 rows of a tile.
__device__ inline void gather(float (&sums)[HEAD / 8][4], const float (&factors)[2][4],
                              const REAL *rows) {
    const Weights w = weights(factors[0], factors[1]);
#pragma unroll
    for (int c = 0; c < HEAD / 8; c += 2)
#pragma unroll
        for (int part = 0; part < PARTS; part++)
            mma_16x16(sums[c], sums[c + 1], w.a[part],
                      tile_columns(rows + c * 8, TILE_STRIDE, part));
}

// Row-wise dot products of two arrays. Each lane gets rows lane / 4 and lane / 4 + 8.
__device__ inline void row_products(float (&found)[2], const REAL *a, const REAL *b, idx stride,
                                    int count) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const idx row = lane / 4 + r * 8;
        found[r] = 0;
        if (row < count)
            for (int c = lane % 4 * PACK; c < HEAD; c += 4 * PACK) {
                const Pack x = *(const Pack *)(a + row * stride + c),
                           y = *(const Pack *)(b + row * stride + c);
#pragma unroll
                for (int i = 0; i < PACK; i++) found[r] += float(x.v[i]) * float(y.v[i]);
            }
        found[r] += __shfl_xor_sync(FULL, found[r], 1);
        found[r] += __shfl_xor_sync(FULL, found[r], 2);
    }
}

__device__ inline void mask_scores(float (&scores)[2][4], int least, int causal) {
    const int lane = threadIdx.x;
#pragma unroll
    for (int i = 0; i < 8; i++) {
        const int row = lane / 4 + i % 4 / 2 * 8, column = i / 4 * 8 + lane % 4 * 2 + i % 2;
        if (column >= least + (causal ? row : 0)) scores[i / 4][i % 4] = 0;
    }
}

extern "C" __global__ void __launch_bounds__(WARPS *WARP, RESIDENT)
    attention_flash_q(const REAL *dout, const REAL *q, const REAL *k, const REAL *v,
                      const REAL *out, const ACC *lse, ACC *along, REAL *dq,
                      const attention_geometry g, ACC scale, int causal, int exact) {
    alignas(16) __shared__ Tile keys[2], values[2];
    const Rows block = block_rows(g, g.tq, causal);
    const int lane = threadIdx.x, tq = (int)g.tq, tk = (int)g.tk,
              first = block.first + threadIdx.y * WARP_ROWS, later = tk - tq,
              last = block.first + WARPS * WARP_ROWS < tq ? block.first + WARPS * WARP_ROWS : tq,
              all = causal ? last + later : tk, least = causal ? first + 1 + later : tk,
              stride = (int)g.kv_stride;
    idx start = head_start(g, block.pair, g.tk, g.kv_stride);
    const idx wide = (idx)g.heads * HEAD, at = head_start(g, block.pair, g.tq, wide) + first * wide,
              query_at = head_start(g, block.pair, g.tq, g.q_stride) + first * (idx)g.q_stride;
    WarpRows query, grad;
    query.load(q + query_at, g.q_stride, tq - first);
    grad.load(dout + at, wide, tq - first);
    float sums[HEAD / 8][4] = {}, dot[2], shift[2];
    row_products(dot, dout + at, out + at, wide, tq - first);
#pragma unroll
    for (int r = 0; r < 2; r++) {
        const int t = first + lane / 4 + r * 8;
        shift[r] = t < tq ? lse[(idx)block.pair * tq + t] * LOG2E : 0;
        if (t < tq && lane % 4 == 0) along[(idx)block.pair * tq + t] = dot[r];
    }
    load_tile(keys[0], k + start, stride, all);
    load_tile(values[0], v + start, stride, all);
    copy_commit();
    for (int j = 0; j < all; j += TILE_ROWS) {
        const int turn = j / TILE_ROWS % 2;
        copy_wait<0>();
        __syncthreads();
        if (j + TILE_ROWS < all) {
            start += TILE_ROWS * stride;
            load_tile(keys[turn ^ 1], k + start, stride, all - j - TILE_ROWS);
            load_tile(values[turn ^ 1], v + start, stride, all - j - TILE_ROWS);
            copy_commit();
        }
#pragma unroll 1
        for (int part = 0; part < TILE_ROWS; part += 16) {
            const int key = j + part;
            if (key >= least + (causal ? WARP_ROWS - 1 : 0))
                break; // the whole warp sees none of them
            float scores[2][4], change[2][4];
            products(scores, query, keys[turn] + part * TILE_STRIDE);
            products(change, grad, values[turn] + part * TILE_STRIDE);
#pragma unroll
            for (int i = 0; i < 8; i++) {
                const int r = i % 4 / 2;
                float &score = scores[i / 4][i % 4];
                score = exp2f(score * (scale * LOG2E) - shift[r]) * (change[i / 4][i % 4] - dot[r]);
            }
            if (key + 16 > least) mask_scores(scores, least - key, causal);
            gather(sums, scores, keys[turn] + part * TILE_STRIDE);
        }
    }
    store_rows(dq + query_at, g.q_stride, tq - first, sums, scale, scale);
}

extern "C" __global__ void __launch_bounds__(WARPS *WARP, 1)
    attention_flash_kv(const REAL *dout, const REAL *q, const REAL *k, const REAL *v,
                       const ACC *lse, const ACC *along, REAL *dk, REAL *dv,
                       const attention_geometry g, ACC scale, int causal, int exact) {
    alignas(16) __shared__ Tile queries[2], grads[2];
    __shared__ float shifts[2][TILE_ROWS], dots[2][TILE_ROWS];
    const Rows block = block_rows(g, g.tk, false);
    const int lane = threadIdx.x, thread = threadIdx.y * WARP + lane, tq = (int)g.tq,
              tk = (int)g.tk, first = block.first + threadIdx.y * WARP_ROWS, later = tk - tq,
              begin = causal && block.first > later ? block.first - later : 0;
    const idx wide = (idx)g.heads * HEAD, rows = (idx)block.pair * tq,
              at = head_start(g, block.pair, g.tk, g.kv_stride) + first * (idx)g.kv_stride;
    WarpRows key, value;
    key.load(k + at, g.kv_stride, tk - first);
    value.load(v + at, g.kv_stride, tk - first);
    float key_sums[HEAD / 8][4] = {}, value_sums[HEAD / 8][4] = {};
    q += head_start(g, block.pair, g.tq, g.q_stride) + begin * (idx)g.q_stride;
    dout += head_start(g, block.pair, g.tq, wide) + begin * wide;
    const auto load = [&](int turn, int t) {
        load_tile(queries[turn], q, (int)g.q_stride, tq - t);
        load_tile(grads[turn], dout, (int)wide, tq - t);
        q += TILE_ROWS * (int)g.q_stride, dout += TILE_ROWS * (int)wide;
        copy_commit();
        if (thread < TILE_ROWS) {
            const bool valid = t + thread < tq;
            shifts[turn][thread] = valid ? lse[rows + t + thread] * LOG2E : -MASKED_SCORE;
            dots[turn][thread] = valid ? along[rows + t + thread] : 0;
        }
    };
    load(0, begin);
    for (int t = begin; t < tq; t += TILE_ROWS) {
        const int turn = (t - begin) / TILE_ROWS % 2;
        copy_wait<0>();
        __syncthreads();
        if (t + TILE_ROWS < tq) load(turn ^ 1, t + TILE_ROWS);
#pragma unroll 1
        for (int part = 0; part < TILE_ROWS && t + part < tq; part += 16) {
            const int seen = t + part + 1 + later - first; // rows that the first query sees
            if (causal && seen + 15 <= 0) continue;
            float scores[2][4], change[2][4];
            products(scores, key, queries[turn] + part * TILE_STRIDE);
            products(change, value, grads[turn] + part * TILE_STRIDE);
#pragma unroll
            for (int i = 0; i < 8; i++) {
                const int row = lane / 4 + i % 4 / 2 * 8, column = i / 4 * 8 + lane % 4 * 2 + i % 2;
                float &score = scores[i / 4][i % 4], &slope = change[i / 4][i % 4];
                score = !causal || row < seen + column
                            ? exp2f(score * (scale * LOG2E) - shifts[turn][part + column])
                            : 0;
                slope = score * (slope - dots[turn][part + column]);
            }
            gather(value_sums, scores, grads[turn] + part * TILE_STRIDE);
            gather(key_sums, change, queries[turn] + part * TILE_STRIDE);
        }
    }
    store_rows(dk + at, g.kv_stride, tk - first, key_sums, scale, scale);
    store_rows(dv + at, g.kv_stride, tk - first, value_sums, 1, 1);
}
