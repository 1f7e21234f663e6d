/* Normalization. The row kernels implement layer norm (with center) and RMS norm. The segment
 * kernels normalize x (segments, rows, cols) per segment and column: batch norm has one segment,
 * and group and instance norm have one per sample. */
#include "activations.h"

/* y = (x - mean) * rstd * gamma + beta for each row. Without center, mean is 0. beta may be NULL.
 * Saves mean and rstd (rows). */
int NAME(row_norm_forward)(const REAL *x, const REAL *gamma, const REAL *beta, REAL *y, REAL *mean,
                           REAL *rstd, long rows, long cols, double eps, int center) {
    PARALLEL_FOR(rows * cols)
    for (long r = 0; r < rows; r++) {
        const REAL *in = x + r * cols;
        REAL *out = y + r * cols, sum = 0, square = 0;
#pragma omp simd reduction(+ : sum)
        for (long c = 0; c < cols; c++) sum += in[c];
        const REAL m = center ? sum / (REAL)cols : 0;
#pragma omp simd reduction(+ : square)
        for (long c = 0; c < cols; c++) square += (in[c] - m) * (in[c] - m);
        const REAL s = (REAL)1 / (REAL)sqrt((double)square / (double)cols + eps);
        mean[r] = m;
        rstd[r] = s;
        if (beta)
            for (long c = 0; c < cols; c++) out[c] = (in[c] - m) * s * gamma[c] + beta[c];
        else
            for (long c = 0; c < cols; c++) out[c] = (in[c] - m) * s * gamma[c];
    }
    return 0;
}

int NAME(row_norm_backward)(const REAL *dy, const REAL *x, const REAL *gamma, const REAL *mean,
                            const REAL *rstd, REAL *dx, long rows, long cols, int center) {
    PARALLEL_FOR(rows * cols)
    for (long r = 0; r < rows; r++) {
        const REAL *in = x + r * cols, *g = dy + r * cols, m = mean[r], s = rstd[r];
        REAL *out = dx + r * cols, plain = 0, along = 0;
#pragma omp simd reduction(+ : plain, along)
        for (long c = 0; c < cols; c++) {
            const REAL w = g[c] * gamma[c];
            plain += w;
            along += w * (in[c] - m) * s;
        }
        plain = center ? plain / (REAL)cols : 0;
        along /= (REAL)cols;
        for (long c = 0; c < cols; c++)
            out[c] = s * (g[c] * gamma[c] - plain - (in[c] - m) * s * along);
    }
    return 0;
}

/* dgamma = sum over rows of dy * normalized x; dbeta = sum of dy, unless NULL. */
int NAME(row_norm_parameters)(const REAL *dy, const REAL *x, const REAL *mean, const REAL *rstd,
                              REAL *dgamma, REAL *dbeta, long rows, long cols) {
    double *total = mpidl_scratch(SCRATCH_OTHER, (size_t)(2 * cols + 1) * sizeof(double));
    if (!total) return MPIDL_NO_MEMORY;
    memset(total, 0, (size_t)(2 * cols) * sizeof(double));
    memset(dgamma, 0, (size_t)cols * sizeof(REAL));
    if (dbeta) memset(dbeta, 0, (size_t)cols * sizeof(REAL));
    for (long first = 0; first < rows; first += SUM_BLOCK) {
        const long last = rows - first < SUM_BLOCK ? rows : first + SUM_BLOCK;
        for (long r = first; r < last; r++) {
            const REAL m = mean[r], s = rstd[r], *g = dy + r * cols, *in = x + r * cols;
            for (long c = 0; c < cols; c++) dgamma[c] += g[c] * (in[c] - m) * s;
            if (dbeta)
                for (long c = 0; c < cols; c++) dbeta[c] += g[c];
        }
        NAME(carry)(dgamma, total, cols);
        if (dbeta) NAME(carry)(dbeta, total + cols, cols);
    }
    for (long c = 0; c < cols; c++) dgamma[c] = (REAL)total[c];
    for (long c = 0; dbeta && c < cols; c++) dbeta[c] = (REAL)total[cols + c];
    return 0;
}

