// Types and helpers of every CUDA source.
//
// Each source is compiled once per element type: -DREAL=float, double, f16 or bf16. Large arrays
// are stored as REAL. Sums, statistics, parameter vectors and all arithmetic use ACC, which is
// float for the 16-bit types and otherwise REAL. Sizes are passed as long long but used as idx,
// because a 64-bit division takes about 100 instructions. Kernels work with 1-D grids of any size.
#pragma once
#include "../codes.h"
#include "../geometry.h"

#ifndef REAL
#define REAL float
#endif
#ifndef ACC
#define ACC REAL
#endif
#ifndef IDX
#define IDX int
#endif
typedef long long i64;
typedef IDX idx; // type of loop indices; i64 if an array has 2^30 elements or more
typedef unsigned short u16;
typedef unsigned char u8;
typedef signed char i8;

// The 16-bit types are for storage only: they convert to float on load, and round to nearest even
// on store.
#ifdef __CUDACC_RTC__
__device__ inline float f16_value(unsigned short bits) {
    float v;
    asm("cvt.f32.f16 %0, %1;" : "=f"(v) : "h"(bits));
    return v;
}
__device__ inline unsigned short f16_bits(float v) {
    unsigned short b;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(b) : "f"(v));
    return b;
}
__device__ inline unsigned short bf16_bits(float v) {
    unsigned short b;
    asm("cvt.rn.bf16.f32 %0, %1;" : "=h"(b) : "f"(v));
    return b;
}
__device__ inline float bf16_value(unsigned short bits) {
    return __uint_as_float((unsigned)bits << 16);
}
#endif
struct f16 {
    unsigned short bits;
    __device__ operator float() const { return f16_value(bits); }
    __device__ f16 &operator=(float v) {
        bits = f16_bits(v);
        return *this;
    }
};
struct bf16 {
    unsigned short bits;
    __device__ operator float() const { return bf16_value(bits); }
    __device__ bf16 &operator=(float v) {
        bits = bf16_bits(v);
        return *this;
    }
};

#define FOR_EACH(i, n)                                                  \
    for (idx i = (idx)(blockIdx.x * blockDim.x + threadIdx.x); i < (n); \
         i += (idx)(gridDim.x * blockDim.x))

// One warp per row, for blocks of (32, rows per block).
#define FOR_ROWS(r, rows)                                                  \
    for (idx r = (idx)(blockIdx.x * blockDim.y + threadIdx.y); r < (rows); \
         r += (idx)(gridDim.x * blockDim.y))

#define WARP 32
#define BLOCK 256
#define FULL 0xffffffffu

// Elements per pack: the 16 bytes that one thread loads or stores at once.
#define PACK (int)(16 / sizeof(REAL))
struct alignas(16) Pack {
    REAL v[PACK];
};

__device__ inline bool packable(const void *a, const void *b = nullptr, const void *c = nullptr,
                                const void *d = nullptr) {
    return (((unsigned long long)a | (unsigned long long)b | (unsigned long long)c |
             (unsigned long long)d) &
            15) == 0;
}

// out[i] = f(i, x[i]) for all i < n, 16 bytes at a time where both are aligned. out may be x.
template <class F>
__device__ inline void map(const REAL *x, REAL *out, idx n, F f) {
    const idx packs = packable(x, out) ? n / PACK : 0;
    FOR_EACH(p, packs) {
        Pack in = ((const Pack *)x)[p];
        for (int k = 0; k < PACK; k++) in.v[k] = f(p * PACK + k, ACC(in.v[k]));
        ((Pack *)out)[p] = in;
    }
    FOR_EACH(i, n - packs * PACK)
        out[packs * PACK + i] = f(packs * PACK + i, ACC(x[packs * PACK + i]));
}

// out[i] = f(i, x[i], y[i]) for all i < n. out may be x or y.
template <class F>
__device__ inline void map2(const REAL *x, const REAL *y, REAL *out, idx n, F f) {
    const idx packs = packable(x, y, out) ? n / PACK : 0;
    FOR_EACH(p, packs) {
        Pack a = ((const Pack *)x)[p];
        const Pack b = ((const Pack *)y)[p];
        for (int k = 0; k < PACK; k++) a.v[k] = f(p * PACK + k, ACC(a.v[k]), ACC(b.v[k]));
        ((Pack *)out)[p] = a;
    }
    FOR_EACH(i, n - packs * PACK) {
        const idx at = packs * PACK + i;
        out[at] = f(at, ACC(x[at]), ACC(y[at]));
    }
}

// Sum over a warp; lane 0 has the result.
__device__ inline ACC warp_sum(ACC value) {
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        value += __shfl_down_sync(FULL, value, offset);
    return value;
}

// Sum and maximum over a warp. All lanes get the result.
__device__ inline ACC warp_all_sum(ACC value) {
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        value += __shfl_xor_sync(FULL, value, offset);
    return value;
}
__device__ inline ACC warp_max(ACC value) {
    for (int offset = WARP / 2; offset > 0; offset /= 2) {
        const ACC other = __shfl_xor_sync(FULL, value, offset);
        value = other > value || other != other ? other : value;
    }
    return value;
}

// Sum over a block of BLOCK threads in one dimension, in a fixed order; thread 0 has the result.
__device__ inline double block_sum(double value) {
    __shared__ double warps[BLOCK / WARP];
    __syncthreads(); // the last sum has been read
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        value += __shfl_down_sync(FULL, value, offset);
    if (threadIdx.x % WARP == 0) warps[threadIdx.x / WARP] = value;
    __syncthreads();
    for (int w = 1; threadIdx.x == 0 && w < BLOCK / WARP; w++) value += warps[w];
    return value;
}

// Philox4x32-10 (Salmon et al., 2011): the words of counter c, in place, under key seed.
__device__ inline void philox(unsigned *c, i64 seed) {
    unsigned k0 = (unsigned)seed, k1 = (unsigned)((unsigned long long)seed >> 32);
    for (int round = 0; round < 10; round++, k0 += 0x9E3779B9u, k1 += 0xBB67AE85u) {
        const unsigned long long a = 0xD2511F53ull * c[0], b = 0xCD9E8D57ull * c[2];
        const unsigned n0 = (unsigned)(b >> 32) ^ c[1] ^ k0, n2 = (unsigned)(a >> 32) ^ c[3] ^ k1;
        c[0] = n0;
        c[1] = (unsigned)b;
        c[2] = n2;
        c[3] = (unsigned)a;
    }
}

// Report an invalid label or id in the pinned host memory at `address` (backend/cuda/faults.py),
// and return the NaN that replaces its result.
__device__ inline ACC report_index(i64 address, i64 index, i64 limit) {
    i64 *report = (i64 *)address;
    report[0] = 1;
    report[1] = index;
    report[2] = limit;
    return ACC(__uint_as_float(0x7fc00000u));
}
