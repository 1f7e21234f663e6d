/* Depthwise correlation, and grouped correlation whose groups are narrower than a vector.
 *
 * The lanes of a vector are adjacent output channels, which belong to several groups. A block's
 * window is copied into planes: for each vector of outputs and each j < in, a plane holds input j of
 * every lane's group. Each weight vector is then one element-wise multiply-add per output pixel. A
 * slab is the range of vectors whose planes are in the cache together. */
#define PLANES 12 /* planes per slab, unless one vector needs more */
#define RUN 8 /* adjacent outputs of a line that are computed together */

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
    long pitch[AXES];    /* of a plane, in elements */
} NAME(slabs);

/* Lines are extended to whole runs, with zeros as the additional inputs. */
static NAME(slabs) NAME(choose_slabs)(const correlation *p) {
    NAME(slabs) s = {.vectors = CEIL_DIV(p->groups * p->out, LANES), .depth = count_taps(p) * p->in};
    s.slabs = CEIL_DIV(s.vectors, MAX(PLANES / p->in, 1));
    s.blocks = choose_blocks(p, CEIL_DIV(s.vectors, s.slabs) * p->in * VECTOR_BYTES, 48);
    long pixels = 1;
    for (int a = INNER; a >= 0; a--) {
        s.pitch[a] = pixels * LANES;
        pixels *= span_of(&p->axis[a], a == INNER ? CEIL_DIV(s.blocks.extent[a], RUN) * RUN : s.blocks.extent[a]);
    }
    s.plane = (pixels | 1) * LANES; /* odd, so that planes map to different cache sets */
    return s;
}

