/* 3x3 convolutions with stride 1 by Winograd's minimal filtering F(4x4, 3x3) (Lavin and Gray,
 * 2016). A tile of 4x4 outputs takes 36 instead of 144 multiplications per pair of channels. Inputs
 * and weights are transformed, multiplied in 36 matmuls (one per "point") with the microkernel of
 * tile.h, and transformed back. NHWC; channel counts must be multiples of the vector width.
 *
 * Tiles are numbered across all images and transformed in blocks. Results do not depend on the
 * blocks or threads: each tile's outputs are computed independently, and sums over tiles (weight
 * gradients) run in tile order. */
#include "transpose.h"
#define POINTS 36
/* Stride in elements between points. One extra cache line keeps the 36 values of a tile, which
 * would otherwise be whole pages apart, from evicting each other. */
#define APART(elements) ((elements) + 64 / (long)sizeof(REAL))
#define FEW 16 /* with this many more channels than tiles, the weight transform dominates */

typedef struct {
    long n, height, width, channels, pad; /* of the images that are read */
    long out_height, out_width, down, across, tiles;
} NAME(frame_t);

static NAME(frame_t) NAME(frame)(long n, long height, long width, long channels, long pad,
                                 long out_height, long out_width) {
    const long down = (out_height + 3) / 4, across = (out_width + 3) / 4;
    return (NAME(frame_t)){n,          height,    width, channels, pad,
                           out_height, out_width, down,  across,   n * down * across};
}

/* pad and the output size refer to the convolution being computed, also for an input gradient. */
int NAME(winograd_fits)(const conv_geometry *g, long pad, long out_height, long out_width) {
    const long down = (out_height + 3) / 4, across = (out_width + 3) / 4;
    const int shape = g->kh == 3 && g->kw == 3 && g->sh == 1 && pad <= 2;
    const int channels = g->channels >= 16 && g->outputs >= 16 && g->channels % LANES == 0 &&
                         g->outputs % LANES == 0;
    return mpidl_winograd && shape && channels &&
           3 * POINTS * down * across <= 2 * 9 * out_height * out_width;
}

/* One column (or row) of B^T d B: six values in, six out. */
ALWAYS_INLINE void NAME(input_line)(const VEC d[6], VEC t[6]) {
    const VEC a = d[4] - (REAL)4 * d[2], b = d[3] - (REAL)4 * d[1], c = d[4] - d[2],
              e = (REAL)2 * (d[3] - d[1]);
    t[0] = (REAL)4 * d[0] - (REAL)5 * d[2] + d[4];
    t[1] = a + b;
    t[2] = a - b;
    t[3] = c + e;
    t[4] = c - e;
    t[5] = (REAL)4 * d[1] - (REAL)5 * d[3] + d[5];
}

/* One line of A^T m A: six values in, four out. */
ALWAYS_INLINE void NAME(output_line)(const VEC m[6], VEC y[4]) {
    const VEC p = m[1] + m[2], q = m[1] - m[2], r = m[3] + m[4], s = m[3] - m[4];
    y[0] = m[0] + p + r;
    y[1] = q + (REAL)2 * s;
    y[2] = p + (REAL)4 * r;
    y[3] = q + (REAL)8 * s + m[5];
}

/* One line of A dy A^T: four values in, six out. */
ALWAYS_INLINE void NAME(gradient_line)(const VEC y[4], VEC m[6]) {
    const VEC p = y[0] + y[2], q = y[1] + y[3], r = y[0] + (REAL)4 * y[2],
              s = (REAL)2 * y[1] + (REAL)8 * y[3];
    m[0] = y[0];
    m[1] = p + q;
    m[2] = p - q;
    m[3] = r + s;
    m[4] = r - s;
    m[5] = y[3];
}

