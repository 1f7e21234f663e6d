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
