/* NHWC pooling with windows that may overlap and extend into the padding. Padding is excluded from
 * both maxima and averages. */

ALWAYS_INLINE long NAME(low)(long o, long stride, long pad) {
    return o * stride - pad < 0 ? 0 : o * stride - pad;
}
ALWAYS_INLINE long NAME(high)(long o, long stride, long pad, long k, long size) {
    return o * stride - pad + k > size ? size : o * stride - pad + k;
}

/* Compute the maxima of a window for the LANES channels that start at x. */
ALWAYS_INLINE void NAME(window_maxima)(const REAL *x, const pool_geometry *g, const long rows[2],
                                       const long columns[2], REAL *top, int64_t *place) {
    VEC most = *(const VEC *)(x + (rows[0] * g->w + columns[0]) * g->c);
    IVEC at = (IVEC){0} + (MASK)(rows[0] * g->w + columns[0]);
    for (long r = rows[0]; r < rows[1]; r++)
        for (long q = columns[0]; q < columns[1]; q++) {
            const VEC value = *(const VEC *)(x + (r * g->w + q) * g->c);
            const IVEC more = (value > most) | ((value != value) & (most == most));
            most = (VEC)(((IVEC)value & more) | ((IVEC)most & ~more));
            at = (((IVEC){0} + (MASK)(r * g->w + q)) & more) | (at & ~more);
        }
    *(VEC *)top = most;
    for (long lane = 0; lane < LANES; lane++) place[lane] = at[lane];
}

/* y receives the maxima, and place (int64) the pixel index (row * w + column) of each first
 * maximum. NaN is propagated. */
int NAME(maxpool_forward)(const REAL *x, REAL *y, int64_t *place, const pool_geometry *g) {
    PARALLEL_FOR(g->n * g->oh * g->ow * g->k * g->k * g->c)
    for (long o = 0; o < g->n * g->oh * g->ow; o++) {
        const long ox = o % g->ow, oy = o / g->ow % g->oh;
        const REAL *image = x + o / g->ow / g->oh * g->h * g->w * g->c;
        const long rows[2] = {NAME(low)(oy, g->stride, g->pad),
                              NAME(high)(oy, g->stride, g->pad, g->k, g->h)};
        const long columns[2] = {NAME(low)(ox, g->stride, g->pad),
                                 NAME(high)(ox, g->stride, g->pad, g->k, g->w)};
        REAL *top = y + o * g->c;
        int64_t *at = place + o * g->c;
        long j = 0;
        for (; j + LANES <= g->c; j += LANES)
            NAME(window_maxima)(image + j, g, rows, columns, top + j, at + j);
        for (; j < g->c; j++) {
            at[j] = rows[0] * g->w + columns[0];
            for (long r = rows[0]; r < rows[1]; r++)
                for (long q = columns[0]; q < columns[1]; q++) {
                    const REAL value = image[(r * g->w + q) * g->c + j],
                               most = image[at[j] * g->c + j];
                    if (value > most || (value != value && most == most)) at[j] = r * g->w + q;
                }
            top[j] = image[at[j] * g->c + j];
        }
    }
    return 0;
}

/* Accumulate each dy into dx at the position of its maximum. */
int NAME(maxpool_backward)(const REAL *dy, const int64_t *place, REAL *dx, const pool_geometry *g) {
    PARALLEL_FOR(g->n > 1 ? g->n * g->h * g->w * g->c : 0)
    for (long image = 0; image < g->n; image++) {
        REAL *to = dx + image * g->h * g->w * g->c;
        memset(to, 0, (size_t)(g->h * g->w * g->c) * sizeof(REAL));
        for (long o = image * g->oh * g->ow; o < (image + 1) * g->oh * g->ow; o++)
            for (long j = 0; j < g->c; j++) to[place[o * g->c + j] * g->c + j] += dy[o * g->c + j];
    }
    return 0;
}

int NAME(avgpool_forward)(const REAL *x, REAL *y, const pool_geometry *g) {
    PARALLEL_FOR(g->n * g->oh * g->ow * g->k * g->k * g->c)
    for (long o = 0; o < g->n * g->oh * g->ow; o++) {
        const long ox = o % g->ow, oy = o / g->ow % g->oh, image = o / g->ow / g->oh;
        const long top = NAME(low)(oy, g->stride, g->pad),
                   bottom = NAME(high)(oy, g->stride, g->pad, g->k, g->h);
        const long left = NAME(low)(ox, g->stride, g->pad),
                   right = NAME(high)(ox, g->stride, g->pad, g->k, g->w);
        REAL *to = y + o * g->c;
        memset(to, 0, (size_t)g->c * sizeof(REAL));
        for (long r = top; r < bottom; r++)
            for (long q = left; q < right; q++)
                for (long j = 0; j < g->c; j++)
                    to[j] += x[((image * g->h + r) * g->w + q) * g->c + j];
        const REAL share = (REAL)1 / (REAL)((bottom - top) * (right - left));
        for (long j = 0; j < g->c; j++) to[j] *= share;
    }
    return 0;
}

int NAME(avgpool_backward)(const REAL *dy, REAL *dx, const pool_geometry *g) {
    PARALLEL_FOR(g->n > 1 ? g->n * g->h * g->w * g->c : 0)
    for (long image = 0; image < g->n; image++) {
        memset(dx + image * g->h * g->w * g->c, 0, (size_t)(g->h * g->w * g->c) * sizeof(REAL));
        for (long o = image * g->oh * g->ow; o < (image + 1) * g->oh * g->ow; o++) {
            const long ox = o % g->ow, oy = o / g->ow % g->oh;
            const long top = NAME(low)(oy, g->stride, g->pad),
                       bottom = NAME(high)(oy, g->stride, g->pad, g->k, g->h);
            const long left = NAME(low)(ox, g->stride, g->pad),
                       right = NAME(high)(ox, g->stride, g->pad, g->k, g->w);
            const REAL share = (REAL)1 / (REAL)((bottom - top) * (right - left));
            for (long r = top; r < bottom; r++)
                for (long q = left; q < right; q++)
                    for (long j = 0; j < g->c; j++)
                        dx[((image * g->h + r) * g->w + q) * g->c + j] += dy[o * g->c + j] * share;
        }
    }
    return 0;
}

