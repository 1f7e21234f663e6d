/* Shift, flip and rotate samples of element type GIVEN, with out = in * scale + shift, and `fill`
 * past an EDGE_FILL edge. augment_impl.h includes this file once per GIVEN. */

/* Copy in whole blocks, the last overlapping the previous one. Faster than memcpy for short rows.
 */
ALWAYS_INLINE void GATHER(copy)(GIVEN *restrict out, const GIVEN *restrict in, long count) {
    if (count < 16)
        for (long i = 0; i < count; i++) out[i] = in[i];
    else
        for (long at = 0; at < count; at += 16) {
            const long from = at + 16 > count ? count - 16 : at;
            memcpy(out + from, in + from, 16 * sizeof(GIVEN));
        }
}

/* Copy pixels of c channels in reverse order. */
ALWAYS_INLINE void GATHER(reverse)(const GIVEN *restrict in, GIVEN *restrict out, long pixels,
                                   long c) {
    if (c == 1 && sizeof(GIVEN) == 1 && pixels >= 16)
        reverse_bytes((const void *)in, (void *)out, pixels);
    else if (c == 1)
        for (long i = 0; i < pixels; i++) out[i] = in[pixels - 1 - i];
    else if (c == 3) {
        long i = 0;
        if (sizeof(GIVEN) == 1) i = reverse_colors((const void *)in, (void *)out, pixels);
        for (; i < pixels; i++)
            for (int k = 0; k < 3; k++) out[3 * i + k] = in[3 * (pixels - 1 - i) + k];
    } else
        for (long i = 0; i < pixels; i++)
            for (long k = 0; k < c; k++) out[c * i + k] = in[c * (pixels - 1 - i) + k];
}

/* Copy `run` pixels of c channels from source pixels that are `step` elements apart. */
ALWAYS_INLINE void GATHER(run)(const REAL *restrict in, long step, REAL *restrict out, long run,
                               long c) {
    const long count = run * c;
    if (step == c && count >= 8 && count <= 64) /* faster than calling memcpy */
        for (long at = 0; at < count; at += 8) {
            const long from = at + 8 > count ? count - 8 : at; /* overlapping block */
            memcpy(out + from, in + from, 8 * sizeof(REAL));
        }
    else if (step == c) memcpy(out, in, (size_t)count * sizeof(REAL));
    else if (c == 1 && step == -1)
        for (long r = 0; r < run; r++) out[r] = in[-r];
    else if (c == 3)
        for (long r = 0; r < run; r++) memcpy(out + 3 * r, in + r * step, 3 * sizeof(REAL));
    else
        for (long r = 0; r < run; r++)
            for (long k = 0; k < c; k++) out[r * c + k] = in[r * step + k];
}

ALWAYS_INLINE void GATHER(fill)(REAL *out, long count, REAL value) {
    for (long i = 0; i < count; i++) out[i] = value;
}

/* Copy a row of `count` pixels from one source axis, starting at element `first`, in direction
 * `sign`, with a stride of `step` elements. */
ALWAYS_INLINE void GATHER(row)(const REAL *in, long step, long size, long edge, long first,
                               long sign, REAL *out, long count, long c, REAL fill) {
    for (long done = 0, run; done < count; done += run) {
        const long left = count - done, at = first + sign * done, from = fold(at, size, edge);
        run = 1;
        if (from < 0) run = at < 0 ? (sign > 0 ? -at : left) : (sign < 0 ? at - size + 1 : left);
        else if (from == at || edge == EDGE_WRAP) run = sign > 0 ? size - from : from + 1;
        run = run < left ? run : left;
        REAL *to = out + done * c;
        if (from < 0) GATHER(fill)(to, run * c, fill);
        else GATHER(run)(in + from * step, sign * step, to, run, c);
    }
}

/* Write the out-of-bounds columns of `count` result rows. Source rows are `step` elements apart. */
ALWAYS_INLINE void GATHER(sides)(const GIVEN *x, long step, GIVEN *out, long count,
                                 const augment_geometry *g, reach w) {
    const long c = g->c;
    for (long i = 0; i < count; i++, x += step, out += w.count * c)
        if (g->edge_w == EDGE_WRAP) GATHER(copy)(out + w.high * c, x, (w.count - w.high) * c);
        else
            for (long j = w.low ? 0 : w.high; j < w.count; j = j + 1 == w.low ? w.high : j + 1)
                GATHER(copy)(out + j * c, x + fold(j + w.first, g->w, g->edge_w) * c, c);
}

