/* Normalization of x (segments, rows, cols) per segment and column: batch norm has one segment, and
 * group and instance norm have one per sample. */
#include "activations.h"
#define COLUMNS 1024 /* the most columns that are summed together */
#define LOAD(array, offset) NAME(load)((array) + (offset), lanes)

/* Short rows that do not fill whole vectors are folded: this many rows are processed as one. */
static long NAME(choose_fold)(long rows, long cols) {
    long fold = 1;
    while (fold * cols % LANES) fold *= 2;
    return fold * cols <= COLUMNS && rows >= 8 * fold ? fold : 1;
}

/* Return `values` (cols) repeated for a folded row, using `memory` if needed. NULL stays NULL. */
ALWAYS_INLINE const REAL *NAME(repeat)(const REAL *values, long offset, long cols, long fold,
                                       REAL *memory) {
    if (!values || fold == 1) return values ? values + offset : NULL;
    for (long i = 0; i < fold; i++) NAME(copy_row)(memory + i * cols, values + offset, cols);
    return memory;
}

/* --- sums over rows --- */

/* Some columns of one segment, whose sums are computed by one thread. */
typedef struct {
    long data, vectors; /* offsets in the arrays (segments, rows, cols) and (segments, cols) */
    long cols;
} NAME(job_t);

/* Return the number of jobs per segment. */
static long NAME(count_parts)(long segments, long cols, long fold) {
    const long threads = segments < mpidl_threads && fold == 1 ? mpidl_threads : 1;
    return MAX(CEIL_DIV(cols, COLUMNS), MIN(threads, CEIL_DIV(cols, LANES)));
}

static NAME(job_t) NAME(find_job)(long job, long parts, long rows, long cols) {
    const long vectors = CEIL_DIV(cols, LANES), segment = job / parts, part = job % parts;
    const long first = part * vectors / parts * LANES,
               end = MIN((part + 1) * vectors / parts * LANES, cols);
    return (NAME(job_t)){segment * rows * cols + first, segment * cols + first, end - first};
}

/* Merge the moments of `count` values into those of `before` values (Chan, Golub and LeVeque,
 * 1979). */
ALWAYS_INLINE void NAME(merge_moments)(double *center, double *spread, long before, double mean,
                                       double m2, long count) {
    const double gap = mean - *center, share = (double)count / (double)(before + count);
    *center += gap * share;
    *spread += m2 + gap * gap * (double)before * share;
}

/* Compute the moments of the columns. Each block of rows is summed relative to the mean so far. */
static void NAME(column_moments)(const REAL *x, long rows, long pitch, long cols, double *center,
                                 double *spread) {
    REAL shift[COLUMNS], sum[COLUMNS], square[COLUMNS];
    for (long c = 0; c < PADDED(cols); c++) center[c] = rows && c < cols ? x[c] : 0, spread[c] = 0;
    for (long first = 0, count; first < rows; first += count) {
        count =
            MIN(first ? SUM_BLOCK : 2 * STRIP, rows - first); /* the first shift is a single row */
        for (long c = 0; c < PADDED(cols); c++) shift[c] = (REAL)center[c], sum[c] = square[c] = 0;
        for (long low = first; low < first + count; low += STRIP)
            for (long c = 0, lanes = cols; lanes > 0; c += LANES, lanes -= LANES) {
                VEC a = {0}, b = {0};
                for (long r = low; r < MIN(low + STRIP, first + count); r++) {
                    FETCH_AHEAD(x + r * pitch + c, pitch);
                    const VEC d = LOAD(x, r * pitch + c) - *(VEC *)(shift + c);
                    a += d, b += d * d;
                }
                *(VEC *)(sum + c) += a, *(VEC *)(square + c) += b;
            }
        const double inverse = 1 / (double)count;
        for (long c = 0; c < cols; c++)
            NAME(merge_moments)
            (center + c, spread + c, first, shift[c] + sum[c] * inverse,
             square[c] - sum[c] * inverse * sum[c], count);
    }
}

/* mean and m2 (segments, cols): the mean, and the sum of squared deviations. */
int NAME(segment_moments)(const REAL *x, REAL *mean, REAL *m2, long segments, long rows,
                          long cols) {
    const long fold = NAME(choose_fold)(rows, cols),
               parts = NAME(count_parts)(segments, cols, fold), lines = rows / fold;
    PARALLEL_FOR(segments * rows * cols)
    for (long index = 0; index < segments * parts; index++) {
        const NAME(job_t) job = NAME(find_job)(index, parts, rows, cols);
        double center[COLUMNS], spread[COLUMNS];
        NAME(column_moments)(x + job.data, lines, fold * cols, fold * job.cols, center, spread);
        for (long i = 1; i < fold; i++)
            for (long c = 0; c < cols; c++)
                NAME(merge_moments)
                (center + c, spread + c, i * lines, center[i * cols + c], spread[i * cols + c],
                 lines);
        for (long r = lines * fold; r < rows; r++)
            for (long c = 0; c < cols; c++)
                NAME(merge_moments)(center + c, spread + c, r, x[job.data + r * cols + c], 0, 1);
        for (long c = 0; c < job.cols; c++)
            mean[job.vectors + c] = (REAL)center[c],
                               m2[job.vectors + c] = (REAL)(spread[c] < 0 ? 0 : spread[c]);
    }
    return 0;
}

