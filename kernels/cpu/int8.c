/* Matmul and convolution of dynamically quantized float32 activations with int8 weights.
 *
 * Activations become bytes q + 128, with one scale per row (per image in a convolution). The offset
 * is canceled by starting each sum at -128 times the column's sum of weights. Weights are stored in
 * zero-padded panels of 32 columns: (panels, groups of 4 inputs, 32, 4). Input group g of an output
 * is at byte offset at[g], so a convolution reads the padded image directly, without im2col.
 *
 * Sums are exact integers. Results are thus identical for any thread count and implementation:
 * AMX-INT8 tiles, AVX512-VNNI or AVX-VNNI dot products, or 16-bit multiply-adds. */
#include "dots.h"

enum { COLUMNS = 32, GROUP = 4, BLOCK = 96, ROWS = 14, SLACK = 64 };

/* A weight matrix and its epilogue (scales, bias, ReLU). */
typedef struct {
    const int8_t *w;
    const int32_t *base;
    const float *scales, *bias;
    const long *at; /* (groups) */
    long groups, cols;
    int relu;
} matrix;

typedef void panel_product(long rows, const uint8_t *q, const long *start, const float *scale,
                           const matrix *m, long column, float *out);

static long panel_width(const matrix *m, long column) {
    return m->cols - column < COLUMNS ? m->cols - column : COLUMNS;
}

/* Load the bias of a panel, or zeros. Adding it unconditionally makes all implementations round the
 * same way. */
static void find_shift(const matrix *m, long column, float *shift) {
    memset(shift, 0, COLUMNS * sizeof(float));
    if (m->bias) memcpy(shift, m->bias + column, (size_t)panel_width(m, column) * sizeof(float));
}

#ifdef __AVX2__
#include <immintrin.h>
#endif

#ifdef HAS_WIDE_DOTS
/* Compute all 32 columns of one panel. `rows` is a compile-time constant, so that the sums stay in
 * registers. */
ALWAYS_INLINE void vnni_tile(const int rows, const uint8_t *q, const long *start,
                             const float *scale, const matrix *m, long column, const float *shift,
                             float *out, long line) {
    ints16 sum[ROWS][2];
    const uint8_t *from[ROWS];
    const int8_t *w = m->w + column * m->groups * GROUP;
#pragma GCC unroll 14
    for (int r = 0; r < rows; r++) {
        from[r] = q + start[r];
        sum[r][0] = *(const ints16 *)(m->base + column);
        sum[r][1] = *(const ints16 *)(m->base + column + 16);
    }
    for (long g = 0; g < m->groups; g++, w += COLUMNS * GROUP) {
        const ints16 low = *(const ints16 *)w, high = *(const ints16 *)(w + 64);
        const long at = m->at[g];
#pragma GCC unroll 14
        for (int r = 0; r < rows; r++) {
            int32_t four;
            memcpy(&four, from[r] + at, 4);
            const ints16 x = (ints16){0} + four;
            DOT_BYTES(sum[r][0], x, low);
            DOT_BYTES(sum[r][1], x, high);
        }
    }
    const ints16 kept = (ints16){0} + (m->relu ? 0 : -1);
#pragma GCC unroll 2
    for (int half = 0; half < 2; half++) {
        const floats16 steps = *(const floats16 *)(m->scales + column + 16 * half);
#pragma GCC unroll 14
        for (int r = 0; r < rows; r++) {
            const floats16 y =
                __builtin_convertvector(sum[r][half], floats16) * (steps * scale[r]) +
                *(const floats16 *)(shift + 16 * half);
            /* the comparison propagates NaN */
            *(floats16 *)(out + r * line + 16 * half) = (floats16)((ints16)y & (~(y < 0) | kept));
        }
    }
}

#define CALL(count) vnni_tile(count, q, start, scale, m, column, shift, to, line)