/* --- segments --- */

#define COLUMNS 512 /* the most columns of one job */

/* A part of the columns of one segment. Its sums are computed by one thread. */
typedef struct {
    long data, vectors; /* offsets in the arrays (segments, rows, cols) and (segments, cols) */
    long cols;
} NAME(job_t);

/* Return the number of jobs per segment. */
static long NAME(count_parts)(long segments, long cols) {
    return MAX(CEIL_DIV(cols, COLUMNS), MIN(segments < mpidl_threads ? mpidl_threads : 1, CEIL_DIV(cols, LANES)));
}

static NAME(job_t) NAME(find_job)(long job, long parts, long rows, long cols) {
    const long vectors = CEIL_DIV(cols, LANES), segment = job / parts, part = job % parts;
    const long first = part * vectors / parts * LANES, end = MIN((part + 1) * vectors / parts * LANES, cols);
    return (NAME(job_t)){segment * rows * cols + first, segment * cols + first, end - first};
}

/* mean and m2 (segments, cols): the mean, and the sum of squared deviations. Each block of rows is
 * summed relative to the mean so far, and merged in double (Chan, Golub and LeVeque, 1979). */
int NAME(segment_moments)(const REAL *x, REAL *mean, REAL *m2, long segments, long rows, long cols) {
    const long parts = NAME(count_parts)(segments, cols);
    PARALLEL_FOR(segments * rows * cols)
    for (long index = 0; index < segments * parts; index++) {
        const NAME(job_t) job = NAME(find_job)(index, parts, rows, cols);
        REAL shift[COLUMNS], sum[COLUMNS], square[COLUMNS];
        double center[COLUMNS], spread[COLUMNS];
        for (long c = 0; c < PADDED(job.cols); c++) center[c] = rows && c < job.cols ? x[job.data + c] : 0, spread[c] = 0;
        for (long first = 0, count; first < rows; first += count) {
            count = MIN(first ? SUM_BLOCK : STRIP, rows - first); /* the first shift is one row */
            for (long c = 0; c < PADDED(job.cols); c++) shift[c] = (REAL)center[c], sum[c] = square[c] = 0;
            for (long r0 = first; r0 < first + count; r0 += STRIP)
                for (long c = 0; c < job.cols; c += LANES) {
                    VEC a = {0}, b = {0};
                    for (long r = r0; r < MIN(r0 + STRIP, first + count); r++) {
                        FETCH_AHEAD(x + job.data + r * cols + c, cols);
                        const VEC d = NAME(load)(x + job.data + r * cols + c, job.cols - c) - *(VEC *)(shift + c);
                        a += d, b += d * d;
                    }
                    *(VEC *)(sum + c) += a, *(VEC *)(square + c) += b;
                }
            const double inverse = 1 / (double)count, share = (double)count / (double)(first + count);
            for (long c = 0; c < job.cols; c++) {
                const double offset = sum[c] * inverse, gap = shift[c] + offset - center[c];
                center[c] += gap * share;
                spread[c] += square[c] - offset * sum[c] + gap * gap * (double)first * share;
            }
        }
        for (long c = 0; c < job.cols; c++)
            mean[job.vectors + c] = (REAL)center[c], m2[job.vectors + c] = (REAL)(spread[c] < 0 ? 0 : spread[c]);
    }
    return 0;
}

/* Loop over the vectors of all segments: `at` and `column` are offsets in the arrays (segments, rows,
 * cols) and (segments, cols), and `lanes` is the rest of the row. */
#define FOR_VECTORS                                                       \
    PRAGMA(omp parallel for collapse(2) schedule(static) num_threads(mpidl_threads) if (mpidl_threads > 1 && segments * rows * cols > 1 << 15)) \
    for (long segment = 0; segment < segments; segment++)                 \
        for (long r = 0; r < rows; r++)                                   \
            for (long lanes = cols, column = segment * cols, at = (segment * rows + r) * cols; lanes > 0; lanes -= LANES, column += LANES, at += LANES)
