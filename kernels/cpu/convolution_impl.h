/* Convolution in one to three dimensions with any stride, padding, dilation and groups, and its
 * gradients. Each is reduced to correlations (correlation.h), for which the fastest algorithm is
 * chosen from the shapes of one sample. The choice does not depend on the batch size or the thread
 * count, so neither changes the output for a sample. */

static correlation NAME(forward_correlation)(const conv_geometry *given) {
    conv_geometry flat = *given, *g = &flat;
    /* A pointwise convolution treats each sample as one long line. */
    if (g->kd * g->kh * g->kw * g->sd * g->sh * g->sw == 1 && g->pd + g->ph + g->pw == 0)
        g->ow = g->w *= g->d * g->h, g->od = g->oh = g->d = g->h = 1;
    const long tap = g->c * g->outputs, groups = g->channels / g->c;
    const long x_line = g->w * g->channels, y_line = g->ow * g->outputs;
    return (correlation){{{g->n, g->n, 1, 0, 1, 1, g->d * g->h * x_line, g->od * g->oh * y_line, 0},
                          {g->d, g->od, g->kd, -g->pd, g->sd, g->dd, g->h * x_line, g->oh * y_line,
                           g->kh * g->kw * tap},
                          {g->h, g->oh, g->kh, -g->ph, g->sh, g->dh, x_line, y_line, g->kw * tap},
                          {g->w, g->ow, g->kw, -g->pw, g->sw, g->dw, g->channels, g->outputs, tap}},
                         .groups = groups,
                         .in = g->c,
                         .out = g->outputs / groups,
                         .w_in = g->outputs,
                         .w_out = 1,
                         .w_group = g->outputs / groups};
}

/* Drop the outer taps that read nothing but padding, as under a large dilation. Return the offset
 * of the first remaining tap in the weights. */
static long NAME(trim_taps)(correlation *p) {
    long first = 0;
    for (correlation_axis *axis = p->axis + 1; axis < p->axis + AXES; axis++) {
        while (axis->taps > 1 && axis->origin + (axis->taps - 1) * axis->dilation >= axis->size)
            axis->taps--;
        for (; axis->taps > 1 && axis->origin + (axis->count - 1) * axis->stride < 0; axis->taps--)
            axis->origin += axis->dilation, first += axis->w_pitch;
        if (axis->taps == 1) axis->dilation = 1;
    }
    return first;
}

static int NAME(correlate)(correlation p, const REAL *x, const REAL *w, const REAL *bias, REAL *y,
                           int relu) {
    for (int a = 0; a < AXES; a++)
        if (p.axis[a].count <= 0) return 0;
    w += NAME(trim_taps)(&p);
    if (NAME(depthwise_is_faster)(&p)) return NAME(depthwise)(&p, x, w, bias, y, relu);
    if (NAME(winograd_is_faster)(&p)) return NAME(winograd)(&p, x, w, bias, y, relu);
    return NAME(direct)(&p, x, w, bias, y, relu);
}

/* y = act(x convolved with w + bias), for w (kd, kh, kw, c, outputs). bias may be NULL. */
int NAME(convolve)(const REAL *x, const REAL *w, const REAL *bias, REAL *y, const conv_geometry *g,
                   int relu) {
    return NAME(correlate)(NAME(forward_correlation)(g), x, w, bias, y, relu);
}

/* Transpose an axis for the inputs phase, phase + stride, and so on. The same taps reach all these
 * inputs, so their gradient is a correlation of dy with stride 1. Return the last of these taps, or
 * -1 if there is none. */
static long NAME(transpose_axis)(const correlation_axis *axis, long phase, correlation_axis *back) {
    long last = -1, taps = 0, step = 0;
    for (long t = axis->taps - 1; t >= 0; t--)
        if ((phase - axis->origin - t * axis->dilation) % axis->stride == 0) {
            if (taps == 0) last = t;
            if (taps++ == 1) step = last - t;
        }
    *back =
        (correlation_axis){.size = axis->count,
                           .count = CEIL_DIV(axis->size - phase, axis->stride),
                           .taps = taps,
                           .origin = (phase - axis->origin - last * axis->dilation) / axis->stride,
                           .stride = 1,
                           .dilation = taps > 1 ? step * axis->dilation / axis->stride : 1,
                           .x_pitch = axis->y_pitch,
                           .y_pitch = axis->x_pitch * axis->stride,
                           .w_pitch = -step * axis->w_pitch};
    return last;
}

/* Compute the gradient of the input with one correlation for each phase of the strides. */
static int NAME(correlate_phases)(const correlation *p, const REAL *dy, const REAL *w, REAL *dx) {
    const long strides[INNER] = {p->axis[1].stride, p->axis[2].stride, p->axis[3].stride};
    FOR_LINES(strides) {
        const long phase[AXES] = {0, i, j, k};
        correlation back = {.groups = p->groups,
                            .in = p->out,
                            .out = p->in,
                            .w_in = p->w_out,
                            .w_out = p->w_in,
                            .w_group = p->w_group};
        long w_first = 0, dx_first = 0;
        for (int a = 0; a < AXES; a++) {
            w_first +=
                NAME(transpose_axis)(&p->axis[a], phase[a], &back.axis[a]) * p->axis[a].w_pitch;
            dx_first += phase[a] * p->axis[a].x_pitch;
        }
        if (count_taps(&back) && NAME(correlate)(back, dy, w + w_first, NULL, dx + dx_first, 0))
            return MPIDL_NO_MEMORY;
    }
    return 0;
}