/* Compute V[point][tile][channel] for tiles [first, first + count). */
static void NAME(input_tile)(const NAME(frame_t) * f, const REAL *images, long tile, REAL *v,
                             long between) {
    const long image = tile / (f->down * f->across), y0 = tile / f->across % f->down * 4 - f->pad,
               x0 = tile % f->across * 4 - f->pad;
    const REAL *from = images + image * f->height * f->width * f->channels;
    const int inside = y0 >= 0 && x0 >= 0 && y0 + 6 <= f->height && x0 + 6 <= f->width;
    for (long c = 0; c < f->channels; c += LANES) {
        VEC d[6][6], t[6][6];
        for (int x = 0; x < 6; x++) {
            VEC column[6], line[6];
            for (int y = 0; y < 6; y++) {
                const long row = y0 + y, col = x0 + x;
                if (inside || (row >= 0 && row < f->height && col >= 0 && col < f->width))
                    column[y] = *(const VEC *)(from + (row * f->width + col) * f->channels + c);
                else
                    column[y] = (VEC){0};
            }
            NAME(input_line)(column, line);
            for (int y = 0; y < 6; y++) d[y][x] = line[y];
        }
        for (int y = 0; y < 6; y++) NAME(input_line)(d[y], t[y]);
        for (int y = 0; y < 6; y++)
            for (int x = 0; x < 6; x++) *(VEC *)(v + (y * 6 + x) * between + c) = t[y][x];
    }
}

/* Compute `count` output channels of one tile from M[point][tile][channel], clipped at the image
 * border, with bias and ReLU. */
static void NAME(output_tile)(const NAME(frame_t) * f, const REAL *m, long between, long tile,
                              const REAL *bias, int relu, long count, long channels, REAL *images) {
    const long image = tile / (f->down * f->across), y0 = tile / f->across % f->down * 4,
               x0 = tile % f->across * 4;
    const long high = f->out_height - y0 < 4 ? f->out_height - y0 : 4,
               wide = f->out_width - x0 < 4 ? f->out_width - x0 : 4;
    REAL *to = images + ((image * f->out_height + y0) * f->out_width + x0) * channels;
    for (long c = 0; c < count; c += LANES) {
        VEC d[4][6];
        const VEC b = bias ? *(const VEC *)(bias + c) : (VEC){0};
        for (int x = 0; x < 6; x++) {
            VEC column[6], line[4];
            for (int y = 0; y < 6; y++) column[y] = *(const VEC *)(m + (y * 6 + x) * between + c);
            NAME(output_line)(column, line);
            for (int y = 0; y < 4; y++) d[y][x] = line[y];
        }
        for (long y = 0; y < high; y++) {
            VEC line[4];
            NAME(output_line)(d[y], line);
            for (long x = 0; x < wide; x++) {
                VEC value = line[x] + b;
                if (relu) value = (VEC)((IVEC)value & ~(IVEC)(value < (REAL)0)); /* keeps a NaN */
                *(VEC *)(to + (y * f->out_width + x) * channels + c) = value;
            }
        }
    }
}

/* dM = A dy A^T of one tile, in panels: [point][panel][tile][PANEL]. */
static void NAME(gradient_tile)(const NAME(frame_t) * f, const REAL *dout, long channels, long tile,
                                REAL *m, long between, long panel) {
    const long image = tile / (f->down * f->across), y0 = tile / f->across % f->down * 4,
               x0 = tile % f->across * 4;
    const REAL *from = dout + ((image * f->out_height + y0) * f->out_width + x0) * channels;
    for (long c = 0; c < channels; c += LANES) {
        VEC d[6][4], t[6];
        for (int x = 0; x < 4; x++) {
            VEC column[4], line[6];
            for (int y = 0; y < 4; y++)
                column[y] = y0 + y < f->out_height && x0 + x < f->out_width
                                ? *(const VEC *)(from + (y * f->out_width + x) * channels + c)
                                : (VEC){0};
            NAME(gradient_line)(column, line);
            for (int y = 0; y < 6; y++) d[y][x] = line[y];
        }
        REAL *to = m + c / PANEL * panel + c % PANEL;
        for (int y = 0; y < 6; y++) {
            NAME(gradient_line)(d[y], t);
            for (int x = 0; x < 6; x++) *(VEC *)(to + (y * 6 + x) * between) = t[x];
        }
    }
}

