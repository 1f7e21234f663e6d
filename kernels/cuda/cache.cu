// Attention of single tokens over a paged KV cache. Each thread block handles PART tokens of a
// sequence, and a second kernel merges the partial results (flash decoding; Dao et al., 2023). The
// split depends only on token positions, so results do not depend on the rest of the batch.
#include "common.cuh"

#define PART 256 // tokens and threads per block
#define TEAM 8   // threads per key

// Elements of a cache that one thread loads at once.
template <int RUN, class T>
struct alignas(RUN * sizeof(T)) Run {
    T v[RUN];
};

__device__ inline int own_number() {
    return threadIdx.y * WARP + threadIdx.x;
}

// Reduce one value per thread (maximum or sum) over the block. All threads get the result.
template <class F>
__device__ inline ACC over_block(ACC mine, ACC *held, F join) {
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        mine = join(mine, __shfl_xor_sync(FULL, mine, offset));
    __syncthreads();
    if (threadIdx.x == 0) held[threadIdx.y] = mine;
    __syncthreads();
    ACC found = held[0];
    for (int i = 1; i < PART / WARP; i++) found = join(found, held[i]);
    return found;
}

// Dot product of a query and a key. The threads of a team take RUN elements each in turn.
template <int RUN, class T>
__device__ inline ACC part_of_dot(const ACC *query, const T *key, int dim) {
    ACC dot = ACC(0);
    for (int i = threadIdx.x % TEAM * RUN; i < dim; i += TEAM * RUN) {
        const Run<RUN, T> run = *(const Run<RUN, T> *)(key + i);
        for (int e = 0; e < RUN; e++) dot += query[i + e] * ACC(run.v[e]);
    }
    return dot;
}

// Write partial sums of weights times values to held (rows, dim), with RUN elements per thread.
// Return the number of rows filled.
template <int RUN, class T>
__device__ inline int part_of_sum(ACC *held, const ACC *weights, const T *values, const idx *places,
                                  int count, int dim) {
    const int wide = dim / RUN, rows = PART / wide, row = own_number() / wide,
              at = own_number() % wide * RUN;
    ACC sum[RUN];
    for (int e = 0; e < RUN; e++) sum[e] = ACC(0);
    if (row >= rows) return rows;
    for (int c = row; c < count; c += rows) {
        const Run<RUN, T> run = *(const Run<RUN, T> *)(values + places[c] * dim + at);
        for (int e = 0; e < RUN; e++) sum[e] += weights[c] * ACC(run.v[e]);
    }
    for (int e = 0; e < RUN; e++) held[row * dim + at + e] = sum[e];
    return rows;
}

// A floating-point cache (steps are null), or an int8 cache with its scales in steps.
template <class T>
struct Held {
    const T *keys;
    const float *key_steps;
    const T *values;
    const float *value_steps;
};

// tops[part, token, head] = the maximum score and the sum of exp(score - maximum); found[part,
// token, head] = the sum of the values weighted by these exponentials.
template <class T>
__device__ void attend(const REAL *q, Held<T> cache, ACC *found, ACC *tops, const i64 *table,
                       const i64 *owner, const i64 *visible, int tokens, int heads, int dim,
                       int columns, int block, ACC scale) {
    enum { RUN = 16 / sizeof(T) };
    __shared__ ACC query[PART], weights[PART], sums[PART * RUN], held[PART / WARP];
    __shared__ idx places[PART];
    const int pair = blockIdx.x % (tokens * heads), t = pair / heads, h = pair % heads,
              thread = own_number(), first = blockIdx.x / (tokens * heads) * PART,
              left = (int)visible[t] - first, count = left < PART ? left : PART;
    if (count <= 0) return; // the whole block
    const bool packed = dim % RUN == 0 && packable(cache.keys, cache.values);
    if (thread < dim) query[thread] = q[pair * dim + thread];
    if (thread < count) {
        const int c = first + thread;
        const idx number = (idx)table[owner[t] * columns + c / block];
        places[thread] = (number * block + c % block) * heads + h;
    }
    __syncthreads();
    for (int c = thread / TEAM; c < PART; c += PART / TEAM) {
        ACC dot = ACC(0);
        if (c < count) {
            const T *key = cache.keys + places[c] * dim;
            dot = packed ? part_of_dot<RUN>(query, key, dim) : part_of_dot<1>(query, key, dim);
        }
        for (int offset = TEAM / 2; offset > 0; offset /= 2)
            dot += __shfl_xor_sync(FULL, dot, offset);
        if (thread % TEAM == 0 && c < count)
            weights[c] = (cache.key_steps ? dot * ACC(cache.key_steps[places[c]]) : dot) * scale;
    }
    __syncthreads();
    const ACC score = weights[thread < count ? thread : 0],
              top = over_block(score, held, [](ACC a, ACC b) { return b > a || b != b ? b : a; }),
              weight = thread < count ? exp(score - top) : ACC(0),
              total = over_block(weight, held, [](ACC a, ACC b) { return a + b; });
    if (thread < count)
        weights[thread] =
            cache.value_steps ? weight * ACC(cache.value_steps[places[thread]]) : weight;
    __syncthreads();
    const int rows = packed ? part_of_sum<RUN>(sums, weights, cache.values, places, count, dim)
                            : part_of_sum<1>(sums, weights, cache.values, places, count, dim);
    __syncthreads();
    if (thread == 0) tops[blockIdx.x * 2] = top, tops[blockIdx.x * 2 + 1] = total;
    if (thread < dim) {
        ACC sum = ACC(0);
        for (int r = 0; r < rows; r++) sum += sums[r * dim + thread];
        found[(idx)blockIdx.x * dim + thread] = sum;
    }
}

