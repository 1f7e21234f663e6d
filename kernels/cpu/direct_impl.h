/* Direct correlation: an implicit GEMM that reads its left operand from a block's window.
 *
 * A register tile holds ROWS output pixels times one panel of output channels. Each row has its own
 * pointer, so a tile may span lines and samples. Taps that read only padding are skipped. */
#include "pixel_lists.h"
#define ROWS (VECTOR_BYTES == 64 ? PIXEL_ROWS : PIXEL_ROWS / 2)

/* The inputs of one block and one group: either a part of x, or a zero-padded copy of it. */
typedef struct {
    output_block box;
    const REAL *data;
    long pitch[AXES];
    pixel_offsets *pixels;
    REAL *copy;
    lookahead *ahead; /* of the next block */
} NAME(window);

/* Return the pitch of copied pixels. At multiples of 1 KiB, a tile's rows would evict each other
 * from the L1 cache. */
static long NAME(pixel_pitch)(const correlation *p) {
    return p->in * REAL_BYTES % 1024 ? p->in : p->in + 64 / REAL_BYTES;
}

static int NAME(allocate_window)(const correlation *p, const blocking *b, NAME(window) * window) {
    window->copy = NAME(scratch)(SCRATCH_INPUT, b->pixels * NAME(pixel_pitch)(p));
    window->pixels =
        mpidl_scratch(SCRATCH_OTHER, (size_t)(b->outputs + PIXEL_ROWS) * sizeof(pixel_offsets));
    return window->copy && window->pixels;
}

static void NAME(load_window)(const correlation *p, const blocking *b, long index, const REAL *x,
                              NAME(window) * window) {
    const output_block *box = &window->box;
    const long pixel = NAME(pixel_pitch)(p), source = p->axis[INNER].x_pitch;
    long low, high;
    window->box = find_block(p, b, index);
    const int copies = box->is_padded || pixel != source;
    for (int a = 0; a < AXES; a++)
        window->pitch[a] = copies ? b->pitch[a] * pixel : p->axis[a].x_pitch;
    list_pixels(p, box, window->pitch, window->pixels);
    window->data = copies ? window->copy : x + find_line(p, box, 0, 0, 0, &low, &high);
    if (!copies) return;
    FOR_LINES(box->span) {
        const long line = find_line(p, box, i, j, k, &low, &high);
        REAL *to =
            window->copy + i * window->pitch[0] + j * window->pitch[1] + k * window->pitch[2];
        memset(to, 0, (size_t)(low * pixel) * sizeof(REAL));
        if (pixel == source && low < high)
            memcpy(to + low * pixel, x + line + low * pixel,
                   (size_t)((high - low) * pixel) * sizeof(REAL));
        else
            for (long q = low; q < high; q++)
                NAME(copy_row)(to + q * pixel, x + line + q * source, p->in);
        memset(to + high * pixel, 0, (size_t)((box->span[INNER] - high) * pixel) * sizeof(REAL));
    }
}

/* The taps [low, high) along each axis that read an input for at least one pixel of a tile. */
typedef struct {
    long low[AXES], high[AXES];
} NAME(tap_range);

/* Find the taps of the block's outputs `first` to `last`. */
static NAME(tap_range)
    NAME(find_taps)(const correlation *p, const output_block *box, long first, long last) {
    NAME(tap_range) range;
    for (int a = INNER; a > 0; a--) {
        const correlation_axis *axis = &p->axis[a];
        range.low[a] = 0, range.high[a] = axis->taps;
        const long count = box->count[a];
        const int wraps = first / count != last / count;
        const long least = box->start[a] + (wraps ? 0 : first % count) * axis->stride,
                   most = box->start[a] + (wraps ? count - 1 : last % count) * axis->stride;
        while (range.low[a] < axis->taps && most + range.low[a] * axis->dilation < 0)
            range.low[a]++;
        while (range.high[a] > range.low[a] &&
               least + (range.high[a] - 1) * axis->dilation >= axis->size)
            range.high[a]--;
        first /= count, last /= count;
    }
    return range;
}

