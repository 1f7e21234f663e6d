/* Recurrent cells: their element-wise parts, and whole sequences. Gates are concatenated in the
 * order i, f, g, o (LSTM) and r, z, n (GRU). */

/* LSTM (Hochreiter and Schmidhuber, 1997): gates (rows, 4 hidden) from pre-activations to
 * activations, in place; c, h (rows, hidden). Only the units [low, high) are computed. */
NEVER_INLINE void NAME(lstm_units)(REAL *gates, const REAL *c_before, REAL *c, REAL *h, long rows,
                                   long hidden, long low, long high) {
    for (long r = 0; r < rows; r++) {
        REAL *i = gates + 4 * r * hidden, *f = i + hidden, *g = f + hidden, *o = g + hidden;
        /* Short loops let the processor overlap the long dependency chains of their iterations. */
#define EACH_UNIT PRAGMA(omp simd) for (long j = low; j < high; j++)
        EACH_UNIT i[j] = NAME(sigmoid)(i[j]);
        EACH_UNIT f[j] = NAME(sigmoid)(f[j]);
        EACH_UNIT g[j] = NAME(fast_tanh)(g[j]);
        EACH_UNIT o[j] = NAME(sigmoid)(o[j]);
        EACH_UNIT c[r * hidden + j] = f[j] * c_before[r * hidden + j] + i[j] * g[j];
        EACH_UNIT h[r * hidden + j] = o[j] * NAME(fast_tanh)(c[r * hidden + j]);
#undef EACH_UNIT
    }
}

int NAME(lstm_forward)(REAL *gates, const REAL *c_before, REAL *c, REAL *h, long rows,
                       long hidden) {
    NAME(lstm_units)(gates, c_before, c, h, rows, hidden, 0, hidden);
    return 0;
}

/* In place: gates go from activations to pre-activation gradients, and dc goes from the gradient of
 * c to the gradient of c_before. */
NEVER_INLINE void NAME(lstm_units_backward)(REAL *gates, const REAL *c_before, const REAL *c,
                                            const REAL *dh, REAL *dc, long rows, long hidden,
                                            long low, long high) {
    for (long r = 0; r < rows; r++) {
        REAL *i = gates + 4 * r * hidden, *f = i + hidden, *g = f + hidden, *o = g + hidden;
#pragma omp simd
        for (long j = low; j < high; j++) {
            const long at = r * hidden + j;
            const REAL t = NAME(fast_tanh)(c[at]), d = dc[at] + dh[at] * o[j] * (1 - t * t),
                       in = i[j], forget = f[j], new = g[j];
            o[j] = dh[at] * t * o[j] * (1 - o[j]);
            i[j] = d * new *in * (1 - in);
            g[j] = d * in * (1 - new *new);
            f[j] = d * c_before[at] * forget * (1 - forget);
            dc[at] = d * forget;
        }
    }
}

int NAME(lstm_backward)(REAL *gates, const REAL *c_before, const REAL *c, const REAL *dh, REAL *dc,
                        long rows, long hidden) {
    NAME(lstm_units_backward)(gates, c_before, c, dh, dc, rows, hidden, 0, hidden);
    return 0;
}

/* GRU (Cho et al., 2014), with the reset gate applied after the matmul. x_gates and h_gates (rows,
 * 3 hidden) are the projections of input and state; x_gates is overwritten with the activations. n
 * = tanh(x_n + r * h_n); h = (1 - z) n + z h_before. */
int NAME(gru_forward)(REAL *x_gates, const REAL *h_gates, const REAL *h_before, REAL *h, long rows,
                      long hidden) {
    for (long r = 0; r < rows; r++) {
        REAL *a = x_gates + 3 * r * hidden;
        const REAL *b = h_gates + 3 * r * hidden;
#pragma omp simd
        for (long j = 0; j < hidden; j++) {
            const REAL reset = NAME(sigmoid)(a[j] + b[j]),
                       update = NAME(sigmoid)(a[hidden + j] + b[hidden + j]);
            const REAL new = NAME(fast_tanh)(a[2 * hidden + j] + reset * b[2 * hidden + j]);
            a[j] = reset;
            a[hidden + j] = update;
            a[2 * hidden + j] = new;
            h[r * hidden + j] = (1 - update) * new + update *h_before[r * hidden + j];
        }
    }
    return 0;
}

