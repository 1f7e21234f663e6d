// Softmax and cross-entropy, fused; see rows.cuh and strips.cuh.

extern "C" __global__ void softmax_cross_entropy(const REAL *logits, const i64 *labels, ACC *loss,
                                                 REAL *dlogits, u8 *hit, i64 rows, i64 classes,
                                                 ACC scale, ACC smoothing) {
    const ACC spread = smoothing / ACC(classes);
    FOR_ROWS(row, rows) {
        const REAL *z = logits + row * (idx)classes;
        REAL *d = dlogits + row * (idx)classes;
        const Row<1> own(classes, alike(z, d, d), z);
        const idx label = labels[row];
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
            hit[row] = top.place == label;
        }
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
        const Row<1> own(classes, alike(z, d, d), z);
        const Top top = largest(own);
        ACC sum = ACC(0), all = ACC(0), weight = ACC(0), along = ACC(0), most = t[0];
        idx place = 0;
        own.each([&](idx c, const Place &at) {
            const ACC v = at.x - top.value, part = t[c];
            sum += exp(v);
            all += v;
            weight += part;
            along += part * v;
            rise(most, place, part, c);
        });
        sum = row_sum(sum);
        all = row_sum(all);
        weight = row_sum(weight);
        along = row_sum(along);
        const Top wanted = row_top(most, place);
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
