// Softmax and cross-entropy, fused. A negative label is ignored. A label of `limit` or more is
// reported, and gives a loss of NaN and no gradient.
#include "rows.cuh"

// Rows are `stride` elements apart. dlogits may be logits.
__device__ inline void cross_entropy(const REAL *logits, const i64 *labels, ACC *loss,
                                     REAL *dlogits, u8 *hit, i64 rows, i64 classes, idx stride,
                                     ACC scale, ACC smoothing, i64 limit, i64 report) {
    const ACC spread = smoothing / ACC(classes);
    FOR_ROWS(row, rows) {
        const REAL *z = logits + row * stride;
        REAL *d = dlogits + row * stride;
        const Row<1> own(classes, same_alignment(z, d, d), z);
        const i64 given = labels[row];
        const idx label = given >= 0 && given < limit ? (idx)given : -1;
        const ACC chosen = label < 0 ? ACC(0) : ACC(z[label]);
        const Top top = largest(own);
        ACC sum = ACC(0), all = ACC(0);
        own.each([&](idx, const Place &at) {
            sum += exp(at.x - top.value);
            all += at.x - top.value;
        });
        sum = row_sum(sum);
        // `all` is -inf if a class is masked
        const ACC spreads = spread > ACC(0) ? spread * row_sum(all) : ACC(0);
        const ACC counted = label < 0 ? ACC(0) : scale, share = ACC(1) / sum;
        own.write(d, [&](idx c, const Place &at) {
            const ACC target = spread + (c == label ? ACC(1) - smoothing : ACC(0));
            return (exp(at.x - top.value) * share - target) * counted;
        });
        if (threadIdx.x == 0) {
            const ACC found = log(sum) - (ACC(1) - smoothing) * (chosen - top.value) - spreads;
            loss[row] = label < 0 ? ACC(0) : found;
            if (given >= limit) loss[row] = report_index(report, given, limit);
            hit[row] = top.place == label;
        }
    }
}

extern "C" __global__ void softmax_cross_entropy(const REAL *logits, const i64 *labels, ACC *loss,
                                                 REAL *dlogits, u8 *hit, i64 rows, i64 classes,
                                                 ACC scale, ACC smoothing, i64 limit, i64 report) {
    cross_entropy(logits, labels, loss, dlogits, hit, rows, classes, classes, scale, smoothing,
                  limit, report);
}

// For logits whose rows are padded, so that the matmuls before and after use tensor cores.
extern "C" __global__ void padded_cross_entropy(const REAL *logits, const i64 *labels, ACC *loss,
                                                REAL *dlogits, u8 *hit, i64 rows, i64 classes,
                                                ACC scale, ACC smoothing, i64 stride, i64 limit,
                                                i64 report) {
    cross_entropy(logits, labels, loss, dlogits, hit, rows, classes, stride, scale, smoothing,
                  limit, report);
}

// One thread per row, for a few classes at many pixels. dlogits may be logits.
extern "C" __global__ void narrow_cross_entropy(const REAL *logits, const i64 *labels, ACC *loss,
                                                REAL *dlogits, u8 *hit, i64 rows, i64 classes,
                                                ACC scale, ACC smoothing, i64 limit, i64 report) {
    const ACC spread = smoothing / ACC(classes);
    FOR_EACH(row, rows) {
        const REAL *z = logits + row * (idx)classes;
        const i64 given = labels[row];
        const idx label = given >= 0 && given < limit ? (idx)given : -1;
        const ACC chosen = label < 0 ? ACC(0) : ACC(z[label]);
        ACC top = z[0], sum = ACC(0), shifted_sum = ACC(0);
        idx argmax = 0;
        for (idx c = 1; c < classes; c++) update_argmax(top, argmax, z[c], c);
        for (idx c = 0; c < classes; c++) {
            sum += exp(z[c] - top);
            shifted_sum += z[c] - top;
        }
        const ACC factor = label < 0 ? ACC(0) : scale, inverse = ACC(1) / sum;
        for (idx c = 0; c < classes; c++) {
            const ACC target = spread + (c == label ? ACC(1) - smoothing : ACC(0));
            dlogits[row * (idx)classes + c] = (exp(z[c] - top) * inverse - target) * factor;
        }
        // `shifted_sum` is -inf if a class is masked
        const ACC smoothed = spread > ACC(0) ? spread * shifted_sum : ACC(0);
        loss[row] =
            label < 0 ? ACC(0) : log(sum) - (ACC(1) - smoothing) * (chosen - top) - smoothed;
        if (given >= limit) loss[row] = report_index(report, given, limit);
        hit[row] = argmax == label && top == top;
    }
}

// Cross-entropy with soft targets.
extern "C" __global__ void softmax_cross_entropy_shares(const REAL *logits, const ACC *shares,
                                                        ACC *loss, REAL *dlogits, u8 *hit, i64 rows,
                                                        i64 classes, ACC scale, ACC smoothing) {
    FOR_ROWS(row, rows) {
        const REAL *z = logits + row * (idx)classes;
        const ACC *t = shares + row * (idx)classes;
        REAL *d = dlogits + row * (idx)classes;
        const Row<1> own(classes, same_alignment(z, d, d), z);
        const Top top = largest(own);
        ACC sum = ACC(0), all = ACC(0), weight = ACC(0), along = ACC(0), most = t[0];
        idx place = 0;
        own.each([&](idx c, const Place &at) {
            const ACC v = at.x - top.value, part = t[c];
            sum += exp(v);
            all += v;
            weight += part;
            along += part * v;
            update_argmax(most, place, part, c);
        });
        sum = row_sum(sum);
        all = row_sum(all);
        weight = row_sum(weight);
        along = row_sum(along);
        const Top wanted = row_argmax(most, place);
        const ACC spread = weight * smoothing / ACC(classes), full = ACC(1) - smoothing,
                  share = weight / sum;
        own.write(d, [&](idx c, const Place &at) {
            return (exp(at.x - top.value) * share - full * t[c] - spread) * scale;
        });
        if (threadIdx.x == 0) {
            loss[row] = weight * log(sum) - full * along - spread * all;
            hit[row] = top.place == wanted.place && weight > ACC(0);
        }
    }
}