/* In place: x_gates (activations) and h_gates become the pre-activation gradients, and dh becomes
 * the part of the gradient of h_before that bypasses the gates. */
int NAME(gru_backward)(REAL *x_gates, REAL *h_gates, const REAL *h_before, REAL *dh, long rows,
                       long hidden) {
    for (long r = 0; r < rows; r++) {
        REAL *a = x_gates + 3 * r * hidden, *b = h_gates + 3 * r * hidden;
#pragma omp simd
        for (long j = 0; j < hidden; j++) {
            const long at = r * hidden + j;
            const REAL reset = a[j], update = a[hidden + j], new = a[2 * hidden + j], d = dh[at];
            const REAL dn = d * (1 - update) * (1 - new *new),
                       dr = dn * b[2 * hidden + j] * reset * (1 - reset);
            const REAL dz = d * (h_before[at] - new) * update * (1 - update);
            a[j] = b[j] = dr;
            a[hidden + j] = b[hidden + j] = dz;
            a[2 * hidden + j] = dn;
            b[2 * hidden + j] = dn * reset;
            dh[at] = d * update;
        }
    }
    return 0;
}

/* --- sequences --- */

/* The recurrent weights as a packed matrix (depth, cols), which every time step multiplies. */
typedef struct {
    const REAL *panels;
    long depth, cols, c_row; /* c_row is the pitch of the product's rows */
} NAME(packed_weights);

/* Pack w (hidden, gates * hidden), or its transpose. `panels` is NULL if there is no memory. */
static NAME(packed_weights)
    NAME(pack_recurrent)(const REAL *w, long hidden, long gates, int transposed) {
    const long wide = gates * hidden, depth = transposed ? wide : hidden,
               cols = transposed ? hidden : wide;
    const long w_k = transposed ? 1 : wide, w_col = transposed ? wide : 1;
    const packing_key key = {w, PACKED_RECURRENT, {hidden, gates, transposed}};
    const long size = PANELS(cols) * PANEL * depth;
    int is_packed;
    REAL *panels = mpidl_find_packed(&key, (size_t)size * sizeof(REAL), &is_packed);
    if (!panels) panels = NAME(scratch)(SCRATCH_WEIGHTS, size);
    for (long j = 0; panels && !is_packed && j < cols; j += PANEL) NAME(pack_panel)
    (w + j * w_col, w_k, w_col, MIN(PANEL, cols - j), depth, panels + j * depth);
    return (NAME(packed_weights)){panels, depth, cols, cols};
}

/* c (rows, cols) += a (rows, depth) w. Odd time steps start with the panels that are still cached.
 * Meanwhile, the `count` gates from `coming` on, which are needed next, are prefetched. */
static void NAME(add_recurrent)(const NAME(packed_weights) * w, const REAL *a, REAL *c, long rows,
                                long step, const REAL *coming, long count) {
    enum { DEPTH = 256 };
    const long panels = PANELS(w->cols), size = PANEL * w->depth;
    for (long p = 0; p < panels; p++) {
        const long panel = step % 2 ? panels - 1 - p : p, j = panel * PANEL;
        lookahead ahead = {.count = 0};
        look_ahead_share(&ahead, coming, count * REAL_BYTES, 0, (double)p / panels,
                         (double)(p + 1) / panels);
        if (p + 1 < panels)
            look_ahead(&ahead, w->panels + (step % 2 ? panel - 1 : panel + 1) * size, 1, 0,
                       size * REAL_BYTES);
        for (long k = 0; k < w->depth; k += DEPTH)
            NAME(panel_product)
        (a + k, w->depth, 1, w->panels + panel * size + k * PANEL, PANEL, c + j, w->c_row, rows,
         MIN(PANEL, w->cols - j), MIN(DEPTH, w->depth - k), 1, &ahead);
    }
}