static const double NAME(G)[6][3] = {{1 / 4.0, 0, 0},
                                     {-1 / 6.0, -1 / 6.0, -1 / 6.0},
                                     {-1 / 6.0, 1 / 6.0, -1 / 6.0},
                                     {1 / 24.0, 1 / 12.0, 1 / 6.0},
                                     {1 / 24.0, -1 / 12.0, 1 / 6.0},
                                     {0, 0, 1}};
#define G NAME(G)

/* One column (or row) of G w G^T: three weights in, six out. */
ALWAYS_INLINE void NAME(weight_line)(const VEC w[3], VEC t[6]) {
    const VEC a = (REAL)(-1 / 6.0) * (w[0] + w[2]), b = (REAL)(1 / 6.0) * w[1],
              c = (REAL)(1 / 24.0) * w[0] + (REAL)(1 / 6.0) * w[2], d = (REAL)(1 / 12.0) * w[1];
    t[0] = (REAL)(1 / 4.0) * w[0];
    t[1] = a - b;
    t[2] = a + b;
    t[3] = c + d;
    t[4] = c - d;
    t[5] = w[2];
}

/* Load the 3x3 weights of LANES outputs for LANES inputs; taps[s][k] belongs to input k. Turned
 * weights are flipped, and their inputs are contiguous in memory. */
ALWAYS_INLINE void NAME(read_taps)(const REAL *w, long ci, long co, int turned,
                                   VEC taps[9][LANES]) {
    for (int s = 0; s < 9; s++) {
        const REAL *from = w + (turned ? 8 - s : s) * ci * co;
#pragma GCC unroll 16
        for (int k = 0; k < LANES; k++) taps[s][k] = *(const VEC *)(from + k * co);
        if (turned) NAME(transpose)(taps[s]);
    }
}

/* Compute panel p of G w G^T for w (3, 3, ci, co), as [point][ci][PANEL]. If `turned`, use the
 * flipped weights (3, 3, co, ci). `between` is the stride between points, in elements. */
static void NAME(transform_panel)(const REAL *w, long ci, long co, int turned, long p, REAL *u,
                                  long between) {
    const long in = turned ? co : ci, out = turned ? ci : co;
    for (long first = 0; first < in; first += LANES)
        for (long v = 0; v < PANEL; v += LANES) {
            const long column = p * PANEL + v;
            VEC taps[9][LANES], half[6][3], line[6];
            if (column < out) NAME(read_taps)
            (w + (turned ? column * co + first : first * co + column), ci, co, turned, taps);
            else memset(taps, 0, sizeof taps);
            for (int k = 0; k < LANES; k++) {
                for (int x = 0; x < 3; x++) {
                    const VEC column[3] = {taps[x][k], taps[3 + x][k], taps[6 + x][k]};
                    NAME(weight_line)(column, line);
                    for (int y = 0; y < 6; y++) half[y][x] = line[y];
                }
                for (int y = 0; y < 6; y++) {
                    NAME(weight_line)(half[y], line);
                    for (int x = 0; x < 6; x++)
                        *(VEC *)(u + (y * 6 + x) * between + (first + k) * PANEL + v) = line[x];
                }
            }
        }
}

/* Return the tiles per block: few enough to stay in the L2 cache, but more if the weights would be
 * reread too often. */
static long NAME(block_of)(const NAME(frame_t) * f, long channels) {
    const long together = f->channels + channels,
               weights = f->channels * channels * POINTS * (long)sizeof(REAL);
    long tiles = (256 << 10) / (POINTS * (long)sizeof(REAL) * together);
    if (weights > 320 << 10 && tiles < 48) tiles = 48;
    if (weights > 4 << 20) tiles = 96;
    tiles = tiles < TILE_ROWS ? TILE_ROWS : tiles / TILE_ROWS * TILE_ROWS;
    return tiles < f->tiles || f->tiles == 0 ? tiles : f->tiles;
}