static void vnni_panel(long rows, const uint8_t *q, const long *start, const float *scale,
                       const matrix *m, long column, float *out) {
    const long width = panel_width(m, column);
    const long tiles = (rows + ROWS - 1) / ROWS, line = width < COLUMNS ? COLUMNS : m->cols;
    float shift[COLUMNS], edge[ROWS * COLUMNS];
    find_shift(m, column, shift);
    for (long tile = 0, r = 0; tile < tiles; tile++) {
        const long count = (rows - r) / (tiles - tile); /* tiles of similar size */
        float *to = width < COLUMNS ? edge : out + column;
        FOR_ROWS(14, count, CALL)
        for (long i = 0; i < count && to == edge; i++)
            memcpy(out + i * m->cols + column, edge + i * COLUMNS, (size_t)width * sizeof(float));
        r += count, start += count, scale += count, out += count * m->cols;
    }
}
#undef CALL
#endif

/* sum (rows, 32) += q times a panel, for at most ROW_BLOCK rows. */
enum { ROW_BLOCK = 3 };
typedef void panel_sum(long rows, int32_t (*sum)[COLUMNS], const uint8_t *q, const long *start,
                       const matrix *m, const int8_t *w);

#ifdef HAS_VEX_DOTS
ALWAYS_INLINE void vex_rows(const int rows, int32_t (*sum)[COLUMNS], const uint8_t *q,
                            const long *start, const matrix *m, const int8_t *w) {
    ints8 part[ROW_BLOCK][4];
#pragma GCC unroll 3
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 4
        for (int j = 0; j < 4; j++) part[r][j] = *(const ints8 *)(sum[r] + 8 * j);
    for (long g = 0; g < m->groups; g++, w += COLUMNS * GROUP)
#pragma GCC unroll 3
        for (int r = 0; r < rows; r++) {
            int32_t four;
            memcpy(&four, q + start[r] + m->at[g], 4);
            const ints8 x = (ints8){0} + four;
#pragma GCC unroll 4
            for (int j = 0; j < 4; j++) DOT_BYTES_8(part[r][j], x, *(const ints8 *)(w + 32 * j));
        }
#pragma GCC unroll 3
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 4
        for (int j = 0; j < 4; j++) *(ints8 *)(sum[r] + 8 * j) = part[r][j];
}

static void add_vex(long rows, int32_t (*sum)[COLUMNS], const uint8_t *q, const long *start,
                    const matrix *m, const int8_t *w) {
    switch (rows) {
    case 1: vex_rows(1, sum, q, start, m, w); break;
    case 2: vex_rows(2, sum, q, start, m, w); break;
    default: vex_rows(3, sum, q, start, m, w);
    }
}
#endif

#ifdef __AVX2__
ALWAYS_INLINE void add_half(const int rows, int32_t (*sum)[COLUMNS], const uint8_t *q,
                            const long *start, const matrix *m, const int8_t *w) {
    __m256i part[ROW_BLOCK][4]; /* of 4 columns each: two halves of each sum */
    for (int r = 0; r < rows; r++)
        for (int j = 0; j < 4; j++) part[r][j] = _mm256_setzero_si256();
    for (long g = 0; g < m->groups; g++, w += COLUMNS * GROUP) {
        __m256i x[ROW_BLOCK];
#pragma GCC unroll 3
        for (int r = 0; r < rows; r++) {
            int32_t four;
            memcpy(&four, q + start[r] + m->at[g], 4);
            x[r] = _mm256_cvtepu8_epi16(_mm_set1_epi32(four));
        }
#pragma GCC unroll 4
        for (int j = 0; j < 4; j++) {
            const __m256i b = _mm256_cvtepi8_epi16(_mm_loadu_si128((const __m128i *)(w + 16 * j)));
#pragma GCC unroll 3
            for (int r = 0; r < rows; r++)
                part[r][j] = _mm256_add_epi32(part[r][j], _mm256_madd_epi16(x[r], b));
        }
    }
    for (int r = 0; r < rows; r++)
        for (int j = 0; j < 4; j += 2) {
            const __m256i mixed = _mm256_hadd_epi32(part[r][j], part[r][j + 1]);
            const __m256i ordered = _mm256_permute4x64_epi64(mixed, 0xD8);
            __m256i *to = (__m256i *)(sum[r] + 4 * j);
            _mm256_storeu_si256(to, _mm256_add_epi32(_mm256_loadu_si256(to), ordered));
        }
}

