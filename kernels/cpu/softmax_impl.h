/* Row-wise softmax and regression losses. */

/* y = softmax(x) of each row, or its logarithm. y may be x. */
int NAME(softmax_forward)(const REAL *x, REAL *y, long rows, long cols, int logarithm) {
    PARALLEL_FOR(rows * cols * 8)
    for (long r = 0; r < rows; r++) {
        const REAL *in = x + r * cols;
        REAL *out = y + r * cols, sum = 0;
        const REAL top = NAME(maximum)(in, cols);
        if (logarithm) {
#pragma omp simd reduction(+ : sum)
            for (long c = 0; c < cols; c++) sum += NAME(fast_exp)(in[c] - top);
            const REAL shift = top + (REAL)log((double)sum);
            for (long c = 0; c < cols; c++) out[c] = in[c] - shift;
        } else {
#pragma omp simd reduction(+ : sum)
            for (long c = 0; c < cols; c++) sum += out[c] = NAME(fast_exp)(in[c] - top);
            for (long c = 0; c < cols; c++) out[c] /= sum;
        }
    }
    return 0;
}

/* dx from dy and the output y. dx may be dy. */
int NAME(softmax_backward)(const REAL *dy, const REAL *y, REAL *dx, long rows, long cols,
                           int logarithm) {
    PARALLEL_FOR(rows * cols * 8)
    for (long r = 0; r < rows; r++) {
        const REAL *g = dy + r * cols, *out = y + r * cols;
        REAL *to = dx + r * cols, sum = 0;
        if (logarithm) {
#pragma omp simd reduction(+ : sum)
            for (long c = 0; c < cols; c++) sum += g[c];
            for (long c = 0; c < cols; c++) to[c] = g[c] - NAME(fast_exp)(out[c]) * sum;
        } else {
#pragma omp simd reduction(+ : sum)
            for (long c = 0; c < cols; c++) sum += g[c] * out[c];
            for (long c = 0; c < cols; c++) to[c] = out[c] * (g[c] - sum);
        }
    }
    return 0;
}

/* Relative L2 error of one row, |x - t| / |t| (Li et al., 2021), or |x - t| if |t| <= `least`. */
static double NAME(relative_error)(const REAL *x, const REAL *t, REAL *dx, long n, double scale,
                                   double least) {
    double error = 0, norm = 0;
    for (long i = 0; i < n; i++) {
        const double e = (double)x[i] - (double)t[i];
        error += e * e;
        norm += (double)t[i] * (double)t[i];
    }
    error = sqrt(error);
    norm = sqrt(norm);
    if (norm <= least) norm = 1;
    /* The norm is not differentiable at x == t; use the subgradient 0. */
    const REAL s = error == 0 ? 0 : (REAL)(scale / (error * norm));
    for (long i = 0; i < n; i++) dx[i] = (x[i] - t[i]) * s;
    return error / norm;
}

/* loss (rows) = the loss between x and target, summed over the columns; dx = its gradient * scale.
 * delta is the Huber (1964) threshold, or the target norm up to which the relative L2 error is
 * absolute. */
void NAME(pair_loss_serial)(const REAL *x, const REAL *target, REAL *loss, REAL *dx, long rows,
                            long cols, double scale, int kind, double delta) {
    const REAL s = (REAL)scale, d = (REAL)delta;
    if (kind == LOSS_MSE && cols < 8) { /* such a row would not fill a vector */
        for (long r = 0; r < rows; r++) {
            double sum = 0;
            for (long c = r * cols; c < (r + 1) * cols; c++) {
                const REAL e = x[c] - target[c];
                sum += e * e;
                dx[c] = 2 * e * s;
            }
            loss[r] = (REAL)sum;
        }
        return;
    }
    for (long r = 0; r < rows; r++) {
        double sum = 0;
        if (kind == LOSS_RELATIVE_L2) {
            const long at = r * cols;
            loss[r] = (REAL)NAME(relative_error)(x + at, target + at, dx + at, cols, scale, delta);
            continue;
        }
        if (kind == LOSS_MSE) {
#pragma omp simd reduction(+ : sum)
            for (long c = r * cols; c < (r + 1) * cols; c++) {
                const REAL e = x[c] - target[c];
                sum += e * e;
                dx[c] = 2 * e * s;
            }
            loss[r] = (REAL)sum;
            continue;
        }
        for (long c = r * cols; c < (r + 1) * cols; c++) {
            const REAL e = x[c] - target[c], a = e < 0 ? -e : e;
            if (kind == LOSS_HUBER) {
                sum += a <= d ? (REAL)0.5 * e * e : d * (a - (REAL)0.5 * d);
                dx[c] = (a <= d ? e : e < 0 ? -d : d) * s;
            } else if (kind == LOSS_MAE) {
                sum += a;
                dx[c] = e > 0 ? s : e < 0 ? -s : e * s;
            } else {
                const REAL v = x[c], size = v < 0 ? -v : v;
                sum += (v > 0 ? v : 0) - v * target[c] + (REAL)log1p((double)NAME(fast_exp)(-size));
                dx[c] = (NAME(sigmoid)(v) - target[c]) * s;
            }
        }
        loss[r] = (REAL)sum;
    }
}

int NAME(pair_loss)(const REAL *x, const REAL *target, REAL *loss, REAL *dx, long rows, long cols,
                    double scale, int kind, double delta) {
    PARALLEL_RANGES(rows * cols * 8, rows,
                    NAME(pair_loss_serial)(x + first * cols, target + first * cols, loss + first,
                                           dx + first * cols, count, cols, scale, kind, delta))
    return 0;
}
