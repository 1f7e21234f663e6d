/* float32 matmul with operands rounded to bfloat16. Uses AMX tiles, AVX512-BF16 dot products, or a
 * float32 matmul of rounded copies on other processors.
 *
 * Each implementation sums over k in a fixed order and splits long sums at fixed positions,
 * regardless of the other dimensions and the thread count. Splitting a batch therefore gives
 * bitwise identical results. Elements adjacent along k are packed as pairs: A as (rows, pairs), B
 * as panels of (pairs, 32 columns). */
#include "dots.h"

#define REAL float
#define NAME(function) mpidl_##function##_f32
#include "calls.h"
#undef NAME

int mpidl_bfloat16 = BFLOAT16_OFF;

/* Return `way` (see mpidl.h) if the processor supports it, otherwise BFLOAT16_PLAIN. */
int mpidl_find_bfloat16(int way) {
    const int has = mpidl_dots();
    if (way == BFLOAT16_AMX) return has & HAS_AMX ? way : BFLOAT16_PLAIN;
    if (way == BFLOAT16_AVX512) return has & HAS_AVX512_BF16 ? way : BFLOAT16_PLAIN;
    return way;
}

/* Select the implementation of all following float32 matmuls. */
void mpidl_set_bfloat16(int way) {
    mpidl_bfloat16 = mpidl_find_bfloat16(way);
}

typedef struct {
    const float *a, *b, *bias;
    float *c;
    long a_row, a_k, b_k, b_col, c_row, c_col, m, n, k;
    int relu, accumulate;
} product;

/* --- emulation without bfloat16 instructions --- */

/* Return a rounded copy of x (rows, cols) in the same memory order. */
static const float *round_matrix(const float *x, long *row, long *col, long rows, long cols,
                                 float *to) {
    const int turn = labs(*row) < labs(*col);
    const long outer = turn ? cols : rows, inner = turn ? rows : cols;
    const long far = turn ? *col : *row, near = turn ? *row : *col;
    PARALLEL_FOR(outer * inner)
    for (long i = 0; i < outer; i++) {
        const float *from = x + i * far;
        float *line = to + i * inner;
        if (near == 1)
            for (long j = 0; j < inner; j++) line[j] = bf16_float(float_bf16(from[j]));
        else
            for (long j = 0; j < inner; j++) line[j] = bf16_float(float_bf16(from[j * near]));
    }
    *row = turn ? 1 : cols, *col = turn ? rows : 1;
    return to;
}

static int multiply_plain(product g) {
    float *a = mpidl_scratch(SCRATCH_ROUNDED, (size_t)(g.m * g.k + g.k * g.n + 1) * sizeof(float));
    if (!a) return MPIDL_NO_MEMORY;
    float *b = a + g.m * g.k;
    round_matrix(g.a, &g.a_row, &g.a_k, g.m, g.k, a);
    round_matrix(g.b, &g.b_k, &g.b_col, g.k, g.n, b);
    return mpidl_gemm_exact_f32(a, g.a_row, g.a_k, b, g.b_k, g.b_col, g.c, g.c_row, g.c_col, g.bias,
                                g.m, g.n, g.k, g.relu, g.accumulate);
}

#ifdef HAS_WIDE_DOTS
enum {
    COLUMNS = 32,            /* per panel of B */
    PAIRS = 256,             /* per block of k: a panel then takes 32 KiB */
    BLOCK = 16,              /* rows that are packed at once */
    CHUNK = 224,             /* rows of A that stay in the second-level cache: 7 x 32, 16 x 14 */
    WIDTH = 64 * COLUMNS,    /* columns of B that are packed at once */
    PANEL = PAIRS * COLUMNS, /* pairs of a panel */
    AMX_ROWS = 2 * BLOCK,    /* result rows held by 2 x 2 tiles */
    AVX512_ROWS = 14         /* 14 x 2 sums, 2 vectors of B and a pair of A <= 32 registers */
};

/* --- packing --- */