/* M[point] = V[point] U[point] for a block of tiles. */
ALWAYS_INLINE void NAME(point_product)(const REAL *v, const REAL *u, REAL *m, long tiles, long in,
                                       long wide) {
    const long parts = (tiles + TILE_ROWS - 1) / TILE_ROWS; /* equal sizes */
    for (long p = 0; p < wide / PANEL; p++)
        for (long i = 0; i < parts; i++) {
            const long t = i * tiles / parts, rows = (i + 1) * tiles / parts - t;
#define CALL(R)     \
    NAME(gemm_tile) \
    (R, v + t * in, in, 1, u + p * in * PANEL, PANEL, m + t * wide + p * PANEL, wide, in, 1)
            FOR_ROWS(rows, CALL)
#undef CALL
        }
}

/* Path for far fewer tiles than channels: transform all tiles first, then transform and use one
 * weight panel at a time, so that the panel stays in the cache. */
static int NAME(winograd_by_panel)(const NAME(frame_t) * f, const REAL *in, const REAL *w, long ci,
                                   long co, int turned, const REAL *bias, int relu, REAL *out) {
    const long channels = turned ? ci : co, depth = f->channels, tiles = f->tiles;
    const long inputs = APART(tiles * depth), weights = APART(depth * PANEL),
               results = APART(tiles * PANEL);
    REAL *v = mpidl_scratch(SCRATCH_INPUT, (size_t)(POINTS * inputs) * sizeof(REAL));
    REAL *us =
        mpidl_scratch(SCRATCH_WEIGHTS, (size_t)(mpidl_threads * POINTS * weights) * sizeof(REAL));
    REAL *ms =
        mpidl_scratch(SCRATCH_OUTPUT, (size_t)(mpidl_threads * POINTS * results) * sizeof(REAL));
    if (!v || !us || !ms) return MPIDL_NO_MEMORY;
    PARALLEL {
        REAL *u = us + THREAD * POINTS * weights, *m = ms + THREAD * POINTS * results;
        SHARED_FOR for (long t = 0; t < tiles; t++)
            NAME(input_tile)(f, in, t, v + t * depth, inputs);
        SHARED_FOR for (long p = 0; p < PANELS(channels); p++) {
            const long first = p * PANEL,
                       count = channels - first < PANEL ? channels - first : PANEL;
            NAME(transform_panel)(w, ci, co, turned, p, u, weights);
            for (long point = 0; point < POINTS; point++)
                NAME(point_product)
                (v + point * inputs, u + point * weights, m + point * results, tiles, depth, PANEL);
            for (long t = 0; t < tiles; t++)
                NAME(output_tile)
                (f, m + t * PANEL, results, t, bias ? bias + first : NULL, relu, count, channels,
                 out + first);
        }
    }
    return 0;
}

static int NAME(winograd)(const NAME(frame_t) * f, const REAL *in, const REAL *w, long ci, long co,
                          int turned, const REAL *bias, int relu, REAL *out) {
    const long channels = turned ? ci : co, wide = PANELS(channels) * PANEL,
               block = NAME(block_of)(f, channels);
    if (FEW * f->tiles <= f->channels)
        return NAME(winograd_by_panel)(f, in, w, ci, co, turned, bias, relu, out);
    const long depth = f->channels, inputs = APART(block * depth), weights = APART(depth * wide),
               results = APART(block * wide);
    REAL *u = mpidl_scratch(SCRATCH_WEIGHTS, (size_t)(POINTS * weights) * sizeof(REAL));
    REAL *v = mpidl_scratch(SCRATCH_INPUT, (size_t)(POINTS * inputs) * sizeof(REAL));
    REAL *m = mpidl_scratch(SCRATCH_OUTPUT, (size_t)(POINTS * results) * sizeof(REAL));
    if (!u || !v || !m) return MPIDL_NO_MEMORY;
    PARALLEL_FOR(depth * wide * POINTS)
    for (long p = 0; p < wide / PANEL; p++)
        NAME(transform_panel)(w, ci, co, turned, p, u + p * depth * PANEL, weights);
    PARALLEL for (long first = 0; first < f->tiles; first += block) {
        const long count = f->tiles - first < block ? f->tiles - first : block;
        SHARED_FOR for (long t = 0; t < count; t++)
            NAME(input_tile)(f, in, first + t, v + t * depth, inputs);
        SHARED_FOR for (long point = 0; point < POINTS; point++) NAME(point_product)(
            v + point * inputs, u + point * weights, m + point * results, count, depth, wide);
        SHARED_FOR for (long t = 0; t < count; t++) NAME(output_tile)(
            f, m + t * wide, results, first + t, bias, relu, channels, channels, out);
    }
    return 0;
}

