/* Convolution in one to three dimensions with any stride, padding, dilation and groups, and its
 * gradients. Each is reduced to correlations (correlation.h), for which the fastest algorithm is
 * chosen from the shapes of one sample. The choice does not depend on the batch size or the thread
 * count, so neither changes the output for a sample. */

static correlation NAME(forward_correlation)(const conv_geometry *g) {
    const long tap = g->c * g->outputs, groups = g->channels / g->c;
    const long x_line = g->w * g->channels, y_line = g->ow * g->outputs;
    return (correlation){
        {{g->n, g->n, 1, 0, 1, 1, g->d * g->h * x_line, g->od * g->oh * y_line, 0},
         {g->d, g->od, g->kd, -g->pd, g->sd, g->dd, g->h * x_line, g->oh * y_line, g->kh * g->kw * tap},
         {g->h, g->oh, g->kh, -g->ph, g->sh, g->dh, x_line, y_line, g->kw * tap},
         {g->w, g->ow, g->kw, -g->pw, g->sw, g->dw, g->channels, g->outputs, tap}},
        .groups = groups, .in = g->c, .out = g->outputs / groups,
        .w_in = g->outputs, .w_out = 1, .w_group = g->outputs / groups};
}

static int NAME(correlate)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias,
                           REAL *y, int relu) {
    for (int a = 0; a < AXES; a++)
        if (p->axis[a].count <= 0) return 0;
    if (NAME(depthwise_is_faster)(p)) return NAME(depthwise)(p, x, w, bias, y, relu);
    if (NAME(winograd_is_faster)(p)) return NAME(winograd)(p, x, w, bias, y, relu);
    return NAME(direct)(p, x, w, bias, y, relu);
}

/* y = act(x convolved with w + bias), for w (kd, kh, kw, c, outputs). bias may be NULL. */
int NAME(convolve)(const REAL *x, const REAL *w, const REAL *bias, REAL *y, const conv_geometry *g,
                   int relu) {
    const correlation p = NAME(forward_correlation)(g);
    return NAME(correlate)(&p, x, w, bias, y, relu);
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
    *back = (correlation_axis){
        .size = axis->count,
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
    /* No tap reaches some phases. Clearing dx also loads it into the cache faster than the phases would. */
    if (strides[0] * strides[1] * strides[2] > 1) memset(dx, 0, (size_t)(p->axis[0].size * p->axis[0].x_pitch) * sizeof(REAL));
        FOR_LINES(strides) {
            const long phase[AXES] = {0, i, j, k};
            correlation back = {.groups = p->groups, .in = p->out, .out = p->in, .w_in = p->w_out,
                                .w_out = p->w_in, .w_group = p->w_group};
            long w_first = 0, dx_first = 0;
            for (int a = 0; a < AXES; a++) {
                w_first += NAME(transpose_axis)(&p->axis[a], phase[a], &back.axis[a]) * p->axis[a].w_pitch;
                dx_first += phase[a] * p->axis[a].x_pitch;
            }
            if (count_taps(&back) && NAME(correlate)(&back, dy, w + w_first, NULL, dx + dx_first, 0))
                return MPIDL_NO_MEMORY;
        }
    return 0;
}

/* Overwrite dx with the gradient of the input. Phases write interleaved pixels, so a few samples at a
 * time stay in the cache between them. That is not done if it would often repack large weights. */
int NAME(convolve_input_gradient)(const REAL *dy, const REAL *w, REAL *dx, const conv_geometry *g) {
    correlation p = NAME(forward_correlation)(g);
    correlation_axis *batch = p.axis;
    const long elements = MAX((256 << 10) / REAL_BYTES * mpidl_threads, 8 * count_taps(&p) * g->c * g->outputs);
    const long step = g->sd * g->sh * g->sw > 1 ? CEIL_DIV(elements, MAX(batch->x_pitch, 1)) : g->n;
    for (long first = 0; first < g->n; first += step) {
        batch->size = batch->count = MIN(step, g->n - first);
        if (NAME(correlate_phases)(&p, dy + first * batch->y_pitch, w, dx + first * batch->x_pitch)) return MPIDL_NO_MEMORY;
    }
    return 0;
}

/* Overwrite dw and db (or NULL) with the gradients of the weights and the bias. */
int NAME(convolve_weight_gradient)(const REAL *x, const REAL *dy, REAL *dw, REAL *db,
                                   const conv_geometry *g) {
    const correlation p = NAME(forward_correlation)(g);
    const long pixels = g->n * g->od * g->oh * g->ow;
    int failed = 0;
    if (!pixels)
        memset(dw, 0, (size_t)(count_taps(&p) * g->c * g->outputs) * sizeof(REAL));
    else if (NAME(depthwise_is_faster)(&p))
        failed = NAME(depthwise_weights)(&p, x, dy, dw);
    else if (NAME(winograd_is_faster)(&p))
        failed = NAME(winograd_weights)(&p, x, dy, dw);
    else
        failed = NAME(direct_weights)(&p, x, dy, dw);
    return failed || !db ? failed : NAME(column_sums)(dy, db, pixels, g->outputs);
}
