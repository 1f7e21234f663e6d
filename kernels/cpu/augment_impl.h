/* Batch augmentation. A sample's random numbers depend only on (seed, epoch, sample index), through
 * Philox4x32-10, so they are the same on every rank, in every backend and after a resume. */
#ifndef AUGMENT_DRAWS
#define AUGMENT_DRAWS
#ifdef __SSSE3__
#include <immintrin.h>
#endif
enum { DRAW_MOVE = 0x41550000, DRAW_MIRROR, DRAW_CUTOUT, DRAW_JITTER, DRAW_MIX, DRAW_RESIZE };
#define DRAW_NOISE 0x80000000u /* combined with the element index / 4 */
enum { NOISE_LANES = 16 }; /* generator calls per batch, of 4 numbers each */

ALWAYS_INLINE void draw(uint32_t words[4], long seed, long epoch, long sample, uint32_t stream) {
    words[0] = (uint32_t)sample;
    words[1] = (uint32_t)((uint64_t)sample >> 32);
    words[2] = (uint32_t)epoch;
    words[3] = stream;
    philox(words, seed);
}

/* Map a random word to an integer in [0, count). */
ALWAYS_INLINE long below(uint32_t word, long count) {
    return (long)(((uint64_t)word * (uint64_t)count) >> 32);
}

/* The transform of one sample. Element o of result axis a, which has `size` elements, comes from
 * source element (mirrored[a] ? size - 1 - o : o) + shift[a]. If `swap` is set, the result's h and
 * w are swapped first. */
typedef struct {
    long shift[3];
    int swap, mirrored[3];
} placement;

ALWAYS_INLINE placement place(const augment_geometry *g, long seed, long epoch, long sample) {
    uint32_t move[4], mirror[4] = {0};
    draw(move, seed, epoch, sample, DRAW_MOVE);
    placement p = {{g->low_d + below(move[0], g->spread_d), g->low_h + below(move[1], g->spread_h),
                    g->low_w + below(move[2], g->spread_w)},
                   0,
                   {0, 0, 0}};
    const int code = move[3] & 7;
    p.swap = g->turn & 1 ? code & 1 : 0;
    p.mirrored[1] = g->turn ? code >> 1 & 1 : 0;
    /* A pure rotation flips one axis if h and w are swapped, and otherwise both or none. */
    p.mirrored[2] = g->turn == 1 ? p.mirrored[1] ^ p.swap : g->turn ? code >> 2 & 1 : 0;
    if (g->mirror_h || g->mirror_w) {
        draw(mirror, seed, epoch, sample, DRAW_MIRROR);
        /* Flips refer to the result's axes, so after a swap they apply to the other source axis. */
        p.mirrored[1 + p.swap] ^= (long long)mirror[0] < g->mirror_h;
        p.mirrored[2 - p.swap] ^= (long long)mirror[1] < g->mirror_w;
    }
    return p;
}

/* Map `at` into [0, size) according to the edge mode. -1 means the fill value. */
ALWAYS_INLINE long fold(long at, long size, long edge) {
    if (at >= 0 && at < size) return at;
    switch (edge) {
    case EDGE_WRAP: at %= size; return at < 0 ? at + size : at;
    case EDGE_REFLECT: return at < 0 ? -at : 2 * (size - 1) - at;
    case EDGE_NEAREST: return at < 0 ? 0 : size - 1;
    default: return -1;
    }
}

/* Result element j of `count` comes from source element j + first, which exists for j in [low,
 * high). */
typedef struct {
    long first, low, high, count;
} reach;

/* Return the reach into a source of `size` elements, counted from its end if mirrored. */
ALWAYS_INLINE reach within(long shift, int mirrored, long size, long count) {
    const long first = mirrored ? size - count - shift : shift, low = first < 0 ? -first : 0;
    const reach found = {first, low < count ? low : count,
                         size - first < count ? (size > first ? size - first : 0) : count, count};
    return found;
}

/* Reverse 16 or more bytes in blocks. The last block overlaps the previous one. */
static inline void reverse_bytes(const uint8_t *in, uint8_t *out, long count) {
    for (long at = 0; at < count; at += 16) {
        const long to = at + 16 > count ? count - 16 : at;
        const uint8_t *from = in + count - 16 - to;
#ifdef __SSSE3__
        const __m128i order = _mm_setr_epi8(15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0);
        const __m128i block = _mm_loadu_si128((const void *)from);
        _mm_storeu_si128((void *)(out + to), _mm_shuffle_epi8(block, order));
#else
        for (int i = 0; i < 16; i++) out[to + i] = from[15 - i];
#endif
    }
}

