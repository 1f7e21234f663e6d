// Normalization of rows (layer norm with center, RMS norm without) and of segments (batch, group,
// instance norm), whose statistics are in segments.cu.
#include "rows.cuh"

extern "C" __global__ void row_norm_forward(const REAL *x, const ACC *gamma, const ACC *beta,
                                            REAL *y, ACC *mean, ACC *rstd, i64 rows, i64 cols,
                                            ACC eps, int center) {
    const bool packed = cols % PACK == 0 && packable(x, gamma, beta, y);
    FOR_ROWS(r, rows) {
        const Row<1> own(cols, packed, x + r * (idx)cols, nullptr, gamma, beta);
        ACC sum = ACC(0), square = ACC(0);
        if (center) own.each([&](idx, const Place &at) { sum += at.x; });
        const ACC m = center ? row_sum(sum) / ACC(cols) : ACC(0);
        own.each([&](idx, const Place &at) { square += (at.x - m) * (at.x - m); });
        const ACC s = ACC(1) / sqrt(row_sum(square) / ACC(cols) + eps);
        own.write(y + r * (idx)cols,
                  [&](idx, const Place &at) { return (at.x - m) * s * at.slope + at.level; });
        if (threadIdx.x == 0) {
            mean[r] = m;
            rstd[r] = s;
        }
    }
}

__device__ inline void row_gradient(const REAL *dy, const REAL *x, const ACC *gamma,
                                    const ACC *mean, const ACC *rstd, const REAL *addend, REAL *dx,
                                    i64 rows, i64 cols, int center) {
    const bool packed = cols % PACK == 0 && packable(dy, x, gamma, dx) && packable(addend);
    FOR_ROWS(r, rows) {
        Row<2> own(cols, packed, x + r * (idx)cols, dy + r * (idx)cols, gamma);
        if (addend) own.addend = addend + r * (idx)cols;
        const ACC m = mean[r], s = rstd[r];
        ACC plain = ACC(0), along = ACC(0);
        own.each([&](idx, const Place &at) {
            plain += at.y * at.slope;
            along += at.y * at.slope * (at.x - m) * s;
        });
        plain = center ? row_sum(plain) / ACC(cols) : ACC(0);
        along = row_sum(along) / ACC(cols);
        own.write(dx + r * (idx)cols, [&](idx, const Place &at) {
            return s * (at.y * at.slope - plain - (at.x - m) * s * along);
        });
    }
}

extern "C" __global__ void row_norm_backward(const REAL *dy, const REAL *x, const ACC *gamma,
                                             const ACC *mean, const ACC *rstd, REAL *dx, i64 rows,
                                             i64 cols, int center) {
    row_gradient(dy, x, gamma, mean, rstd, nullptr, dx, rows, cols, center);
}

// The same, plus the gradient of a residual connection.
extern "C" __global__ void row_norm_backward_add(const REAL *dy, const REAL *x, const ACC *gamma,
                                                 const ACC *mean, const ACC *rstd,
                                                 const REAL *addend, REAL *dx, i64 rows, i64 cols,
                                                 int center) {
    row_gradient(dy, x, gamma, mean, rstd, addend, dx, rows, cols, center);
}

// Gradients of gamma and beta, summed per strip of rows. With several strips, the last block adds
// up parts (2, strips, cols); see is_last_block.
template <int SIZE>
__device__ inline void parameters(const REAL *dy, const REAL *x, const ACC *mean, const ACC *rstd,
                                  ACC *parts, ACC *dgamma, ACC *dbeta, unsigned *tickets, idx rows,
                                  idx cols, idx strips) {
    each_part<SIZE>(1, rows, cols, strips, [=](const Part &own) {
        ACC along[SIZE] = {}, plain[SIZE] = {};
#pragma unroll 4
        for (idx r = own.row; r < own.last && own.col < cols; r += own.step) {
            const Run<REAL, SIZE> g = run<SIZE>(dy + r * cols + own.col),
                                  in = run<SIZE>(x + r * cols + own.col);
            const ACC m = mean[r], s = rstd[r];
            for (int k = 0; k < SIZE; k++) {
                along[k] += g.v[k] * (in.v[k] - m) * s;
                plain[k] += g.v[k];
            }
        }
        column_totals(along, own.width);
        if (dbeta) column_totals(plain, own.width);
        ACC *first = parts ? parts + own.strip * cols : dgamma,
            *second = parts ? first + strips * cols : dbeta;
        for (int k = 0; k < SIZE && own.is_first() && own.col < cols; k++) {
            first[own.col + k] = along[k];
            if (dbeta) second[own.col + k] = plain[k];
        }
        if (!parts || !is_last_block<SIZE>(tickets, strips, own)) return;
        add_parts<SIZE>(parts, dgamma, strips, cols, own);
        if (dbeta) add_parts<SIZE>(parts + strips * cols, dbeta, strips, cols, own);
    });
}