/* Compute `cols` channels of the `rows` outputs from `first` on, with weights [tap][in][PANEL]. */
ALWAYS_INLINE void NAME(direct_tile)(const int rows, const int vectors, const correlation *p,
                                     const NAME(window) * window, long first, const REAL *panel,
                                     const REAL *bias, int relu, REAL *y, long cols) {
    const long count = MIN(rows, window->box.outputs - first), *pitch = window->pitch;
    NAME(tap_range) taps = {{0}, {1, p->axis[1].taps, p->axis[2].taps, p->axis[3].taps}};
    if (window->box.is_padded && p->in * count_taps(p) >= 128) /* else not worth the divisions */
        taps = NAME(find_taps)(p, &window->box, first, first + count - 1);
    const pixel_offsets *pixels = window->pixels + first;
    const correlation_axis *axis = p->axis;
    const REAL *row[PIXEL_ROWS];
    VEC acc[PIXEL_ROWS][TILE_VECTORS];
    fetch_lines(window->ahead, 2 * rows + 4);
    UNROLLED(r, rows) row[r] = window->data + pixels[r].x;
    UNROLLED(v, vectors) {
        const VEC start = bias ? NAME(load)(bias + v * LANES, cols - v * LANES) : (VEC){0};
        UNROLLED(r, rows) acc[r][v] = start;
    }
    /* The inputs of taps along the inner axis form one run if they are adjacent. */
    const long run = axis[3].dilation * pitch[3] == p->in ? taps.high[3] - taps.low[3] : 1;
    for (long i = taps.low[1]; i < taps.high[1]; i++)
        for (long j = taps.low[2]; j < taps.high[2]; j++)
            for (long k = taps.low[3]; k < taps.high[3]; k += run) {
                const REAL *w = panel + ((i * axis[2].taps + j) * axis[3].taps + k) * p->in * PANEL;
                long at = i * axis[1].dilation * pitch[1] + j * axis[2].dilation * pitch[2] +
                          k * axis[3].dilation * pitch[3];
                for (const REAL *end = w + run * p->in * PANEL; w < end; w += PANEL, at++) {
                    VEC weights[TILE_VECTORS];
                    UNROLLED(v, vectors) weights[v] = *(const VEC *)(w + v * LANES);
                    UNROLLED(r, rows)
                        UNROLLED(v, vectors) acc[r][v] += row[r][at] * weights[v];
                }
            }
    UNROLLED(r, rows)
        if (r < count)
            UNROLLED(v, vectors)
                NAME(store)
                (y + pixels[r].y + v * LANES, relu ? NAME(rectify)(acc[r][v]) : acc[r][v],
                 v < vectors - 1 ? LANES : cols - v * LANES);
}

static void NAME(direct_panel)(const correlation *p, const NAME(window) * window, const REAL *panel,
                               const REAL *bias, int relu, REAL *y, long cols) {
    if (cols > LANES)
        for (long first = 0; first < window->box.outputs; first += ROWS)
            NAME(direct_tile)(ROWS, 2, p, window, first, panel, bias, relu, y, cols);
    else
        for (long first = 0; first < window->box.outputs; first += PIXEL_ROWS)
            NAME(direct_tile)(PIXEL_ROWS, 1, p, window, first, panel, bias, relu, y, cols);
}

/* Pack the weights of one group for the `cols` output channels from `column` on. */
static void NAME(pack_weights)(const correlation *p, const REAL *w, long group, long column,
                               REAL *panel) {
    w += group * p->w_group + column * p->w_out;
    for (long tap = 0; tap < count_taps(p); tap++)
        NAME(pack_panel)
        (w + tap_offset(p, tap), p->w_in, p->w_out, MIN(PANEL, p->out - column), p->in,
         panel + tap * p->in * PANEL);
}

