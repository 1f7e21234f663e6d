/* Normalization of rows: layer norm (with center) and RMS norm. */

#define FOR_COLUMNS for (long c = 0, lanes = cols; lanes > 0; c += LANES, lanes -= LANES)
#define LOAD(row) NAME(load)((row) + c, lanes)

/* y = (x - mean) * rstd * gamma + beta for each row. Without center, mean is 0. beta may be NULL.
 * Saves mean and rstd (rows). */
int NAME(row_norm_forward)(const REAL *x, const REAL *gamma, const REAL *beta, REAL *y, REAL *mean,
                           REAL *rstd, long rows, long cols, double eps, int center) {
    const REAL ones[LANES] = {[0 ... LANES - 1] = 1}, inverse = 1 / (REAL)cols;
    PARALLEL_FOR(4 * rows * cols)
    for (long r = 0; r < rows; r++) {
        const REAL *in = x + r * cols;
        VEC sum = {0}, square = {0};
        if (center) FOR_COLUMNS sum += LOAD(in);
        const REAL m = center ? NAME(sum_lanes)(sum) / (REAL)cols : 0;
        FOR_COLUMNS {
            const VEC d = LOAD(in) - m * NAME(load)(ones, lanes);
            square += d * d;
        }
        const REAL variance = NAME(sum_lanes)(square) * inverse + (REAL)eps;
        const REAL s = 1 / (REAL_BYTES == 4 ? (REAL)sqrtf((float)variance) : (REAL)sqrt(variance));
        mean[r] = m;
        rstd[r] = s;
        FOR_COLUMNS NAME(store)(y + r * cols + c,
                                (LOAD(in) - m) * s * LOAD(gamma) + (beta ? LOAD(beta) : (VEC){0}),
                                lanes);
    }
    return 0;
}

int NAME(row_norm_backward)(const REAL *dy, const REAL *x, const REAL *gamma, const REAL *mean,
                            const REAL *rstd, REAL *dx, long rows, long cols, int center) {
    const REAL inverse = 1 / (REAL)cols;
    PARALLEL_FOR(4 * rows * cols)
    for (long r = 0; r < rows; r++) {
        const REAL *in = x + r * cols, *g = dy + r * cols, m = mean[r], s = rstd[r];
        VEC sum = {0}, dot = {0};
        FOR_COLUMNS {
            const VEC w = LOAD(g) * LOAD(gamma);
            sum += w, dot += w * (LOAD(in) - m);
        }
        const REAL plain = center ? NAME(sum_lanes)(sum) * inverse : 0,
                   along = NAME(sum_lanes)(dot) * s * inverse;
        FOR_COLUMNS NAME(store)(dx + r * cols + c,
                                s * (LOAD(g) * LOAD(gamma) - plain - (LOAD(in) - m) * s * along),
                                lanes);
    }
    return 0;
}

/* Compute `cols` columns of row_norm_parameters, from rows that are `pitch` apart. */
static int NAME(sum_parameters)(const REAL *dy, const REAL *x, const REAL *mean, const REAL *rstd,
                                REAL *dgamma, REAL *dbeta, long rows, long pitch, long cols) {
    const long wide = PADDED(cols);
    const size_t bytes = (size_t)(2 * wide) * (sizeof(double) + sizeof(REAL));
    double *total = mpidl_scratch(SCRATCH_OTHER, bytes + 1);
    if (!total) return MPIDL_NO_MEMORY;
    REAL *sums = (REAL *)(total + 2 * wide);
    memset(total, 0, bytes);
    for (long first = 0; first < rows; first += STRIP) {
        const long end = MIN(first + STRIP, rows);
        FOR_COLUMNS {
            VEC dot = {0}, sum = {0};
            for (long r = first; r < end; r++) {
                FETCH_AHEAD(dy + r * pitch + c, pitch), FETCH_AHEAD(x + r * pitch + c, pitch);
                const VEC g = LOAD(dy + r * pitch);
                sum += g, dot += g * (LOAD(x + r * pitch) - mean[r]) * rstd[r];
            }
            *(VEC *)(sums + c) += dot, *(VEC *)(sums + wide + c) += sum;
        }
        if (end % SUM_BLOCK == 0 || end == rows) NAME(carry)(sums, total, 2 * wide);
    }
    for (long c = 0; c < cols; c++) dgamma[c] = (REAL)total[c];
    for (long c = 0; dbeta && c < cols; c++) dbeta[c] = (REAL)total[wide + c];
    return 0;
}

/* dgamma = sum over rows of dy * normalized x; dbeta = sum of dy, unless NULL. */
int NAME(row_norm_parameters)(const REAL *dy, const REAL *x, const REAL *mean, const REAL *rstd,
                              REAL *dgamma, REAL *dbeta, long rows, long cols) {
    const long width = PANELS(CEIL_DIV(MAX(cols, 1), mpidl_threads)) * PANEL;
    int failed = 0;
    PARALLEL_FOR(2 * rows * cols)
    for (long c = 0; c < cols; c += width)
        if (NAME(sum_parameters)(dy + c, x + c, mean, rstd, dgamma + c, dbeta ? dbeta + c : NULL,
                                 rows, cols, MIN(width, cols - c)))
            failed = MPIDL_NO_MEMORY;
    return failed;
}
#undef LOAD