/* The activation that follows a norm. If `kind` is negative, there is none. */
typedef struct {
    int kind;
    NAME(ramp_t) ramp;
} NAME(activation_t);

#define NO_ACTIVATION ((NAME(activation_t)){-1})
#define ACTIVATION ((NAME(activation_t)){kind, {(REAL)low, (REAL)high, (REAL)leak}})

/* Return whether the activation is an ordinary ReLU, for which the passes have shorter loops. */
ALWAYS_INLINE int NAME(is_relu)(NAME(activation_t) act) {
    return act.kind == ACT_RELU && act.ramp.low == 0 && act.ramp.leak == 0 &&
           act.ramp.high == (REAL)INFINITY;
}

/* Add the column sums of dy and of dy * (x - mean) to `totals`. Before that, dy passes in place
 * through the ReLU whose output is y, or through `act`, whose input is x * scale + shift. `vectors`
 * holds mean, scale and shift. */
ALWAYS_INLINE void NAME(add_dots)(REAL *dy, const REAL *x, const REAL *y, const REAL *vectors[3],
                                  NAME(activation_t) act, long rows, long pitch, long cols,
                                  double totals[2][COLUMNS]) {
    REAL sums[2][COLUMNS];
    for (long c = 0; c < PADDED(cols); c++) sums[0][c] = sums[1][c] = 0;
    for (long first = 0; first < rows; first += STRIP) {
        const long end = MIN(first + STRIP, rows);
        for (long c = 0, lanes = cols; lanes > 0; c += LANES, lanes -= LANES) {
            const VEC center = LOAD(vectors[0], c), zero = {0};
            const VEC scale = act.kind < 0 ? zero : LOAD(vectors[1], c),
                      shift = act.kind < 0 ? zero : LOAD(vectors[2], c);
            VEC a = zero, b = zero;
            for (long r = first, at = r * pitch + c; r < end; r++, at += pitch) {
                const VEC value = LOAD(x, at);
                VEC g = LOAD(dy, at);
                FETCH_AHEAD(x + at, pitch), FETCH_AHEAD(dy + at, pitch);
                if (y) FETCH_AHEAD(y + at, pitch), g = (VEC)((IVEC)g & (IVEC)(LOAD(y, at) > zero));
                if (act.kind >= 0)
                    g = NAME(activate_gradient)(g, value * scale + shift, act.kind, act.ramp);
                if (y || act.kind >= 0) NAME(store)(dy + at, g, lanes);
                a += g, b += g * (value - center);
            }
            *(VEC *)(sums[0] + c) += a, *(VEC *)(sums[1] + c) += b;
        }
        for (int i = 0; i < 2 && (end % SUM_BLOCK == 0 || end == rows); i++)
            NAME(carry)(sums[i], totals[i], cols);
    }
}

/* Call add_dots, with constants for the common cases. */
static void NAME(column_dots)(REAL *dy, const REAL *x, const REAL *y, const REAL *vectors[3],
                              NAME(activation_t) act, long rows, long pitch, long cols,
                              double totals[2][COLUMNS]) {
    const NAME(activation_t) relu = {ACT_RELU, {0, (REAL)INFINITY, 0}};
    if (act.kind < 0)
        NAME(add_dots)(dy, x, y, vectors, NO_ACTIVATION, rows, pitch, cols, totals);
    else if (NAME(is_relu)(act))
        NAME(add_dots)(dy, x, NULL, vectors, relu, rows, pitch, cols, totals);
    else
        NAME(add_dots)(dy, x, NULL, vectors, act, rows, pitch, cols, totals);
}

