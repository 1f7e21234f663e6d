// Element-wise passes: bias, ReLU and its gradient, input normalization; sums over rows and of
// whole arrays; residual additions, copies and casts.
#include "strips.cuh"

template <int SIZE>
__device__ inline void add_bias(REAL *y, const ACC *bias, idx rows, idx cols, int relu) {
    each_part<SIZE>(1, rows, cols, 0, [=](const Part &own) {
        if (own.col >= cols) return;
        const Run<ACC, SIZE> more = run<SIZE>(bias + own.col);
        for (idx r = own.row; r < own.last; r += own.step) {
            Run<REAL, SIZE> now = run<SIZE>(y + r * cols + own.col);
            for (int k = 0; k < SIZE; k++) {
                const ACC v = now.v[k] + more.v[k];
                now.v[k] = relu && v < ACC(0) ? ACC(0) : v; // a NaN stays a NaN
            }
            *(Run<REAL, SIZE> *)(y + r * cols + own.col) = now;
        }
    });
}

extern "C" __global__ void bias_act(REAL *y, const ACC *bias, i64 rows, i64 cols, int relu) {
    if (cols % PACK == 0 && packable(y, bias))
        add_bias<PACK>(y, bias, rows, cols, relu);
    else
        add_bias<1>(y, bias, rows, cols, relu);
}

extern "C" __global__ void relu_forward(const REAL *x, REAL *y, i64 n) {
    map(x, y, n, [](idx, ACC v) { return v < ACC(0) ? ACC(0) : v; });
}

extern "C" __global__ void relu_backward(const REAL *dy, const REAL *y, REAL *dx, i64 n) {
    map2(dy, y, dx, n, [](idx, ACC d, ACC v) { return v > ACC(0) ? d : ACC(0); });
}

extern "C" __global__ void scale_u8(const u8 *x, REAL *y, i64 n, ACC scale, ACC shift) {
    const idx packs = packable(y) && (unsigned long long)x % PACK == 0 ? n / PACK : 0;
    struct alignas(PACK) Bytes {
        u8 v[PACK];
    };
    FOR_EACH(p, packs) {
        const Bytes in = ((const Bytes *)x)[p];
        Pack out;
        for (int k = 0; k < PACK; k++) out.v[k] = ACC(in.v[k]) * scale + shift;
        ((Pack *)y)[p] = out;
    }
    FOR_EACH(i, n - packs * PACK) y[packs * PACK + i] = ACC(x[packs * PACK + i]) * scale + shift;
}

// Sum each strip of rows. With several strips, the last block adds them up; see is_last_block.
template <int SIZE>
__device__ inline void sums(const REAL *x, ACC *parts, ACC *out, unsigned *tickets, idx rows,
                            idx cols, idx strips) {
    each_part<SIZE>(1, rows, cols, strips, [=](const Part &own) {
        ACC sum[SIZE] = {};
#pragma unroll 4
        for (idx r = own.row; r < own.last && own.col < cols; r += own.step) {
            const Run<REAL, SIZE> in = run<SIZE>(x + r * cols + own.col);
            for (int k = 0; k < SIZE; k++) sum[k] += in.v[k];
        }
        column_totals(sum, own.width);
        ACC *place = parts ? parts + own.strip * cols : out;
        for (int k = 0; k < SIZE && own.is_first() && own.col < cols; k++)
            place[own.col + k] = sum[k];
        if (parts && is_last_block<SIZE>(tickets, strips, own))
            add_parts<SIZE>(parts, out, strips, cols, own);
    });
}

extern "C" __global__ void strip_sums(const REAL *x, ACC *parts, ACC *out, unsigned *tickets,
                                      i64 rows, i64 cols, i64 strips) {
    if (cols % PACK == 0 && packable(x, parts))
        sums<PACK>(x, parts, out, tickets, rows, cols, strips);
    else
        sums<1>(x, parts, out, tickets, rows, cols, strips);
}

// Add up the per-strip sums that other kernels have written, for one or two arrays.
extern "C" __global__ void add_strips(const REAL *first, const REAL *second, REAL *out,
                                      REAL *second_out, i64 cols, i64 strips) {
    each_part<1>(1, strips, cols, 1, [=](const Part &own) {
        double sum[2] = {0, 0};
        for (idx s = own.row; s < own.last && own.col < cols; s += own.step) {
            sum[0] += first[s * cols + own.col];
            if (second) sum[1] += second[s * cols + own.col];
        }
        column_totals(sum, own.width);
        if (!own.is_first() || own.col >= cols) return;
        out[own.col] = ACC(sum[0]);
        if (second) second_out[own.col] = ACC(sum[1]);
    });
}