int NAME(winograd_forward)(const REAL *in, const REAL *w, const REAL *bias, REAL *out,
                           const conv_geometry *g, int relu) {
    const NAME(frame_t) f = NAME(frame)(g->n, g->h, g->w, g->channels, g->ph, g->oh, g->ow);
    return NAME(winograd)(&f, in, w, g->channels, g->outputs, 0, bias, relu, out);
}

/* The gradient of the input is the convolution of dout with flipped, transposed weights and padding
 * 2 - pad. */
int NAME(winograd_backward_input)(const REAL *dout, const REAL *w, REAL *din,
                                  const conv_geometry *g) {
    const NAME(frame_t) f = NAME(frame)(g->n, g->oh, g->ow, g->outputs, 2 - g->ph, g->h, g->w);
    return NAME(winograd)(&f, dout, w, g->channels, g->outputs, 1, NULL, 0, din);
}

/* dw (3, 3, ci, co) = G^T (sum over tiles of V^T dM) G for one input and `count` outputs. `between`
 * is the stride between points, in elements. */
ALWAYS_INLINE void NAME(finish_weights)(const REAL *sums, long between, long count, REAL *dw,
                                        long tap) {
    for (long c = 0; c < count; c += LANES) {
        VEC half[3][6];
        for (int x = 0; x < 6; x++)
            for (int y = 0; y < 3; y++) {
                VEC sum = {0};
                for (int s = 0; s < 6; s++)
                    sum += (REAL)G[s][y] * *(const VEC *)(sums + (s * 6 + x) * between + c);
                half[y][x] = sum;
            }
        for (int y = 0; y < 3; y++)
            for (int x = 0; x < 3; x++) {
                VEC sum = {0};
                for (int s = 0; s < 6; s++) sum += (REAL)G[s][x] * half[y][s];
                *(VEC *)(dw + (y * 3 + x) * tap + c) = sum;
            }
    }
}

/* Path for far fewer tiles than channels: finish one block of weight gradients before starting the
 * next, so that the block stays in the cache. */
static int NAME(weights_by_part)(const NAME(frame_t) * f, const REAL *in, const REAL *dout, long co,
                                 REAL *dw) {
    enum { ROWS = 16 * TILE_ROWS };
    const long ci = f->channels, tiles = f->tiles, panels = PANELS(co), wide = panels * PANEL,
               parts = (ci + ROWS - 1) / ROWS;
    const long inputs = APART(tiles * ci), results = APART(tiles * wide),
               between = APART(ROWS * PANEL);
    REAL *v = mpidl_scratch(SCRATCH_INPUT, (size_t)(POINTS * inputs) * sizeof(REAL));
    REAL *m = mpidl_scratch(SCRATCH_OUTPUT, (size_t)(POINTS * results) * sizeof(REAL));
    REAL *all =
        mpidl_scratch(SCRATCH_WEIGHTS, (size_t)(mpidl_threads * POINTS * between) * sizeof(REAL));
    if (!v || !m || !all) return MPIDL_NO_MEMORY;
    if (wide != co) memset(m, 0, (size_t)(POINTS * results) * sizeof(REAL));
    PARALLEL {
        REAL *sums = all + THREAD * POINTS * between;
        SHARED_FOR for (long t = 0; t < tiles; t++) {
            NAME(input_tile)(f, in, t, v + t * ci, inputs);
            NAME(gradient_tile)(f, dout, co, t, m + t * PANEL, results, tiles * PANEL);
        }
        SHARED_FOR for (long job = 0; job < parts * panels; job++) {
            const long low = job / panels * ROWS, p = job % panels,
                       rows = ci - low < ROWS ? ci - low : ROWS,
                       count = co - p * PANEL < PANEL ? co - p * PANEL : PANEL;
            for (long point = 0; point < POINTS; point++)
                for (long k = 0; k < rows; k += TILE_ROWS) {
                    const long high = rows - k < TILE_ROWS ? rows - k : TILE_ROWS;
                    const REAL *a = v + point * inputs + low + k,
                               *b = m + point * results + p * tiles * PANEL;
                    REAL *to = sums + point * between + k * PANEL;
#define CALL(R) NAME(gemm_tile)(R, a, 1, ci, b, PANEL, to, PANEL, tiles, 1)
                    FOR_ROWS(high, CALL)
#undef CALL
                }
            for (long k = 0; k < rows; k++) NAME(finish_weights)
            (sums + k * PANEL, between, count, dw + (low + k) * co + p * PANEL, ci * co);
        }
    }
    return 0;
}

