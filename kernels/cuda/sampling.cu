// Samples the next token from logits, like mpidl.generation.sampling but without sorting.
// Thresholds on the cumulative probability are found by a bitwise search. Sums use integers, so
// they do not depend on the order of threads.
#include "common.cuh"

typedef unsigned long long u64;
#define KEY_BITS (sizeof(REAL) == 2 ? 16 : 32)

// Convert logits to integer keys with the same ordering, and back.
__device__ inline unsigned key_of(REAL x) {
    unsigned bits = 0;
    if constexpr (sizeof(REAL) == 2) {
        memcpy(&bits, &x, 2);
        return bits ^ (bits >> 15 ? 0xffffu : 0x8000u);
    }
    const float value = float(x) + 0.0f; // -0 is 0
    memcpy(&bits, &value, 4);
    return bits ^ (bits >> 31 ? ~0u : 1u << 31);
}
__device__ inline float value_of(unsigned key) {
    if constexpr (sizeof(REAL) == 2) {
        const unsigned short bits = (unsigned short)(key ^ (key >> 15 ? 0x8000u : 0xffffu));
        REAL x;
        memcpy(&x, &bits, 2);
        return float(x);
    }
    const unsigned bits = key ^ (key >> 31 ? 1u << 31 : ~0u);
    float value;
    memcpy(&value, &bits, 4);
    return value;
}

// A sum over the block, on all threads.
__device__ inline u64 block_sum(u64 mine, u64 *held) {
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        mine += __shfl_xor_sync(FULL, mine, offset);
    __syncthreads();
    if (threadIdx.x % WARP == 0) held[threadIdx.x / WARP] = mine;
    __syncthreads();
    u64 sum = 0;
    for (int i = 0; i < BLOCK / WARP; i++) sum += held[i];
    return sum;
}

// The logits of one sequence. A logit's weight is 2^40 times its probability relative to the most
// probable token. If `slope` is 0, all weights are 1.
struct Row {
    const REAL *x;
    int cols;
    float top;
    u64 *held;

    __device__ u64 weight(float value, float slope) const {
        return slope == 0 ? 1 : (u64)(exp2f((value - top) * slope) * 1099511627776.0f);
    }
    // Return the total weight of the logits whose keys are at least `key`.
    __device__ u64 above(unsigned key, float slope) const {
        u64 sum = 0;
        for (int i = threadIdx.x; i < cols; i += BLOCK)
            if (key_of(x[i]) >= key) sum += weight(float(x[i]), slope);
        return block_sum(sum, held);
    }
    // Return the key of the first logit, in descending order, at which the cumulative weight
    // exceeds `limit`.
    __device__ unsigned reach(u64 limit, float slope) const {
        unsigned key = 0;
        for (int bit = KEY_BITS - 1; bit >= 0; bit--)
            if (above(key | 1u << bit, slope) > limit) key |= 1u << bit;
        return key;
    }
    // Return how many equal logits precede that logit, and compute the cumulative weight up to it.
    __device__ u64 ties(unsigned key, u64 limit, float slope, u64 &sum) const {
        const u64 before = above(key + 1, slope), each = weight(value_of(key), slope),
                  count = each ? (limit - before) / each : 0;
        sum = before + (count + 1) * each;
        return count;
    }
};

// The first number in [0, 1) of NumPy's Generator(Philox(key=(seed, number))): Philox4x64-10
// (Salmon et al., 2011).
__device__ inline double drawn(u64 seed, u64 number) {
    u64 c[4] = {1, 0, 0, 0};
    for (int round = 0; round < 10; round++) {
        const u64 a = 0xD2E7470EE14C6C93ull, b = 0xCA5A826395121157ull, low = a * c[0],
                  high = __umul64hi(a, c[0]), low2 = b * c[2], high2 = __umul64hi(b, c[2]);
        c[0] = high2 ^ c[1] ^ seed;
        c[1] = low2;
        c[2] = high ^ c[3] ^ number;
        c[3] = low;
        seed += 0x9E3779B97F4A7C15ull;
        number += 0xBB67AE8584CAA73Bull;
    }
    return (double)(c[0] >> 11) * (1.0 / 9007199254740992.0);
}

// Write the index of the logit with `key` that has `ties` equal logits before it. Each thread scans
// a contiguous range.
__device__ inline void find(const Row &row, unsigned key, u64 ties, i64 *out) {
    __shared__ int counts[BLOCK];
    const int run = (row.cols + BLOCK - 1) / BLOCK, first = threadIdx.x * run,
              last = first + run < row.cols ? first + run : row.cols;
    int own = 0;
    for (int i = first; i < last; i++) own += key_of(row.x[i]) == key;
    counts[threadIdx.x] = own;
    __syncthreads();
    int before = 0;
    for (int t = 0; t < threadIdx.x; t++) before += counts[t];
    for (int i = first, left = (int)ties - before; i < last && left >= 0; i++)
        if (key_of(row.x[i]) == key && left-- == 0) *out = i;
}

// how (rows, 5): seed, position of the token in its sequence, temperature, top_k, top_p.
// temperature and top_p are the bits of a double. top_p == 0 skips the row. The token is -1 if a
// logit is NaN or +infinity.
extern "C" __global__ void draw_tokens(const REAL *logits, const i64 *how, i64 *out, i64 rows,
                                       i64 cols) {
    __shared__ u64 held[BLOCK / WARP];
    __shared__ float tops[BLOCK / WARP];
    const i64 *own = how + blockIdx.x * 5;
    double temperature, share;
    memcpy(&temperature, own + 2, 8);
    memcpy(&share, own + 4, 8);
    out += blockIdx.x;
    if (threadIdx.x == 0) *out = 0;
    if (share == 0) return;
    Row row = {logits + (idx)blockIdx.x * (idx)cols, (int)cols, float(-3e38), held};
    u64 invalid = 0;
    for (int i = threadIdx.x; i < row.cols; i += BLOCK) {
        row.top = fmaxf(row.top, float(row.x[i]));
        invalid += !(float(row.x[i]) < float(3e38));
    }
    if (block_sum(invalid, held)) {
        if (threadIdx.x == 0) *out = -1;
        return;
    }
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        row.top = fmaxf(row.top, __shfl_xor_sync(FULL, row.top, offset));
    if (threadIdx.x % WARP == 0) tops[threadIdx.x / WARP] = row.top;
    __syncthreads();
    for (int i = 0; i < BLOCK / WARP; i++) row.top = fmaxf(row.top, tops[i]);
    if (temperature == 0) {
        REAL top;
        top = row.top;
        find(row, key_of(top), 0, out);
        return;
    }
    const float slope = (float)(1.4426950408889634 / temperature);
    u64 all, none;
    if (own[3] > 0 && own[3] < cols) {
        const unsigned key = row.reach(own[3] - 1, 0);
        const u64 ties = row.above(key, 0) - own[3]; // that are not wanted
        all = row.above(key, slope) - ties * row.weight(value_of(key), slope);
    } else {
        all = row.above(0, slope);
    }
    if (share < 1) {
        const u64 limit = (u64)ceil(share * (double)all) - 1;
        row.ties(row.reach(limit, slope), limit, slope, all);
    }
    const u64 limit = (u64)(drawn(own[0], own[1]) * (double)all);
    const unsigned key = row.reach(limit, slope);
    find(row, key, row.ties(key, limit, slope, none), out);
}
