// Gradient quantization and top-k selection. Produces the same packets as kernels/cpu/compress.c.
#include "common.cuh"

__device__ inline unsigned hashed(unsigned seed,
                                  unsigned i) { // lowbias32 of Wellons (2018) over a Weyl sequence
    unsigned x = i * 0x9e3779b9u + seed;
    x ^= x >> 16;
    x *= 0x7feb352du;
    x ^= x >> 15;
    x *= 0x846ca68bu;
    return x ^ (x >> 16);
}

__device__ inline unsigned to_bits(float x) {
    union {
        float value;
        unsigned bits;
    } both;
    both.value = x;
    return both.bits;
}

__device__ inline unsigned magnitude(float x) {
    return to_bits(x) & 0x7fffffffu;
}

__device__ inline float from_bits(unsigned bits) {
    union {
        float value;
        unsigned bits;
    } both;
    both.bits = bits;
    return both.value;
}

// One thread block per quantization block: find the largest magnitude, then round stochastically.
extern "C" __global__ void int8_pack(const float *x, float *scales, u8 *q, i64 n, i64 block,
                                     i64 blocks, i64 seed) {
    __shared__ unsigned tops[BLOCK];
    for (i64 b = blockIdx.x; b < blocks; b += gridDim.x) {
        const i64 start = b * block, stop = start + block < n ? start + block : n;
        unsigned top = 0;
        for (i64 i = start + threadIdx.x; i < stop; i += BLOCK) {
            const unsigned a = magnitude(float(x[i]));
            top = a > top ? a : top;
        }
        tops[threadIdx.x] = top;
        __syncthreads();
        for (int half = BLOCK / 2; half > 0; half /= 2) {
            if ((int)threadIdx.x < half && tops[threadIdx.x + half] > tops[threadIdx.x])
                tops[threadIdx.x] = tops[threadIdx.x + half];
            __syncthreads();
        }
        top = tops[0];
        const bool finite = top < 0x7f800000u;
        const float peak = from_bits(top), inverse = finite && peak > 1e-37f ? 127.0f / peak : 0.0f;
        if (threadIdx.x == 0)
            scales[b] = !finite ? from_bits(0x7fc00000u) : inverse > 0.0f ? peak / 127.0f : 0.0f;
        for (i64 i = start + threadIdx.x; i < stop; i += BLOCK) {
            const float u =
                (float)(int)(hashed((unsigned)seed, (unsigned)i) >> 8) * (1.0f / 16777216.0f);
            // Round each operation as in C: a fused multiply-add would occasionally give another
            // byte.
            const float sum = __fadd_rn(__fadd_rn(__fmul_rn(float(x[i]), inverse), u), 256.0f);
            const int t = finite ? (int)sum - 256 : 1;
            q[i] = (u8)(signed char)(t > 127 ? 127 : t);
        }
        __syncthreads();
    }
}

// y = q * scale, or y += sign * q * scale where sign is not 0.
extern "C" __global__ void int8_unpack(const float *scales, const u8 *q, float *y, i64 n, i64 block,
                                       i64 blocks, int sign) {
    FOR_EACH(i, n) {
        const float value = scales[i / block] * (float)(signed char)q[i];
        y[i] = sign ? float(y[i]) + (float)sign * value : value;
    }
}

// One bit per element (1: not negative), lowest bit first; scale = mean |x| of each block. One warp
// per block, one byte per lane at a time.
extern "C" __global__ void sign_pack(const float *x, float *scales, u8 *bits, i64 n, i64 block,
                                     i64 blocks, i64 bytes) {
    for (i64 b = (i64)blockIdx.x * blockDim.y + threadIdx.y; b < blocks;
         b += (i64)gridDim.x * blockDim.y) {
        const i64 start = b * block, stop = start + block < n ? start + block : n;
        ACC sum = ACC(0);
        for (i64 i = start + threadIdx.x * 8; i < stop; i += WARP * 8) {
            unsigned byte = 0;
            for (int j = 0; j < 8 && i + j < stop; j++) {
                const float v = x[i + j];
                sum += v < 0.0f ? -v : v;
                byte |= (unsigned)(v >= 0.0f) << j;
            }
            bits[i / 8] = (u8)byte;
        }
        sum = warp_all_sum(sum);
        if (threadIdx.x == 0) scales[b] = sum / ACC(stop - start);
    }
}

