/* Correlation by Winograd's minimal filtering F(4x4, 3x3) over height and width, for stride 1
 * (Lavin and Gray, 2016). A tile of 4x4 outputs takes 36 instead of 144 multiplications per pair of
 * channels. Inputs and weights are transformed, multiplied in one matmul for each of these 36
 * points, and transformed back. Rounding errors couple all pixels of a tile. The depth and 1-D
 * signals are never transformed, so that causal convolutions over time stay exactly causal.
 *
 * The kernel is cut into segments of 1 x 3 x 3 taps. The
 * matmuls sum over segments and input channels, in chunks. With a dilation d, the outputs of a tile
 * are d apart. Tiles are numbered across all samples and processed in blocks. The output of a tile
 * does not depend on its block or thread, and weight gradients are summed in tile order. */
#include "winograd_lines.h"
#define POINTS 36
#define IS_TRANSFORMED(a) ((a) >= 2)
#define CHUNK (8192 / (PANEL * REAL_BYTES)) /* the weights of a point and chunk stay in L1 */
/* Pitch between points. One extra cache line keeps the values of a tile, which would otherwise be
 * whole pages apart, from evicting each other. */
#define APART(elements) ((elements) + 64 / REAL_BYTES)
#define MOST_TILES 112 /* per block */

typedef struct {
    const correlation *p;
    long tiles_along[AXES], tiles, segments_along[AXES], segments;
    long joined, parts, chunks; /* segments per chunk, and chunks per segment: one of them is 1 */
    long depth;                 /* of the deepest chunk */
} NAME(tiling);

static NAME(tiling) NAME(make_tiling)(const correlation *p) {
    NAME(tiling) t = {p, .tiles = 1, .segments = 1};
    for (int a = 0; a < AXES; a++) {
        const correlation_axis *axis = &p->axis[a];
        const int cut = IS_TRANSFORMED(a);
        t.tiles *= t.tiles_along[a] =
            cut ? axis->dilation * CEIL_DIV(axis->count, 4 * axis->dilation) : axis->count;
        t.segments *= t.segments_along[a] = cut ? CEIL_DIV(axis->taps, 3) : axis->taps;
    }
    t.joined = MIN(MAX(CHUNK / p->in, 1), t.segments), t.parts = CEIL_DIV(p->in, CHUNK);
    t.chunks = CEIL_DIV(t.segments, t.joined) * t.parts;
    t.depth = t.joined * MIN(p->in, CHUNK);
    return t;
}

/* Compare estimates of the time for one sample and group, in vector multiply-adds. The weights are
 * transformed once per batch, which is assumed to have 8 samples. */
int NAME(winograd_is_faster)(const correlation *p) {
    if (!mpidl_winograd || p->axis[2].stride > 1 || p->axis[3].stride > 1 || p->axis[2].taps < 2 ||
        p->axis[3].taps < 2)
        return 0;
    const NAME(tiling) t = NAME(make_tiling)(p);
    const double inputs = CEIL_DIV(p->in, LANES), outputs = CEIL_DIV(p->out, LANES);
    const double products = t.segments * p->in * outputs,
                 transforms = 6.5 * (t.segments * inputs + outputs) + 2 * t.chunks * outputs;
    const double tiles = t.tiles / t.tiles_along[0],
                 pixels = p->axis[1].count * p->axis[2].count * p->axis[3].count;
    const double time = tiles * (POINTS * (1.1 * products + transforms) + 60 * (t.segments + 1)) +
                        POINTS * products * 3 / 8;
    return time < 0.9 * pixels * unpadded_share(p) * count_taps(p) * p->in * outputs;
}

/* The first output of a tile along each axis. */
typedef struct {
    long at[AXES];
} NAME(tile);

