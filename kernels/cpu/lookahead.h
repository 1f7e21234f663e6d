/* Prefetching that overlaps with arithmetic. A caller lists the memory that it will need next, and
 * the matmul microkernel fetches one cache line of it into the L2 cache in each round of its sum.
 * Hardware prefetchers do not run that far ahead, so loading and computing would alternate. */
#pragma once

#define CACHE_LINE 64

/* `rows` ranges of `bytes` bytes that are `pitch` bytes apart. */
typedef struct {
    const char *first;
    long rows, pitch, bytes;
    long row, byte; /* the next line to fetch */
} region;

typedef struct {
    region regions[4];
    int count, current;
} lookahead;

static inline void look_ahead(lookahead *ahead, const void *first, long rows, long pitch,
                              long bytes) {
    if (rows <= 0 || bytes <= 0) return;
    if (pitch == bytes) bytes *= rows, rows = 1;
    ahead->regions[ahead->count++] = (region){first, rows, pitch, bytes, 0, 0};
}

/* Take the next `steps` cache lines, and return the first. They are `*step` bytes apart: along a
 * row if rows are long, and otherwise down a column. When none are left, return `idle` with step 0.
 */
ALWAYS_INLINE const char *take_lines(lookahead *ahead, long steps, const void *idle, long *step) {
    *step = 0;
    if (!ahead || ahead->current == ahead->count || !steps) return idle;
    region *r = &ahead->regions[ahead->current];
    const char *first = r->first + r->row * r->pitch + r->byte;
    if (r->bytes >= r->rows * CACHE_LINE) {
        *step = r->bytes - r->byte >= steps * CACHE_LINE ? CACHE_LINE
                                                         : CEIL_DIV(r->bytes - r->byte, steps);
        if ((r->byte += steps * CACHE_LINE) >= r->bytes) r->byte = 0, r->row++;
    } else {
        *step = r->pitch;
        if ((r->row += steps) >= r->rows) r->row = 0, r->byte += CACHE_LINE;
    }
    ahead->current += r->row >= r->rows || r->byte >= r->bytes;
    return first;
}

/* Prefetch the next `count` lines at once, for loops other than the microkernel. */
ALWAYS_INLINE void fetch_lines(lookahead *ahead, long count) {
    long step;
    const char *line = take_lines(ahead, count, NULL, &step);
    for (; step && count > 0; count--, line += step) __builtin_prefetch(line, 0, 2);
}

/* Schedule the share [from, to) of an array of `bytes` bytes, moved by `lead` bytes. */
static inline void look_ahead_share(lookahead *ahead, const void *array, long bytes, long lead,
                                    double from, double to) {
    const long first = MAX((long)(from * (double)bytes) + lead, 0),
               end = MIN((long)(to * (double)bytes) + lead, bytes);
    if (first < end) look_ahead(ahead, (const char *)array + first, 1, 0, end - first);
}