/* The samples are independent, so each thread runs all time steps of its samples. */
#define FOR_MY_SAMPLES(first, count)                             \
    PARALLEL for (long first = rows * THREAD / THREADS,          \
                  count = rows * (THREAD + 1) / THREADS - first; \
                  count; count = 0)

/* With few samples, each thread would spend its time reading all weights. The threads of an LSTM
 * then split the units instead, and wait for each other in every time step. */
static int NAME(splits_units)(long rows, long hidden) {
    const long few = hidden < 512 ? 4 : 8; /* samples per thread */
    return mpidl_threads > 1 && rows < few * mpidl_threads && hidden % PANEL == 0 &&
           hidden * hidden >= mpidl_threads << 15;
}

/* Return the columns [low, high) of packed weights. */
static NAME(packed_weights) NAME(slice_columns)(NAME(packed_weights) w, long low, long high) {
    return (NAME(packed_weights)){w.panels + low * w.depth, w.depth, high - low, w.c_row};
}

#define FIRST_UNIT(thread) (hidden / PANEL * (thread) / THREADS * PANEL)

static int NAME(lstm_by_units)(NAME(packed_weights) w, REAL *gates, REAL *h, REAL *c, long steps,
                               long rows, long hidden) {
    long arrivals = 0;
    PARALLEL {
        const long low = FIRST_UNIT(THREAD), high = FIRST_UNIT(THREAD + 1), next = rows * hidden;
        for (long step = 0, at = 0; step < steps; step++, at += next) {
            for (long gate = 0; gate < 4; gate++) {
                const long j = (step % 2 ? 3 - gate : gate) * hidden;
                const NAME(packed_weights) part = NAME(slice_columns)(w, j + low, j + high);
                NAME(add_recurrent)(&part, h + at, gates + 4 * at + j + low, rows, step, NULL, 0);
            }
            NAME(lstm_units)
            (gates + 4 * at, c + at, c + at + next, h + at + next, rows, hidden, low, high);
            mpidl_barrier(&arrivals);
        }
    }
    return 0;
}

static int NAME(lstm_by_units_backward)(NAME(packed_weights) w, REAL *gates, const REAL *c,
                                        REAL *dh, REAL *dc, long steps, long rows, long hidden) {
    long arrivals = 0;
    PARALLEL {
        const long low = FIRST_UNIT(THREAD), high = FIRST_UNIT(THREAD + 1), next = rows * hidden;
        const NAME(packed_weights) part = NAME(slice_columns)(w, low, high);
        for (long step = steps - 1, at = step * next; step >= 0; step--, at -= next) {
            NAME(lstm_units_backward)
            (gates + 4 * at, c + at, c + at + next, dh + at, dc, rows, hidden, low, high);
            if (!step) break;
            mpidl_barrier(&arrivals);
            NAME(add_recurrent)(&part, gates + 4 * at, dh + at - next + low, rows, step, NULL, 0);
        }
    }
    return 0;
}

/* Run an LSTM. gates (steps, rows, 4 hidden) holds the input projections with all biases, and
 * receives the activations. h and c (steps + 1, rows, hidden) start with the initial states. */
int NAME(lstm_sequence)(REAL *gates, const REAL *w, REAL *h, REAL *c, long steps, long states,
                        long rows, long hidden) {
    const NAME(packed_weights) packed = NAME(pack_recurrent)(w, hidden, 4, 0);
    const long next = rows * hidden;
    if (!packed.panels) return MPIDL_NO_MEMORY;
    (void)states;
    if (NAME(splits_units)(rows, hidden))
        return NAME(lstm_by_units)(packed, gates, h, c, steps, rows, hidden);
    FOR_MY_SAMPLES(first, count)
        for (long step = 0, at = first * hidden; step < steps; step++, at += next) {
            NAME(add_recurrent)
            (&packed, h + at, gates + 4 * at, count, step, gates + 4 * (at + next),
             step + 1 < steps ? 4 * count * hidden : 0);
            NAME(lstm_forward)(gates + 4 * at, c + at, c + at + next, h + at + next, count, hidden);
        }
    return 0;
}