static void NAME(list_tiles)(const NAME(tiling) * t, long first, long count, NAME(tile) * list) {
    long index[AXES];
    for (int a = INNER; a >= 0; first /= t->tiles_along[a--]) index[a] = first % t->tiles_along[a];
    for (long i = 0; i < count; i++) {
        for (int a = 0; a < AXES; a++) {
            const long gap = t->p->axis[a].dilation;
            list[i].at[a] = !IS_TRANSFORMED(a) ? index[a]
                            : gap == 1         ? 4 * index[a]
                                               : index[a] % gap + index[a] / gap * 4 * gap;
        }
        for (int a = INNER; a >= 0 && ++index[a] == t->tiles_along[a]; a--) index[a] = 0;
    }
}

/* A range of segments and a range of input channels, over which one matmul sums. */
typedef struct {
    long segment, segments, channel, channels, depth;
} NAME(chunk);

static NAME(chunk) NAME(find_chunk)(const NAME(tiling) * t, long index) {
    const long segment = index / t->parts * t->joined, channel = index % t->parts * CHUNK;
    const long segments = MIN(t->joined, t->segments - segment),
               channels = MIN(CHUNK, t->p->in - channel);
    return (NAME(chunk)){segment, segments, channel, channels, segments * channels};
}

/* Find the first tap of a segment along each axis. */
static void NAME(find_segment)(const NAME(tiling) * t, long segment, long tap[AXES]) {
    for (int a = INNER; a >= 0; segment /= t->segments_along[a--])
        tap[a] = segment % t->segments_along[a] * (IS_TRANSFORMED(a) ? 3 : 1);
}

/* A square of pixels or taps in memory. The bits of `rows` and `columns` mark those that exist. */
typedef struct {
    long offset, row_pitch, column_pitch;
    unsigned rows, columns;
} NAME(square);

#define HAS(s, y, x) ((s).rows >> (y) & (s).columns >> (x) & 1)
#define AT(s, y, x) ((s).offset + (y) * (s).row_pitch + (x) * (s).column_pitch)

/* Extend a square by one axis: along a transformed axis, it covers `length` positions that are
 * `gap` apart from `first` on. Positions outside [0, size) do not exist. */
ALWAYS_INLINE void NAME(add_axis)(NAME(square) * s, int a, long first, long gap, const int length,
                                  long size, long pitch) {
    s->offset += first * pitch;
    if (!IS_TRANSFORMED(a)) {
        if (first < 0 || first >= size) s->rows = 0;
        return;
    }
    unsigned bits = (1u << length) - 1;
    if (first < 0 || first + (length - 1) * gap >= size)
        UNROLLED(i, length)
            bits &= ~((unsigned)((unsigned long)(first + i * gap) >= (unsigned long)size) << i);
    if (a == 2)
        s->rows &= bits, s->row_pitch = gap * pitch;
    else
        s->columns = bits, s->column_pitch = gap * pitch;
}

ALWAYS_INLINE NAME(square) NAME(find_outputs)(const NAME(tiling) * t, const NAME(tile) * tile) {
    NAME(square) s = {.rows = 15};
    UNROLLED(a, AXES) {
        const correlation_axis *axis = &t->p->axis[a];
        NAME(add_axis)(&s, a, tile->at[a], axis->dilation, 4, axis->count, axis->y_pitch);
    }
    return s;
}

static NAME(square) NAME(find_weights)(const NAME(tiling) * t, long segment) {
    NAME(square) s = {.rows = 7};
    long tap[AXES];
    NAME(find_segment)(t, segment, tap);
    for (int a = 0; a < AXES; a++)
        NAME(add_axis)(&s, a, tap[a], 1, 3, t->p->axis[a].taps, t->p->axis[a].w_pitch);
    return s;
}

/* Pitch of the tiles in V. Joined segments are stored in whole vectors, which may spill over. */
ALWAYS_INLINE long NAME(input_pitch)(const NAME(tiling) * t) {
    return PADDED(t->depth + (t->joined > 1 && t->p->in % LANES ? LANES : 0));
}