int NAME(winograd_backward_weights)(const REAL *in, const REAL *dout, REAL *dw,
                                    const conv_geometry *g) {
    const NAME(frame_t) f = NAME(frame)(g->n, g->h, g->w, g->channels, g->ph, g->oh, g->ow);
    const long ci = g->channels, co = g->outputs;
    const long wide = PANELS(co) * PANEL, panels = wide / PANEL,
               rows = (ci + TILE_ROWS - 1) / TILE_ROWS;
    if (f.tiles && FEW * f.tiles <= ci) return NAME(weights_by_part)(&f, in, dout, co, dw);
    long block = 96;
    if (block > f.tiles) block = f.tiles ? f.tiles : 1;
    const long inputs = APART(block * ci), results = APART(block * wide),
               between = APART(ci * wide);
    REAL *sums = mpidl_scratch(SCRATCH_WEIGHTS, (size_t)(POINTS * between) * sizeof(REAL));
    REAL *v = mpidl_scratch(SCRATCH_INPUT, (size_t)(POINTS * inputs) * sizeof(REAL));
    REAL *m = mpidl_scratch(SCRATCH_OUTPUT, (size_t)(POINTS * results) * sizeof(REAL));
    if (!sums || !v || !m) return MPIDL_NO_MEMORY;
    if (!f.tiles) memset(sums, 0, (size_t)(POINTS * between) * sizeof(REAL));
    if (wide != co) memset(m, 0, (size_t)(POINTS * results) * sizeof(REAL));
    PARALLEL for (long first = 0; first < f.tiles; first += block) {
        const long count = f.tiles - first < block ? f.tiles - first : block;
        SHARED_FOR for (long t = 0; t < count; t++) {
            NAME(input_tile)(&f, in, first + t, v + t * ci, inputs);
            NAME(gradient_tile)(&f, dout, co, first + t, m + t * PANEL, results, block * PANEL);
        }
        SHARED_FOR for (long job = 0; job < POINTS * panels; job++) {
            const long point = job / panels, p = job % panels;
            for (long t = 0; t < rows; t++) {
                const long k = t * ci / rows, high = (t + 1) * ci / rows - k;
                const REAL *a = v + point * inputs + k,
                           *b = m + point * results + p * block * PANEL;
                REAL *to = sums + point * between + k * wide + p * PANEL;
#define CALL(R) NAME(gemm_tile)(R, a, 1, ci, b, PANEL, to, wide, count, first == 0)
                FOR_ROWS(high, CALL)
#undef CALL
            }
        }
    }
    PARALLEL_FOR(ci * co * POINTS)
    for (long k = 0; k < ci; k++)
        NAME(finish_weights)(sums + k * wide, between, co, dw + k * co, ci * co);
    return 0;
}
#undef POINTS
#undef G
#undef FEW
#undef APART
