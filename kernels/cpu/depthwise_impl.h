/* Depthwise correlation, and grouped correlation whose groups are narrower than a vector.
 *
 * The lanes of a vector are adjacent output channels, which belong to several groups. A block's
 * window is copied into planes: for each vector of outputs and each j < in, a plane holds input j of
 * every lane's group. Each weight vector is then one element-wise multiply-add per output pixel. A
 * slab is the range of vectors whose planes are in the cache together. */
#define PLANES 12 /* planes per slab, unless one vector needs more */

/* Return the input channel at which the group of an output channel starts. */
ALWAYS_INLINE long NAME(group_start)(const correlation *p, long output) {
    return MIN(output / p->out, p->groups - 1) * p->in;
}

/* The inputs of a vector of outputs must lie within two vectors, from which they are shuffled. */
int NAME(depthwise_is_faster)(const correlation *p) {
    const long groups = LANES % p->out ? (LANES - 2) / p->out + 2 : LANES / p->out;
    return p->groups > 1 && 2 * p->out <= LANES && groups * p->in <= 2 * LANES;
}

typedef struct {
    blocking blocks;
    long vectors, slabs; /* of all output channels */
    long plane;          /* elements from one plane to the next */
    long depth;          /* weights per output */
    long pitch[AXES];
    long *taps;
} NAME(slabs);

static NAME(slabs) NAME(choose_slabs)(const correlation *p) {
    NAME(slabs) s = {.vectors = CEIL_DIV(p->groups * p->out, LANES), .depth = count_taps(p) * p->in};
    s.slabs = CEIL_DIV(s.vectors, MAX(PLANES / p->in, 1));
    s.blocks = choose_blocks(p, CEIL_DIV(s.vectors, s.slabs) * p->in * VECTOR_BYTES, 48);
    s.plane = (s.blocks.pixels | 1) * LANES; /* odd, so that planes map to different cache sets */
    for (int a = 0; a < AXES; a++) s.pitch[a] = s.blocks.pitch[a] * LANES;
    s.taps = mpidl_scratch(SCRATCH_GEMM, (size_t)s.depth * sizeof(long));
    if (s.taps) list_taps(p, s.pitch, s.plane, s.taps);
    return s;
}

/* Copy the window of a block into the planes of the vectors [first, first + count). */
static void NAME(load_planes)(const correlation *p, const NAME(slabs) * s, const output_block *box, const REAL *x,
                              long first, long count, REAL *planes) {
    const long channels = p->groups * p->in, source = p->axis[INNER].x_pitch, plane = s->plane, in = p->in;
    long start[PLANES], low, high;
    IVEC lanes[PLANES];
    for (long v = 0; v < count; v++) {
        start[v] = NAME(group_start)(p, (first + v) * LANES);
        for (long lane = 0; lane < LANES && in * p->out > 1; lane++)
            lanes[v][lane] = (MASK)(NAME(group_start)(p, (first + v) * LANES + lane) - start[v]);
    }
    FOR_LINES(box->span) {
        const long line = find_line(p, box, i, j, k, &low, &high);
        REAL *to = planes + i * s->pitch[0] + j * s->pitch[1] + k * s->pitch[2];
        for (long q = 0; q < box->span[INNER]; q++, to += LANES) {
            if (q < low || q >= high) {
                for (long v = 0; v < count * in; v++) *(VEC *)(to + v * plane) = (VEC){0};
                continue;
            }
            const REAL *from = x + line + q * source;
            for (long v = 0; v < count; v++) {
                const long rest = channels - start[v];
                const VEC a = NAME(load)(from + start[v], rest);
                if (in * p->out == 1) {
                    *(VEC *)(to + v * plane) = a;
                    continue;
                }
                const VEC b = rest > LANES ? NAME(load)(from + start[v] + LANES, rest - LANES) : a;
                for (long c = 0; c < in; c++)
                    *(VEC *)(to + (v * in + c) * plane) = __builtin_shuffle(a, b, lanes[v] + (MASK)c);
            }
        }
    }
}

