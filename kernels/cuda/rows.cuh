// Helpers for kernels that process a whole row with blockDim.x threads (a warp or a block). Each
// thread caches up to HELD 16-byte packs of the row in registers and rereads only the rest.
#pragma once
#include "strips.cuh"

// The values at one column: from the one or two row arrays, and from two vectors that all rows
// share.
struct Place {
    ACC x, y, slope, level;
};

// One or two (N) rows of the same length. Elements are visited in 16-byte packs, and singly at both
// ends, so a row may start at any address.
template <int N>
struct Row {
    static const int HELD = 8 / N;
    const REAL *x, *y;
    const ACC *slope, *level;
    const REAL *addend = nullptr; // a third row, which `write` adds to its results
    idx cols, lead, packs;
    Run<REAL, PACK> held[HELD][N];

    // `packed` means that all arrays have the same address modulo 16.
    __device__ Row(idx cols, bool packed, const REAL *x, const REAL *y = nullptr,
                   const ACC *slope = nullptr, const ACC *level = nullptr)
        : x(x), y(y), slope(slope), level(level), cols(cols) {
        lead = packed ? (16 - (int)((unsigned long long)x & 15)) % 16 / (int)sizeof(REAL) : 0;
        packs = packed && lead < cols ? (cols - lead) / PACK : 0;
        if (!packs) lead = 0;
#pragma unroll
        for (int j = 0; j < HELD; j++)
            if (pack(j) < packs) load(held[j], lead + pack(j) * PACK);
    }
    __device__ idx pack(int j) const { return (idx)threadIdx.x + j * (idx)blockDim.x; }
    template <int SIZE>
    __device__ void load(Run<REAL, SIZE> (&to)[N], idx c) const {
        to[0] = run<SIZE>(x + c);
        if (N == 2) to[N - 1] = run<SIZE>(y + c);
    }

    // Apply f(c + k, place) to the elements of one load, and store the results if `out` is given.
    template <int SIZE, class F>
    __device__ void visit(const Run<REAL, SIZE> (&in)[N], idx c, REAL *out, F &f) const {
        Run<REAL, SIZE> result;
        Run<ACC, SIZE> first, second;
        if (slope) first = run<SIZE>(slope + c);
        if (level) second = run<SIZE>(level + c);
        if (out && addend) result = run<SIZE>(addend + c);
        for (int k = 0; k < SIZE; k++) {
            const ACC value =
                f(c + k, Place{in[0].v[k], in[N - 1].v[k], slope ? first.v[k] : ACC(0),
                               level ? second.v[k] : ACC(0)});
            result.v[k] = out && addend ? value + ACC(result.v[k]) : value;
        }
        if (out) *(Run<REAL, SIZE> *)(out + c) = result;
    }
    template <class F>
    __device__ void write(REAL *out, F f) const {
#pragma unroll
        for (int j = 0; j < HELD; j++)
            if (pack(j) < packs) visit(held[j], lead + pack(j) * PACK, out, f);
        for (idx p = pack(HELD); p < packs; p += blockDim.x) {
            Run<REAL, PACK> now[N];
            load(now, lead + p * PACK);
            visit(now, lead + p * PACK, out, f);
        }
        for (idx e = threadIdx.x; e < cols - packs * PACK; e += blockDim.x) {
            const idx c = e < lead ? e : e + packs * PACK;
            Run<REAL, 1> now[N];
            load(now, c);
            visit(now, c, out, f);
        }
    }
    template <class F>
    __device__ void each(F f) const {
        write(nullptr, [&](idx c, const Place &at) {
            f(c, at);
            return ACC(0);
        });
    }
};

// Return whether the addresses are equal modulo 16.
__device__ inline bool same_alignment(const void *a, const void *b, const void *c) {
    const unsigned long long first = (unsigned long long)a;
    return (((first ^ (unsigned long long)b) | (first ^ (unsigned long long)c)) & 15) == 0;
}

// Reduce with f over the threads of a row, within and then across warps. All get the result.
template <class T, class F>
__device__ inline T row_reduce(T value, F f) {
    for (int offset = WARP / 2; offset > 0; offset /= 2)
        value = f(value, __shfl_xor_sync(FULL, value, offset));
    if (blockDim.x == WARP) return value;
    __shared__ T warps[WARP];
    __syncthreads(); // the last result has been read
    if (threadIdx.x % WARP == 0) warps[threadIdx.x / WARP] = value;
    __syncthreads();
    value = warps[0];
    for (idx w = 1; w < (idx)blockDim.x / WARP; w++) value = f(value, warps[w]);
    return value;
}
__device__ inline ACC row_sum(ACC value) {
    return row_reduce(value, [](ACC a, ACC b) { return a + b; });
}

// The maximum and its first index.
struct Top {
    ACC value;
    int place;
};
__device__ inline void update_argmax(ACC &top, idx &place, ACC value, idx c) {
    if (value > top || (value == top && c < place)) {
        top = value;
        place = c;
    }
}
__device__ inline Top row_argmax(ACC value, idx place) {
    const auto higher = [](ACC a, ACC b) { return b > a || b != b ? b : a; };
    const ACC top = row_reduce(value, higher);
    const int mine = value == top ? (int)place : 0x7fffffff;
    return Top{top, row_reduce(mine, [](int a, int b) { return b < a ? b : a; })};
}
__device__ inline Top largest(const Row<1> &row) {
    ACC top = row.x[0];
    idx place = 0;
    row.each([&](idx c, const Place &at) { update_argmax(top, place, at.x, c); });
    return row_argmax(top, place);
}