/* Write all columns of `count` result rows, except those past an EDGE_FILL edge. */
ALWAYS_INLINE void GATHER(rows)(const GIVEN *x, long step, GIVEN *out, long count,
                                const augment_geometry *g, reach w) {
    const long run = (w.high - w.low) * g->c;
    const GIVEN *in = x + (w.low + w.first) * g->c;
    GIVEN *to = out + w.low * g->c;
    for (long i = 0; run > 0 && i < count; i++, in += step, to += w.count * g->c)
        GATHER(copy)(to, in, run);
    if (g->edge_w != EDGE_FILL && w.high - w.low < w.count)
        GATHER(sides)(x, step, out, count, g, w);
}

/* Gather a sample without swapping axes or converting its type. If columns are mirrored, x is the
 * fully reversed sample. Elements past an EDGE_FILL edge are not written. */
ALWAYS_INLINE void GATHER(collect)(const GIVEN *x, GIVEN *out, const augment_geometry *g,
                                   placement p, reach w) {
    const long row = g->w * g->c, plane = g->h * row;
    const int down = p.mirrored[1] != p.mirrored[2]; /* read rows bottom-up */
    const reach h = within(p.shift[1], p.mirrored[1], g->h, g->oh);
    for (long d = 0; d < g->od; d++) {
        const long from = fold(d + p.shift[0], g->d, g->edge_d);
        if (from < 0) continue;
        const GIVEN *in = x + (p.mirrored[2] ? g->d - 1 - from : from) * plane;
        for (long i = 0, count; i < g->oh; i += count) {
            count = i == h.low && h.low < h.high ? h.high - h.low : 1;
            const long at = fold(i + h.first, g->h, g->edge_h);
            if (at < 0) continue;
            GATHER(rows)(in + (down ? g->h - 1 - at : at) * row, down ? -row : row,
                         out + (d * g->oh + i) * g->ow * g->c, count, g, w);
        }
    }
}

/* Set all elements past an EDGE_FILL edge to `beyond`. */
ALWAYS_INLINE void GATHER(surround)(REAL *out, const augment_geometry *g, placement p, reach w,
                                    REAL beyond) {
    const long c = g->c;
    for (long d = 0; d < g->od; d++)
        for (long i = 0; i < g->oh; i++, out += w.count * c) {
            const long at = (p.mirrored[1] ? g->oh - 1 - i : i) + p.shift[1];
            const int whole = fold(d + p.shift[0], g->d, g->edge_d) < 0 ||
                              fold(at, g->h, g->edge_h) < 0;
            if (whole) GATHER(fill)(out, w.count * c, beyond);
            else if (g->edge_w == EDGE_FILL) {
                GATHER(fill)(out, w.low * c, beyond);
                GATHER(fill)(out + w.high * c, (w.count - w.high) * c, beyond);
            }
        }
}

/* Transform a sample without swapping axes. `held` is scratch space for the sample and its result.
 * Gathering in the source type first lets the conversion run as one long vector loop. */
ALWAYS_INLINE void GATHER(move)(const GIVEN *x, GIVEN *held, REAL *out, const augment_geometry *g,
                                placement p, REAL a, REAL b, REAL beyond) {
    const long pixels = g->d * g->h * g->w, size = g->od * g->oh * g->ow * g->c;
    if (p.mirrored[2]) {
        GATHER(reverse)(x, held + size, pixels, g->c);
        x = held + size;
    }
    reach w = within(p.shift[2], p.mirrored[2], g->w, g->ow);
    if (g->edge_w == EDGE_WRAP) w = within(fold(w.first, g->w, EDGE_WRAP), 0, g->w, g->ow);
    const int open = g->edge_w == EDGE_FILL || g->edge_h == EDGE_FILL || g->edge_d == EDGE_FILL;
    if (open) memset(held, 0, (size_t)size * sizeof(GIVEN));
    GATHER(collect)(x, held, g, p, w);
    for (long i = 0; i < size; i++) out[i] = (REAL)held[i] * a + b;
    if (open && beyond != b) GATHER(surround)(out, g, p, w, beyond);
}

/* Set `width` elements in each of `count` rows to `beyond`, one or four columns at a time. Uses
 * only stores, because reloading freshly written data is slower. */