/* Turn gates into the pre-activation gradients. dh (steps, rows, hidden) holds the gradients of the
 * outputs, and dc (rows, hidden) is scratch memory. Both are overwritten. */
int NAME(lstm_sequence_backward)(REAL *gates, const REAL *w, const REAL *c, REAL *dh, REAL *dc,
                                 long steps, long states, long rows, long hidden) {
    const NAME(packed_weights) packed = NAME(pack_recurrent)(w, hidden, 4, 1);
    const long next = rows * hidden;
    if (!packed.panels) return MPIDL_NO_MEMORY;
    (void)states;
    memset(dc, 0, (size_t)next * sizeof(REAL));
    if (NAME(splits_units)(rows, hidden))
        return NAME(lstm_by_units_backward)(packed, gates, c, dh, dc, steps, rows, hidden);
    FOR_MY_SAMPLES(first, count)
        for (long step = steps - 1, at = step * next + first * hidden; step >= 0;
             step--, at -= next) {
            NAME(lstm_backward)
            (gates + 4 * at, c + at, c + at + next, dh + at, dc + first * hidden, count, hidden);
            if (step)
                NAME(add_recurrent)
                (&packed, gates + 4 * at, dh + at - next, count, step, gates + 4 * (at - next),
                 4 * count * hidden);
        }
    return 0;
}

/* Run a GRU. x_gates (steps, rows, 3 hidden) holds the input projections, and receives the
 * activations. h_gates receives the projections of the states. bias (3 hidden) may be NULL. */
int NAME(gru_sequence)(REAL *x_gates, REAL *h_gates, const REAL *w, const REAL *bias, REAL *h,
                       long steps, long states, long rows, long hidden) {
    const NAME(packed_weights) packed = NAME(pack_recurrent)(w, hidden, 3, 0);
    const long next = rows * hidden;
    if (!packed.panels) return MPIDL_NO_MEMORY;
    (void)states;
    FOR_MY_SAMPLES(first, count)
        for (long step = 0, at = first * hidden; step < steps; step++, at += next) {
            for (long r = 0; r < count; r++)
                for (long j = 0; j < 3 * hidden; j++)
                    h_gates[3 * (at + r * hidden) + j] = bias ? bias[j] : 0;
            NAME(add_recurrent)
            (&packed, h + at, h_gates + 3 * at, count, step, x_gates + 3 * at, 3 * count * hidden);
            NAME(gru_forward)
            (x_gates + 3 * at, h_gates + 3 * at, h + at, h + at + next, count, hidden);
        }
    return 0;
}

/* Turn x_gates and h_gates into the pre-activation gradients. dh (steps, rows, hidden) holds the
 * gradients of the outputs, and is overwritten. */
int NAME(gru_sequence_backward)(REAL *x_gates, REAL *h_gates, const REAL *w, const REAL *h,
                                REAL *dh, long steps, long states, long rows, long hidden) {
    const NAME(packed_weights) packed = NAME(pack_recurrent)(w, hidden, 3, 1);
    const long next = rows * hidden;
    if (!packed.panels) return MPIDL_NO_MEMORY;
    (void)states;
    FOR_MY_SAMPLES(first, count)
        for (long step = steps - 1, at = step * next + first * hidden; step >= 0;
             step--, at -= next) {
            NAME(gru_backward)(x_gates + 3 * at, h_gates + 3 * at, h + at, dh + at, count, hidden);
            if (!step) break;
            for (long i = at; i < at + count * hidden; i++) dh[i - next] += dh[i];
            NAME(add_recurrent)
            (&packed, h_gates + 3 * at, dh + at - next, count, step, x_gates + 3 * (at - next),
             3 * count * hidden);
        }
    return 0;
}