/* Rewrite a correlation so that `stride` adjacent pixels of a line are one pixel with stride 1.
 * With few input channels, the phases of the input gradient then fill vectors together. Return the
 * rearranged weights, or NULL if there is no memory. */
static const REAL *NAME(merge_pixels)(correlation *p, const REAL *w) {
    const correlation_axis was = p->axis[INNER];
    const long before = CEIL_DIV(-was.origin, was.stride),
               skipped = was.origin + before * was.stride;
    const long taps = CEIL_DIV(skipped + was.taps, was.stride),
               line = taps * was.stride * was.w_pitch, lines = p->axis[1].taps * p->axis[2].taps;
    REAL *merged = NAME(scratch)(SCRATCH_GEMM, lines * line);
    if (!merged) return NULL;
    memset(merged, 0, (size_t)(lines * line) * sizeof(REAL));
    for (long i = 0; i < lines; i++)
        memcpy(merged + i * line + skipped * was.w_pitch, w + i * was.taps * was.w_pitch,
               (size_t)(was.taps * was.w_pitch) * sizeof(REAL));
    p->axis[INNER] = (correlation_axis){was.size / was.stride,
                                        was.count,
                                        taps,
                                        -before,
                                        1,
                                        1,
                                        was.x_pitch * was.stride,
                                        was.y_pitch,
                                        was.w_pitch * was.stride};
    p->axis[2].w_pitch = line, p->axis[1].w_pitch = line * p->axis[2].taps;
    p->in *= was.stride;
    return merged;
}

/* Overwrite dx with the gradient of the input. Phases write interleaved pixels, so a few samples at
 * a time stay in the cache between them. That is not done if it would often repack large weights.
 */
int NAME(convolve_input_gradient)(const REAL *dy, const REAL *w, REAL *dx, const conv_geometry *g) {
    correlation p = NAME(forward_correlation)(g);
    const long elements =
        MAX((256 << 10) / REAL_BYTES * mpidl_threads, 8 * count_taps(&p) * g->c * g->outputs);
    const long sample = p.axis[0].x_pitch, is_strided = g->sd * g->sh * g->sw > 1,
               step = is_strided ? CEIL_DIV(elements, MAX(sample, 1)) : g->n;
    const int merges = g->sw > 1 && g->dw == 1 && p.groups == 1 && 2 * g->c <= LANES;
    if (merges && !(w = NAME(merge_pixels)(&p, w))) return MPIDL_NO_MEMORY;
    for (long first = 0; first < g->n;
         first += step, dy += step * p.axis[0].y_pitch, dx += step * sample) {
        p.axis[0].size = p.axis[0].count = MIN(step, g->n - first);
        /* No tap reaches some phases. Clearing dx also loads it into the cache faster than they
         * would. */
        if (is_strided) memset(dx, 0, (size_t)(p.axis[0].size * sample) * sizeof(REAL));
        if (NAME(correlate_phases)(&p, dy, w, dx)) return MPIDL_NO_MEMORY;
        if (!merges || g->w % g->sw == 0) continue;
        correlation rest = p; /* the incomplete merged pixel at the end of each line */
        const long whole = p.axis[INNER].size;
        rest.axis[INNER].size = 1, rest.axis[INNER].origin -= whole, rest.in = g->w % g->sw * g->c;
        if (NAME(correlate_phases)(&rest, dy, w, dx + whole * p.axis[INNER].x_pitch))
            return MPIDL_NO_MEMORY;
    }
    return 0;
}

static int NAME(correlate_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    if (NAME(depthwise_is_faster)(p)) return NAME(depthwise_weights)(p, x, dy, dw);
    if (NAME(winograd_is_faster)(p)) return NAME(winograd_weights)(p, x, dy, dw);
    return NAME(direct_weights)(p, x, dy, dw);
}

/* Overwrite dw and db (or NULL) with the gradients of the weights and the bias. */
int NAME(convolve_weight_gradient)(const REAL *x, const REAL *dy, REAL *dw, REAL *db,
                                   const conv_geometry *g) {
    correlation p = NAME(forward_correlation)(g);
    const long pixels = g->n * g->od * g->oh * g->ow, tap = g->c * g->outputs,
               taps = count_taps(&p);
    const long first = NAME(trim_taps)(&p), kept = pixels ? count_taps(&p) : 0;
    const correlation whole = p;
    for (long a = INNER, pitch = tap; a > 0; pitch *= p.axis[a--].taps) p.axis[a].w_pitch = pitch;
    if (kept && NAME(correlate_weights)(&p, x, dy, dw)) return MPIDL_NO_MEMORY;
    /* The gradients of the remaining taps are adjacent. Move each to its place, and clear the rest.
     */
    for (long t = kept - 1, end = taps * tap; kept < taps && t >= -1; t--) {
        const long to = t < 0 ? -tap : first + tap_offset(&whole, t);
        if (t >= 0) memmove(dw + to, dw + t * tap, (size_t)tap * sizeof(REAL));
        memset(dw + (to + tap), 0, (size_t)(end - to - tap) * sizeof(REAL));
        end = to;
    }
    return db ? NAME(column_sums)(dy, db, pixels, g->outputs) : 0;
}
