/* Depthwise correlation, and grouped correlation whose groups are narrower than a vector.
 *
 * The lanes of a vector are adjacent output channels, which belong to several groups. For one such
 * vector at a time, a block's window is copied into planes: plane j < in holds input j of every
 * lane's group. Each weight vector is then one element-wise multiply-add per output pixel. */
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
    long vectors;     /* of all output channels */
    long depth;       /* weights per output */
    long plane;       /* elements from one plane to the next */
    long pitch[AXES]; /* within a plane */
} NAME(planes_t);

/* Choose blocks whose inputs stay in the L2 cache, and whose planes stay in the L1 cache if there
 * is only one. Lines are extended to whole runs, with zeros as the additional inputs. */
static NAME(planes_t) NAME(choose_planes)(const correlation *p) {
    NAME(planes_t)
    s = {.vectors = CEIL_DIV(p->groups * p->out, LANES), .depth = count_taps(p) * p->in};
    const int overlaps = count_taps(p) > 1; /* otherwise small blocks cost nothing */
    const long vectors = overlaps ? MAX(p->in, 8) : 8 * p->in;
    s.blocks = choose_blocks(p, MAX(s.vectors, vectors) * VECTOR_BYTES, overlaps ? 96 : 32);
    long pixels = 1;
    for (int a = INNER; a >= 0; a--) {
        s.pitch[a] = pixels * LANES;
        pixels *= span_of(&p->axis[a], a == INNER ? CEIL_DIV(s.blocks.extent[a], RUN) * RUN
                                                  : s.blocks.extent[a]);
    }
    s.plane = (pixels | 1) * LANES; /* odd, so that planes map to different cache sets */
    return s;
}

/* Copy the window of a block into the planes for the output channels from `first` on. Lines that
 * consist of padding are left out, and are never read. */
static void NAME(load_planes)(const correlation *p, const NAME(planes_t) * s,
                              const output_block *box, const REAL *x, long first, REAL *planes) {
    const long start = NAME(group_start)(p, first), rest = p->groups * p->in - start, in = p->in;
    const long source = p->axis[INNER].x_pitch, plane = s->plane, length = s->pitch[2] / LANES;
    long low, high;
    IVEC lanes = {0};
    for (long lane = 0; lane < LANES && in * p->out > 1; lane++)
        lanes[lane] = (MASK)(NAME(group_start)(p, first + lane) - start);
    const int spans_two = rest > LANES && lanes[LANES - 1] + in > LANES;
    FOR_LINES(box->span) {
        if (!is_inside(p, box, 1, j) || !is_inside(p, box, 2, k)) continue;
        const long line = start + find_line(p, box, i, j, k, &low, &high);
        VEC *to = (VEC *)(planes + i * s->pitch[0] + j * s->pitch[1] + k * s->pitch[2]);
        for (long c = 0; c < in; c++)
            for (long q = low ? 0 : high; q < length; q = q + 1 == low ? high : q + 1)
                to[c * plane / LANES + q] = (VEC){0};
        if (in * p->out == 1) {
            for (long q = low; q < high; q++) to[q] = NAME(load)(x + line + q * source, rest);
            continue;
        }
        for (long q = low; q < high; q++) {
            const REAL *from = x + line + q * source;
            const VEC a = NAME(load)(from, rest),
                      b = spans_two ? NAME(load)(from + LANES, rest - LANES) : a;
            for (long c = 0; c < in; c++)
                *(VEC *)((REAL *)(to + q) + c * plane) = SHUFFLE(a, b, lanes + (MASK)c);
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
                for (long lane = 0; !adjacent && lane < count; lane++)
                    packed[lane] = from[lanes[lane]];
            }
    }
}

/* Expand CALL(width, stride) to cover the taps of a line from `tap` on, in pieces of a constant
 * width. A piece loads each input once for all of its taps. A stride of 0 is not constant. */
// clang-format off
#define FOR_PIECES(axis, CALL)                                                           \
    for (long tap = 0, stride = (axis)->stride; tap < (axis)->taps;) {                   \
        const long rest = stride <= 2 && (axis)->dilation == 1 ? (axis)->taps - tap : 1; \
        if (stride == 1 && rest >= 7) { CALL(7, 1); tap += 7; }                          \
        else if (stride == 1 && rest >= 5) { CALL(5, 1); tap += 5; }                     \
        else if (stride == 1 && rest >= 3) { CALL(3, 1); tap += 3; }                     \
        else if (stride == 1 && rest == 2) { CALL(2, 1); tap += 2; }                     \
        else if (rest >= 3) { CALL(3, 2); tap += 3; }                                    \
        else { CALL(1, 0); tap += 1; }                                                   \
    }