/* Pack the weights as [vector][tap][in][LANES]. */
static void NAME(pack_lanes)(const correlation *p, const REAL *w, REAL *packed) {
    const long outputs = p->groups * p->out, taps = count_taps(p);
    for (long first = 0; first < outputs; first += LANES) {
        const long count = MIN(LANES, outputs - first);
        long lanes[LANES];
        for (long o = first; o < first + count; o++)
            lanes[o - first] = o / p->out * p->w_group + o % p->out * p->w_out;
        const int adjacent = p->w_group == p->out && (p->out == 1 || p->w_out == 1);
        for (long tap = 0; tap < taps; tap++)
            for (long c = 0, offset = tap_offset(p, tap); c < p->in; c++, packed += LANES) {
                const REAL *from = w + offset + c * p->w_in;
                *(VEC *)packed = adjacent ? NAME(load)(from + first, count) : (VEC){0};
                for (long lane = 0; !adjacent && lane < count; lane++) packed[lane] = from[lanes[lane]];
            }
    }
}

/* Schedule the prefetch of a block, which is about the same share of x and y as of the blocks. */
static lookahead NAME(expect_block)(const correlation *p, const NAME(slabs) * s, const REAL *x, const REAL *y, long index) {
    const double all = (double)s->blocks.blocks;
    return expect_share(p, x, y, REAL_BYTES, (long[AXES]){1, 1, 1, 1}, index / all, (index + 1) / all);
}

/* Compute the vectors [first, first + count) of a block's outputs. */
static void NAME(depthwise_block)(const correlation *p, const NAME(slabs) * s, const REAL *planes, const pixel_offsets *pixels,
                                  long outputs, const REAL *packed, const REAL *bias, int relu, REAL *y,
                                  long first, long count, lookahead *ahead) {
    const long depth = s->depth, *taps = s->taps;
    for (long at = 0; at < outputs; at += PIXEL_ROWS, pixels += PIXEL_ROWS) {
        const REAL *row[PIXEL_ROWS];
        UNROLLED(r, PIXEL_ROWS) row[r] = planes + pixels[r].x;
        for (long v = 0; v < count; v++) {
            const long channel = (first + v) * LANES, lanes = p->groups * p->out - channel;
            const REAL *w = packed + channel * depth;
            const VEC start = bias ? NAME(load)(bias + channel, lanes) : (VEC){0};
            VEC acc[PIXEL_ROWS];
            UNROLLED(r, PIXEL_ROWS) acc[r] = start;
            fetch_lines(ahead, 2 * PIXEL_ROWS);
            for (long k = 0; k < depth; k++) {
                const VEC weight = *(const VEC *)(w + k * LANES);
                const long tap = v * p->in * s->plane + taps[k];
                UNROLLED(r, PIXEL_ROWS) acc[r] += *(const VEC *)(row[r] + tap) * weight;
            }
            UNROLLED(r, PIXEL_ROWS) /* rows past the end repeat the last output */
                NAME(store)(y + pixels[r].y + channel, relu ? NAME(rectify)(acc[r]) : acc[r], lanes);
        }
    }
}

/* Return this thread's memory for the planes of a slab and the list of a block's outputs, or NULL. */
static REAL *NAME(allocate_planes)(const correlation *p, const NAME(slabs) * s, pixel_offsets **pixels) {
    *pixels = mpidl_scratch(SCRATCH_OTHER, (size_t)(s->blocks.outputs + PIXEL_ROWS) * sizeof **pixels);
    return *pixels ? NAME(scratch)(SCRATCH_INPUT, CEIL_DIV(s->vectors, s->slabs) * p->in * s->plane) : NULL;
}

