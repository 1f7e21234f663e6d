/* The strided cross-correlation to which convolutions and their input gradients are reduced, and
 * its division into cache-sized blocks. A tap is one position of the kernel. */
#pragma once
#include "lookahead.h"

/* Along one axis, output i reads the inputs origin + i * stride + t * dilation for t < taps. Inputs
 * outside [0, size) are zero. A pitch is the distance between neighbors in memory, in elements. */
typedef struct {
    long size, count, taps;
    long origin, stride, dilation;
    long x_pitch, y_pitch, w_pitch;
} correlation_axis;

enum { AXES = 4, INNER = AXES - 1 }; /* batch (one tap), depth, height and width */

/* Each group maps `in` adjacent input channels to `out` adjacent output channels. The weight of a
 * tap for input i and output o of group g is at i * w_in + o * w_out + g * w_group. */
typedef struct {
    correlation_axis axis[AXES];
    long groups, in, out;
    long w_in, w_out, w_group;
} correlation;

static inline long count_taps(const correlation *p) {
    return p->axis[1].taps * p->axis[2].taps * p->axis[3].taps;
}

/* Return the key of the weights `w` in a packed layout. */
static inline packing_key key_of_weights(const correlation *p, const void *w, long layout) {
    const correlation_axis *axis = p->axis;
    return (packing_key){w,
                         layout,
                         {p->groups, p->in, p->out, p->w_in, p->w_out, p->w_group, axis[1].taps,
                          axis[2].taps, axis[3].taps, axis[1].w_pitch, axis[2].w_pitch,
                          axis[3].w_pitch}};
}

/* Return the offset of a tap, numbered in C order, in the weights. */
static inline long tap_offset(const correlation *p, long tap) {
    long offset = 0;
    for (int a = INNER; a > 0; tap /= p->axis[a--].taps)
        offset += tap % p->axis[a].taps * p->axis[a].w_pitch;
    return offset;
}

/* Return the share of all pairs of an output and a tap that read an input instead of padding. */
static inline double unpadded_share(const correlation *p) {
    double share = 1;
    for (int a = 1; a < AXES; a++) {
        const correlation_axis *axis = &p->axis[a];
        long inside = 0;
        for (long t = 0; t < axis->taps; t++) {
            const long start = axis->origin + t * axis->dilation;
            const long low = start < 0 ? CEIL_DIV(-start, axis->stride) : 0;
            inside += MAX(MIN(CEIL_DIV(axis->size - start, axis->stride), axis->count) - low, 0);
        }
        share *= (double)inside / (double)(axis->taps * axis->count);
    }
    return share;
}

/* Return the number of inputs that `count` adjacent outputs span. */
static inline long span_of(const correlation_axis *axis, long count) {
    return (count - 1) * axis->stride + (axis->taps - 1) * axis->dilation + 1;
}

/* Schedule the prefetch of x and y for the share [from, to) of the work. Both arrays are traversed
 * from start to end, except that the work is done in tiles of `tile` outputs along each axis. */
static inline lookahead expect_share(const correlation *p, const void *x, const void *y,
                                     long item_bytes, const long tile[AXES], double from,
                                     double to) {
    lookahead ahead = {.count = 0};
    long x_lead = 0, y_lead = 0;
    for (int a = 1; a < AXES; a++) {
        x_lead += (p->axis[a].origin + span_of(&p->axis[a], tile[a]) - 1) * p->axis[a].x_pitch;
        y_lead += (tile[a] - 1) * p->axis[a].y_pitch;
    }
    const correlation_axis *batch = p->axis;
    look_ahead_share(&ahead, x, batch->size * batch->x_pitch * item_bytes, x_lead * item_bytes,
                     from, to);
    if (p->axis[INNER].y_pitch == p->groups * p->out) /* else most of y belongs to other phases */
        look_ahead_share(&ahead, y, batch->size * batch->y_pitch * item_bytes, y_lead * item_bytes,
                         from, to);
    return ahead;
}

/* The division of the outputs into boxes, called blocks. The inputs of a block are its window. */
typedef struct {
    long extent[AXES]; /* outputs of a block */
    long pitch[AXES];  /* of the window, in pixels */
    long blocks, outputs, pixels;
} blocking;

#define WINDOW_BYTES (192 << 10) /* fits in the L2 cache beside a panel of weights */

/* Shrink the blocks until a window with `pixel_bytes` per pixel fits the cache. A block keeps about
 * `least` outputs, and stays at least as long as its overlap with the next window. */