/* Compute one chunk of V = B^T d B as [point][tile][depth]; points are `apart`. */
static void NAME(transform_inputs)(const NAME(tiling) * t, NAME(chunk) chunk, const REAL *images,
                                   const NAME(tile) * tiles, long count, REAL *v, long apart) {
    const long pitch = NAME(input_pitch)(t);
    for (long segment = 0; segment < chunk.segments; segment++) {
        long tap[AXES];
        NAME(find_segment)(t, chunk.segment + segment, tap);
        for (long i = 0; i < count; i++) {
            NAME(square) s = {.offset = chunk.channel, .rows = 63};
            UNROLLED(a, AXES) {
                const correlation_axis *axis = &t->p->axis[a];
                const long first =
                    axis->origin + tiles[i].at[a] * axis->stride + tap[a] * axis->dilation;
                NAME(add_axis)(&s, a, first, axis->dilation, 6, axis->size, axis->x_pitch);
            }
            REAL *to = v + i * pitch + segment * chunk.channels;
            for (long c = 0; c < chunk.channels; c += LANES) {
                const long lanes = chunk.channels - c;
#define WRITE *(VEC *)(to + (y * 6 + x) * apart + c) = value
                if ((s.rows & s.columns) == 63 && lanes >= LANES)
                    TRANSFORM(input_line, 6, 6, *(const VEC *)(images + AT(s, y, x) + c), WRITE);
                else
                    TRANSFORM(input_line, 6, 6,
                              HAS(s, y, x) ? NAME(load)(images + AT(s, y, x) + c, lanes) : (VEC){0},
                              WRITE);
#undef WRITE
            }
        }
    }
}

/* Compute one chunk of U = G w G^T for `cols` outputs, as [point][depth][PANEL]. */
static void NAME(transform_weights)(const NAME(tiling) * t, NAME(chunk) chunk, const REAL *w,
                                    long cols, REAL *u) {
    const long apart = APART(t->depth * PANEL);
    for (long segment = 0; segment < chunk.segments; segment++) {
        const NAME(square) s = NAME(find_weights)(t, chunk.segment + segment);
        for (long c = 0; c < chunk.channels; c += LANES) {
            const long count = MIN(LANES, chunk.channels - c);
            REAL taps[3][3][LANES * PANEL] __attribute__((aligned(64)));
            for (int y = 0; y < 3; y++)
                for (int x = 0; x < 3; x++) /* no columns give zeros */
                    NAME(pack_panel)
                    (w + AT(s, y, x) + (chunk.channel + c) * t->p->w_in, t->p->w_in, t->p->w_out,
                     HAS(s, y, x) ? cols : 0, count, taps[y][x]);
            REAL *to = u + (segment * chunk.channels + c) * PANEL;
            for (long i = 0; i<count * PANEL; i += cols> LANES ? LANES : PANEL) {
                TRANSFORM(weight_line, 3, 6, *(const VEC *)(taps[y][x] + i),
                          *(VEC *)(to + (y * 6 + x) * apart + i) = value);
            }
        }
    }
}

/* Compute `cols` channels of the outputs A^T M A from M [point][tile][PANEL], with bias and ReLU.
 */
static void NAME(transform_outputs)(const NAME(tiling) * t, const REAL *m, long apart,
                                    const NAME(tile) * tiles, long count, const REAL *bias,
                                    int relu, REAL *images, long cols) {
    for (long i = 0; i < count; i++, m += PANEL) {
        const NAME(square) s = NAME(find_outputs)(t, tiles + i);
        for (long c = 0; c < cols; c += LANES) {
            const VEC b = bias ? NAME(load)(bias + c, cols - c) : (VEC){0};
            TRANSFORM(output_line, 6, 4, *(const VEC *)(m + (y * 6 + x) * apart + c),
                      if (HAS(s, y, x)) NAME(store)(
                          images + AT(s, y, x) + c,
                          relu ? NAME(rectify)(value + b) : (VEC)(value + b), cols - c));
        }
    }
}