int NAME(depthwise)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y, int relu) {
    const NAME(slabs) s = NAME(choose_slabs)(p);
    REAL *packed = NAME(scratch)(SCRATCH_WEIGHTS, s.vectors * s.depth * LANES);
    if (!s.taps || !packed) return MPIDL_NO_MEMORY;
    NAME(pack_lanes)(p, w, packed);
    int failed = 0;
    PARALLEL {
        pixel_offsets *pixels;
        REAL *planes = NAME(allocate_planes)(p, &s, &pixels);
        if (!planes) failed = 1;
        lookahead ahead = {.count = 0};
        if (planes) FOR_MINE(job, s.blocks.blocks * s.slabs) {
            const output_block box = find_block(p, &s.blocks, job / s.slabs);
            const long slab = job % s.slabs, first = slab * s.vectors / s.slabs,
                       count = (slab + 1) * s.vectors / s.slabs - first;
            if (!slab) ahead = NAME(expect_block)(p, &s, x, y, job / s.slabs + 1);
            list_pixels(p, &box, s.pitch, pixels);
            NAME(load_planes)(p, &s, &box, x, first, count, planes);
            NAME(depthwise_block)(p, &s, planes, pixels, box.outputs, packed, bias, relu, y, first, count, &ahead);
        }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}

/* --- weight gradient --- */

/* Add the products of `outputs` pixels to `rows` weight vectors of dw. */
ALWAYS_INLINE void NAME(tap_tile)(const int rows, const REAL *planes, const long *taps, const pixel_offsets *pixels,
                                  long outputs, const REAL *slopes, REAL *dw, long dw_row, long lanes, lookahead *ahead) {
    const REAL *row[PIXEL_ROWS];
    VEC acc[PIXEL_ROWS];
    UNROLLED(r, rows) row[r] = planes + taps[r], acc[r] = (VEC){0};
    long step;
    const char *next = take_lines(ahead, 2 * outputs, slopes, &step);
    for (long i = 0; i < outputs; i++) {
        UNROLLED(line, 2) __builtin_prefetch(next, 0, 2), next += step;
        const VEC slope = *(const VEC *)(slopes + i * LANES);
        UNROLLED(r, rows) acc[r] += *(const VEC *)(row[r] + pixels[i].x) * slope;
    }
    UNROLLED(r, rows) NAME(store)(dw + r * dw_row, NAME(load)(dw + r * dw_row, lanes) + acc[r], lanes);
}

/* Add the contribution of a block to the vectors [first, first + count) of dw. */
static void NAME(depthwise_sums)(const correlation *p, const NAME(slabs) * s, const REAL *planes, const pixel_offsets *pixels,
                                 long outputs, const REAL *dy, REAL *dw, long first, long count, lookahead *ahead) {
    enum { BATCH = 95 }; /* pixels per partial sum; odd, like the size of a plane */
    REAL slopes[PLANES][BATCH * LANES] __attribute__((aligned(64)));
    const long channels = p->groups * p->out, tiles = CEIL_DIV(s->depth, PIXEL_ROWS), batches = CEIL_DIV(outputs, BATCH);
    for (long batch = 0; batch < batches; batch++) {
        const long at = batch * outputs / batches, size = (batch + 1) * outputs / batches - at;
        for (long i = 0; i < size; i++)
            for (long v = 0, c = first * LANES; v < count; v++, c += LANES)
                *(VEC *)(slopes[v] + i * LANES) = NAME(load)(dy + pixels[at + i].y + c, channels - c);
        for (long v = 0, c = first * LANES; v < count; v++, c += LANES)
            for (long t = 0; t < tiles; t++) {
                const long k = t * s->depth / tiles;
#define CALL(R) NAME(tap_tile)(R, planes + v * p->in * s->plane, s->taps + k, pixels + at, size, slopes[v], dw + k * channels + c, channels, channels - c, ahead)
                FOR_ROWS(PIXEL_ROWS, (t + 1) * s->depth / tiles - k, CALL)
#undef CALL
            }
    }
}

/* Each thread owns a range of the vectors of dw, and sums over all blocks in order. */
int NAME(depthwise_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    const NAME(slabs) s = NAME(choose_slabs)(p);
    const long most = CEIL_DIV(s.vectors, s.slabs);
    int failed = !s.taps;
    memset(dw, 0, (size_t)(s.depth * p->groups * p->out) * sizeof(REAL));
    if (s.taps) PARALLEL {
        pixel_offsets *pixels;
        REAL *planes = NAME(allocate_planes)(p, &s, &pixels);
        const long low = s.vectors * THREAD / THREADS, high = s.vectors * (THREAD + 1) / THREADS;
        if (!planes) failed = 1;
        for (long index = 0; planes && index < s.blocks.blocks; index++) {
            const output_block box = find_block(p, &s.blocks, index);
            lookahead ahead = NAME(expect_block)(p, &s, x, dy, index + 1);
            list_pixels(p, &box, s.pitch, pixels);
            for (long first = low; first < high; first += most) {
                const long count = MIN(most, high - first);
                NAME(load_planes)(p, &s, &box, x, first, count, planes);
                NAME(depthwise_sums)(p, &s, planes, pixels, box.outputs, dy, dw, first, count, &ahead);
            }
        }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}