static inline blocking choose_blocks(const correlation *p, long pixel_bytes, long least) {
    blocking b;
    for (int a = 0; a < AXES; a++) b.extent[a] = p->axis[a].count;
    for (;;) {
        b.blocks = b.outputs = b.pixels = 1;
        int cut = -1;
        double best = 0;
        for (int a = INNER; a >= 0; a--) {
            const correlation_axis *axis = &p->axis[a];
            b.pitch[a] = b.pixels;
            b.pixels *= span_of(axis, b.extent[a]);
            b.outputs *= b.extent[a];
            b.blocks *= CEIL_DIV(axis->count, b.extent[a]);
            const long overlap = span_of(axis, 1) - axis->stride,
                       length = b.extent[a] * axis->stride;
            /* Long rows are copied faster, so the inner axis is cut later. */
            const double gain = length / (MAX(overlap, 0) + 1e-3) / (a == INNER ? 8 : 1);
            if (b.extent[a] > 1 && length >= 2 * overlap && (gain > best || a == 0))
                cut = a, best = gain;
        }
        if (cut < 0 || b.pixels * pixel_bytes <= WINDOW_BYTES || b.outputs < 2 * least) return b;
        b.extent[cut] = CEIL_DIV(b.extent[cut], 2);
    }
}

/* Schedule the prefetch of a block, which is about the same share of x and y as of the blocks. */
static inline lookahead expect_block(const correlation *p, const blocking *b, const void *x,
                                     const void *y, long item_bytes, long index) {
    const double all = (double)b->blocks;
    return expect_share(p, x, y, item_bytes, (long[AXES]){1, 1, 1, 1}, index / all,
                        (index + 1) / all);
}

/* One block: the first output and the number of outputs along each axis. */
typedef struct {
    long first[AXES], count[AXES];
    long start[AXES], span[AXES]; /* of its window, in input coordinates */
    long outputs;
    int is_padded; /* whether the window extends past the input */
} output_block;

static inline output_block find_block(const correlation *p, const blocking *b, long index) {
    output_block box = {.outputs = 1};
    for (int a = INNER; a >= 0; a--) {
        const correlation_axis *axis = &p->axis[a];
        const long parts = CEIL_DIV(axis->count, b->extent[a]);
        box.first[a] = index % parts * b->extent[a];
        box.count[a] = MIN(b->extent[a], axis->count - box.first[a]);
        box.start[a] = axis->origin + box.first[a] * axis->stride;
        box.span[a] = span_of(axis, box.count[a]);
        box.is_padded |= box.start[a] < 0 || box.start[a] + box.span[a] > axis->size;
        box.outputs *= box.count[a];
        index /= parts;
    }
    return box;
}

/* Loop over the coordinates (i, j, k) of the three outer axes. */
#define FOR_LINES(sizes)                      \
    for (long i = 0; i < (sizes)[0]; i++)     \
        for (long j = 0; j < (sizes)[1]; j++) \
            for (long k = 0; k < (sizes)[2]; k++)

/* Return whether position i of a window along an axis is an input, as opposed to padding. */
ALWAYS_INLINE int is_inside(const correlation *p, const output_block *box, int axis, long i) {
    return (unsigned long)(box->start[axis] + i) < (unsigned long)p->axis[axis].size;
}

/* Find the inputs of line (i, j, k) of a window. Positions [*low, *high) of the line are inside the
 * input, and the result is the offset in x that position 0 would have. */
static inline long find_line(const correlation *p, const output_block *box, long i, long j, long k,
                             long *low, long *high) {
    const long at[INNER] = {box->start[0] + i, box->start[1] + j, box->start[2] + k};
    long offset = box->start[INNER] * p->axis[INNER].x_pitch;
    *low = MIN(MAX(-box->start[INNER], 0), box->span[INNER]);
    *high = MAX(MIN(p->axis[INNER].size - box->start[INNER], box->span[INNER]), *low);
    if (!is_inside(p, box, 1, j) || !is_inside(p, box, 2, k)) *high = *low;
    for (int a = 0; a < INNER; a++) offset += at[a] * p->axis[a].x_pitch;
    return offset;
}

/* Return the offset in y of the first output of line (i, j, k) of a block. */
static inline long output_line(const correlation *p, const output_block *box, long i, long j,
                               long k) {
    const long at[AXES] = {i, j, k, 0};
    long offset = 0;
    for (int a = 0; a < AXES; a++) offset += (box->first[a] + at[a]) * p->axis[a].y_pitch;
    return offset;
}