static void add_panel(long rows, int32_t (*sum)[COLUMNS], const uint8_t *q, const long *start,
                      const matrix *m, const int8_t *w) {
    for (int half = 0; half < 2; half++) {
        int32_t(*to)[COLUMNS] = (int32_t(*)[COLUMNS])(sum[0] + 16 * half);
        switch (rows) {
        case 1: add_half(1, to, q, start, m, w + 64 * half); break;
        case 2: add_half(2, to, q, start, m, w + 64 * half); break;
        default: add_half(3, to, q, start, m, w + 64 * half);
        }
    }
}
#else
static void add_panel(long rows, int32_t (*sum)[COLUMNS], const uint8_t *q, const long *start,
                      const matrix *m, const int8_t *w) {
    for (long g = 0; g < m->groups; g++, w += COLUMNS * GROUP)
        for (long r = 0; r < rows; r++) {
            const uint8_t *x = q + start[r] + m->at[g];
            for (int c = 0; c < COLUMNS; c++)
                for (int i = 0; i < GROUP; i++) sum[r][c] += x[i] * w[GROUP * c + i];
        }
}
#endif

/* out = act(sum * scales + shift), for the columns of a panel. */
static void put_rows(long rows, const int32_t (*sum)[COLUMNS], const float *scale, const matrix *m,
                     long column, const float *shift, float *out) {
    const long width = panel_width(m, column);
    for (long r = 0; r < rows; r++)
        for (long c = 0; c < width; c++) {
            const float y = (float)sum[r][c] * (m->scales[column + c] * scale[r]) + shift[c];
            out[r * m->cols + column + c] = m->relu && y < 0 ? 0 : y;
        }
}

ALWAYS_INLINE void few_rows(panel_sum *add, long rows, const uint8_t *q, const long *start,
                            const float *scale, const matrix *m, long column, float *out) {
    const int8_t *w = m->w + column * m->groups * GROUP;
    float shift[COLUMNS];
    find_shift(m, column, shift);
    for (long low = 0; low < rows; low += ROW_BLOCK) {
        const long count = rows - low < ROW_BLOCK ? rows - low : ROW_BLOCK;
        int32_t sum[ROW_BLOCK][COLUMNS];
        for (long r = 0; r < count; r++) memcpy(sum[r], m->base + column, sizeof sum[r]);
        add(count, sum, q, start + low, m, w);
        put_rows(count, sum, scale + low, m, column, shift, out + low * m->cols);
    }
}

static void plain_panel(long rows, const uint8_t *q, const long *start, const float *scale,
                        const matrix *m, long column, float *out) {
    few_rows(add_panel, rows, q, start, scale, m, column, out);
}

#ifdef HAS_VEX_DOTS
static void vex_panel(long rows, const uint8_t *q, const long *start, const float *scale,
                      const matrix *m, long column, float *out) {
    few_rows(add_vex, rows, q, start, scale, m, column, out);
}
#endif

#ifdef HAS_WIDE_DOTS
/* Requires evenly spaced rows with contiguous groups. Reads past the last row and group are
 * harmless: the weights there are 0, or the sums are discarded. */