/* Return the tiles per block: few enough to stay in the L2 cache, but more if the weights, which
 * every block reads, do not stay there themselves. Blocks have nearly equal sizes. */
static long NAME(choose_block)(const NAME(tiling) * t, long least) {
    const long bytes = POINTS * t->chunks * t->depth * REAL_BYTES, weights = bytes * t->p->out;
    long most = (128 << 10) / (bytes + POINTS * PANEL * REAL_BYTES) / TILE_ROWS * TILE_ROWS;
    most = MAX(most, weights > 4 << 20 ? MOST_TILES : weights > 320 << 10 ? 42 : least);
    return CEIL_DIV(t->tiles, CEIL_DIV(t->tiles, MIN(most, MOST_TILES)));
}

/* Schedule the prefetch of the tiles [first, first + count). */
static lookahead NAME(expect_tiles)(const NAME(tiling) * t, const REAL *x, const REAL *y,
                                    long first, long count) {
    long tile[AXES];
    for (int a = 0; a < AXES; a++) tile[a] = IS_TRANSFORMED(a) ? 3 * t->p->axis[a].dilation + 1 : 1;
    const double all = (double)t->tiles; /* a group would fetch the channels of all others too */
    return expect_share(t->p, x, y, REAL_BYTES, tile, first / all,
                        t->p->groups > 1 ? 0 : (first + count) / all);
}

/* Prefetch the weights of one chunk and panel, one tap at a time while the points are multiplied.
 * If there are few tiles, reading the weights would otherwise take longer than the multiplication.
 */
static void NAME(expect_weights)(const NAME(tiling) * t, long index, long column, const REAL *w,
                                 long point, lookahead *ahead) {
    const correlation *p = t->p;
    const long y = point / 12, x = point / 4 % 3;
    if (point % 4 || column >= p->out) return;
    const NAME(chunk) chunk = NAME(find_chunk)(t, index);
    const NAME(square) s = NAME(find_weights)(t, chunk.segment);
    ahead->count = ahead->current = 0;
    if (HAS(s, y, x))
        NAME(expect_matrix)
        (ahead, w + AT(s, y, x) + chunk.channel * p->w_in + column * p->w_out, chunk.channels,
         p->w_in, MIN(PANEL, p->out - column), p->w_out);
}