extern "C" __global__ void cached_parts(const REAL *q, const REAL *keys, const REAL *values,
                                        ACC *found, ACC *tops, const i64 *table, const i64 *owner,
                                        const i64 *visible, i64 tokens, i64 slots, i64 heads,
                                        i64 dim, i64 rows, i64 columns, i64 block, i64 parts,
                                        ACC scale) {
    const Held<REAL> cache = {keys, nullptr, values, nullptr};
    attend(q, cache, found, tops, table, owner, visible, (int)tokens, (int)heads, (int)dim,
           (int)columns, (int)block, scale);
}

extern "C" __global__ void cached_parts_int8(const REAL *q, const i8 *keys, const float *key_steps,
                                             const i8 *values, const float *value_steps, ACC *found,
                                             ACC *tops, const i64 *table, const i64 *owner,
                                             const i64 *visible, i64 tokens, i64 slots, i64 heads,
                                             i64 dim, i64 rows, i64 columns, i64 block, i64 parts,
                                             ACC scale) {
    const Held<i8> cache = {keys, key_steps, values, value_steps};
    attend(q, cache, found, tops, table, owner, visible, (int)tokens, (int)heads, (int)dim,
           (int)columns, (int)block, scale);
}

// Merge the partial results, with one warp per token and head.
extern "C" __global__ void cached_join(const ACC *found, const ACC *tops, REAL *out,
                                       const i64 *visible, i64 tokens, i64 heads, i64 dim,
                                       i64 parts) {
    const int pairs = (int)(tokens * heads), size = (int)dim;
    FOR_ROWS(pair, pairs) {
        const int count = (int)((visible[pair / (int)heads] + PART - 1) / PART);
        ACC top = tops[pair * 2], total = ACC(0);
        for (int p = 1; p < count; p++) {
            const ACC other = tops[(p * pairs + pair) * 2];
            top = other > top || other != other ? other : top;
        }
        for (int p = 0; p < count; p++) {
            const ACC *own = tops + (p * pairs + pair) * 2;
            total += own[1] * exp(own[0] - top);
        }
        for (int i = threadIdx.x; i < size; i += WARP) {
            ACC sum = ACC(0);
            for (int p = 0; p < count; p++)
                sum += found[((idx)p * pairs + pair) * size + i] *
                       exp(tops[(p * pairs + pair) * 2] - top);
            out[(idx)pair * size + i] = count ? sum / total : ACC(0);
        }
    }
}

// Quantize one head of a token to int8 with one scale; see attention_impl.h.
__device__ inline void to_bytes(const REAL *x, i8 *to, float *step, idx dim) {
    float peak = 0, wrong = 0;
    for (idx i = threadIdx.x; i < dim; i += WARP) {
        const float size = fabsf(float(ACC(x[i])));
        if (!(size <= 3.4028234e38f)) wrong = 1;
        peak = fmaxf(peak, size);
    }
    for (int mask = WARP / 2; mask; mask /= 2) {
        peak = fmaxf(peak, __shfl_xor_sync(FULL, peak, mask));
        wrong = fmaxf(wrong, __shfl_xor_sync(FULL, wrong, mask));
    }
    const bool bad = wrong > 0, zero = !(peak > 1e-36f);
    const float inverse = bad || zero ? 0.0f : 127.0f / peak;
    for (idx i = threadIdx.x; i < dim; i += WARP)
        to[i] = i8(bad ? 0 : int(rintf(float(ACC(x[i])) * inverse)));
    if (threadIdx.x == 0) *step = bad ? nanf("") : zero ? 0.0f : peak / 127.0f;
}

extern "C" __global__ void cache_int8(const REAL *x, const i64 *at, i8 *keys, float *key_steps,
                                      i8 *values, float *value_steps, i64 tokens, i64 slots,
                                      i64 heads, i64 dim) {
    FOR_ROWS(job, tokens * heads) {
        const idx many = (idx)heads, size = (idx)dim, t = job / many, h = job % many,
                  to = (idx)at[t] * many + h;
        const REAL *key = x + ((3 * t + 1) * many + h) * size;
        to_bytes(key, keys + to * size, key_steps + to, size);
        to_bytes(key + many * size, values + to * size, value_steps + to, size);
    }
}

// Write the keys and values of tokens to their cache slots.
extern "C" __global__ void cache_rows(const REAL *x, const i64 *at, REAL *keys, REAL *values,
                                      i64 tokens, i64 slots, i64 heads, i64 dim) {
    const idx wide = (idx)(heads * dim);
    FOR_EACH(i, tokens * wide) {
        const idx t = i / wide, c = i % wide, to = (idx)at[t] * wide + c;
        keys[to] = x[(3 * t + 1) * wide + c];
        values[to] = x[(3 * t + 2) * wide + c];
    }
}