static void amx_panel(long rows, const uint8_t *q, const long *start, const float *scale,
                      const matrix *m, long column, float *out) {
    const int8_t *w = m->w + column * m->groups * GROUP;
    const long line = COLUMNS * GROUP, width = m->groups * GROUP, whole = m->groups / 16 * 16;
    const tile_shape shape = TILE_SHAPE;
    _Alignas(64) int8_t rest[16][COLUMNS * GROUP] = {{0}};
    memcpy(rest, w + whole * line, (size_t)((m->groups - whole) * line));
    float shift[COLUMNS];
    find_shift(m, column, shift);
    TILES_BEGIN(shape);
    for (long low = 0; low < rows; low += 32) {
        _Alignas(64) int32_t sum[32][COLUMNS];
        const uint8_t *x = q + start[0] + low * width;
        TILE_ZERO(0);
        TILE_ZERO(1);
        TILE_ZERO(2);
        TILE_ZERO(3);
        for (long g = 0; g < m->groups; g += 16, x += 64) {
            const int8_t *b = g < whole ? w + g * line : rest[0];
            TILE_LOAD(4, x, width);
            TILE_LOAD(5, x + 16 * width, width);
            TILE_LOAD(6, b, line);
            TILE_LOAD(7, b + 64, line);
            TILE_DOT_BYTES(0, 4, 6);
            TILE_DOT_BYTES(1, 4, 7);
            TILE_DOT_BYTES(2, 5, 6);
            TILE_DOT_BYTES(3, 5, 7);
        }
        TILE_STORE(0, sum[0], sizeof sum[0]);
        TILE_STORE(1, sum[0] + 16, sizeof sum[0]);
        TILE_STORE(2, sum[16], sizeof sum[0]);
        TILE_STORE(3, sum[16] + 16, sizeof sum[0]);
        const long count = rows - low < 32 ? rows - low : 32;
        for (long r = 0; r < count; r++)
            for (long c = 0; c < COLUMNS; c++) sum[r][c] += m->base[column + c];
        put_rows(count, (const int32_t(*)[COLUMNS])sum, scale + low, m, column, shift,
                 out + low * m->cols);
    }
    TILES_END();
}
#endif

/* Choose the implementation. An AMX tile costs as much for a few rows as for 32. */
static panel_product *best_product(long rows) {
    (void)rows;
#ifdef HAS_DOTS
    const int has = mpidl_dots();
#endif
#ifdef HAS_WIDE_DOTS
    if (has & HAS_AMX && rows > ROWS) return amx_panel;
    if (has & HAS_AVX512_VNNI) return vnni_panel;
#endif
#ifdef HAS_VEX_DOTS
    if (has & HAS_AVX_VNNI) return vex_panel;
#endif
    return plain_panel;
}

/* Return whether an implementation supports arbitrary `start` and `at` offsets. */
static int reads_anywhere(panel_product *product) {
#ifdef HAS_WIDE_DOTS
    if (product == amx_panel) return 0;
#endif
    return product != NULL;
}

/* Return the dequantization scale for bytes round(x * factor) + 128, or NaN if x is not finite. */
static float scale_of(const float *x, long n, float *factor) {
    uint32_t top = 0;
    for (long i = 0; i < n; i++) {
        uint32_t bits;
        memcpy(&bits, x + i, 4);
        bits &= 0x7fffffff; /* magnitudes compare like integers */
        top = bits > top ? bits : top;
    }
    float peak;
    memcpy(&peak, &top, 4);
    const int zero = !(peak > 1e-36f), bad = top >= 0x7f800000;
    *factor = zero || bad ? 0 : 127.0f / peak;
    return bad ? NAN : zero ? 0 : peak / 127.0f;
}

static void to_bytes(const float *x, uint8_t *q, long n, float factor) {
    if (factor == 0) { /* x may contain non-finite values */
        memset(q, 128, (size_t)n);
        return;
    }
    for (long i = 0; i < n; i++) q[i] = (uint8_t)((int32_t)__builtin_rintf(x[i] * factor) + 128);
}