static int NAME(winograd_group)(const NAME(tiling) * t, const REAL *x, const REAL *w,
                                const REAL *bias, REAL *y, int relu) {
    const long out = t->p->out, panels = PANELS(out), block = NAME(choose_block)(t, TILE_ROWS),
               blocks = CEIL_DIV(t->tiles, block);
    const long pitch = NAME(input_pitch)(t), v_apart = APART(block * pitch),
               u_apart = APART(t->depth * PANEL), m_apart = APART(block * PANEL);
    /* Weights that are used once are transformed right before their use, to stay in the cache. */
    const int reuses = blocks > 1;
    const long size = (reuses ? panels * t->chunks : mpidl_threads) * POINTS * u_apart;
    const packing_key key = key_of_weights(t->p, w, PACKED_WINOGRAD);
    int is_packed = 0;
    REAL *weights =
        reuses ? mpidl_find_packed(&key, (size_t)size * sizeof(REAL), &is_packed) : NULL;
    if (!weights) weights = NAME(scratch)(SCRATCH_WEIGHTS, size);
    int failed = !weights;
#define TRANSFORM_WEIGHTS(column, chunk, u) \
    NAME(transform_weights)(t, chunk, w + (column) * t->p->w_out, MIN(PANEL, out - (column)), u)
    if (weights) PARALLEL {
            REAL *v = NAME(scratch)(SCRATCH_INPUT, t->chunks * POINTS * v_apart),
                 *m = NAME(scratch)(SCRATCH_OUTPUT, POINTS * m_apart);
            NAME(tile) tiles[MOST_TILES];
            if (!v || !m) failed = 1;
            if (reuses && !is_packed) {
                SHARED_FOR for (long i = 0; i < panels * t->chunks; i++)
                    TRANSFORM_WEIGHTS(i / t->chunks * PANEL, NAME(find_chunk)(t, i % t->chunks),
                                      weights + i * POINTS * u_apart);
            }
            long listed = -1;
            lookahead ahead;
            if (v && m)
                FOR_MINE(job, blocks * panels) {
                    const long first = job / panels * block, count = MIN(block, t->tiles - first),
                               column = job % panels * PANEL, cols = MIN(PANEL, out - column);
                    if (listed != first) {
                        NAME(list_tiles)(t, first, count, tiles);
                        ahead = NAME(expect_tiles)(t, x, y, first + block, block);
                    }
                    for (long i = 0; i < t->chunks; i++) {
                        const NAME(chunk) chunk = NAME(find_chunk)(t, i);
                        REAL *u = weights + (reuses ? job % panels * t->chunks + i : THREAD) *
                                                POINTS * u_apart,
                             *inputs = v + i * POINTS * v_apart;
                        if (listed != first)
                            NAME(transform_inputs)(t, chunk, x, tiles, count, inputs, v_apart);
                        if (!reuses) TRANSFORM_WEIGHTS(column, chunk, u);
                        for (long point = 0; point < POINTS; point++) {
                            if (!reuses)
                                NAME(expect_weights)
                                (t, (i + 1) % t->chunks, column + (i + 1) / t->chunks * PANEL, w,
                                 point, &ahead);
                            NAME(panel_product)
                            (inputs + point * v_apart, pitch, 1, u + point * u_apart, PANEL,
                             m + point * m_apart, PANEL, count, PADDED(cols), chunk.depth, i > 0,
                             &ahead);
                        }
                    }
                    listed = first;
                    NAME(transform_outputs)
                    (t, m, m_apart, tiles, count, bias ? bias + column : NULL, relu, y + column,
                     cols);
                }
        }
#undef TRANSFORM_WEIGHTS
    return failed;
}

int NAME(winograd)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y,
                   int relu) {
    const NAME(tiling) t = NAME(make_tiling)(p);
    for (long g = 0; g < p->groups; g++)
        if (NAME(winograd_group)(&t, x + g * p->in, w + g * p->w_group,
                                 bias ? bias + g * p->out : NULL, y + g * p->out, relu))
            return MPIDL_NO_MEMORY;
    return 0;
}

/* --- weight gradient: dw = G^T (sum over tiles of V^T dM) G --- */

/* Compute `cols` channels of dM = A dy A^T as [point][tile][PANEL]. */
static void NAME(transform_gradients)(const NAME(tiling) * t, const REAL *dy, long cols,
                                      const NAME(tile) * tiles, long count, REAL *m, long apart) {
    for (long i = 0; i < count; i++, m += PANEL) {
        const NAME(square) s = NAME(find_outputs)(t, tiles + i);
        for (long c = 0; c < cols; c += LANES) {
            TRANSFORM(gradient_line, 4, 6,
                      HAS(s, y, x) ? NAME(load)(dy + AT(s, y, x) + c, cols - c) : (VEC){0},
                      *(VEC *)(m + (y * 6 + x) * apart + c) = value);
        }
    }
}

/* Compute one chunk and one panel of dw from its sums [point][depth][PANEL]. */
static void NAME(finish_weights)(const NAME(tiling) * t, long job, const REAL *sums, REAL *dw) {
    const long panels = PANELS(t->p->out), column = job % panels * PANEL,
               cols = MIN(PANEL, t->p->out - column), apart = APART(t->depth * PANEL);
    const NAME(chunk) chunk = NAME(find_chunk)(t, job / panels);
    for (long segment = 0; segment < chunk.segments; segment++) {
        const NAME(square) s = NAME(find_weights)(t, chunk.segment + segment);
        for (long k = 0; k < chunk.channels; k++, sums += PANEL)
            for (long c = 0; c < cols; c += LANES) {
                REAL *to = dw + (chunk.channel + k) * t->p->w_in + column + c;
                TRANSFORM(weight_gradient_line, 6, 3,
                          *(const VEC *)(sums + (y * 6 + x) * apart + c),
                          if (HAS(s, y, x)) NAME(store)(to + AT(s, y, x), value, cols - c));
            }
    }
}