/* --- max pooling over one to three axes; g.kd, g.kh and g.kw are the sizes of a window --- */

/* Loop over the offsets `at` of the inputs of one sample in the window `box`. */
#define FOR_WINDOW(g, box, at)                                                        \
    for (long z = box.low[0]; z < box.high[0]; z++)                                   \
        for (long r = box.low[1]; r < box.high[1]; r++)                               \
            for (long q = box.low[2], at = ((z * g->h + r) * g->w + q) * g->channels; \
                 q < box.high[2]; q++, at += g->channels)

typedef struct {
    long low[3], high[3];
} NAME(box_t);

ALWAYS_INLINE NAME(box_t) NAME(find_window)(const conv_geometry *g, long pixel) {
    const long z = pixel / (g->oh * g->ow), y = pixel / g->ow % g->oh, x = pixel % g->ow;
    return (NAME(box_t)){
        {NAME(low)(z, g->sd, g->pd), NAME(low)(y, g->sh, g->ph), NAME(low)(x, g->sw, g->pw)},
        {NAME(high)(z, g->sd, g->pd, g->kd, g->d), NAME(high)(y, g->sh, g->ph, g->kh, g->h),
         NAME(high)(x, g->sw, g->pw, g->kw, g->w)}};
}

/* y receives the maxima. NaN is propagated. */
int NAME(maxpool_nd_forward)(const REAL *x, REAL *y, const conv_geometry *g) {
    const long pixels = g->od * g->oh * g->ow, sample = g->d * g->h * g->w * g->channels;
    PARALLEL_FOR(g->n * sample)
    for (long o = 0; o < g->n * pixels; o++) {
        const NAME(box_t) box = NAME(find_window)(g, o % pixels);
        const REAL *from = x + o / pixels * sample;
        for (long c = 0, lanes = g->channels; lanes > 0; c += LANES, lanes -= LANES) {
            VEC best = (REAL)-INFINITY + (VEC){0};
            FOR_WINDOW(g, box, at) {
                const VEC value = NAME(load)(from + at + c, lanes);
                best = NAME(select)((IVEC)(value > best) | (IVEC)(value != value), value, best);
            }
            NAME(store)(y + o * g->channels + c, best, lanes);
        }
    }
    return 0;
}

/* Overwrite dx: each dy goes to the first input of its window that equals the maximum y. */
int NAME(maxpool_nd_backward)(const REAL *dy, const REAL *x, const REAL *y, REAL *dx,
                              const conv_geometry *g) {
    const long pixels = g->od * g->oh * g->ow, sample = g->d * g->h * g->w * g->channels;
    PARALLEL_FOR(g->n * sample)
    for (long i = 0; i < g->n; i++) {
        const REAL *from = x + i * sample;
        REAL *to = dx + i * sample;
        long cleared =
            0; /* dx is cleared just ahead of the windows, so that it stays in the cache */
        for (long o = i * pixels; o < (i + 1) * pixels; o++) {
            const NAME(box_t) box = NAME(find_window)(g, o - i * pixels);
            const long end =
                (((box.high[0] - 1) * g->h + box.high[1] - 1) * g->w + box.high[2]) * g->channels;
            if (end > cleared) {
                const long count = MIN(end - cleared + 1024, sample - cleared);
                memset(to + cleared, 0, (size_t)count * sizeof(REAL));
                cleared += count;
            }
            for (long c = 0, lanes = g->channels; lanes > 0; c += LANES, lanes -= LANES) {
                const VEC best = NAME(load)(y + o * g->channels + c, lanes),
                          slope = NAME(load)(dy + o * g->channels + c, lanes);
                IVEC open = ~(IVEC){0};
                FOR_WINDOW(g, box, at) {
                    const VEC value = NAME(load)(from + at + c, lanes);
                    const IVEC hit = open & ((IVEC)(value == best) | (IVEC)(value != value));
                    NAME(store)
                    (to + at + c, NAME(load)(to + at + c, lanes) + (VEC)((IVEC)slope & hit), lanes);
                    open &= ~hit;
                }
            }
        }
        memset(to + cleared, 0, (size_t)(sample - cleared) * sizeof(REAL));
    }
    return 0;
}

/* y (n, c) = the means of x (n, pixels, c) over the pixels. */
int NAME(pixel_mean)(const REAL *x, REAL *y, long n, long pixels, long c) {
    for (long i = 0; i < n; i++) {
        NAME(column_sums)(x + i * pixels * c, y + i * c, pixels, c);
        for (long j = 0; j < c; j++) y[i * c + j] /= (REAL)pixels;
    }
    return 0;
}

/* dx (n, pixels, c) = the gradient of the input of pixel_mean. */
int NAME(pixel_mean_back)(const REAL *dy, REAL *dx, long n, long pixels, long c) {
    PARALLEL_FOR(n * pixels * c)
    for (long i = 0; i < n; i++) {
        REAL *first = dx + i * pixels * c;
        for (long j = 0; pixels && j < c; j++) first[j] = dy[i * c + j] / (REAL)pixels;
        for (long pixel = 1; pixel < pixels; pixel++) NAME(copy_row)(first + pixel * c, first, c);
    }
    return 0;
}
