// Sums over the rows of segments; see strips.cuh. The first pass sums strips of rows across the
// whole device, and the second adds the strips in a fixed order.
#pragma once
#include "strips.cuh"

template <int SIZE>
__device__ inline void moments(const REAL *x, ACC *mean, ACC *m2, idx segments, idx rows, idx cols,
                               idx strips) {
    each_part<SIZE>(segments, rows, cols, strips, [=](const Part &own) {
        // Subtracting the thread's first row avoids cancellation if the mean is large.
        ACC first[SIZE], middle[SIZE], square[SIZE], total[SIZE];
        const REAL *in = x + own.segment * rows * cols + own.col;
        const bool any = own.col < cols && own.row < own.last;
        for (int k = 0; k < SIZE; k++) {
            first[k] = any ? ACC(in[own.row * cols + k]) : ACC(0);
            middle[k] = square[k] = ACC(0);
        }
        const idx count = any ? (own.last - own.row + own.step - 1) / own.step : 0;
#pragma unroll 4
        for (idx r = 0; r < count; r++) {
            const Run<REAL, SIZE> now = run<SIZE>(in + (own.row + r * own.step) * cols);
            for (int k = 0; k < SIZE; k++) {
                const ACC d = now.v[k] - first[k];
                middle[k] += d;
                square[k] += d * d;
            }
        }
        const ACC n = count, share = count ? ACC(1) / n : ACC(0);
        for (int k = 0; k < SIZE; k++) {
            square[k] -= middle[k] * middle[k] * share;
            middle[k] = first[k] + middle[k] * share;
            total[k] = n * middle[k];
        }
        column_totals(total, own.width);
        const idx high = own.last - (own.row - (idx)threadIdx.x / own.width);
        for (int k = 0; k < SIZE; k++) { // merged as by Chan, Golub and LeVeque, 1979
            total[k] = high > 0 ? total[k] / ACC(high) : ACC(0);
            square[k] += n * (middle[k] - total[k]) * (middle[k] - total[k]);
        }
        column_totals(square, own.width);
        const idx at = (own.strip * segments + own.segment) * cols + own.col;
        for (int k = 0; k < SIZE && own.is_first() && own.col < cols; k++) {
            mean[at + k] = total[k];
            m2[at + k] = square[k];
        }
    });
}

// Mean and sum of squared deviations of the column of a thread, from those of its strips.
struct Moments {
    double mean, m2;
};
__device__ inline Moments merge(const REAL *means, const REAL *squares, idx rows, idx cols,
                                idx strips, const Part &own) {
    const idx high = strips ? (rows + strips - 1) / strips : 0;
    double sum[1] = {0}, square[1] = {0};
    const auto height = [=](idx s) {
        const idx left = rows - s * high;
        return double(left < 0 ? 0 : left < high ? left : high);
    };
    for (idx s = own.row; own.col < cols && s < own.last; s += own.step)
        sum[0] += height(s) * means[s * cols + own.col];
    column_totals(sum, own.width);
    const double mean = rows ? sum[0] / rows : 0;
    for (idx s = own.row; own.col < cols && s < own.last; s += own.step) {
        const double d = means[s * cols + own.col] - mean;
        square[0] += squares[s * cols + own.col] + height(s) * d * d;
    }
    column_totals(square, own.width);
    return Moments{mean, square[0]};
}

// Sums of dy and of dy * (x - mean) over a strip. dy is masked by the following ReLU, using either
// y (the masked dy is then written back) or x * scale + shift.
template <int SIZE>
__device__ inline void dots(REAL *dy, const REAL *x, const REAL *y, const ACC *scale,
                            const ACC *shift, const ACC *mean, ACC *sum_dy, ACC *sum_dyx,
                            idx segments, idx rows, idx cols, idx strips) {
    each_part<SIZE>(segments, rows, cols, strips, [=](const Part &own) {
        ACC plain[SIZE] = {}, along[SIZE] = {};
        if (own.col < cols) {
            const idx c = own.segment * cols + own.col;
            const Run<ACC, SIZE> center = run<SIZE>(mean + c),
                                 a = run<SIZE>((scale ? scale : mean) + c),
                                 b = run<SIZE>((shift ? shift : mean) + c);
#pragma unroll 4
            for (idx r = own.row; r < own.last; r += own.step) {
                const idx i = (own.segment * rows + r) * cols + own.col;
                Run<REAL, SIZE> g = run<SIZE>(dy + i);
                const Run<REAL, SIZE> in = run<SIZE>(x + i);
                if (y) {
                    const Run<REAL, SIZE> out = run<SIZE>(y + i);
                    for (int k = 0; k < SIZE; k++)
                        if (!(out.v[k] > ACC(0))) g.v[k] = ACC(0);
                    *(Run<REAL, SIZE> *)(dy + i) = g;
                }
                for (int k = 0; k < SIZE; k++) {
                    const ACC d =
                        scale && !(in.v[k] * a.v[k] + b.v[k] > ACC(0)) ? ACC(0) : ACC(g.v[k]);
                    plain[k] += d;
                    along[k] += d * (in.v[k] - center.v[k]);
                }
            }
        }
        column_totals(plain, own.width);
        column_totals(along, own.width);
        const idx at = (own.strip * segments + own.segment) * cols + own.col;
        for (int k = 0; k < SIZE && own.is_first() && own.col < cols; k++) {
            sum_dy[at + k] = plain[k];
            sum_dyx[at + k] = along[k];
        }
    });
}