extern "C" __global__ void sign_unpack(const float *scales, const u8 *bits, float *y, i64 n,
                                       i64 block, i64 blocks, i64 bytes, int sign) {
    FOR_EACH(i, n) {
        const float scale = scales[i / block], value = bits[i / 8] >> (i % 8) & 1 ? scale : -scale;
        y[i] = sign ? float(y[i]) + (float)sign * value : value;
    }
}

// Round to float16 or bfloat16, to nearest even. The conversion instruction for bfloat16 would need
// compute capability 8.0.
extern "C" __global__ void half_pack(const float *x, u16 *out, i64 n, int bfloat16) {
    FOR_EACH(i, n) {
        const float value = x[i];
        const unsigned bits = to_bits(value);
        const unsigned rounded =
            value != value ? bits | 0x400000u : bits + 0x7fffu + (bits >> 16 & 1);
        out[i] = bfloat16 ? (u16)(rounded >> 16) : f16_bits(value);
    }
}

// y = x, or y += sign * x if sign is not 0.
extern "C" __global__ void half_unpack(const u16 *x, float *y, i64 n, int bfloat16, int sign) {
    FOR_EACH(i, n) {
        const float value = bfloat16 ? bf16_value(x[i]) : f16_value(x[i]);
        y[i] = sign ? y[i] + (float)sign * value : value;
    }
}

extern "C" __global__ void zero_nonfinite(float *x, i64 n) {
    FOR_EACH(i, n)
        if (magnitude(x[i]) >= 0x7f800000u) x[i] = 0.0f;
}

// Return the dot product of two columns of x to all threads of the block.
__device__ inline double column_dot(const float *x, idx rows, idx cols, idx a, idx b) {
    __shared__ double total;
    double sum = 0;
    for (idx r = threadIdx.x; r < rows; r += BLOCK)
        sum += (double)x[r * cols + a] * x[r * cols + b];
    sum = block_sum(sum);
    if (threadIdx.x == 0) total = sum;
    __syncthreads();
    return total;
}

// Gram-Schmidt with reorthogonalization on the few columns of x, in place, by one block. A column
// that depends on earlier ones becomes zero. Each thread accesses only its own rows.
extern "C" __global__ void orthonormalize(float *x, i64 rows, i64 cols) {
    for (idx col = 0; col < cols; col++)
        for (int pass = 0; pass < 2; pass++) {
            for (idx earlier = 0; earlier < col; earlier++) {
                const double overlap = column_dot(x, rows, cols, earlier, col);
                for (idx r = threadIdx.x; r < rows; r += BLOCK)
                    x[r * cols + col] =
                        (float)(x[r * cols + col] - overlap * x[r * cols + earlier]);
            }
            const double norm = sqrt(column_dot(x, rows, cols, col, col));
            const double scale = norm <= 0.5 * pass ? 0 : 1 / norm;
            for (idx r = threadIdx.x; r < rows; r += BLOCK)
                x[r * cols + col] = (float)(x[r * cols + col] * scale);
        }
}

// values += residual; residual = values.
extern "C" __global__ void add_and_keep(float *values, float *residual, i64 n) {
    FOR_EACH(i, n) {
        values[i] = ACC(values[i]) + ACC(residual[i]);
        residual[i] = values[i];
    }
}

// Histogram of the upper 16 bits of the magnitudes.
extern "C" __global__ void topk_count(const float *x, i64 *counts, i64 n, i64 bins) {
    FOR_EACH(i, n) atomicAdd((unsigned long long *)counts + (magnitude(float(x[i])) >> 15), 1ull);
}

// Collect the indices of all elements in bin `least` or above, unordered. `found` counts them.
extern "C" __global__ void topk_select(const float *x, i64 *index, i64 *found, i64 n, i64 room,
                                       i64 least) {
    FOR_EACH(i, n)
        if ((i64)(magnitude(float(x[i])) >> 15) >= least)
            index[atomicAdd((unsigned long long *)found, 1ull)] = i;
}

// y[index] += sign * value; no index occurs twice.
extern "C" __global__ void scatter_add(const i64 *index, const float *value, float *y, i64 count,
                                       i64 n, int sign) {
    FOR_EACH(i, count) y[index[i]] += (float)sign * value[i];
}
