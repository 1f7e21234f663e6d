// Attention that never materializes the score matrix (Dao et al., 2022). Layouts are as in
// kernels/cpu/attention_impl.h.
//
// A block handles 8 queries (or keys) of one head, one per warp. Keys and values (or queries and
// gradients) pass through shared memory in tiles that all warps use. Each lane computes the score
// of one tile row, so dot products need no shuffles. The head dimension is at most 256, or 8
// elements per lane.
#include "common.cuh"

#define MAX_EACH 8
#define WARPS 8
#define TILE (16000 / (int)sizeof(ACC))
// Loop over a lane's elements of a head: its e-th element has index c.
#define FOR_MINE(e, c, dim) \
    for (int e = 0, c = threadIdx.x; e < MAX_EACH && c < (dim); e++, c += WARP)

// Return the number of blocks for `rows` rows, at WARPS rows per block.
__device__ inline idx groups(idx rows) {
    return (rows + WARPS - 1) / WARPS;
}

// Copy rows [first, first + count) of a strided matrix to a tile, whose odd row length avoids bank
// conflicts.
__device__ inline void load_tile(ACC *tile, const REAL *from, idx first, int count, idx stride,
                                 int dim) {
    for (int i = threadIdx.y * WARP + threadIdx.x; i < count * dim; i += WARPS * WARP)
        tile[i / dim * (dim | 1) + i % dim] = from[(first + i / dim) * stride + i % dim];
}

__device__ inline ACC row_product(const ACC *row, const ACC *other, int dim) {
    ACC sum = ACC(0);
    for (int c = 0; c < dim; c++) sum += row[c] * other[c];
    return sum;
}

extern "C" __global__ void attention_forward(const REAL *q, const REAL *k, const REAL *v, REAL *out,
                                             ACC *lse, const attention_geometry g, ACC scale,
                                             int causal) {
    __shared__ ACC keys[TILE], values[TILE], queries[WARPS][256];
    const idx heads = g.heads, tq = g.tq, tk = g.tk, q_row = g.q_stride, kv_row = g.kv_stride;
    const int dim = (int)g.dim, most = TILE / (dim | 1), tile = most < WARP ? most : WARP,
              lane = threadIdx.x;
    ACC *query = queries[threadIdx.y];
    const idx groups_each = groups(tq);
    for (idx group = blockIdx.x; group < g.n * heads * groups_each; group += gridDim.x) {
        const idx h = group / groups_each % heads, b = group / groups_each / heads,
                  first = group % groups_each * WARPS;
        const idx t = first + threadIdx.y, last = first + WARPS < tq ? first + WARPS : tq;
        const idx wanted = t >= tq  ? 0
                           : causal ? t + 1 + tk - tq
                                    : tk,
                  all = causal ? last + tk - tq : tk;
        const REAL *all_keys = k + b * tk * kv_row + h * dim,
                   *all_values = v + b * tk * kv_row + h * dim;
        ACC sum[MAX_EACH], top = ACC(0), total = ACC(0);
        for (int e = 0; e < MAX_EACH; e++) sum[e] = ACC(0);
        if (t < tq)
            FOR_MINE(e, c, dim) query[c] = q[(b * tq + t) * q_row + h * dim + c] * scale;
        for (idx j = 0; j < all; j += tile) {
            const int count = (int)(all - j < tile ? all - j : tile);
            __syncthreads();
            load_tile(keys, all_keys, j, count, kv_row, dim);
            load_tile(values, all_values, j, count, kv_row, dim);
            __syncthreads();
            const bool seen = lane < count && j + lane < wanted;
            const ACC s = seen ? row_product(keys + lane * (dim | 1), query, dim) : ACC(0);
            const bool any = (j < wanted), before = (total > ACC(0));
            const ACC highest = warp_max(seen ? s : ACC(-1e30)), newer = !any ? top
                                                                         : before && top > highest
                                                                             ? top
                                                                             : highest;
            const ACC weight = seen ? exp(s - newer) : ACC(0),
                      shrink = before ? exp(top - newer) : ACC(1);
            total = total * shrink + warp_all_sum(weight);
            for (int e = 0; e < MAX_EACH; e++) sum[e] *= shrink;
            for (int r = 0; r < count; r++) {
                const ACC w = __shfl_sync(FULL, weight, r);
                FOR_MINE(e, c, dim) sum[e] += w * values[r * (dim | 1) + c];
            }
            top = newer;
        }
        if (t < tq) {
            FOR_MINE(e, c, dim)
                out[((b * tq + t) * heads + h) * dim + c] = wanted > 0 ? sum[e] / total : ACC(0);
            if (lane == 0) lse[(b * heads + h) * tq + t] = top + log(total);
        }
    }
}