/* Reverse the order of 3-byte pixels, except the last few. Return the number written. */
static inline long reverse_colors(const uint8_t *in, uint8_t *out, long pixels) {
    long i = 0;
#ifdef __SSSE3__
    /* Five pixels per shuffle. The spare byte is overwritten by the next five. */
    const __m128i order = _mm_setr_epi8(13, 14, 15, 10, 11, 12, 7, 8, 9, 4, 5, 6, 1, 2, 3, 0);
    for (; pixels - i > 5; i += 5) {
        const __m128i five = _mm_loadu_si128((const void *)(in + 3 * (pixels - i - 5) - 1));
        _mm_storeu_si128((void *)(out + 3 * i), _mm_shuffle_epi8(five, order));
    }
#else
    (void)in, (void)out, (void)pixels;
#endif
    return i;
}

/* Interpolate a table of `count` values up to 2^30 at the relative position word / 2^32. Uses only
 * integers, so that all backends agree exactly. */
ALWAYS_INLINE long quantile(const long *table, long count, uint32_t word) {
    const uint64_t at = (uint64_t)word * (uint64_t)(count - 1);
    const long low = table[at >> 32], step = table[(at >> 32) + 1] - low;
    return low + ((step * (long)(uint32_t)at) >> 32);
}
#endif

#define GATHER(name) NAME(name)
#define GIVEN REAL
#include "gather.h"
#undef GIVEN
#undef GATHER
#define GATHER(name) NAME(name##_u8)
#define GIVEN uint8_t
#include "gather.h"
#undef GIVEN
#undef GATHER

/* Rotate and flip vectors (u along h, v along w), each stored in two channels of x, to match the
 * transform of their sample. A component u is stored as u * scale + shift. */
int NAME(augment_vectors)(REAL *x, const long *samples, const long *vectors, long count, long seed,
                          long epoch, const augment_geometry *g, double shift) {
    const REAL twice = (REAL)(2 * shift);
    const long pixels = g->od * g->oh * g->ow;
    PARALLEL_FOR(g->n *pixels *g->c)
    for (long n = 0; n < g->n; n++) {
        const placement p = place(g, seed, epoch, samples[n]);
        for (long i = 0; i < pixels; i++) {
            REAL *at = x + (n * pixels + i) * g->c;
            for (long k = 0; k < count; k++) {
                REAL *u = at + vectors[2 * k], *v = at + vectors[2 * k + 1];
                const REAL along_h = p.mirrored[1] ? twice - *u : *u,
                           along_w = p.mirrored[2] ? twice - *v : *v;
                *u = p.swap ? along_w : along_h;
                *v = p.swap ? along_h : along_w;
            }
        }
    }
    return 0;
}

/* Write the weights of the source pixels for pixel `at` of an axis that is resized from `from` to
 * `to` pixels, and their first index and count to `span`. The triangle filter widens to antialias
 * when shrinking. Positions are in units of 1 / (2 to) source pixels, which makes them integers. */
ALWAYS_INLINE void NAME(resize_taps)(long at, long from, long to, long nearest, long span[2],
                                     REAL *weights) {
    const long center = (2 * at + 1) * from;
    const long radius = nearest ? to : 2 * (from > to ? from : to);
    const long first = center + to > radius ? (center + to - radius) / (2 * to) : 0;
    const long end = (center + to + radius) / (2 * to);
    span[0] = first;
    span[1] = (end < from ? end : from) - first;
    REAL total = 0;
    for (long t = 0; t < span[1]; t++) {
        weights[t] = (REAL)(radius - labs((2 * (first + t) + 1) * to - center));
        total += weights[t];
    }
    for (long t = 0; t < span[1]; t++) weights[t] = nearest ? 1 : weights[t] / total;
}

ALWAYS_INLINE void NAME(resize_line)(const REAL *restrict line, REAL *restrict out,
                                     const long *spans, const REAL *weights, long taps, long ow,
                                     long c) {
    for (long j = 0; j < ow; j++, out += c, weights += taps) {
        const REAL *from = line + spans[2 * j] * c;
        for (long q = 0; q < c; q++) out[q] = weights[0] * from[q];
        for (long t = 1; t < spans[2 * j + 1]; t++)
            for (long q = 0; q < c; q++) out[q] += weights[t] * from[t * c + q];
    }
}

/* Resize a box of each image to (oh, ow). Its (height, width) is one of the `count` pairs in
 * `boxes`, and its position is uniform. */