/* Blocks of 16 x 16 pairs are transposed with the macros of transpose.h. */
#undef VECTOR_BYTES
#define VECTOR_BYTES 64
#define REAL_BYTES 4
#define LANES 16
#define VEC ints16
#define IVEC ints16
#define NAME(function) function##_pairs
#include "transpose.h"
#undef NAME

/* Pack 32 consecutive floats as 16 pairs. */
ALWAYS_INLINE ints16 pairs_along(const float *x) {
    shorts32 both;
    ROUND_BF16(both, *(const floats16 *)x, *(const floats16 *)(x + 16));
    return (ints16)both;
}

/* The pairs (x[i], y[i]). */
ALWAYS_INLINE ints16 pairs_across(const float *x, const float *y) {
#define PAIR(i) i, 16 + i
    const shorts32 mixed = {PAIR(0),  PAIR(1),  PAIR(2),  PAIR(3), PAIR(4),  PAIR(5),
                            PAIR(6),  PAIR(7),  PAIR(8),  PAIR(9), PAIR(10), PAIR(11),
                            PAIR(12), PAIR(13), PAIR(14), PAIR(15)};
#undef PAIR
    shorts32 both;
    ROUND_BF16(both, *(const floats16 *)x, *(const floats16 *)y);
    return (ints16)SHUFFLE(both, both, mixed);
}

/* Pack 16 lines of 32 elements along k as pairs: to[line][pair], or to[pair][line] if `turned`.
 * Lines from `lines` on and elements from `depth` on are zero. */
static void pack_square(const float *x, long line, long k, long lines, long depth, int32_t *to,
                        long stride, int turned) {
    ints16 v[16];
    const int whole = lines >= 16 && depth >= 32, across = whole && line == 1 && k != 1;
    if (across) {
#pragma GCC unroll 16
        for (long i = 0; i < 16; i++) v[i] = pairs_across(x + 2 * i * k, x + (2 * i + 1) * k);
    } else if (whole && k == 1) {
#pragma GCC unroll 16
        for (long i = 0; i < 16; i++) v[i] = pairs_along(x + i * line);
    } else {
        float part[16][32] = {{0}};
        for (long i = 0; i < lines && i < 16; i++)
            for (long j = 0; j < depth && j < 32; j++) part[i][j] = x[i * line + j * k];
        for (long i = 0; i < 16; i++) v[i] = pairs_along(part[i]);
    }
    if (across != turned) transpose_pairs(v);
#pragma GCC unroll 16
    for (long i = 0; i < 16; i++) *(ints16 *)(to + i * stride) = v[i];
}

/* Pack rows [i, i + rows) of A at k0, zero-padded to whole blocks. */
static void pack_a(const product *g, long i, long rows, long k0, long depth, int32_t *packed) {
    PARALLEL_FOR(rows * depth)
    for (long r = 0; r < rows; r += BLOCK)
        for (long k = 0; k < depth; k += 32)
            pack_square(g->a + (i + r) * g->a_row + (k0 + k) * g->a_k, g->a_row, g->a_k, rows - r,
                        depth - k, packed + r * PAIRS + k / 2, PAIRS, 0);
}

/* Pack columns [j, j + 32) of B at k0. */
static void pack_b(const product *g, long j, long k0, long depth, int32_t *packed) {
    for (long k = 0; k < depth; k += 32)
        for (long c = 0; c < COLUMNS; c += 16)
            pack_square(g->b + (k0 + k) * g->b_k + (j + c) * g->b_col, g->b_col, g->b_k,
                        g->n - j - c, depth - k, packed + k / 2 * COLUMNS + c, COLUMNS, 1);
}

/* --- tiles --- */

