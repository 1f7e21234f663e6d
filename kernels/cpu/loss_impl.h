/* Softmax and cross-entropy, fused, with the maximum subtracted first. */

/* loss[r] = -sum of target * log softmax(logits[r]). The target is smoothing / classes for every
 * class, plus 1 - smoothing at the label. dlogits = (softmax - target) * scale, and hit[r] =
 * (argmax == label). Rows with a negative label are ignored. */
void NAME(cross_entropy_serial)(const REAL *logits, const int64_t *labels, REAL *loss,
                                REAL *dlogits, uint8_t *hit, long rows, long classes, double scale,
                                double smoothing) {
    const REAL s = (REAL)scale, spread = (REAL)(smoothing / (double)classes),
               full = (REAL)(1 - smoothing);
    for (long r = 0; r < rows; r++) {
        const REAL *z = logits + r * classes;
        REAL *d = dlogits + r * classes, sum = 0, all = 0;
        const long label = (long)labels[r];
        if (label < 0) {
            memset(d, 0, (size_t)classes * sizeof(REAL));
            loss[r] = 0;
            hit[r] = 0;
            continue;
        }
        const REAL top = NAME(maximum)(z, classes), own = z[label] - top;
        int is_hit = own == 0;
        if (is_hit) /* of equal logits, the first counts */
            for (long c = 0; c < label; c++) is_hit &= z[c] != top;
#pragma omp simd reduction(+ : sum, all)
        for (long c = 0; c < classes; c++) {
            const REAL e = NAME(fast_exp)(z[c] - top);
            d[c] = e;
            sum += e;
            all += z[c] - top;
        }
        loss[r] = (REAL)log((double)sum) - full * own;
        if (spread > 0) loss[r] -= spread * all; /* `all` is -inf if a class is masked */
        hit[r] = (uint8_t)is_hit;
        const REAL inverse = 1 / sum;
        for (long c = 0; c < classes; c++) d[c] = (d[c] * inverse - spread) * s;
        d[label] -= full * s;
    }
}

int NAME(softmax_cross_entropy)(const REAL *logits, const int64_t *labels, REAL *loss,
                                REAL *dlogits, uint8_t *hit, long rows, long classes, double scale,
                                double smoothing) {
    PARALLEL_RANGES(rows * classes * 8, rows,
                    NAME(cross_entropy_serial)(logits + first * classes, labels + first,
                                               loss + first, dlogits + first * classes, hit + first,
                                               count, classes, scale, smoothing))
    return 0;
}

/* Cross-entropy with soft targets. A row's targets need not sum to 1, and smoothing redistributes
 * their sum. hit[r] is 1 if logits and targets have the same argmax. */
int NAME(softmax_cross_entropy_shares)(const REAL *logits, const REAL *shares, REAL *loss,
                                       REAL *dlogits, uint8_t *hit, long rows, long classes,
                                       double scale, double smoothing) {
    const REAL s = (REAL)scale, full = (REAL)(1 - smoothing);
    PARALLEL_FOR(rows * classes * 8)
    for (long r = 0; r < rows; r++) {
        const REAL *z = logits + r * classes, *t = shares + r * classes;
        REAL *d = dlogits + r * classes, top = z[0], sum = 0, all = 0, weight = 0, own = 0;
        long best = 0, most = 0;
        for (long c = 1; c < classes; c++) {
            if (z[c] > top) {
                top = z[c];
                best = c;
            }
            if (t[c] > t[most]) most = c;
        }
#pragma omp simd reduction(+ : sum, all, weight, own)
        for (long c = 0; c < classes; c++) {
            const REAL e = NAME(fast_exp)(z[c] - top);
            d[c] = e;
            sum += e;
            all += z[c] - top;
            weight += t[c];
            own += t[c] * (z[c] - top);
        }
        const REAL spread = weight * (REAL)(smoothing / (double)classes);
        loss[r] = weight * (REAL)log((double)sum) - full * own - spread * all;
        hit[r] = best == most && weight > 0;
        for (long c = 0; c < classes; c++) d[c] = (weight * d[c] / sum - full * t[c] - spread) * s;
    }
    return 0;
}