int NAME(augment_resize)(const REAL *x, REAL *out, const long *boxes, const long *samples,
                         long seed, long epoch, long n, long h, long w, long c, long oh, long ow,
                         long count, long nearest) {
    if (!n || !oh || !ow) return 0;
    const long taps = 2 * w / ow + 3;
    const long numbers = ow * taps + h + w * c;
    const size_t bytes = (size_t)(2 * ow) * sizeof(long) + (size_t)numbers * sizeof(REAL);
    int failed = 0;
    PARALLEL_FOR(n *oh *ow *c)
    for (long k = 0; k < n; k++) {
        long *spans = mpidl_scratch(SCRATCH_OTHER, bytes);
        if (!spans) {
            failed = MPIDL_NO_MEMORY;
            continue;
        }
        REAL *across = (REAL *)(spans + 2 * ow);
        REAL *down = across + ow * taps;
        REAL *restrict line = down + h;
        uint32_t words[4];
        draw(words, seed, epoch, samples[k], DRAW_RESIZE);
        const long *box = boxes + 2 * below(words[0], count);
        const long top = below(words[1], h - box[0] + 1);
        const long left = below(words[2], w - box[1] + 1);
        const long length = box[1] * c;
        for (long j = 0; j < ow; j++)
            NAME(resize_taps)(j, box[1], ow, nearest, spans + 2 * j, across + j * taps);
        for (long i = 0; i < oh; i++) {
            long rows[2];
            NAME(resize_taps)(i, box[0], oh, nearest, rows, down);
            const REAL *from = x + ((k * h + top + rows[0]) * w + left) * c;
            for (long q = 0; q < length; q++) line[q] = down[0] * from[q];
            for (long t = 1; t < rows[1]; t++)
                for (long q = 0; q < length; q++) line[q] += down[t] * from[t * w * c + q];
            REAL *to = out + (k * oh + i) * ow * c;
            if (c == 3) NAME(resize_line)(line, to, spans, across, taps, ow, 3); /* unrolled */
            else NAME(resize_line)(line, to, spans, across, taps, ow, c);
        }
    }
    return failed;
}

/* Zero a square of side `size` around a random pixel, with probability chance / 2^32. */
int NAME(augment_cutout)(REAL *x, const long *samples, long seed, long epoch, long n, long h,
                         long w, long c, long size, long chance) {
    PARALLEL_FOR(n *size *size *c)
    for (long k = 0; k < n; k++) {
        uint32_t words[4];
        draw(words, seed, epoch, samples[k], DRAW_CUTOUT);
        if ((long)words[2] >= chance) continue;
        const long top = below(words[0], h) - size / 2, left = below(words[1], w) - size / 2;
        const long first = left < 0 ? 0 : left, last = left + size > w ? w : left + size;
        for (long i = top < 0 ? 0 : top; i < h && i < top + size; i++)
            memset(x + ((k * h + i) * w + first) * c, 0,
                   (size_t)((last - first) * c) * sizeof(REAL));
    }
    return 0;
}

/* Mixup of n samples of `size` elements: x = share * x + (1 - share) * other. With probability
 * chance / 2^32, share is drawn from the quantile table (in units of 2^-30); otherwise it is 1. */
int NAME(augment_mixup)(REAL *x, const REAL *other, REAL *share, const long *table,
                        const long *samples, long seed, long epoch, long n, long size, long count,
                        long chance) {
    PARALLEL_FOR(n *size)
    for (long k = 0; k < n; k++) {
        uint32_t words[4];
        draw(words, seed, epoch, samples[k], DRAW_MIX);
        share[k] = 1;
        if ((long)words[1] >= chance) continue;
        const REAL own = (REAL)quantile(table, count, words[0]) / (REAL)(1 << 30), rest = 1 - own;
        share[k] = own;
        for (long i = k * size; i < (k + 1) * size; i++) x[i] = own * x[i] + rest * other[i];
    }
    return 0;
}

/* CutMix: copy a random box from `other` into x. The table holds quantiles of box side / image
 * side, in units of 2^-30. `share` receives the fraction of the image that is kept. */
int NAME(augment_cutmix)(REAL *x, const REAL *other, REAL *share, const long *table,
                         const long *samples, long seed, long epoch, long n, long h, long w, long c,
                         long count, long chance) {
    PARALLEL_FOR(n *h *w *c)
    for (long k = 0; k < n; k++) {
        uint32_t words[4];
        draw(words, seed, epoch, samples[k], DRAW_MIX);
        share[k] = 1;
        if ((long)words[1] >= chance) continue;
        const long side = quantile(table, count, words[0]), high = (h * side) >> 30,
                   wide = (w * side) >> 30, top = below(words[2], h) - high / 2,
                   left = below(words[3], w) - wide / 2;
        const long i0 = top < 0 ? 0 : top, i1 = top + high > h ? h : top + high,
                   j0 = left < 0 ? 0 : left, j1 = left + wide > w ? w : left + wide;
        share[k] = (REAL)(h * w - (i1 - i0) * (j1 - j0)) / (REAL)(h * w);
        for (long i = i0; i < i1; i++) {
            const long at = ((k * h + i) * w + j0) * c;
            memcpy(x + at, other + at, (size_t)((j1 - j0) * c) * sizeof(REAL));
        }
    }
    return 0;
}

