/* Max pooling, NHWC, windows of k x k that do not overlap (stride k); rows and columns that do not
 * fill a window are dropped. */

/* Pool channels [0, count) of one window in whole vectors, keeping the maxima in registers. */
ALWAYS_INLINE void NAME(pool_vectors)(const REAL *window, long line, long c, long k, long count,
                                      REAL *top) {
    for (long j = 0; j < count; j += LANES) {
        VEC best = *(const VEC *)(window + j);
        for (long a = 0; a < k; a++)
            for (long b = 0; b < k; b++) {
                const VEC p = *(const VEC *)(window + a * line + b * c + j);
                const IVEC take = (IVEC)(p > best) | (IVEC)(p != p);
                best = (VEC)(((IVEC)p & take) | ((IVEC)best & ~take));
            }
        *(VEC *)(top + j) = best;
    }
}

ALWAYS_INLINE void NAME(unpool_vectors)(const REAL *window, long line, long c, long k, long count,
                                        const REAL *top, const REAL *grad, int relu, REAL *to) {
    for (long j = 0; j < count; j += LANES) {
        const VEC best = *(const VEC *)(top + j), dy = *(const VEC *)(grad + j), zero = {0};
        const IVEC missing = (IVEC)(best != best);
        IVEC open = relu ? (IVEC)(best > zero) : ~(IVEC){0};
        for (long a = 0; a < k; a++)
            for (long b = 0; b < k; b++) {
                const long at = a * line + b * c + j;
                const IVEC hit = open & ((IVEC)(*(const VEC *)(window + at) == best) | missing);
                *(VEC *)(to + at) = (VEC)((IVEC)dy & hit);
                open &= ~hit;
            }
    }
}

/* y[n, i, j, c] = max over the window of x; a NaN in the window is kept. */
int NAME(maxpool2d_forward)(const REAL *x, REAL *y, const pool_geometry *g) {
    const long line = g->w * g->c, whole = g->c / LANES * LANES;
    PARALLEL_FOR(g->n * g->h * g->w * g->c)
    for (long i = 0; i < g->n; i++)
        for (long r = 0; r < g->oh; r++)
            for (long q = 0; q < g->ow; q++) {
                REAL *top = y + ((i * g->oh + r) * g->ow + q) * g->c;
                const REAL *window = x + (i * g->h + r * g->k) * line + q * g->k * g->c;
                NAME(pool_vectors)(window, line, g->c, g->k, whole, top);
                for (long j = whole; j < g->c; j++) {
                    REAL best = window[j];
                    for (long a = 0; a < g->k; a++)
                        for (long b = 0; b < g->k; b++) {
                            const REAL p = window[a * line + b * g->c + j];
                            best = (p > best) | (p != p) ? p : best;
                        }
                    top[j] = best;
                }
            }
    return 0;
}

/* dx: dy at the first element of each window that equals the maximum, 0 elsewhere. With relu, also
 * 0 where x <= 0 (the gradient of a ReLU that made x). */
int NAME(maxpool2d_backward)(const REAL *dy, const REAL *x, const REAL *y, REAL *dx,
                             const pool_geometry *g, int relu) {
    const long line = g->w * g->c, whole = g->c / LANES * LANES;
    if (g->h % g->k || g->w % g->k) memset(dx, 0, (size_t)(g->n * g->h * line) * sizeof(REAL));
    PARALLEL_FOR(g->n * g->h * g->w * g->c)
    for (long i = 0; i < g->n; i++)
        for (long r = 0; r < g->oh; r++)
            for (long q = 0; q < g->ow; q++) {
                const REAL *top = y + ((i * g->oh + r) * g->ow + q) * g->c,
                           *grad = dy + ((i * g->oh + r) * g->ow + q) * g->c;
                const long window = (i * g->h + r * g->k) * line + q * g->k * g->c;
                NAME(unpool_vectors)
                (x + window, line, g->c, g->k, whole, top, grad, relu, dx + window);
                for (long j = whole; j < g->c; j++) {
                    int open = !relu | (top[j] > 0);
                    for (long a = 0; a < g->k; a++)
                        for (long b = 0; b < g->k; b++) {
                            const long at = window + a * line + b * g->c + j;
                            const int hit = open & ((x[at] == top[j]) | (top[j] != top[j]));
                            dx[at] = hit ? grad[j] : 0;
                            open &= !hit;
                        }
                }
            }
    return 0;
}