// clang-format on

/* Run BODY for every tap t of a piece and every output r of a run, with their input as `value`.
 * `step` is the pitch of the inputs of adjacent outputs. */
#define FOR_INPUTS(width, stride, inputs, step, BODY)                                    \
    PRAGMA(GCC unroll 32) for (int q = 0; q < (RUN - 1) * MAX(stride, 1) + width; q++) { \
        VEC value = *(const VEC *)(inputs + q * (stride ? LANES : step));                \
        if (stride) KEEP_IN_REGISTER(value);                                             \
        UNROLLED(t, width) {                                                             \
            const int r = (q - t) / MAX(stride, 1);                                      \
            if (q >= t && r < RUN && r * MAX(stride, 1) == q - t) BODY;                  \
        }                                                                                \
    }

/* Add the products of `width` taps to a run of outputs. */
ALWAYS_INLINE void NAME(add_taps)(const int width, const int stride, VEC acc[RUN],
                                  const REAL *inputs, long step, const REAL *w, long w_pitch) {
    VEC weights[7];
    UNROLLED(t, width) weights[t] = *(const VEC *)(w + t * w_pitch);
    FOR_INPUTS(width, stride, inputs, step, acc[r] += value * weights[t])
}

/* One line of a plane, and the taps that it is multiplied by. */
typedef struct {
    const REAL *inputs, *weights;
} NAME(line_t);

/* Compute `lanes` channels of a block's outputs from their planes and packed weights. */
static void NAME(depthwise_vector)(const correlation *p, const NAME(planes_t) * s,
                                   const output_block *box, const REAL *planes, const REAL *w,
                                   VEC bias, int relu, REAL *y, long lanes, NAME(line_t) * lines,
                                   lookahead *ahead) {
    const correlation_axis *axis = p->axis, inner = axis[INNER];
    const long step = inner.stride * LANES, in = p->in, w_pitch = in * LANES, plane = s->plane,
               length = box->count[INNER];
    FOR_LINES(box->count) {
        REAL *to = y + output_line(p, box, i, j, k);
        long count = 0;
        for (long a = 0, z = j * axis[1].stride; a < axis[1].taps; a++, z += axis[1].dilation)
            for (long b = 0, row = k * axis[2].stride; b < axis[2].taps;
                 b++, row += axis[2].dilation)
                for (long c = 0; c < in && is_inside(p, box, 1, z) && is_inside(p, box, 2, row);
                     c++)
                    lines[count++] = (NAME(line_t)){
                        planes + c * plane + i * s->pitch[0] + z * s->pitch[1] + row * s->pitch[2],
                        w + (a * axis[2].taps + b) * inner.taps * w_pitch + c * LANES};
        fetch_lines(ahead, length * (1 + inner.stride * axis[2].stride));
        for (long first = 0; first < length; first += RUN) {
            VEC acc[RUN];
            UNROLLED(r, RUN) acc[r] = bias;
#define CALL(width, stride)                                                                \
    for (const NAME(line_t) *line = lines; line < lines + count; line++)                   \
    NAME(add_taps)                                                                         \
    (width, stride, acc, line->inputs + first * step + tap * inner.dilation * LANES, step, \
     line->weights + tap * w_pitch, w_pitch)
            FOR_PIECES(&inner, CALL)
#undef CALL
            if (relu)
                UNROLLED(r, RUN) acc[r] = NAME(rectify)(acc[r]);
            UNROLLED(r, RUN)
                if (first + r < length) NAME(store)(to, acc[r], lanes), to += inner.y_pitch;
        }
    }
}