// Sums in double over the whole device: every block writes the sum of its part, and one block adds
// these up. Both orders are fixed by n and the number of parts.
template <class T>
__device__ inline void sum_part(const T *x, double *parts, i64 n) {
    constexpr int SIZE = 16 / sizeof(T);
    struct alignas(16) Run {
        T v[SIZE];
    };
    const idx runs = packable(x) ? n / SIZE : 0;
    double sum = 0;
    FOR_EACH(r, runs) {
        const Run run = ((const Run *)x)[r];
        for (int k = 0; k < SIZE; k++) sum += ACC(run.v[k]);
    }
    FOR_EACH(i, n - runs * SIZE) sum += ACC(x[runs * SIZE + i]);
    sum = block_sum(sum);
    if (threadIdx.x == 0) parts[blockIdx.x] = sum;
}

extern "C" __global__ void sum_parts(const REAL *x, double *parts, i64 n, i64 count) {
    sum_part(x, parts, n);
}

extern "C" __global__ void sum_byte_parts(const u8 *x, double *parts, i64 n, i64 count) {
    sum_part(x, parts, n);
}

extern "C" __global__ void sum_whole(const double *parts, REAL *out, i64 count, double scale) {
    double sum = 0;
    FOR_EACH(i, count) sum += parts[i];
    sum = block_sum(sum);
    if (threadIdx.x == 0) *out = ACC(sum * scale);
}

// Round master weights to the 16-bit copy that the kernels use.
extern "C" __global__ void round_copy(const ACC *x, REAL *y, i64 n) {
    const idx packs = packable(x, y) ? n / PACK : 0;
    struct alignas(16) Wide {
        ACC v[PACK];
    };
    FOR_EACH(p, packs) {
        const Wide in = ((const Wide *)x)[p];
        Pack out;
        for (int k = 0; k < PACK; k++) out.v[k] = in.v[k];
        ((Pack *)y)[p] = out;
    }
    FOR_EACH(i, n - packs * PACK) y[packs * PACK + i] = x[packs * PACK + i];
}

// Convert 16-bit activations to the accumulation type.
extern "C" __global__ void widen_copy(const REAL *x, ACC *y, i64 n) {
    const idx packs = packable(x, y) ? n / PACK : 0;
    FOR_EACH(p, packs) {
        const Pack in = ((const Pack *)x)[p];
        Run<ACC, PACK> out;
        for (int k = 0; k < PACK; k++) out.v[k] = in.v[k];
        ((Run<ACC, PACK> *)y)[p] = out;
    }
    FOR_EACH(i, n - packs * PACK) y[packs * PACK + i] = x[packs * PACK + i];
}

extern "C" __global__ void add(const REAL *a, const REAL *b, REAL *out, i64 n, int relu) {
    map2(a, b, out, n, [=](idx, ACC x, ACC y) { return relu && x + y < ACC(0) ? ACC(0) : x + y; });
}

template <int SIZE>
__device__ inline void copy_strided(const REAL *x, const REAL *addend, REAL *out, idx rows,
                                    idx cols, idx x_stride, idx out_stride) {
    each_part<SIZE>(1, rows, cols, 0, [=](const Part &part) {
        for (idx r = part.row; r < part.last && part.col < cols; r += part.step) {
            Run<REAL, SIZE> values = run<SIZE>(x + r * x_stride + part.col);
            if (addend) {
                const Run<REAL, SIZE> other = run<SIZE>(addend + r * cols + part.col);
                for (int k = 0; k < SIZE; k++) values.v[k] = ACC(values.v[k]) + ACC(other.v[k]);
            }
            *(Run<REAL, SIZE> *)(out + r * out_stride + part.col) = values;
        }
    });
}

// out = x, or x + addend, for matrices whose rows are a stride apart: a concatenation or its
// gradient. addend is contiguous, and may be out.
extern "C" __global__ void copy_rows(const REAL *x, const REAL *addend, REAL *out, i64 rows,
                                     i64 cols, i64 x_stride, i64 out_stride) {
    if ((cols | x_stride | out_stride) % PACK == 0 && packable(x, addend, out))
        copy_strided<PACK>(x, addend, out, rows, cols, x_stride, out_stride);
    else
        copy_strided<1>(x, addend, out, rows, cols, x_stride, out_stride);
}
