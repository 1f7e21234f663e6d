// Statistics of segments, and batch norm.
#include "segments.cuh"

extern "C" __global__ void strip_moments(const REAL *x, ACC *mean, ACC *m2, i64 segments, i64 rows,
                                         i64 cols, i64 strips) {
    if (cols % PACK == 0 && packable(x))
        moments<PACK>(x, mean, m2, segments, rows, cols, strips);
    else
        moments<1>(x, mean, m2, segments, rows, cols, strips);
}

extern "C" __global__ void merge_moments(const REAL *means, const REAL *squares, REAL *mean,
                                         REAL *m2, i64 rows, i64 cols, i64 strips) {
    each_part<1>(1, strips, cols, 1, [=](const Part &own) {
        const Moments all = merge(means, squares, rows, cols, strips, own);
        if (!own.is_first() || own.col >= cols) return;
        mean[own.col] = ACC(all.mean);
        m2[own.col] = ACC(all.m2);
    });
}

extern "C" __global__ void strip_dots(REAL *dy, const REAL *x, const REAL *y, const ACC *mean,
                                      ACC *sum_dy, ACC *sum_dyx, i64 segments, i64 rows, i64 cols,
                                      i64 strips) {
    if (cols % PACK == 0 && packable(dy, x, y, mean))
        dots<PACK>(dy, x, y, nullptr, nullptr, mean, sum_dy, sum_dyx, segments, rows, cols, strips);
    else
        dots<1>(dy, x, y, nullptr, nullptr, mean, sum_dy, sum_dyx, segments, rows, cols, strips);
}

// Express batch norm as y = x * scale + shift. The statistics come from the strips of this rank's
// batch, or from all-reduced `sums` (row count, then per-channel sums of x and x * x), or, without
// either, from the running statistics. If both strips and `sums` are given, only `sums` is written,
// for the all-reduce. kept (4, cols) saves mean, 1 / std, scale and 1 / count for the backward
// pass.
extern "C" __global__ void batch_norm_scale(const REAL *weight, const REAL *bias,
                                            REAL *running_mean, REAL *running_var,
                                            const REAL *means, const REAL *squares, double *sums,
                                            double *kept, REAL *scale, REAL *shift, REAL *center,
                                            i64 rows, i64 cols, i64 strips, double momentum,
                                            double eps) {
    each_part<1>(1, means ? strips : 0, cols, 1, [=](const Part &own) {
        const idx c = own.col;
        double count = rows, mean = 0, variance = 0;
        if (means) {
            const Moments all = merge(means, squares, rows, cols, strips, own);
            mean = all.mean;
            variance = rows ? all.m2 / rows : 0;
        }
        if (!own.is_first() || c >= cols) return;
        if (means && sums) {
            if (c == 0) sums[0] = count;
            sums[1 + c] = count * mean;
            sums[1 + cols + c] = count * (variance + mean * mean);
            return;
        }
        if (sums) {
            count = sums[0];
            mean = count ? sums[1 + c] / count : 0;
            variance = count ? sums[1 + cols + c] / count - mean * mean : 0;
            if (variance < 0) variance = 0;
        }
        if (!means && !sums) {
            mean = running_mean[c];
            variance = running_var[c];
            count = 0;
        } else if (count && momentum) {
            const double unbiased = variance * count / (count > 2 ? count - 1 : 1);
            running_mean[c] = ACC((1 - momentum) * running_mean[c] + momentum * mean);
            running_var[c] = ACC((1 - momentum) * running_var[c] + momentum * unbiased);
        }
        const double rstd = 1 / sqrt(variance + eps), slope = weight[c] * rstd;
        kept[c] = mean;
        kept[cols + c] = rstd;
        kept[2 * cols + c] = slope;
        kept[3 * cols + c] = count ? 1 / count : 0;
        scale[c] = ACC(slope);
        shift[c] = ACC(bias[c] - mean * slope);
        center[c] = ACC(mean);
    });
}