#define LOAD(array, offset) NAME(load)((array) + (offset), lanes)

/* y = act(x * scale + shift + residual); scale, shift (segments, cols); residual as x, or NULL. */
int NAME(segment_affine)(const REAL *x, const REAL *scale, const REAL *shift, const REAL *residual,
                         REAL *y, long segments, long rows, long cols, int relu) {
    FOR_VECTORS {
        VEC value = LOAD(x, at) * LOAD(scale, column) + LOAD(shift, column);
        if (residual) value += LOAD(residual, at);
        NAME(store)(y + at, relu ? NAME(rectify)(value) : value, lanes);
    }
    return 0;
}

#define FOR_LANES(result, expression)                      \
    PRAGMA(omp simd) for (int lane = 0; lane < LANES; lane++) { \
        const REAL v = in[lane];                           \
        (result)[lane] = expression;                       \
    }                                                      \
    break

/* Apply an activation function. ACT_RELU stands for the ramp `f`. */
ALWAYS_INLINE VEC NAME(activate)(VEC z, int kind, NAME(ramp_t) f) {
    if (kind == ACT_RELU) return NAME(ramp)(z, f);
    REAL in[LANES], out[LANES];
    *(VEC *)in = z;
    switch (kind) {
    case ACT_GELU: FOR_LANES(out, NAME(gelu)(v));
    case ACT_GELU_TANH: FOR_LANES(out, NAME(gelu_tanh)(v));
    case ACT_SILU: FOR_LANES(out, NAME(silu)(v));
    case ACT_TANH: FOR_LANES(out, NAME(fast_tanh)(v));
    case ACT_HARD_SIGMOID: FOR_LANES(out, NAME(hard_sigmoid)(v));
    case ACT_HARD_SWISH: FOR_LANES(out, NAME(hard_swish)(v));
    default: FOR_LANES(out, NAME(sigmoid)(v));
    }
    return *(VEC *)out;
}

/* Return the gradient of the input z of `activate`. */
ALWAYS_INLINE VEC NAME(activate_gradient)(VEC dy, VEC z, int kind, NAME(ramp_t) f) {
    if (kind == ACT_RELU) return NAME(ramp_gradient)(dy, z, f);
    REAL in[LANES], out[LANES];
    *(VEC *)in = z;
    switch (kind) {
    case ACT_GELU: FOR_LANES(out, NAME(gelu_slope)(v));
    case ACT_GELU_TANH: FOR_LANES(out, NAME(gelu_tanh_slope)(v));
    case ACT_SILU: FOR_LANES(out, NAME(silu_slope)(v));
    case ACT_TANH: FOR_LANES(out, NAME(tanh_slope)(NAME(fast_tanh)(v)));
    case ACT_HARD_SIGMOID: FOR_LANES(out, NAME(hard_sigmoid_slope)(NAME(hard_sigmoid)(v)));
    case ACT_HARD_SWISH: FOR_LANES(out, NAME(hard_swish_slope)(v));
    default: FOR_LANES(out, NAME(sigmoid_slope)(NAME(sigmoid)(v)));
    }
    return dy * *(VEC *)out;
}

/* y = act(x * scale + shift) for any activation function. The norm's own output is not stored. */
int NAME(segment_activate)(const REAL *x, const REAL *scale, const REAL *shift, REAL *y, long segments, long rows, long cols,
                           int kind, double low, double high, double leak) {
    const NAME(ramp_t) f = {(REAL)low, (REAL)high, (REAL)leak};
    FOR_VECTORS NAME(store)(y + at, NAME(activate)(LOAD(x, at) * LOAD(scale, column) + LOAD(shift, column), kind, f), lanes);
    return 0;
}

/* How to pass dy through the activation that follows a norm: with the output y of a ReLU, or by
 * recomputing the activation's input from scale and shift. If both are NULL, there is none. */
typedef struct {
    const REAL *y, *scale, *shift;
    int kind;
    NAME(ramp_t) ramp;
} NAME(gate_t);