ALWAYS_INLINE void GATHER(flank)(REAL *out, long count, long row, long width, REAL beyond) {
    const long block = width < 4 ? 1 : 4;
    for (long k = 0; k < width; k += block) {
        REAL *at = out + (k + block > width ? width - block : k); /* overlaps */
        for (long i = 0; i < count; i++, at += row)
            if (block == 1) at[0] = beyond;
            else at[0] = at[1] = at[2] = at[3] = beyond;
    }
}

/* Fast path of `move` for uncropped planes with EDGE_FILL edges: shift and convert all elements in
 * one vector loop, then overwrite those that wrapped around an edge. */
ALWAYS_INLINE void GATHER(slide)(const GIVEN *x, GIVEN *held, REAL *out, const augment_geometry *g,
                                 placement p, REAL a, REAL b, REAL beyond) {
    const long c = g->c, row = g->w * c;
    const reach h = within(p.shift[1], p.mirrored[1], g->h, g->h),
                w = within(p.shift[2], p.mirrored[2], g->w, g->w);
    if (p.mirrored[1] || p.mirrored[2]) {
        for (long i = 0; i < g->h; i++) {
            const GIVEN *in = x + (p.mirrored[1] ? g->h - 1 - i : i) * row;
            if (p.mirrored[2]) GATHER(reverse)(in, held + i * row, g->w, c);
            else GATHER(copy)(held + i * row, in, row);
        }
        x = held;
    }
    const long low = h.low * row + w.low * c, high = (h.high - 1) * row + w.high * c;
    const GIVEN *restrict from = x + h.first * row + w.first * c;
    REAL *restrict to = out;
    for (long i = low; i < high; i++) to[i] = (REAL)from[i] * a + b;
    GATHER(fill)(out, h.low * row, beyond);
    GATHER(fill)(out + h.high * row, (g->h - h.high) * row, beyond);
    const long rows = h.high - h.low;
    GATHER(flank)(out + h.low * row, rows, row, w.low * c, beyond);
    GATHER(flank)(out + h.low * row + w.high * c, rows, row, row - w.high * c, beyond);
}

/* Transform a sample whose h and w axes are swapped. `held` is scratch space for the sample. */
ALWAYS_INLINE void GATHER(turn)(const GIVEN *x, REAL *held, REAL *out, const augment_geometry *g,
                                placement p, REAL a, REAL b, REAL beyond) {
    const long row = g->w * g->c, plane = g->h * row, side = g->ow;
    for (long i = 0; i < g->d * plane; i++) held[i] = (REAL)x[i] * a + b;
    const long sign = p.mirrored[1] ? -1 : 1, first = (p.mirrored[1] ? side - 1 : 0) + p.shift[1];
    for (long d = 0; d < g->od; d++) {
        const long from_d = fold(d + p.shift[0], g->d, g->edge_d);
        for (long i = 0; i < side; i++) {
            REAL *to = out + (d * side + i) * side * g->c;
            const long at = (p.mirrored[2] ? side - 1 - i : i) + p.shift[2],
                       from = fold(at, g->w, g->edge_w);
            if (from_d < 0 || from < 0) GATHER(fill)(to, side * g->c, beyond);
            else
                GATHER(row)(held + from_d * plane + from * g->c, row, g->h, g->edge_h, first, sign,
                            to, side, g->c, beyond);
        }
    }
}

int GATHER(augment_gather)(const GIVEN *x, REAL *out, const long *samples, long seed, long epoch,
                           const augment_geometry *g, double scale, double shift, double fill) {
    const REAL a = (REAL)scale, b = (REAL)shift, beyond = (REAL)fill;
    const long size = g->d * g->h * g->w * g->c, moved = g->od * g->oh * g->ow * g->c;
    const int slides = g->edge_h == EDGE_FILL && g->edge_w == EDGE_FILL && g->oh == g->h &&
                       g->ow == g->w && g->d == 1 && g->od == 1;
    int failed = 0;
    PARALLEL_FOR(g->n *size)
    for (long n = 0; n < g->n; n++) {
        void *held = mpidl_scratch(SCRATCH_OTHER, (size_t)(size + moved) * sizeof(REAL));
        if (held == NULL) {
            failed = MPIDL_NO_MEMORY;
            continue;
        }
        const placement p = place(g, seed, epoch, samples[n]);
        if (p.swap) GATHER(turn)(x + n * size, held, out + n * moved, g, p, a, b, beyond);
        else if (slides && !p.shift[0])
            GATHER(slide)(x + n * size, held, out + n * moved, g, p, a, b, beyond);
        else GATHER(move)(x + n * size, held, out + n * moved, g, p, a, b, beyond);
    }
    return failed;
}