/* A job is one chunk and one panel of dw. Each thread owns a range of the jobs' points. */
static int NAME(winograd_group_weights)(const NAME(tiling) * t, const REAL *x, const REAL *dy,
                                        REAL *dw) {
    const long out = t->p->out, panels = PANELS(out), jobs = t->chunks * panels,
               block = NAME(choose_block)(t, 42);
    const long pitch = NAME(input_pitch)(t), v_apart = APART(block * pitch),
               s_apart = APART(t->depth * PANEL), m_apart = APART(block * PANEL);
    /* With a single block, each job is finished at once, while its sums are in the cache. */
    const int keeps = block < t->tiles;
    REAL *all = NAME(scratch)(SCRATCH_WEIGHTS, (keeps ? jobs : mpidl_threads) * POINTS * s_apart);
    int failed = !all;
    if (all) PARALLEL {
            REAL *v = NAME(scratch)(SCRATCH_INPUT, POINTS * v_apart),
                 *m = NAME(scratch)(SCRATCH_OUTPUT, panels * POINTS * m_apart);
            NAME(tile) tiles[MOST_TILES];
            const long unit = keeps ? 1 : POINTS,
                       low = jobs * POINTS / unit * THREAD / THREADS * unit,
                       high = jobs * POINTS / unit * (THREAD + 1) / THREADS * unit;
            if (!v || !m) failed = 1;
            for (long first = 0; v && m && first < t->tiles; first += block) {
                const long count = MIN(block, t->tiles - first);
                lookahead ahead = NAME(expect_tiles)(t, x, dy, first + block, block);
                NAME(list_tiles)(t, first, count, tiles);
                for (long job = low / POINTS; job * POINTS < high; job++) {
                    const NAME(chunk) chunk = NAME(find_chunk)(t, job / panels);
                    const long column = job % panels * PANEL, cols = MIN(PANEL, out - column),
                               done = job - low / POINTS;
                    REAL *sums = all + (keeps ? job : THREAD) * POINTS * s_apart,
                         *slopes = m + job % panels * POINTS * m_apart;
                    if (!done || !column)
                        NAME(transform_inputs)(t, chunk, x, tiles, count, v, v_apart);
                    if (done < panels)
                        NAME(transform_gradients)
                        (t, dy + column, cols, tiles, count, slopes, m_apart);
                    for (long point = MAX(low - job * POINTS, 0);
                         point < MIN(high - job * POINTS, POINTS); point++) {
                        if (!keeps)
                            NAME(expect_weights)(t, job / panels, column, dw, point, &ahead);
                        NAME(panel_product)
                        (v + point * v_apart, 1, pitch, slopes + point * m_apart, PANEL,
                         sums + point * s_apart, PANEL, chunk.depth, PADDED(cols), count, first > 0,
                         &ahead);
                    }
                    if (!keeps) NAME(finish_weights)(t, job, sums, dw);
                }
            }
        }
    if (failed || !keeps) return failed;
    PARALLEL_FOR(jobs * POINTS * s_apart)
    for (long job = 0; job < jobs; job++)
        NAME(finish_weights)(t, job, all + job * POINTS * s_apart, dw);
    return 0;
}

int NAME(winograd_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    const NAME(tiling) t = NAME(make_tiling)(p);
    for (long g = 0; g < p->groups; g++)
        if (NAME(winograd_group_weights)(&t, x + g * p->in, dy + g * p->out, dw + g * p->w_group))
            return MPIDL_NO_MEMORY;
    return 0;
}