/* Map a random word to a factor in [1 - spread, 1 + spread]. */
ALWAYS_INLINE REAL NAME(factor)(uint32_t word, double spread) {
    return (REAL)(1 + spread * (2 * ((double)word / 4294967296.0) - 1));
}

/* Color jitter of n images of `pixels` pixels. Applies brightness, x = black + f (x - black), then
 * contrast around the image's mean gray, then (if c == 3) saturation around each pixel's gray. Gray
 * is 0.299 red + 0.587 green + 0.114 blue, or the channel mean if c != 3. */
int NAME(augment_jitter)(REAL *x, const long *samples, long seed, long epoch, long n, long pixels,
                         long c, double black, double brightness, double contrast,
                         double saturation) {
    const REAL zero = (REAL)black, parts[3] = {(REAL)0.299, (REAL)0.587, (REAL)0.114};
    PARALLEL_FOR(n *pixels *c)
    for (long k = 0; k < n; k++) {
        REAL *image = x + k * pixels * c;
        uint32_t words[4];
        draw(words, seed, epoch, samples[k], DRAW_JITTER);
        const REAL bright = NAME(factor)(words[0], brightness),
                   harsh = NAME(factor)(words[1], contrast),
                   vivid = NAME(factor)(words[2], saturation);
        double sum = 0;
        if (c == 3)
            for (long i = 0; i < pixels * 3; i += 3)
                sum += parts[0] * image[i] + parts[1] * image[i + 1] + parts[2] * image[i + 2];
        else
            for (long i = 0; i < pixels * c; i++) sum += image[i] / (double)c;
        const REAL mean = zero + bright * ((REAL)(sum / (double)pixels) - zero);
        const REAL scale = bright * harsh,
                   shift = harsh * zero * (1 - bright) + (1 - harsh) * mean;
        for (long i = 0; i < pixels * c; i++) image[i] = scale * image[i] + shift;
        for (long i = 0; c == 3 && i < pixels * 3; i += 3) {
            const REAL gray =
                parts[0] * image[i] + parts[1] * image[i + 1] + parts[2] * image[i + 2];
            for (long j = i; j < i + 3; j++) image[j] = gray + vivid * (image[j] - gray);
        }
    }
    return 0;
}

/* Normal numbers for elements [first, first + 4 * NOISE_LANES) of a sample (Box and Muller,
 * 1958). */
ALWAYS_INLINE void NAME(normals)(REAL *out, long seed, long epoch, long sample, long first) {
    uint32_t words[4][NOISE_LANES];
    for (int i = 0; i < NOISE_LANES; i++) {
        uint32_t own[4];
        draw(own, seed, epoch, sample, DRAW_NOISE | (uint32_t)(first / 4 + i));
        for (int j = 0; j < 4; j++) words[j][i] = own[j];
    }
    for (int pair = 0; pair < 4; pair += 2)
        for (int i = 0; i < NOISE_LANES; i++) {
            /* a number in (0, 1], and an angle in turns within -1/2 and 1/2 */
            const REAL u = ((REAL)(words[pair][i] >> 8) + (REAL)0.5) / (REAL)(1 << 24),
                       t = (REAL)(int32_t)words[pair + 1][i] / (REAL)4294967296.0,
                       a = t < 0 ? -t : t, quarter = (REAL)0.25,
                       folded = a > quarter ? (REAL)0.5 - a : a;
            const REAL square = -2 * NAME(fast_log)(u);
            const REAL radius =
                sizeof(REAL) == 8 ? (REAL)sqrt((double)square) : (REAL)sqrtf((float)square);
            out[4 * i + pair] = radius * NAME(sine_of_turn)(quarter - a);
            out[4 * i + pair + 1] = radius * NAME(sine_of_turn)(t < 0 ? -folded : folded);
        }
}

/* Add Gaussian noise with standard deviation std to n samples of `size` elements. */
int NAME(augment_noise)(REAL *x, const long *samples, long seed, long epoch, long n, long size,
                        double std) {
    const REAL scale = (REAL)std;
    PARALLEL_FOR(n *size * 8)
    for (long k = 0; k < n; k++)
        for (long first = 0; first < size; first += 4 * NOISE_LANES) {
            REAL drawn[4 * NOISE_LANES];
            NAME(normals)(drawn, seed, epoch, samples[k], first);
            const long left = size - first, count = left < 4 * NOISE_LANES ? left : 4 * NOISE_LANES;
            for (long i = 0; i < count; i++) x[k * size + first + i] += scale * drawn[i];
        }
    return 0;
}