/* Add A B to c (32, 32) or to its first 16 rows. If `first`, overwrite c instead. */
static void tile_amx(long rows, const int32_t *a, const int32_t *b, long pairs, float *c, long row,
                     int first) {
    const long line = row * (long)sizeof(float), a_line = PAIRS * 4, b_line = COLUMNS * 4;
    const int two = rows > BLOCK;
    float *below = c + BLOCK * row;
    if (first) {
        TILE_ZERO(0);
        TILE_ZERO(1);
        TILE_ZERO(2);
        TILE_ZERO(3);
    } else {
        TILE_LOAD(0, c, line);
        TILE_LOAD(1, c + 16, line);
        if (two) {
            TILE_LOAD(2, below, line);
            TILE_LOAD(3, below + 16, line);
        }
    }
    for (long p = 0; p < pairs; p += 16, a += 16, b += 16 * COLUMNS) {
        TILE_LOAD(6, b, b_line);
        TILE_LOAD(7, b + 16, b_line);
        TILE_LOAD(4, a, a_line);
        TILE_DOT_BF16(0, 4, 6);
        TILE_DOT_BF16(1, 4, 7);
        if (!two) continue;
        TILE_LOAD(5, a + BLOCK * PAIRS, a_line);
        TILE_DOT_BF16(2, 5, 6);
        TILE_DOT_BF16(3, 5, 7);
    }
    TILE_STORE(0, c, line);
    TILE_STORE(1, c + 16, line);
    if (!two) return;
    TILE_STORE(2, below, line);
    TILE_STORE(3, below + 16, line);
}

ALWAYS_INLINE void rows_avx512(const int rows, const int32_t *a, const int32_t *b, long pairs,
                               float *c, long row, int first) {
    floats16 sum[AVX512_ROWS][2];
#pragma GCC unroll 14
    for (int r = 0; r < rows; r++) sum[r][0] = sum[r][1] = (floats16){0};
    for (long p = 0; p < pairs; p++, a++, b += COLUMNS) {
        const ints16 low = *(const ints16 *)b, high = *(const ints16 *)(b + 16);
#pragma GCC unroll 14
        for (int r = 0; r < rows; r++) {
            const ints16 x = (ints16){0} + a[r * PAIRS];
            DOT_BF16(sum[r][0], x, low);
            DOT_BF16(sum[r][1], x, high);
        }
    }
#pragma GCC unroll 14
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 2
        for (int half = 0; half < 2; half++) {
            floats16 *to = (floats16 *)(c + r * row + 16 * half);
            *to = first ? sum[r][half] : (floats16)(*to + sum[r][half]);
        }
}

static void tile_avx512(long rows, const int32_t *a, const int32_t *b, long pairs, float *c,
                        long row, int first) {
#define CALL(count) rows_avx512(count, a, b, pairs, c, row, first)
    if (rows == AVX512_ROWS)
        CALL(AVX512_ROWS);
    else /* a chunk's last rows, in twos: an extra row is computed and discarded */
        for (; rows > 0; rows -= 2, a += 2 * PAIRS, c += 2 * row) CALL(2);
#undef CALL
}

/* Apply bias and ReLU to a finished tile, propagating NaN. */
static void finish(const product *g, float *c, long row, long rows, long j, long cols) {
    if (!g->bias && !g->relu) return;
    for (long r = 0; r < rows; r++, c += row)
        for (long i = 0; i < cols; i++) {
            const float y = c[i] + (g->bias ? g->bias[j + i] : 0);
            c[i] = g->relu && y < 0 ? 0 : y;
        }
}