static int NAME(dots)(REAL *dy, const REAL *x, const REAL *y, const REAL *given[3],
                      NAME(activation_t) act, REAL *sum_dy, REAL *sum_dyx, long segments, long rows,
                      long cols) {
    const long fold = NAME(choose_fold)(rows, cols),
               parts = NAME(count_parts)(segments, cols, fold), lines = rows / fold;
    PARALLEL_FOR(segments * rows * cols)
    for (long index = 0; index < segments * parts; index++) {
        const NAME(job_t) job = NAME(find_job)(index, parts, rows, cols);
        const long width = fold * job.cols, rest = job.data + lines * fold * cols;
        REAL memory[3][COLUMNS];
        const REAL *vectors[3];
        double totals[2][COLUMNS];
        for (int i = 0; i < 3; i++)
            vectors[i] = NAME(repeat)(given[i], job.vectors, cols, fold, memory[i]);
        for (long c = 0; c < width; c++) totals[0][c] = totals[1][c] = 0;
        NAME(column_dots)
        (dy + job.data, x + job.data, y ? y + job.data : NULL, vectors, act, lines, fold * cols,
         width, totals);
        if (rows % fold)
            NAME(column_dots)
            (dy + rest, x + rest, y ? y + rest : NULL, vectors, act, 1, 0, rows % fold * cols,
             totals);
        for (long c = width - 1; c >= job.cols; c--)
            totals[0][c - cols] += totals[0][c], totals[1][c - cols] += totals[1][c];
        for (long c = 0; c < job.cols; c++)
            sum_dy[job.vectors + c] = (REAL)totals[0][c],
                                 sum_dyx[job.vectors + c] = (REAL)totals[1][c];
    }
    return 0;
}

/* If y is given, first set dy = 0 wherever y <= 0. Then compute sum_dy and sum_dyx (segments,
 * cols), the sums of dy and of dy * (x - mean). */
int NAME(segment_dots)(REAL *dy, const REAL *x, const REAL *y, const REAL *mean, REAL *sum_dy,
                       REAL *sum_dyx, long segments, long rows, long cols) {
    return NAME(dots)(dy, x, y, (const REAL *[3]){mean}, NO_ACTIVATION, sum_dy, sum_dyx, segments,
                      rows, cols);
}

/* Like segment_dots, but first pass dy through the activation of segment_activate, in place. */
int NAME(segment_activate_dots)(REAL *dy, const REAL *x, const REAL *scale, const REAL *shift,
                                const REAL *mean, REAL *sum_dy, REAL *sum_dyx, long segments,
                                long rows, long cols, int kind, double low, double high,
                                double leak) {
    return NAME(dots)(dy, x, NULL, (const REAL *[3]){mean, scale, shift}, ACTIVATION, sum_dy,
                      sum_dyx, segments, rows, cols);
}

/* --- element-wise passes --- */

/* Compute one row of `combine` that fills whole vectors, with a ReLU or no activation. */
ALWAYS_INLINE void NAME(combine_row)(const REAL *x, const REAL *other, const REAL *vectors[3],
                                     int relu, REAL *y, long cols) {
    const REAL *scale = vectors[0], *shift = vectors[1], *factor = vectors[2];
    const long lanes = LANES;
    for (long c = 0; c < cols; c += LANES) {
        VEC value = LOAD(x, c) * LOAD(scale, c) + LOAD(shift, c);
        if (other && factor)
            value += LOAD(other, c) * LOAD(factor, c);
        else if (other)
            value += LOAD(other, c);
        *(VEC *)(y + c) = relu ? NAME(rectify)(value) : value;
    }
}

/* y = act(x * scale + shift + other * factor), where `given` holds scale, shift and factor
 * (segments, cols). `other` may be NULL, and a factor of NULL stands for 1. */
ALWAYS_INLINE void NAME(combine)(const REAL *x, const REAL *other, const REAL *given[3],
                                 NAME(activation_t) act, REAL *y, long segments, long rows,
                                 long cols) {
    const long fold = NAME(choose_fold)(rows, cols), width = fold * cols, size = rows * cols;
    const long lines = CEIL_DIV(rows, fold), parts = segments < mpidl_threads ? mpidl_threads : 1;
    PARALLEL_FOR(segments * size)
    for (long job = 0; job < segments * parts; job++) {
        const long segment = job / parts, part = job % parts;
        REAL memory[3][COLUMNS];
        const REAL *vectors[3];
        UNROLLED(i, 3) vectors[i] = NAME(repeat)(given[i], segment * cols, cols, fold, memory[i]);
        if (cols % LANES == 0 && (act.kind < 0 || NAME(is_relu)(act))) {
            for (long r = part * rows / parts, end = (part + 1) * rows / parts; r < end; r++) {
                const long at = segment * size + r * cols;
                NAME(combine_row)
                (x + at, other ? other + at : NULL, vectors, act.kind >= 0, y + at, cols);
            }
            continue;
        }
        for (long start = part * lines / parts * width; start < (part + 1) * lines / parts * width;
             start += width)
            for (long c = 0, at = segment * size + start, lanes = MIN(width, size - start);
                 lanes > 0; c += LANES, at += LANES, lanes -= LANES) {
                VEC value = LOAD(x, at) * LOAD(vectors[0], c) + LOAD(vectors[1], c);
                if (other && vectors[2])
                    value += LOAD(other, at) * LOAD(vectors[2], c);
                else if (other)
                    value += LOAD(other, at);
                NAME(store)
                (y + at, act.kind < 0 ? value : NAME(activate)(value, act.kind, act.ramp), lanes);
            }
    }
}

