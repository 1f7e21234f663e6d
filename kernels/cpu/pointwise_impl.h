/* Element-wise passes: bias, ReLU and its gradient, input normalization, column sums. */

/* y[r, c] = act(y[r, c] + bias[c]) in place. */
int NAME(bias_act)(REAL *y, const REAL *bias, long rows, long cols, int relu) {
    PARALLEL_FOR(rows * cols)
    for (long r = 0; r < rows; r++) {
        REAL *row = y + r * cols;
        if (relu)
            for (long c = 0; c < cols; c++) {
                const REAL v = row[c] + bias[c];
                row[c] = v < 0 ? 0 : v; /* keeps a NaN */
            }
        else
            for (long c = 0; c < cols; c++) row[c] += bias[c];
    }
    return 0;
}

/* y = max(x, 0), propagating NaN. x may be y. */
int NAME(relu_forward)(const REAL *x, REAL *y, long n) {
    PARALLEL_FOR(n)
    for (long i = 0; i < n; i++) y[i] = x[i] < 0 ? 0 : x[i];
    return 0;
}

/* dx = dy where y > 0, else 0. dx may be dy. */
int NAME(relu_backward)(const REAL *dy, const REAL *y, REAL *dx, long n) {
    PARALLEL_FOR(n)
    for (long i = 0; i < n; i++) dx[i] = y[i] > 0 ? dy[i] : 0;
    return 0;
}

/* y = a + b, or its ReLU. y may be a or b. */
int NAME(add)(const REAL *a, const REAL *b, REAL *y, long n, int relu) {
    PARALLEL_FOR(2 * n)
    for (long i = 0; i < n; i += LANES) {
        const VEC sum = NAME(load)(a + i, n - i) + NAME(load)(b + i, n - i);
        NAME(store)(y + i, relu ? NAME(rectify)(sum) : sum, n - i);
    }
    return 0;
}

/* Like `assign`, for arrays that exceed the cache: the stores do not load their lines first. */
static void NAME(stream)(REAL *y, const REAL *x, long n) {
    long i = 0;
#if defined(__AVX2__)
    for (; i < n && (uintptr_t)(y + i) % CACHE_LINE; i++) y[i] = x ? x[i] : 0;
    for (; i + 32 / REAL_BYTES <= n; i += 32 / REAL_BYTES)
        _mm256_stream_ps((float *)(y + i), x ? _mm256_loadu_ps((float *)(x + i)) : (__m256){0});
    _mm_sfence();
#endif
    for (; i < n; i++) y[i] = x ? x[i] : 0;
}

/* y = x, or 0 if x is NULL. The arrays must not overlap. */
int NAME(assign)(REAL *y, const REAL *x, long n) {
    PARALLEL_FOR(2 * n)
    for (long part = 0; part < mpidl_threads; part++) {
        const long first = n * part / mpidl_threads;
        const size_t bytes = (size_t)(n * (part + 1) / mpidl_threads - first) * sizeof(REAL);
        if (n * REAL_BYTES >= 16 << 20)
            NAME(stream)(y + first, x ? x + first : NULL, (long)bytes / REAL_BYTES);
        else if (x)
            memcpy(y + first, x + first, bytes);
        else
            memset(y + first, 0, bytes);
    }
    return 0;
}

/* sums[c] = sum over r of x[r, c]. */
int NAME(column_sums)(const REAL *x, REAL *sums, long rows, long cols) {
    enum { COLUMNS = 1024 }; /* the most columns of one job */
    const long width = MIN(COLUMNS, PADDED(CEIL_DIV(MAX(cols, 1), mpidl_threads)));
    PARALLEL_FOR(rows * cols)
    for (long low = 0; low < cols; low += width) {
        const long count = MIN(width, cols - low);
        REAL part[COLUMNS];
        double total[COLUMNS];
        for (long c = 0; c < PADDED(count); c++) total[c] = part[c] = 0;
        for (long first = 0; first < rows; first += STRIP) {
            const long end = MIN(first + STRIP, rows);
            for (long c = 0; c < count; c += LANES) {
                VEC sum = {0};
                for (long r = first; r < end; r++) {
                    FETCH_AHEAD(x + r * cols + low + c, cols);
                    sum += NAME(load)(x + r * cols + low + c, count - c);
                }
                *(VEC *)(part + c) += sum;
            }
            if (end % SUM_BLOCK == 0 || end == rows) NAME(carry)(part, total, count);
        }
        for (long c = 0; c < count; c++) sums[low + c] = (REAL)total[c];
    }
    return 0;
}

/* y (before, count, after) = M x for x (before, size, after). The sparse matrix M has the entries
 * [starts[i], starts[i + 1]) of `columns` and `values` in row i. */
int NAME(sparse_along)(const REAL *x, REAL *y, const int64_t *starts, const int64_t *columns,
                       const REAL *values, long before, long after, long count, long size,
                       long bounds, long entries) {
    (void)bounds, (void)entries;
    PARALLEL_FOR(before * count * after)
    for (long row = 0; row < before * count; row++) {
        const REAL *from = x + row / count * size * after;
        const long low = starts[row % count], high = starts[row % count + 1];
        for (long c = 0; c < after; c += LANES) {
            VEC sum = {0};
            for (long i = low; i < high; i++)
                sum += values[i] * NAME(load)(from + columns[i] * after + c, after - c);
            NAME(store)(y + row * after + c, sum, after - c);
        }
    }
    return 0;
}

/* y = x * scale + shift, from bytes. */
int NAME(scale_u8)(const uint8_t *x, REAL *y, long n, double scale, double shift) {
    const REAL a = (REAL)scale, b = (REAL)shift;
    PARALLEL_FOR(n)
    for (long i = 0; i < n; i++) y[i] = (REAL)x[i] * a + b;
    return 0;
}