extern "C" __global__ void strip_parameters(const REAL *dy, const REAL *x, const ACC *mean,
                                            const ACC *rstd, ACC *parts, ACC *dgamma, ACC *dbeta,
                                            unsigned *tickets, i64 rows, i64 cols, i64 strips) {
    if (cols % PACK == 0 && packable(dy, x, parts))
        parameters<PACK>(dy, x, mean, rstd, parts, dgamma, dbeta, tickets, rows, cols, strips);
    else
        parameters<1>(dy, x, mean, rstd, parts, dgamma, dbeta, tickets, rows, cols, strips);
}

template <int SIZE>
__device__ inline void affine(const REAL *x, const ACC *scale, const ACC *shift,
                              const REAL *residual, REAL *y, idx segments, idx rows, idx cols,
                              int relu) {
    each_part<SIZE>(segments, rows, cols, 0, [=](const Part &own) {
        if (own.col >= cols) return;
        const Run<ACC, SIZE> a = run<SIZE>(scale + own.segment * cols + own.col),
                             b = run<SIZE>(shift + own.segment * cols + own.col);
        for (idx r = own.row; r < own.last; r += own.step) {
            const idx i = (own.segment * rows + r) * cols + own.col;
            Run<REAL, SIZE> now = run<SIZE>(x + i), more = run<SIZE>((residual ? residual : x) + i);
            for (int k = 0; k < SIZE; k++) {
                const ACC v = now.v[k] * a.v[k] + b.v[k] + (residual ? ACC(more.v[k]) : ACC(0));
                now.v[k] = relu && v < ACC(0) ? ACC(0) : v;
            }
            *(Run<REAL, SIZE> *)(y + i) = now;
        }
    });
}

extern "C" __global__ void segment_affine(const REAL *x, const ACC *scale, const ACC *shift,
                                          const REAL *residual, REAL *y, i64 segments, i64 rows,
                                          i64 cols, int relu) {
    if (cols % PACK == 0 && packable(x, scale, shift, residual) && packable(y))
        affine<PACK>(x, scale, shift, residual, y, segments, rows, cols, relu);
    else
        affine<1>(x, scale, shift, residual, y, segments, rows, cols, relu);
}

template <int SIZE>
__device__ inline void gradient(const REAL *dy, const REAL *x, const ACC *a, const ACC *b,
                                const ACC *c, REAL *dx, idx segments, idx rows, idx cols) {
    each_part<SIZE>(segments, rows, cols, 0, [=](const Part &own) {
        if (own.col >= cols) return;
        const idx at = own.segment * cols + own.col;
        const Run<ACC, SIZE> slope = run<SIZE>(a + at), tilt = run<SIZE>(b + at),
                             level = run<SIZE>(c + at);
        for (idx r = own.row; r < own.last; r += own.step) {
            const idx i = (own.segment * rows + r) * cols + own.col;
            Run<REAL, SIZE> g = run<SIZE>(dy + i);
            const Run<REAL, SIZE> in = run<SIZE>(x + i);
            for (int k = 0; k < SIZE; k++)
                g.v[k] = slope.v[k] * g.v[k] + tilt.v[k] * in.v[k] + level.v[k];
            *(Run<REAL, SIZE> *)(dx + i) = g;
        }
    });
}

extern "C" __global__ void segment_dx(const REAL *dy, const REAL *x, const ACC *a, const ACC *b,
                                      const ACC *c, REAL *dx, i64 segments, i64 rows, i64 cols) {
    if (cols % PACK == 0 && packable(dy, x, a, b) && packable(c, dx))
        gradient<PACK>(dy, x, a, b, c, dx, segments, rows, cols);
    else
        gradient<1>(dy, x, a, b, c, dx, segments, rows, cols);
}