int NAME(direct)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y,
                 int relu) {
    const blocking b = choose_blocks(p, NAME(pixel_pitch)(p) * REAL_BYTES, 96);
    const long panels = PANELS(p->out), all = p->groups * panels,
               size = count_taps(p) * p->in * PANEL;
    const packing_key key = key_of_weights(p, w, PACKED_DIRECT);
    int is_packed;
    REAL *packed = mpidl_find_packed(&key, (size_t)(all * size) * sizeof(REAL), &is_packed);
    /* Weights that are used once are packed right before their use, to stay in the L2 cache. */
    const int reuses = packed || b.blocks > 1;
    if (!packed) packed = NAME(scratch)(SCRATCH_WEIGHTS, (reuses ? all : mpidl_threads) * size);
    int failed = !packed;
    if (packed) PARALLEL {
            lookahead ahead = {.count = 0};
            NAME(window) window = {.ahead = &ahead};
            const int has_memory = NAME(allocate_window)(p, &b, &window);
            if (!has_memory) failed = 1;
            if (reuses && !is_packed) {
                SHARED_FOR for (long i = 0; i < all; i++)
                    NAME(pack_weights)(p, w, i / panels, i % panels * PANEL, packed + i * size);
            }
            long loaded = -1;
            if (has_memory)
                FOR_MINE(job, b.blocks * all) {
                    const long group = job % all / panels, column = job % panels * PANEL,
                               channel = group * p->out + column;
                    REAL *panel = packed + (reuses ? job % all : THREAD) * size;
                    if (loaded != job / panels)
                        NAME(load_window)(p, &b, job / all, x + group * p->in, &window);
                    if (job % all == 0)
                        ahead = expect_block(p, &b, x, y, REAL_BYTES, job / all + 1);
                    loaded = job / panels;
                    if (!reuses) NAME(pack_weights)(p, w, group, column, panel);
                    NAME(direct_panel)
                    (p, &window, panel, bias ? bias + channel : NULL, relu, y + channel,
                     MIN(PANEL, p->out - column));
                }
        }
    return failed ? MPIDL_NO_MEMORY : 0;
}

/* --- weight gradient --- */

#define BATCH 128 /* output pixels per partial sum; their panel of dy stays in the L1 cache */

/* Add the products of `pixels` outputs to `count` rows of dw, or overwrite these rows. `taps` has
 * the window offset of each row. Offsets that are known to be `adjacent` need no registers. */
ALWAYS_INLINE void NAME(weight_tile)(const int rows, const int vectors, const int adjacent,
                                     const REAL *window, const long *taps,
                                     const pixel_offsets *pixels, long outputs, const REAL *dy,
                                     REAL *dw, long dw_row, long count, long cols, int accumulate,
                                     lookahead *ahead) {
    const REAL *row[PIXEL_ROWS];
    VEC acc[PIXEL_ROWS][TILE_VECTORS];
    UNROLLED(r, rows) {
        row[r] = window + (adjacent ? taps[0] + r : taps[MIN(r, count - 1)]);
        UNROLLED(v, vectors) acc[r][v] = (VEC){0};
    }
    long step;
    const char *next = take_lines(ahead, 2 * outputs, dy, &step);
    for (const pixel_offsets *pixel = pixels; pixel < pixels + outputs; pixel++) {
        UNROLLED(line, 2) __builtin_prefetch(next, 0, 2), next += step;
        VEC slopes[TILE_VECTORS];
        UNROLLED(v, vectors) slopes[v] = *(const VEC *)(dy + pixel->y + v * LANES);
        UNROLLED(r, rows)
            UNROLLED(v, vectors) acc[r][v] += row[r][pixel->x] * slopes[v];
    }
    UNROLLED(r, rows)
        if (r < count)
            UNROLLED(v, vectors) {
                REAL *to = dw + r * dw_row + v * LANES;
                const long lanes = v < vectors - 1 ? LANES : cols - v * LANES;
                NAME(store)
                (to, accumulate ? (VEC)(NAME(load)(to, lanes) + acc[r][v]) : acc[r][v], lanes);
            }
}

/* Update the rows [low, high) of one panel of dw. */
static void NAME(weight_rows)(const NAME(window) * window, const long *taps, long low, long high,
                              const pixel_offsets *pixels, long outputs, const REAL *dy, REAL *dw,
                              long dw_row, long cols, int accumulate) {
#define TILE(rows, vectors, adjacent)                                                       \
    NAME(weight_tile)                                                                       \
    (rows, vectors, adjacent, window->data, taps + k, pixels, outputs, dy, dw + k * dw_row, \
     dw_row, count, cols, accumulate, window->ahead)
    for (long k = low, count; k < high; k += count) {
        const long rest = high - k, most = cols > LANES ? ROWS : PIXEL_ROWS, small = most * 3 / 4;
        count = rest <= most ? rest : rest <= 2 * small ? small : most;
        const int adjacent = taps[k + count - 1] - taps[k] == count - 1;
        if (cols <= LANES) {
            if (adjacent && count == PIXEL_ROWS)
                TILE(PIXEL_ROWS, 1, 1);
            else if (count > small)
                TILE(PIXEL_ROWS, 1, 0);
            else
                TILE(PIXEL_ROWS * 3 / 4, 1, 0);
        } else {
            if (adjacent && count == ROWS)
                TILE(ROWS, 2, 1);
            else if (count > small)
                TILE(ROWS, 2, 0);
            else
                TILE(ROWS * 3 / 4, 2, 0);
        }
    }
#undef TILE
}