/* Compute columns [j, j + 32) of rows [i, i + rows). Partial tiles use a temporary buffer. */
static void multiply_panel(const product *g, const int32_t *a, const int32_t *b, long i, long rows,
                           long j, long depth, int first, int last) {
    const int amx = mpidl_bfloat16 == BFLOAT16_AMX;
    const long most = amx ? AMX_ROWS : AVX512_ROWS, pairs = (depth + 1) / 2;
    const long cols = g->n - j < COLUMNS ? g->n - j : COLUMNS;
    for (long r = 0; r < rows; r += most) {
        _Alignas(64) float edge[AMX_ROWS * COLUMNS];
        const long count = rows - r < most ? rows - r : most;
        const int direct = count == most && cols == COLUMNS && g->c_col == 1;
        float *c = g->c + (i + r) * g->c_row + j * g->c_col, *to = direct ? c : edge;
        const long row = direct ? g->c_row : COLUMNS;
        if (!direct && !first)
            for (long y = 0; y < count; y++)
                for (long x = 0; x < cols; x++)
                    edge[y * COLUMNS + x] = c[y * g->c_row + x * g->c_col];
        (amx ? tile_amx : tile_avx512)(count, a + r * PAIRS, b, pairs, to, row, first);
        if (last) finish(g, to, row, count, j, cols);
        if (!direct)
            for (long y = 0; y < count; y++)
                for (long x = 0; x < cols; x++)
                    c[y * g->c_row + x * g->c_col] = edge[y * COLUMNS + x];
    }
}

/* Compute columns [j0, j0 + width) of a chunk of rows. The first chunk packs B for all chunks. */
static void multiply_chunk(const product *g, long i, long j0, long width, long k0, int32_t *a,
                           int32_t *b) {
    const long rows = g->m - i < CHUNK ? g->m - i : CHUNK;
    const long depth = g->k - k0 < 2 * PAIRS ? g->k - k0 : 2 * PAIRS;
    const int first = k0 == 0 && !g->accumulate, last = k0 + depth == g->k;
    pack_a(g, i, rows, k0, depth, a);
    PARALLEL_FOR(rows * width * depth / 64)
    for (long j = 0; j < width; j += COLUMNS) {
        const tile_shape shape = TILE_SHAPE;
        int32_t *panel = b + j / COLUMNS * PANEL;
        if (i == 0) pack_b(g, j0 + j, k0, depth, panel);
        if (mpidl_bfloat16 == BFLOAT16_AMX) TILES_BEGIN(shape);
        multiply_panel(g, a, panel, i, rows, j0 + j, depth, first, last);
        if (mpidl_bfloat16 == BFLOAT16_AMX) TILES_END();
    }
}

static int multiply_packed(const product *g) {
    const long width = g->n < WIDTH ? (g->n + COLUMNS - 1) / COLUMNS * COLUMNS : WIDTH;
    const long most = g->m < CHUNK ? (g->m + AMX_ROWS - 1) / AMX_ROWS * AMX_ROWS : CHUNK;
    const size_t pairs = (size_t)(most * PAIRS + width * PAIRS);
    int32_t *a = mpidl_scratch(SCRATCH_GEMM, pairs * sizeof(int32_t));
    if (!a) return MPIDL_NO_MEMORY;
    for (long k0 = 0; k0 < g->k || k0 == 0; k0 += 2 * PAIRS)
        for (long j = 0; j < g->n; j += WIDTH)
            for (long i = 0; i < g->m; i += CHUNK)
                multiply_chunk(g, i, j, g->n - j < WIDTH ? g->n - j : WIDTH, k0, a,
                               a + most * PAIRS);
    return 0;
}
#endif

/* C (m, n) = act(A (m, k) B (k, n) + bias (n)), or C += with accumulate, as mpidl_gemm_f32, but
 * with the elements of A and B rounded to bfloat16. */
int mpidl_gemm_bfloat16(const float *a, long a_row, long a_k, const float *b, long b_k, long b_col,
                        float *c, long c_row, long c_col, const float *bias, long m, long n, long k,
                        int relu, int accumulate) {
    const int turn = c_col != 1 && c_row == 1 && !bias; /* so that rows of C are contiguous */
    const product g = turn ? (product){b,     a,     bias, c, b_col, b_k,  a_k,       a_row,
                                       c_col, c_row, n,    m, k,     relu, accumulate}
                           : (product){a,     b,     bias, c, a_row, a_k,  b_k,       b_col,
                                       c_row, c_col, m,    n, k,     relu, accumulate};
#ifdef HAS_WIDE_DOTS
    if (mpidl_bfloat16 != BFLOAT16_PLAIN) return multiply_packed(&g);
#endif
    return multiply_plain(g);
}