// Query gradients: one warp per query, looping over tiles of keys and values.
extern "C" __global__ void attention_backward_q(const REAL *dout, const REAL *q, const REAL *k,
                                                const REAL *v, const REAL *out, const ACC *lse,
                                                REAL *dq, const attention_geometry g, ACC scale,
                                                int causal) {
    __shared__ ACC keys[TILE / 2], values[TILE / 2], queries[WARPS][256], grads[WARPS][256];
    const idx heads = g.heads, tq = g.tq, tk = g.tk, q_row = g.q_stride, kv_row = g.kv_stride;
    const int dim = (int)g.dim, most = TILE / 2 / (dim | 1), tile = most < WARP ? most : WARP,
              lane = threadIdx.x;
    ACC *query = queries[threadIdx.y], *grad = grads[threadIdx.y];
    const idx groups_each = groups(tq);
    for (idx group = blockIdx.x; group < g.n * heads * groups_each; group += gridDim.x) {
        const idx h = group / groups_each % heads, b = group / groups_each / heads,
                  first = group % groups_each * WARPS;
        const idx t = first + threadIdx.y, last = first + WARPS < tq ? first + WARPS : tq,
                  at = ((b * tq + t) * heads + h) * dim;
        const idx wanted = t >= tq  ? 0
                           : causal ? t + 1 + tk - tq
                                    : tk,
                  all = causal ? last + tk - tq : tk;
        const REAL *all_keys = k + b * tk * kv_row + h * dim,
                   *all_values = v + b * tk * kv_row + h * dim;
        ACC sum[MAX_EACH], along = ACC(0), shift = ACC(0);
        for (int e = 0; e < MAX_EACH; e++) sum[e] = ACC(0);
        if (t < tq) {
            FOR_MINE(e, c, dim) {
                query[c] = q[(b * tq + t) * q_row + h * dim + c] * scale;
                grad[c] = dout[at + c];
                along += grad[c] * out[at + c];
            }
            shift = lse[(b * heads + h) * tq + t];
        }
        along = warp_all_sum(along);
        for (idx j = 0; j < all; j += tile) {
            const int count = (int)(all - j < tile ? all - j : tile);
            __syncthreads();
            load_tile(keys, all_keys, j, count, kv_row, dim);
            load_tile(values, all_values, j, count, kv_row, dim);
            __syncthreads();
            ACC d = ACC(0);
            if (lane < count && j + lane < wanted) {
                const ACC p = exp(row_product(keys + lane * (dim | 1), query, dim) - shift);
                d = p * (row_product(values + lane * (dim | 1), grad, dim) - along) * scale;
            }
            for (int r = 0; r < count; r++) {
                const ACC w = __shfl_sync(FULL, d, r);
                FOR_MINE(e, c, dim) sum[e] += w * keys[r * (dim | 1) + c];
            }
        }
        if (t < tq)
            FOR_MINE(e, c, dim) dq[(b * tq + t) * q_row + h * dim + c] = sum[e];
    }
}

// Key and value gradients: one warp per key, looping over tiles of queries and output gradients.
extern "C" __global__ void attention_backward_kv(const REAL *dout, const REAL *q, const REAL *k,
                                                 const REAL *v, const REAL *out, const ACC *lse,
                                                 REAL *dk, REAL *dv, const attention_geometry g,
                                                 ACC scale, int causal) {
    __shared__ ACC queries[TILE / 2], grads[TILE / 2], along[WARP], mine_k[WARPS][256],
        mine_v[WARPS][256];
    const idx heads = g.heads, tq = g.tq, tk = g.tk, q_row = g.q_stride, kv_row = g.kv_stride;
    const int dim = (int)g.dim, most = TILE / 2 / (dim | 1), tile = most < WARP ? most : WARP,
              lane = threadIdx.x;
    ACC *key = mine_k[threadIdx.y], *value = mine_v[threadIdx.y];
    const idx groups_each = groups(tk);
    for (idx group = blockIdx.x; group < g.n * heads * groups_each; group += gridDim.x) {
        const idx h = group / groups_each % heads, b = group / groups_each / heads,
                  first = group % groups_each * WARPS;
        const idx j = first + threadIdx.y, at = (b * tk + j) * kv_row + h * dim, rows = b * tq,
                  wide = heads * dim;
        const idx earliest =
            causal ? first - (tk - tq) : 0; // the first query that sees any of the block's keys
        const REAL *all_queries = q + rows * q_row + h * dim,
                   *all_grads = dout + (rows * heads + h) * dim,
                   *all_outs = out + (rows * heads + h) * dim;
        ACC sum_k[MAX_EACH], sum_v[MAX_EACH];
        for (int e = 0; e < MAX_EACH; e++) sum_k[e] = sum_v[e] = ACC(0);
        if (j < tk)
            FOR_MINE(e, c, dim) {
                key[c] = k[at + c] * scale;
                value[c] = v[at + c];
            }
        for (idx t = earliest < 0 ? 0 : earliest; t < tq; t += tile) {
            const int count = (int)(tq - t < tile ? tq - t : tile);
            __syncthreads();
            load_tile(queries, all_queries, t, count, q_row, dim);
            load_tile(grads, all_grads, t, count, wide, dim);
            for (int r = threadIdx.y; r < count; r += WARPS) {
                ACC part = ACC(0);
                FOR_MINE(e, c, dim)
                    part += all_grads[(t + r) * wide + c] * all_outs[(t + r) * wide + c];
                part = warp_all_sum(part);
                if (lane == 0) along[r] = part;
            }
            __syncthreads();
            ACC p = ACC(0), d = ACC(0);
            if (lane < count && j < tk && (!causal || t + lane >= j - (tk - tq))) {
                p = exp(row_product(queries + lane * (dim | 1), key, dim) -
                        lse[(b * heads + h) * tq + t + lane]);
                d = p * (row_product(grads + lane * (dim | 1), value, dim) - along[lane]) * scale;
            }
            for (int r = 0; r < count; r++) {
                const ACC wp = __shfl_sync(FULL, p, r), wd = __shfl_sync(FULL, d, r);
                FOR_MINE(e, c, dim) {
                    sum_v[e] += wp * grads[r * (dim | 1) + c];
                    sum_k[e] += wd * queries[r * (dim | 1) + c];
                }
            }
        }
        __syncthreads();
        if (j < tk)
            FOR_MINE(e, c, dim) {
                dk[at + c] = sum_k[e];
                dv[at + c] = sum_v[e];
            }
    }
}