/* out (rows, cols) = act(x (rows, k) @ w (k, cols) + bias), one scale for each row of x. */
int mpidl_int8_dense_f32(const float *x, const int8_t *w, const int32_t *base, const float *scales,
                         const float *bias, float *out, long rows, long cols, long k, long panels,
                         long groups, int relu) {
    const long width = groups * GROUP, most = BLOCK * mpidl_threads;
    const size_t places = (size_t)(groups + most) * sizeof(long);
    /* with padding for tiles that read past the last row */
    const size_t bytes = (size_t)((most + 32) * width + SLACK) + (size_t)most * sizeof(float);
    char *memory = mpidl_scratch(SCRATCH_OTHER, places + bytes);
    if (!memory) return MPIDL_NO_MEMORY;
    long *at = (long *)memory, *start = at + groups;
    float *scale = (float *)(memory + places);
    uint8_t *q = (uint8_t *)(scale + most);
    for (long g = 0; g < groups; g++) at[g] = g * GROUP;
    for (long r = 0; r < most; r++) start[r] = r * width;
    const matrix m = {w, base, scales, bias, at, groups, cols, relu};
    panel_product *product = best_product(rows);
    for (long low = 0; low < rows; low += most) {
        const long count = rows - low < most ? rows - low : most;
        const long blocks = (count + BLOCK - 1) / BLOCK;
        PARALLEL {
            SHARED_FOR
            for (long r = 0; r < count; r++) {
                float factor;
                scale[r] = scale_of(x + (low + r) * k, k, &factor);
                to_bytes(x + (low + r) * k, q + r * width, k, factor);
                memset(q + r * width + k, 0, (size_t)(width - k)); /* their weights are 0 */
            }
            SHARED_FOR
            for (long job = 0; job < blocks * panels; job++) {
                const long first = job / panels * BLOCK, column = job % panels * COLUMNS;
                product(count - first < BLOCK ? count - first : BLOCK, q, start + first,
                        scale + first, &m, column, out + (low + first) * cols);
            }
        }
    }
    return 0;
}

/* Quantize an image into a padded buffer whose border is already 128, which represents 0. */
static float put_image(const float *x, uint8_t *q, const conv_geometry *g) {
    const long line = g->w * g->c, h = g->h + 2 * g->ph, w = (g->w + 2 * g->pw) * g->c;
    float factor;
    const float scale = scale_of(x, g->d * g->h * line, &factor);
    for (long z = 0; z < g->d; z++)
        for (long y = 0; y < g->h; y++)
            to_bytes(x + (z * g->h + y) * line,
                     q + ((z + g->pd) * h + y + g->ph) * w + g->pw * g->c, line, factor);
    return scale;
}

/* Compute the offset of each input group (`at`) and of each output's window (`start`). A window
 * consists of contiguous runs of bytes: kernel rows, or single pixels if dilated. */
static void find_places(const conv_geometry *g, long *at, long *start) {
    const long h = g->h + 2 * g->ph, w = (g->w + 2 * g->pw) * g->c;
    const long parts = g->dw == 1 ? 1 : g->kw, run = g->dw == 1 ? g->kw * g->c : g->c;
    for (long z = 0; z < g->kd; z++)
        for (long y = 0; y < g->kh; y++)
            for (long x = 0; x < parts; x++)
                for (long i = 0; i < run; i += GROUP)
                    *at++ = (z * g->dd * h + y * g->dh) * w + x * g->dw * g->c + i;
    for (long z = 0; z < g->od; z++)
        for (long y = 0; y < g->oh; y++)
            for (long x = 0; x < g->ow; x++)
                *start++ = (z * g->sd * h + y * g->sh) * w + x * g->sw * g->c;
}