int NAME(depthwise)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y,
                    int relu) {
    const NAME(planes_t) s = NAME(choose_planes)(p);
    REAL *packed = NAME(scratch)(SCRATCH_WEIGHTS, s.vectors * s.depth * LANES);
    if (!packed) return MPIDL_NO_MEMORY;
    NAME(pack_lanes)(p, w, packed);
    int failed = 0;
    PARALLEL {
        REAL *planes = NAME(scratch)(SCRATCH_INPUT, p->in * s.plane);
        NAME(line_t) *lines = mpidl_scratch(SCRATCH_OTHER, (size_t)s.depth * sizeof *lines);
        lookahead ahead = {.count = 0};
        output_block box = {.outputs = 0};
        if (!planes || !lines) failed = 1;
        if (planes && lines)
            FOR_MINE(job, s.blocks.blocks * s.vectors) {
                const long c = job % s.vectors * LANES, lanes = p->groups * p->out - c;
                if (!c || !box.outputs) {
                    box = find_block(p, &s.blocks, job / s.vectors);
                    ahead = expect_block(p, &s.blocks, x, y, REAL_BYTES, job / s.vectors + 1);
                }
                NAME(load_planes)(p, &s, &box, x, c, planes);
                NAME(depthwise_vector)
                (p, &s, &box, planes, packed + c * s.depth,
                 bias ? NAME(load)(bias + c, lanes) : (VEC){0}, relu, y + c, lanes, lines, &ahead);
            }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}

/* --- weight gradient --- */

/* Add a block's contribution to `width` taps of one line of the kernel, which reads the window from
 * depth z and row `row` on. `slopes` holds the lines of dy, extended with zeros to whole runs. */
ALWAYS_INLINE void NAME(sum_taps)(const int width, const int stride, const correlation *p,
                                  const NAME(planes_t) * s, const output_block *box,
                                  const REAL *plane, long z, long row, const REAL *slopes, REAL *dw,
                                  long lanes, lookahead *ahead) {
    const int copies = 7 / width; /* of each sum, to hide the latency of additions */
    const long step = p->axis[INNER].stride * LANES, runs = CEIL_DIV(box->count[INNER], RUN);
    VEC acc[7];
    UNROLLED(t, width * copies) acc[t] = (VEC){0};
    FOR_LINES(box->count) {
        const long at[2] = {z + j * p->axis[1].stride, row + k * p->axis[2].stride};
        const REAL *inputs = plane + i * s->pitch[0] + at[0] * s->pitch[1] + at[1] * s->pitch[2],
                   *from = slopes;
        slopes += runs * RUN * LANES;
        if (!is_inside(p, box, 1, at[0]) || !is_inside(p, box, 2, at[1])) continue;
        long pitch;
        const char *next = take_lines(ahead, runs * 6, slopes, &pitch);
        for (; from < slopes; from += RUN * LANES, inputs += RUN * step) {
            VEC slope[RUN];
            UNROLLED(line, 6) __builtin_prefetch(next, 0, 2), next += pitch;
            UNROLLED(r, RUN) slope[r] = *(const VEC *)(from + r * LANES);
            FOR_INPUTS(width, stride, inputs, step,
                       acc[t * copies + r % copies] += value * slope[r])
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
static void NAME(depthwise_sums)(const correlation *p, const NAME(planes_t) * s,
                                 const output_block *box, const REAL *planes, const REAL *dy,
                                 REAL *slopes, REAL *dw, long lanes, lookahead *ahead) {
    const correlation_axis *axis = p->axis, *inner = axis + INNER;
    REAL *to = slopes;
    FOR_LINES(box->count) {
        const REAL *line = dy + output_line(p, box, i, j, k);
        for (long q = 0; q < CEIL_DIV(box->count[INNER], RUN) * RUN; q++, to += LANES)
            *(VEC *)to =
                q < box->count[INNER] ? NAME(load)(line + q * inner->y_pitch, lanes) : (VEC){0};
    }
    const long kernel_lines[INNER] = {p->in, axis[1].taps, axis[2].taps};
    FOR_LINES(kernel_lines) {
        REAL *taps = dw + i * p->w_in + j * axis[1].w_pitch + k * axis[2].w_pitch;
#define CALL(width, stride)                                                                  \
    NAME(sum_taps)                                                                           \
    (width, stride, p, s, box, planes + i * s->plane + tap * inner->dilation * LANES,        \
     j * axis[1].dilation, k * axis[2].dilation, slopes, taps + tap * inner->w_pitch, lanes, \
     ahead)
        FOR_PIECES(inner, CALL)
#undef CALL
    }
}

/* Each thread owns a range of the vectors of dw, and sums over all blocks in order. */
int NAME(depthwise_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    const NAME(planes_t) s = NAME(choose_planes)(p);
    int failed = 0;
    memset(dw, 0, (size_t)(s.depth * p->groups * p->out) * sizeof(REAL));
    PARALLEL {
        REAL *planes = NAME(scratch)(SCRATCH_INPUT, (p->in + 1) * s.plane);
        const long low = s.vectors * THREAD / THREADS, high = s.vectors * (THREAD + 1) / THREADS;
        if (!planes) failed = 1;
        for (long index = 0; planes && index < s.blocks.blocks; index++) {
            const output_block box = find_block(p, &s.blocks, index);
            lookahead ahead = expect_block(p, &s.blocks, x, dy, REAL_BYTES, index + 1);
            for (long c = low * LANES; c < high * LANES; c += LANES) {
                NAME(load_planes)(p, &s, &box, x, c, planes);
                NAME(depthwise_sums)
                (p, &s, &box, planes, dy + c, planes + p->in * s.plane, dw + c,
                 p->groups * p->out - c, &ahead);
            }
        }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}