/* y = act(x * scale + shift + residual); scale, shift (segments, cols); residual as x, or NULL. */
int NAME(segment_affine)(const REAL *x, const REAL *scale, const REAL *shift, const REAL *residual,
                         REAL *y, long segments, long rows, long cols, int relu) {
    const NAME(activation_t) act = {relu ? ACT_RELU : -1, {0, (REAL)INFINITY, 0}};
    NAME(combine)(x, residual, (const REAL *[3]){scale, shift}, act, y, segments, rows, cols);
    return 0;
}

/* y = act(x * scale + shift) for any activation function. The norm's own output is not stored. */
int NAME(segment_activate)(const REAL *x, const REAL *scale, const REAL *shift, REAL *y,
                           long segments, long rows, long cols, int kind, double low, double high,
                           double leak) {
    NAME(combine)(x, NULL, (const REAL *[3]){scale, shift}, ACTIVATION, y, segments, rows, cols);
    return 0;
}

/* dx = a * dy + b * x + c; a, b, c (segments, cols). dx may be dy. */
int NAME(segment_dx)(const REAL *dy, const REAL *x, const REAL *a, const REAL *b, const REAL *c,
                     REAL *dx, long segments, long rows, long cols) {
    NAME(combine)(x, dy, (const REAL *[3]){b, c, a}, NO_ACTIVATION, dx, segments, rows, cols);
    return 0;
}

/* --- the per-column vectors between the passes; batch norm has one group per column --- */

/* Compute `vectors` (4, segments, cols), which are center, rstd, scale and shift, from the moments
 * of `rows` rows. Also update the running statistics of a single segment, unless they are NULL. */
int NAME(norm_vectors)(const REAL *mean, const REAL *m2, const REAL *weight, const REAL *bias,
                       REAL *running_mean, REAL *running_var, REAL *vectors, long segments,
                       long rows, long cols, long groups, double eps, double momentum) {
    const long width = cols / groups, all = segments * cols;
    const double size = (double)(rows * width);
    for (long segment = 0; segment < all; segment += cols)
        for (long first = segment; first < segment + cols; first += width) {
            double center = 0, spread = 0;
            for (long i = first; i < first + width; i++) center += mean[i];
            center /= (double)width;
            for (long i = first; i < first + width; i++)
                spread += m2[i] + (double)rows * (mean[i] - center) * (mean[i] - center);
            const double rstd = 1 / sqrt(spread / size + eps);
            for (long i = first; i < first + width; i++) {
                const double scale = weight[i - segment] * rstd;
                vectors[i] = (REAL)center, vectors[all + i] = (REAL)rstd;
                vectors[2 * all + i] = (REAL)scale,
                                  vectors[3 * all + i] = (REAL)(bias[i - segment] - center * scale);
            }
            if (!running_mean) continue;
            running_mean[first] = (REAL)((1 - momentum) * running_mean[first] + momentum * center);
            running_var[first] =
                (REAL)((1 - momentum) * running_var[first] + momentum * spread / MAX(size - 1, 1));
        }
    return 0;
}

/* Compute the gradients of weight and bias from the sums of segment_dots. Overwrite sum_dyx and
 * sum_dy with the arguments b and c of segment_dx; its argument a is the scale. */
int NAME(norm_slopes)(REAL *sum_dy, REAL *sum_dyx, const REAL *weight, const REAL *vectors,
                      REAL *dweight, REAL *dbias, long segments, long rows, long cols,
                      long groups) {
    const long width = cols / groups, all = segments * cols;
    const double inverse = 1 / (double)(rows * width);
    const REAL *center = vectors, *rstd = vectors + all;
    for (long c = 0; c < cols; c++) dweight[c] = dbias[c] = 0;
    for (long segment = 0; segment < all; segment += cols) {
        for (long c = 0; c < cols; c++)
            dweight[c] += sum_dyx[segment + c] * rstd[segment + c], dbias[c] += sum_dy[segment + c];
        for (long first = segment; first < segment + cols; first += width) {
            double plain = 0, along = 0;
            for (long i = first; i < first + width; i++)
                plain += (double)sum_dy[i] * weight[i - segment],
                    along += (double)sum_dyx[i] * weight[i - segment];
            const double r = rstd[first], b = -r * r * r * along * inverse,
                         c = -r * plain * inverse - b * center[first];
            for (long i = first; i < first + width; i++) sum_dyx[i] = (REAL)b, sum_dy[i] = (REAL)c;
        }
    }
    return 0;
}