/* Max-pool y over pool x pool windows into out, propagating NaN. */
static void take_largest(const float *y, float *out, const conv_geometry *g, long pool) {
    const long cols = g->outputs;
    for (long i = 0; i < g->oh / pool; i++)
        for (long j = 0; j < g->ow / pool; j++, out += cols) {
            const float *window = y + (i * g->ow + j) * pool * cols;
            memcpy(out, window, (size_t)cols * sizeof(float));
            for (long a = 0; a < pool; a++)
                for (long b = a ? 0 : 1; b < pool; b++) {
                    const float *p = window + (a * g->ow + b) * cols;
                    for (long c = 0; c < cols; c++)
                        out[c] = (p[c] > out[c]) | (p[c] != p[c]) ? p[c] : out[c];
                }
        }
}

/* Copy the windows of `rows` outputs into contiguous rows (im2col), for the AMX implementation. */
static void line_up(long rows, const uint8_t *q, const long *start, const conv_geometry *g,
                    const matrix *m, uint8_t *to) {
    const long runs = g->kd * g->kh * (g->dw == 1 ? 1 : g->kw), run = m->groups / runs;
    for (long r = 0; r < rows; r++)
        for (long i = 0; i < m->groups; i += run, to += run * GROUP)
            memcpy(to, q + start[r] + m->at[i], (size_t)(run * GROUP));
}

/* Compute y (pixels, outputs) from a quantized image. `lined` is scratch space for `line_up`. */
static void multiply_image(panel_product *product, long pixels, const uint8_t *q, const long *start,
                           const float *scale, const conv_geometry *g, const matrix *m,
                           uint8_t *lined, float *y) {
    const long most = lined ? BLOCK : pixels, first = 0;
    for (long low = 0; low < pixels; low += most) {
        const long count = pixels - low < most ? pixels - low : most;
        if (lined) line_up(count, q, start + low, g, m, lined);
        for (long column = 0; column < m->cols; column += COLUMNS)
            product(count, lined ? lined : q, lined ? &first : start, scale + low, m, column,
                    y + low * m->cols);
    }
}

/* out = act(x convolved with w + bias), ungrouped, with one scale per image. If pool > 1 (2-D
 * only), the result is max-pooled over pool x pool windows. */
int mpidl_int8_conv_f32(const float *x, const int8_t *w, const int32_t *base, const float *scales,
                        const float *bias, float *out, const conv_geometry *g, long panels,
                        long groups, long pool, long outs, int relu) {
    (void)panels;
    const long size = g->d * g->h * g->w * g->c, pixels = g->od * g->oh * g->ow;
    const long bytes = (g->d + 2 * g->pd) * (g->h + 2 * g->ph) * (g->w + 2 * g->pw) * g->c + SLACK;
    const long own = pool > 1 ? pixels * g->outputs : 0; /* before pooling */
    panel_product *product = best_product(pixels);
    const long room = reads_anywhere(product) ? 0 : (BLOCK + 32) * groups * GROUP + SLACK;
    const long each = (bytes + room + (pixels + own) * (long)sizeof(float) + 63) & ~63L;
    const size_t places = (size_t)(groups + pixels) * sizeof(long);
    char *memory = mpidl_scratch(SCRATCH_OTHER, places + (size_t)(mpidl_threads * each));
    if (!memory) return MPIDL_NO_MEMORY;
    long *at = (long *)memory, *start = at + groups;
    find_places(g, at, start);
    const matrix m = {w, base, scales, bias, at, groups, g->outputs, relu};
    PARALLEL {
        float *scale = (float *)(memory + places + THREAD * each), *y = scale + pixels;
        uint8_t *q = (uint8_t *)(y + own);
        memset(q, 128, (size_t)bytes);
        SHARED_FOR
        for (long n = 0; n < g->n; n++) {
            float *to = out + n * outs * g->outputs;
            const float one = put_image(x + n * size, q, g);
            for (long r = 0; r < pixels; r++) scale[r] = one;
            multiply_image(product, pixels, q, start, scale, g, &m, room ? q + bytes : NULL,
                           own ? y : to);
            if (own) take_largest(y, to, g, pool);
        }
    }
    return 0;
}
