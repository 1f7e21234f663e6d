// Shared code of the tensor-core convolutions: work partitioning, operand loads and result stores.
//
// A matmul is partitioned by tiles of 128 rows x COLS columns, by groups, by `splits` parts of the
// reduction dimension (split-K), and by stride phases (see gradient_axis). Split-K sums go to
// `parts` (splits, elements of the result), which conv_sum adds in order.
#pragma once
#include "tiles.cuh"
#include "window.cuh"

// WHOLE promises that each group's channels fill 16-byte packs and that all arrays are aligned.
// Otherwise this is checked at run time, and the rest is copied element by element.
#ifndef WHOLE
#define WHOLE 0
#endif
__device__ inline bool in_packs(i64 channels, const void *a, const void *b = nullptr,
                                const void *c = nullptr) {
    return WHOLE || (channels % PACK == 0 && packable(a, b, c));
}

// The work of one block.
struct Work {
    int row, col, group, split, phase;
};
__device__ inline Work work_of(i64 block, idx rows, int cols, i64 groups, i64 splits) {
    const int across = (cols + COLS - 1) / COLS, down = (int)((rows + ROWS - 1) / ROWS);
    int rest = (int)block;
    Work w;
    w.col = rest % across * COLS;
    rest /= across;
    w.row = rest % down * ROWS;
    rest /= down;
    w.group = rest % (int)groups;
    rest /= (int)groups;
    w.split = rest % (int)splits;
    w.phase = rest / (int)splits;
    return w;
}

// The pipeline stages [first, last) of one split-K part.
struct Stages {
    int first, last;
};
__device__ inline Stages stages_of(idx depth, int split, i64 splits) {
    const idx all = (depth + DEPTH - 1) / DEPTH;
    return {(int)((i64)all * split / splits), (int)((i64)all * (split + 1) / splits)};
}

struct alignas(16) Quad {
    float v[4];
};

// The destination of results: `out` with bias and ReLU, or `parts` for partial sums.
struct Target {
    REAL *out;
    float *parts;
    const float *bias;
    bool whole; // packs of out, parts and bias are aligned and do not cross rows
    int relu;

    __device__ float result(float sum, float more) const {
        sum += more;
        return relu && sum < 0 ? 0.0f : sum;
    }
    // Store PACK sums starting at column `col`, of which `count` are within the row.
    __device__ void put(idx at, int col, int count, const float *v) const {
        if (!whole) {
            for (int k = 0; k < PACK && k < count; k++)
                if (parts)
                    parts[at + k] = v[k];
                else
                    out[at + k] = result(v[k], bias ? bias[col + k] : 0.0f);
            return;
        }
        Pack pack;
        for (int q = 0; q < PACK / 4; q++) {
            const Quad sums = ((const Quad *)v)[q];
            const Quad more = bias ? ((const Quad *)(bias + col))[q] : Quad{};
            if (parts) ((Quad *)(parts + at))[q] = sums;
            for (int k = 0; k < 4; k++) pack.v[q * 4 + k] = result(sums.v[k], more.v[k]);
        }
        if (!parts) *(Pack *)(out + at) = pack;
    }
};

// This thread's packs of a dense matrix that is loaded as a "wide" operand.
struct Lines {
    const REAL *from; // the first pack's column
    idx line, lines, stride;
    int count; // remaining columns
    bool whole;

    __device__ void load(Pack *to) {
        const int across = COLS / PACK, each = THREADS / across;
        const int col = threadIdx.x % across, row = threadIdx.x / across;
#pragma unroll
        for (int i = 0; i < COLS / 32; i++, line += each) {
            Pack *pack = to + wide_at<COLS>(row + i * each, col);
            const bool valid = line < lines && count > 0;
            const REAL *in = from + (valid ? line * stride : 0);
            if (whole)
                copy_async(pack, in, valid);
            else
                for (int k = 0; k < PACK; k++)
                    pack->v[k] = valid && k < count ? float(in[k]) : 0.0f;
        }
    }
};
// Lines [first, lines) of the `cols` columns of a group; columns from `col` on.
__device__ inline Lines lines_of(const REAL *matrix, idx first, idx lines, idx stride, int group,
                                 int cols, int col, bool whole) {
    const int across = COLS / PACK, own = col + threadIdx.x % across * PACK;
    return {matrix + group * cols + (own < cols ? own : 0),
            first + (int)threadIdx.x / across,
            lines,
            stride,
            cols - own,
            whole};
}

// Pixels loaded as a "narrow" operand: each line is the window of one output, tap by tap.
struct Pixels {
    const REAL *from;
    const Window &w;
    int c; // channels of a group
    bool whole;
    Place line[ROWS / 32];
    Counter tap, stage, element;

    __device__ Pixels(const REAL *from, const Window &w, int c, bool whole, int row, idx rows,
                      int first)
        : from(from), w(w), c(c), whole(whole) {
        for (int i = 0; i < ROWS / 32; i++) {
            const idx pixel = row + threadIdx.x / 4 + i * 32;
            Counter out;
            out.set(pixel, w.x.outputs, w.y.outputs, w.z.outputs);
            line[i] = window(w, out, pixel < rows);
        }
        tap.set((idx)first * DEPTH + threadIdx.x % 4 * PACK, c, w.x.taps, w.y.taps);
        stage.set(DEPTH, c, w.x.taps, w.y.taps);
    }
    __device__ bool valid(const Counter &at) const { return at.at[3] < w.z.taps; }

    __device__ void load(Pack *to) const {
        const int col = threadIdx.x % 4, row = threadIdx.x / 4;
        Counter own = tap;
        for (int k = 0; k < (whole ? 1 : PACK); k++, own.next(c, w.x.taps, w.y.taps)) {
            const Place by = offset(w, own);
#pragma unroll
            for (int i = 0; i < ROWS / 32; i++) {
                const Place in = line[i] + by;
                const bool reads = valid(own) && in.inside(w);
                Pack *pack = to + narrow_at(row + i * 32, col);
                if (whole)
                    copy_async(pack, from + (reads ? in.at : 0), reads);
                else
                    pack->v[k] = reads ? float(from[in.at]) : 0.0f;
            }
        }
    }
    __device__ void advance() { tap.add(stage, c, w.x.taps, w.y.taps); }
};