/* List those of the block's outputs [first, first + count) for which a tap reads an input instead
 * of padding, and return their number. Offsets y refer to a packed panel of dy. */
static long NAME(outputs_of_tap)(const correlation *p, const NAME(window) * window, long first,
                                 long count, long tap, pixel_offsets *list) {
    long at[AXES], start[AXES], listed = 0;
    for (long a = INNER, rest = first, taps = tap; a > 0; a--) {
        at[a] = rest % window->box.count[a], rest /= window->box.count[a];
        start[a] = window->box.start[a] + taps % p->axis[a].taps * p->axis[a].dilation;
        taps /= p->axis[a].taps;
    }
    for (long i = 0; i < count; i++) {
        int reads_input = 1;
        for (int a = 1; a < AXES; a++)
            reads_input &= (unsigned long)(start[a] + at[a] * p->axis[a].stride) <
                           (unsigned long)p->axis[a].size;
        list[listed] = (pixel_offsets){window->pixels[first + i].x, i * PANEL};
        listed += reads_input;
        for (int a = INNER; a > 0 && ++at[a] == window->box.count[a]; a--) at[a] = 0;
    }
    return listed;
}

/* Add the contribution of one window to the rows [low, high) of one panel of dw. */
static void NAME(weight_panel)(const correlation *p, const NAME(window) * window, const long *taps,
                               long low, long high, int skips, const REAL *dy, REAL *dw, long cols,
                               int accumulate) {
    REAL slopes[BATCH * PANEL] __attribute__((aligned(64)));
    pixel_offsets list[BATCH];
    const long outputs = window->box.outputs, batches = CEIL_DIV(outputs, BATCH);
    for (long batch = 0; batch < batches; batch++) {
        const long first = batch * outputs / batches,
                   count = (batch + 1) * outputs / batches - first;
        for (long i = 0; i < count; i++) {
            const pixel_offsets pixel = window->pixels[first + i];
            list[i] = (pixel_offsets){pixel.x, i * PANEL};
            UNROLLED(v, TILE_VECTORS)
                if (v * LANES < cols)
                    *(VEC *)(slopes + i * PANEL + v * LANES) =
                        NAME(load)(dy + pixel.y + v * LANES, cols - v * LANES);
        }
        for (long k = low, end; k < high; k = end) {
            end = skips ? MIN(high, (k / p->in + 1) * p->in) : high;
            const long listed =
                skips ? NAME(outputs_of_tap)(p, window, first, count, k / p->in, list) : count;
            NAME(weight_rows)
            (window, taps, k, end, list, listed, slopes, dw, p->w_in, cols, accumulate || batch);
        }
    }
}

/* Each thread owns a range of rows of the panels of dw, and sums over all blocks in order. */
int NAME(direct_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw) {
    const blocking b = choose_blocks(p, NAME(pixel_pitch)(p) * REAL_BYTES, 96);
    const long panels = PANELS(p->out), depth = count_taps(p) * p->in,
               rows = p->groups * panels * depth;
    const int skips = unpadded_share(p) < 0.9 && p->in >= 4 * ROWS;
    int failed = 0;
    PARALLEL {
        lookahead ahead = {.count = 0};
        NAME(window) window = {.ahead = &ahead};
        long *taps = mpidl_scratch(SCRATCH_WEIGHTS, (size_t)depth * sizeof(long));
        const long low = rows * THREAD / THREADS, high = rows * (THREAD + 1) / THREADS;
        const int has_memory = NAME(allocate_window)(p, &b, &window) && taps;
        if (!has_memory) failed = 1;
        for (long index = 0; has_memory && index < b.blocks; index++)
            for (long job = low / depth; job * depth < high; job++) {
                const long group = job / panels, column = job % panels * PANEL,
                           channel = group * p->out + column;
                if (job == low / depth) ahead = expect_block(p, &b, x, dy, REAL_BYTES, index + 1);
                if (job == low / depth || !column) {
                    NAME(load_window)(p, &b, index, x + group * p->in, &window);
                    list_taps(p, window.pitch, taps);
                }
                NAME(weight_panel)
                (p, &window, taps, MAX(low - job * depth, 0), MIN(high - job * depth, depth), skips,
                 dy + channel, dw + channel, MIN(PANEL, p->out - column), index > 0);
            }
    }
    return failed ? MPIDL_NO_MEMORY : 0;
}