/* Copy the window of a block into the planes of the vectors [first, first + count). Lines that
 * consist of padding are left out, and are never read. */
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
        if (!is_inside(p, box, 1, j) || !is_inside(p, box, 2, k)) continue;
        REAL *to = planes + i * s->pitch[0] + j * s->pitch[1] + k * s->pitch[2];
        for (long q = 0; q < s->pitch[2] / LANES; q++, to += LANES) {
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

/* Expand CALL(width) to cover the taps of a line from `tap` on, in pieces of a constant width. With
 * adjacent inputs, a piece loads each input once for all of its taps. */
#define FOR_PIECES(axis, CALL)                                        \
    for (long tap = 0, slides = (axis)->stride == 1 && (axis)->dilation == 1; tap < (axis)->taps;) { \
        const long rest = slides ? (axis)->taps - tap : 1;            \
        if (rest >= 7) { CALL(7); tap += 7; }                         \
        else if (rest >= 5) { CALL(5); tap += 5; }                    \
        else if (rest >= 3) { CALL(3); tap += 3; }                    \
        else { CALL(1); tap += 1; }                                   \
    }

/* Add the products of `width` taps to a run of outputs. `step` is the pitch of the outputs' inputs. */
ALWAYS_INLINE void NAME(add_taps)(const int width, VEC acc[RUN], const REAL *inputs, long step, const REAL *w, long w_pitch) {
    VEC weights[7];
    UNROLLED(t, width) weights[t] = *(const VEC *)(w + t * w_pitch);
    UNROLLED(q, RUN + width - 1) {
        VEC value = *(const VEC *)(inputs + q * (width > 1 ? LANES : step));
        if (width > 1) KEEP_IN_REGISTER(value);
        UNROLLED(t, width) if (q - t >= 0 && q - t < RUN) acc[q - t] += value * weights[t];
    }
}

/* Compute `lanes` channels of a block's outputs from their planes and packed weights. */
static void NAME(depthwise_vector)(const correlation *p, const NAME(slabs) * s, const output_block *box, const REAL *planes,
                                   const REAL *w, VEC bias, int relu, REAL *y, long lanes, lookahead *ahead) {
    const correlation_axis *axis = p->axis, *inner = axis + INNER;
    const long step = inner->stride * LANES, w_pitch = p->in * LANES, y_pitch = inner->y_pitch;
    FOR_LINES(box->count) {
        REAL *line = y + output_line(p, box, i, j, k);
        for (long q = 0; q < box->count[INNER]; q += RUN) {
            VEC acc[RUN];
            UNROLLED(r, RUN) acc[r] = bias;
            fetch_lines(ahead, 2 * RUN);
            for (long a = 0, z = j * axis[1].stride; a < axis[1].taps; a++, z += axis[1].dilation)
                for (long b = 0, row = k * axis[2].stride; b < axis[2].taps; b++, row += axis[2].dilation) {
                    if (!is_inside(p, box, 1, z) || !is_inside(p, box, 2, row)) continue;
                    const REAL *inputs = planes + i * s->pitch[0] + z * s->pitch[1] + row * s->pitch[2] + q * step;
                    const REAL *taps = w + (a * axis[2].taps + b) * inner->taps * w_pitch;
#define CALL(width) for (long c = 0; c < p->in; c++) NAME(add_taps)(width, acc, inputs + c * s->plane + tap * inner->dilation * LANES, step, taps + tap * w_pitch + c * LANES, w_pitch)
                    FOR_PIECES(inner, CALL)
#undef CALL
                }
            const long count = box->count[INNER] - q;
            UNROLLED(r, RUN) if (r < count) NAME(store)(line + (q + r) * y_pitch, relu ? NAME(rectify)(acc[r]) : acc[r], lanes);
        }
    }
}

int NAME(depthwise)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y, int relu) {
    const NAME(slabs) s = NAME(choose_slabs)(p);
    REAL *packed = NAME(scratch)(SCRATCH_WEIGHTS, s.vectors * s.depth * LANES);
    if (!packed) return MPIDL_NO_MEMORY;
    NAME(pack_lanes)(p, w, packed);
    int failed = 0;
    PARALLEL {
        REAL *planes = NAME(scratch)(SCRATCH_INPUT, CEIL_DIV(s.vectors, s.slabs) * p->in * s.plane);
        lookahead ahead = {.count = 0};
        if (!planes) failed = 1;
        if (planes) FOR_MINE(job, s.blocks.blocks * s.slabs) {
            const output_block box = find_block(p, &s.blocks, job / s.slabs);
            const long slab = job % s.slabs, first = slab * s.vectors / s.slabs, count = (slab + 1) * s.vectors / s.slabs - first;
            if (!slab) ahead = NAME(expect_block)(p, &s, x, y, job / s.slabs + 1);
            NAME(load_planes)(p, &s, &box, x, first, count, planes);
            for (long v = 0, c = first * LANES; v < count; v++, c += LANES) {
                const long lanes = p->groups * p->out - c;
                NAME(depthwise_vector)(p, &s, &box, planes + v * p->in * s.plane, packed + c * s.depth,
                                       bias ? NAME(load)(bias + c, lanes) : (VEC){0}, relu, y + c, lanes, &ahead);
            }
        }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}

/* --- weight gradient --- */

/* Add a block's contribution to `width` taps of one line of the kernel, which reads the window from
 * depth z and row `row` on. `slopes` holds the lines of dy, extended with zeros to whole runs. */
ALWAYS_INLINE void NAME(sum_taps)(const int width, const correlation *p, const NAME(slabs) * s, const output_block *box, const REAL *plane,
                                  long z, long row, const REAL *slopes, REAL *dw, long lanes, lookahead *ahead) {
    const int copies = width == 1 ? 4 : width == 3 ? 2 : 1; /* of each sum, to hide the latency of additions */
    const long step = p->axis[INNER].stride * LANES, runs = CEIL_DIV(box->count[INNER], RUN);
    VEC acc[7];
    UNROLLED(t, width * copies) acc[t] = (VEC){0};
    FOR_LINES(box->count) {
        const long at[2] = {z + j * p->axis[1].stride, row + k * p->axis[2].stride};
        const REAL *inputs = plane + i * s->pitch[0] + at[0] * s->pitch[1] + at[1] * s->pitch[2], *from = slopes;
        slopes += runs * RUN * LANES;
        if (!is_inside(p, box, 1, at[0]) || !is_inside(p, box, 2, at[1])) continue;
        long pitch;
        const char *next = take_lines(ahead, runs * 6, slopes, &pitch);
        for (; from < slopes; from += RUN * LANES, inputs += RUN * step) {
            VEC slope[RUN];
            UNROLLED(line, 6) __builtin_prefetch(next, 0, 2), next += pitch;
            UNROLLED(r, RUN) slope[r] = *(const VEC *)(from + r * LANES);
            UNROLLED(q, RUN + width - 1) {
                VEC value = *(const VEC *)(inputs + q * (width > 1 ? LANES : step));
                if (width > 1) KEEP_IN_REGISTER(value);
                UNROLLED(t, width) if (q - t >= 0 && q - t < RUN) acc[t * copies + q % copies] += value * slope[q - t];
            }
        }
    }
    UNROLLED(t, width) {
        REAL *to = dw + t * p->axis[INNER].w_pitch;
        VEC sum = acc[t * copies];
        UNROLLED(copy, copies - 1) sum += acc[t * copies + copy + 1];
        NAME(store)(to, NAME(load)(to, lanes) + sum, lanes);
    }
}

/* Add a block's contribution to `lanes` channels of dw. */
static void NAME(depthwise_sums)(const correlation *p, const NAME(slabs) * s, const output_block *box, const REAL *planes,
                                 const REAL *dy, REAL *slopes, REAL *dw, long lanes, lookahead *ahead) {
    const correlation_axis *axis = p->axis, *inner = axis + INNER;
    REAL *to = slopes;
    FOR_LINES(box->count) {
        const REAL *line = dy + output_line(p, box, i, j, k);
        for (long q = 0; q < CEIL_DIV(box->count[INNER], RUN) * RUN; q++, to += LANES)
            *(VEC *)to = q < box->count[INNER] ? NAME(load)(line + q * inner->y_pitch, lanes) : (VEC){0};
    }
    const long kernel_lines[INNER] = {p->in, axis[1].taps, axis[2].taps};
    FOR_LINES(kernel_lines) {
        REAL *taps = dw + i * p->w_in + j * axis[1].w_pitch + k * axis[2].w_pitch;
#define CALL(width) NAME(sum_taps)(width, p, s, box, planes + i * s->plane + tap * inner->dilation * LANES, j * axis[1].dilation, k * axis[2].dilation, slopes, taps + tap * inner->w_pitch, lanes, ahead)
        FOR_PIECES(inner, CALL)
#undef CALL
    }
}

/* Each thread owns a range of the vectors of dw, and sums over all blocks in order. */
int NAME(depthwise_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    const NAME(slabs) s = NAME(choose_slabs)(p);
    const long most = CEIL_DIV(s.vectors, s.slabs);
    int failed = 0;
    memset(dw, 0, (size_t)(s.depth * p->groups * p->out) * sizeof(REAL));
    PARALLEL {
        REAL *planes = NAME(scratch)(SCRATCH_INPUT, (most * p->in + 1) * s.plane);
        const long low = s.vectors * THREAD / THREADS, high = s.vectors * (THREAD + 1) / THREADS;
        if (!planes) failed = 1;
        for (long index = 0; planes && index < s.blocks.blocks; index++) {
            const output_block box = find_block(p, &s.blocks, index);
            lookahead ahead = NAME(expect_block)(p, &s, x, dy, index + 1);
            for (long first = low; first < high; first += most) {
                const long count = MIN(most, high - first);
                NAME(load_planes)(p, &s, &box, x, first, count, planes);
                for (long v = 0, c = first * LANES; v < count; v++, c += LANES)
                    NAME(depthwise_sums)(p, &s, &box, planes + v * p->in * s.plane, dy + c, planes + most * p->in * s.plane, dw + c, p->groups * p->out - c, &ahead);
            }
        }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}