static int NAME(gated_dots)(REAL *dy, const REAL *x, const NAME(gate_t) gate, const REAL *mean, REAL *sum_dy,
                            REAL *sum_dyx, long segments, long rows, long cols) {
    const long parts = NAME(count_parts)(segments, cols);
    PARALLEL_FOR(segments * rows * cols)
    for (long index = 0; index < segments * parts; index++) {
        const NAME(job_t) job = NAME(find_job)(index, parts, rows, cols);
        const NAME(gate_t) act = gate; /* a copy that stores to dy cannot alias */
        REAL sums[2][COLUMNS];
        double totals[2][COLUMNS];
        for (long c = 0; c < PADDED(job.cols); c++) totals[0][c] = totals[1][c] = sums[0][c] = sums[1][c] = 0;
        for (long first = 0; first < rows; first += STRIP) {
            const long end = MIN(first + STRIP, rows);
            for (long c = 0, lanes = job.cols; lanes > 0; c += LANES, lanes -= LANES) {
                const VEC center = LOAD(mean, job.vectors + c), zero = {0};
                const VEC scale = act.scale ? LOAD(act.scale, job.vectors + c) : zero, shift = act.scale ? LOAD(act.shift, job.vectors + c) : zero;
                VEC a = zero, b = zero;
                for (long r = first, at = job.data + r * cols + c; r < end; r++, at += cols) {
                    const VEC value = LOAD(x, at);
                    FETCH_AHEAD(x + at, cols), FETCH_AHEAD(dy + at, cols);
                    if (act.y) FETCH_AHEAD(act.y + at, cols);
                    VEC g = LOAD(dy, at);
                    if (act.y) g = (VEC)((IVEC)g & (IVEC)(LOAD(act.y, at) > zero));
                    if (act.scale) g = NAME(activate_gradient)(g, value * scale + shift, act.kind, act.ramp);
                    if (act.y || act.scale) NAME(store)(dy + at, g, lanes);
                    a += g, b += g * (value - center);
                }
                *(VEC *)(sums[0] + c) += a, *(VEC *)(sums[1] + c) += b;
            }
            for (int i = 0; i < 2 && (end % SUM_BLOCK == 0 || end == rows); i++) NAME(carry)(sums[i], totals[i], job.cols);
        }
        for (long c = 0; c < job.cols; c++)
            sum_dy[job.vectors + c] = (REAL)totals[0][c], sum_dyx[job.vectors + c] = (REAL)totals[1][c];
    }
    return 0;
}

/* If y is given, first set dy = 0 wherever y <= 0. Then compute sum_dy and sum_dyx (segments,
 * cols), the sums of dy and of dy * (x - mean). */
int NAME(segment_dots)(REAL *dy, const REAL *x, const REAL *y, const REAL *mean, REAL *sum_dy,
                       REAL *sum_dyx, long segments, long rows, long cols) {
    return NAME(gated_dots)(dy, x, (NAME(gate_t)){y}, mean, sum_dy, sum_dyx, segments, rows, cols);
}

/* Like segment_dots, but first pass dy through the activation of segment_activate, in place. */
int NAME(segment_activate_dots)(REAL *dy, const REAL *x, const REAL *scale, const REAL *shift, const REAL *mean, REAL *sum_dy,
                                REAL *sum_dyx, long segments, long rows, long cols, int kind, double low, double high, double leak) {
    const NAME(gate_t) gate = {NULL, scale, shift, kind, {(REAL)low, (REAL)high, (REAL)leak}};
    return NAME(gated_dots)(dy, x, gate, mean, sum_dy, sum_dyx, segments, rows, cols);
}

/* dx = a * dy + b * x + c; a, b, c (segments, cols). dx may be dy. */
int NAME(segment_dx)(const REAL *dy, const REAL *x, const REAL *a, const REAL *b, const REAL *c,
                     REAL *dx, long segments, long rows, long cols) {
    FOR_VECTORS NAME(store)(dx + at, LOAD(a, column) * LOAD(dy, at) + LOAD(b, column) * LOAD(x, at) + LOAD(c, column), lanes);
    return 0;
}