// If scale and shift are given, dy is first masked by the ReLU of x * scale + shift.
extern "C" __global__ void batch_norm_dots(REAL *dy, const REAL *x, const ACC *scale,
                                           const ACC *shift, const ACC *center, ACC *sum_dy,
                                           ACC *sum_dyx, i64 parts, i64 rows, i64 cols,
                                           i64 strips) {
    if (cols % PACK == 0 && packable(dy, x, scale, shift) && packable(center))
        dots<PACK>(dy, x, nullptr, scale, shift, center, sum_dy, sum_dyx, parts, rows, cols,
                   strips);
    else
        dots<1>(dy, x, nullptr, scale, shift, center, sum_dy, sum_dyx, parts, rows, cols, strips);
}

// Compute a, b and c for dx = a * dy + b * x + c, from this rank's strips or from all-reduced
// `sums` (2, cols). With strips, also write the weight and bias gradients, and `sums` for the
// all-reduce. If a is null, write only those.
extern "C" __global__ void batch_norm_slopes(REAL *dweight, REAL *dbias, const REAL *strip_dy,
                                             const REAL *strip_dyx, double *sums,
                                             const double *kept, REAL *a, REAL *b, REAL *c,
                                             i64 cols, i64 strips) {
    each_part<1>(1, strip_dy ? strips : 0, cols, 1, [=](const Part &own) {
        const idx at = own.col;
        double total[2] = {0, 0};
        if (strip_dy) {
            for (idx s = own.row; at < cols && s < own.last; s += own.step) {
                total[0] += strip_dy[s * cols + at];
                total[1] += strip_dyx[s * cols + at];
            }
            column_totals(total, own.width);
        }
        if (!own.is_first() || at >= cols) return;
        const double mean = kept[at], rstd = kept[cols + at], slope = kept[2 * cols + at],
                     share = kept[3 * cols + at];
        if (strip_dy) {
            dbias[at] = ACC(total[0]);
            dweight[at] = ACC(total[1] * rstd);
            for (int k = 0; sums && k < 2; k++) sums[k * cols + at] = total[k];
        } else {
            for (int k = 0; k < 2; k++) total[k] = sums[k * cols + at];
        }
        if (!a) return;
        const double tilt = -slope * rstd * rstd * total[1] * share;
        a[at] = ACC(slope);
        b[at] = ACC(tilt);
        c[at] = ACC(-slope * total[0] * share - tilt * mean);
    });
}

// out = a * dy + b * x + c, with dy masked by the ReLU of x * scale + shift. out may be dy.
template <int SIZE>
__device__ inline void input_gradient(const REAL *dy, const REAL *x, const ACC *scale,
                                      const ACC *shift, const ACC *a, const ACC *b, const ACC *c,
                                      REAL *out, idx parts, idx rows, idx cols) {
    each_part<SIZE>(parts, rows, cols, 0, [=](const Part &own) {
        if (own.col >= cols) return;
        const auto vector = [&](const ACC *v) {
            return run<SIZE>(v + own.segment * cols + own.col);
        };
        const Run<ACC, SIZE> slope = vector(a), tilt = vector(b), level = vector(c),
                             up = vector(scale ? scale : a), over = vector(shift ? shift : a);
        for (idx r = own.row; r < own.last; r += own.step) {
            const idx i = (own.segment * rows + r) * cols + own.col;
            Run<REAL, SIZE> g = run<SIZE>(dy + i);
            const Run<REAL, SIZE> in = run<SIZE>(x + i);
            for (int k = 0; k < SIZE; k++) {
                const bool off = scale && !(in.v[k] * up.v[k] + over.v[k] > ACC(0));
                g.v[k] =
                    slope.v[k] * (off ? ACC(0) : ACC(g.v[k])) + tilt.v[k] * in.v[k] + level.v[k];
            }
            *(Run<REAL, SIZE> *)(out + i) = g;
        }
    });
}

extern "C" __global__ void batch_norm_dx(const REAL *dy, const REAL *x, const ACC *scale,
                                         const ACC *shift, const ACC *a, const ACC *b, const ACC *c,
                                         REAL *out, i64 parts, i64 rows, i64 cols) {
    if (cols % PACK == 0 && packable(dy, x, scale, shift) && packable(a, b, c, out))
        input_gradient<PACK>(dy, x, scale, shift, a, b, c, out, parts, rows, cols);
    else
        input_gradient<1>(dy, x, scale, shift, a, b, c, out, parts, rows, cols);
}
