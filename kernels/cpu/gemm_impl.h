/* GEMM with arbitrary strides. Blocks of A and B are packed so that a tile reads memory
 * sequentially, unless the packed copy would be used only a few times. Results are bitwise
 * independent of the packing, the thread count and the number of rows (see tile.h). */
#include "transpose.h"
#define DEPTH 256              /* a panel of B of this depth stays in the first-level cache */
#define CHUNK (16 * TILE_ROWS) /* rows of A that stay in the second-level cache */
#define WIDTH (64 * PANEL)     /* columns of B that are packed at once */
#define FEW 8                  /* packing does not pay off for this few uses */

typedef struct {
    const REAL *a, *b, *bias;
    REAL *c;
    long a_row, a_k, b_k, b_col, c_row, c_col, m, n, k;
    int relu, accumulate;
} NAME(gemm_t);

#define GROUPS ((TILE_ROWS + LANES - 1) / LANES) /* vectors that hold a column of a tile */

/* Pack TILE_ROWS contiguous rows of `depth` elements as [k][TILE_ROWS]. The last vector of each
 * column spills into the next column, so `packed` needs room for one extra vector. */
static void NAME(pack_rows)(const REAL *a, long a_row, long depth, REAL *packed) {
    long k = 0;
    for (; k + LANES <= depth; k += LANES) {
        VEC x[GROUPS][LANES];
#pragma GCC unroll 4
        for (int g = 0; g < GROUPS; g++) {
#pragma GCC unroll 16
            for (int r = 0; r < LANES; r++)
                x[g][r] = g * LANES + r < TILE_ROWS
                              ? *(const VEC *)(a + (g * LANES + r) * a_row + k)
                              : (VEC){0};
            NAME(transpose)(x[g]);
        }
#pragma GCC unroll 16
        for (int q = 0; q < LANES; q++)
#pragma GCC unroll 4
            for (int g = 0; g < GROUPS; g++)
                *(VEC *)(packed + (k + q) * TILE_ROWS + g * LANES) = x[g][q];
    }
    for (; k < depth; k++)
        for (long r = 0; r < TILE_ROWS; r++) packed[k * TILE_ROWS + r] = a[r * a_row + k];
}

#define NEAR 8 /* steps of k per block, so that adjacent data is read while cached */

/* Pack `tiles` tiles of a column-contiguous A as [tile][k][TILE_ROWS]. */
static void NAME(pack_columns)(const REAL *a, long a_k, long tiles, long depth, REAL *packed) {
    for (long k0 = 0; k0 < depth; k0 += NEAR)
        for (long t = 0; t < tiles; t++)
            for (long k = k0; k < k0 + NEAR && k < depth; k++)
                memcpy(packed + (t * depth + k) * TILE_ROWS, a + k * a_k + t * TILE_ROWS,
                       TILE_ROWS * sizeof(REAL));
}

/* Pack rows [i, i + rows) of A at k0 as [tile][k][TILE_ROWS]. */
static void NAME(pack_a)(const NAME(gemm_t) * g, long i, long rows, long k0, long depth,
                         REAL *packed) {
    if (g->a_row == 1) {
        const long tiles = rows / TILE_ROWS;
        NAME(pack_columns)(g->a + i + k0 * g->a_k, g->a_k, tiles, depth, packed);
        i += tiles * TILE_ROWS, rows -= tiles * TILE_ROWS, packed += tiles * TILE_ROWS * depth;
    }
    for (long t = 0; t < rows; t += TILE_ROWS, packed += depth * TILE_ROWS) {
        const long count = rows - t < TILE_ROWS ? rows - t : TILE_ROWS;
        const REAL *a = g->a + (i + t) * g->a_row + k0 * g->a_k;
        if (g->a_k == 1 && count == TILE_ROWS) {
            NAME(pack_rows)(a, g->a_row, depth, packed);
        } else {
            for (long r = 0; r < count; r++)
                for (long k = 0; k < depth; k++)
                    packed[k * TILE_ROWS + r] = a[r * g->a_row + k * g->a_k];
        }
    }
}

/* Pack columns [j, j + cols) of B at k0 as [k][PANEL]. */
static void NAME(pack_b)(const NAME(gemm_t) * g, long j, long cols, long k0, long depth,
                         REAL *packed) {
    const REAL *b = g->b + k0 * g->b_k + j * g->b_col;
    if (g->b_col == 1 && cols == PANEL) {
        for (long k = 0; k < depth; k++)
            memcpy(packed + k * PANEL, b + k * g->b_k, PANEL * sizeof(REAL));
        return;
    }
    long done = 0;
    if (g->b_k == 1 && cols == PANEL)
        for (; done + LANES <= depth; done += LANES)
#pragma GCC unroll 2
            for (int v = 0; v < TILE_VECTORS; v++) {
                VEC x[LANES];
#pragma GCC unroll 16
                for (int q = 0; q < LANES; q++)
                    x[q] = *(const VEC *)(b + (v * LANES + q) * g->b_col + done);
                NAME(transpose)(x);
#pragma GCC unroll 16
                for (int q = 0; q < LANES; q++)
                    *(VEC *)(packed + (done + q) * PANEL + v * LANES) = x[q];
            }
    if (cols < PANEL) memset(packed, 0, (size_t)(depth * PANEL) * sizeof(REAL));
    for (long q = 0; q < cols; q++)
        for (long k = done; k < depth; k++) packed[k * PANEL + q] = b[k * g->b_k + q * g->b_col];
}

/* Apply bias and ReLU to a finished tile. */
static void NAME(finish)(const NAME(gemm_t) * g, REAL *tile, long row, long rows, long j,
                         long cols) {
    const REAL *bias = g->bias ? g->bias + j : NULL;
    if (cols == PANEL) {
        const VEC zero = {0};
        for (long r = 0; r < rows; r++)
#pragma GCC unroll 2
            for (int v = 0; v < TILE_VECTORS; v++) {
                VEC *to = (VEC *)(tile + r * row + v * LANES), x = *to;
                if (bias) x += *(const VEC *)(bias + v * LANES);
                if (g->relu) x = (VEC)((IVEC)x & ~(IVEC)(x < zero)); /* keeps a NaN */
                *to = x;
            }
        return;
    }
    for (long r = 0; r < rows; r++)
        for (long q = 0; q < cols; q++) {
            const REAL x = tile[r * row + q] + (bias ? bias[q] : 0);
            tile[r * row + q] = g->relu && x < 0 ? 0 : x;
        }
}

/* Update the `rows` x `cols` tile of C at (i, j). The last block of k also applies bias and ReLU.
 */
static void NAME(gemm_block)(const NAME(gemm_t) * g, const REAL *a, long a_row, long a_k,
                             const REAL *b, long b_k, long i, long rows, long j, long cols,
                             long depth, int first, int last) {
    REAL scratch[TILE_ROWS * PANEL] __attribute__((aligned(64)));
    REAL *out = g->c + i * g->c_row + j * g->c_col;
    const int direct = g->c_col == 1 && cols == PANEL;
    REAL *tile = direct ? out : scratch;
    const long row = direct ? g->c_row : PANEL;
    if (!direct && !first)
        for (long r = 0; r < rows; r++)
            for (long q = 0; q < PANEL; q++)
                scratch[r * PANEL + q] = q < cols ? out[r * g->c_row + q * g->c_col] : 0;
#define CALL(R) NAME(gemm_tile)(R, a, a_row, a_k, b, b_k, tile, row, depth, first)
    FOR_ROWS(rows, CALL)
#undef CALL
    if (last && (g->bias || g->relu)) NAME(finish)(g, tile, row, rows, j, cols);
    if (!direct)
        for (long r = 0; r < rows; r++)
            for (long q = 0; q < cols; q++)
                out[r * g->c_row + q * g->c_col] = scratch[r * PANEL + q];
}

/* Update a full-size tile. Strides that are compile-time constants save registers. */
static void NAME(gemm_full)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k,
                            REAL *tile, long row, long depth, int first) {
#pragma GCC unroll 16
    for (int r = 0; r < TILE_ROWS; r++) __builtin_prefetch(tile + r * row, 1);
#define CALL(A_ROW, A_K, B_K) \
    NAME(gemm_tile)(TILE_ROWS, a, A_ROW, A_K, b, B_K, tile, row, depth, first)
    if (a_row == 1 && a_k == TILE_ROWS && b_k == PANEL)
        CALL(1, TILE_ROWS, PANEL);
    else if (a_row == 1)
        CALL(1, a_k, b_k);
    else
        CALL(a_row, 1, b_k);
#undef CALL
}

/* Path for few rows, for which packing B does not pay off. Splits sums as `gemm` does. */
static void NAME(gemm_thin)(const NAME(gemm_t) * g) {
    for (long k0 = 0; k0 < g->k || k0 == 0; k0 += DEPTH) {
        const long depth = g->k - k0 < DEPTH ? g->k - k0 : DEPTH;
        PARALLEL_FOR(g->m * g->n * g->k / 16)
        for (long j = 0; j < g->n; j += PANEL)
            NAME(gemm_block)
            (g, g->a + k0 * g->a_k, g->a_row, g->a_k, g->b + k0 * g->b_k + j, g->b_k, 0, g->m, j,
             PANEL, depth, k0 == 0 && !g->accumulate, k0 + depth == g->k);
    }
}

/* Compute columns [j0, j0 + width) of a chunk of rows. The first chunk packs B for all chunks. An
 * operand that would be used only a few times is read unpacked. */
static void NAME(gemm_chunk)(const NAME(gemm_t) * g, long i, long j0, long width, long k0,
                             long depth, REAL *packed_a, REAL *packed_b) {
    const long chunk = g->m - i < CHUNK ? g->m - i : CHUNK;
    const int keep_a = g->n <= FEW * PANEL && (g->a_row == 1 || g->a_k == 1);
    const int keep_b = 2 * g->m <= FEW * TILE_ROWS && g->b_col == 1; /* its rows are strided */
    const int last = k0 + depth == g->k, first = k0 == 0 && !g->accumulate;
    const REAL *a = keep_a ? g->a + i * g->a_row + k0 * g->a_k : packed_a;
    const long a_row = keep_a ? g->a_row : 1, a_k = keep_a ? g->a_k : TILE_ROWS;
    const long a_tile = keep_a ? TILE_ROWS * g->a_row : TILE_ROWS * depth;
    if (!keep_a) NAME(pack_a)(g, i, chunk, k0, depth, packed_a);
    PARALLEL_FOR(chunk * width * depth / 16)
    for (long p = 0; p < PANELS(width); p++) {
        REAL *panel = packed_b + p * PANEL * depth;
        const long j = j0 + p * PANEL, cols = g->n - j < PANEL ? g->n - j : PANEL;
        const int as_is = keep_b && cols == PANEL;
        const REAL *b = as_is ? g->b + k0 * g->b_k + j : panel;
        const long b_k = as_is ? g->b_k : PANEL;
        if (i == 0 && !as_is) NAME(pack_b)(g, j, cols, k0, depth, panel);
        const int direct = g->c_col == 1 && cols == PANEL;
        for (long t = 0; t < chunk; t += TILE_ROWS) {
            const long rows = chunk - t < TILE_ROWS ? chunk - t : TILE_ROWS;
            const REAL *from = a + t / TILE_ROWS * a_tile;
            if (direct && rows == TILE_ROWS) {
                REAL *tile = g->c + (i + t) * g->c_row + j;
                NAME(gemm_full)(from, a_row, a_k, b, b_k, tile, g->c_row, depth, first);
                if (last && (g->bias || g->relu)) NAME(finish)(g, tile, g->c_row, rows, j, PANEL);
            } else
                NAME(gemm_block)
                (g, from, a_row, a_k, b, b_k, i + t, rows, j, cols, depth, first, last);
        }
    }
}

/* C (m, n) = act(A (m, k) B (k, n) + bias (n)), or C += with accumulate. All strides in elements,
 * any; bias may be NULL. */
int NAME(gemm_exact)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, long b_col,
                     REAL *c, long c_row, long c_col, const REAL *bias, long m, long n, long k,
                     int relu, int accumulate) {
    const int turn = c_col != 1 && c_row == 1 &&
                     !bias; /* rows of C should be contiguous: compute its transpose */
    const NAME(gemm_t) g =
        turn ? (NAME(gemm_t)){b,     a,     bias, c, b_col, b_k,  a_k,       a_row,
                              c_col, c_row, n,    m, k,     relu, accumulate}
             : (NAME(gemm_t)){a,     b,     bias, c, a_row, a_k,  b_k,       b_col,
                              c_row, c_col, m,    n, k,     relu, accumulate};
    if (g.m <= TILE_ROWS && g.m > 0 && g.b_col == 1 && g.c_col == 1 && g.n % PANEL == 0) {
        NAME(gemm_thin)(&g);
        return 0;
    }
    const long width = g.n < WIDTH ? PANELS(g.n) * PANEL : WIDTH;
    const long part_a = CHUNK * DEPTH + LANES; /* plus the spill of pack_rows */
    REAL *packed = mpidl_scratch(SCRATCH_GEMM, (size_t)(part_a + width * DEPTH) * sizeof(REAL));
    if (!packed) return MPIDL_NO_MEMORY;
    for (long k0 = 0; k0 < k || k0 == 0; k0 += DEPTH)
        for (long j = 0; j < g.n; j += WIDTH)
            for (long i = 0; i < g.m; i += CHUNK)
                NAME(gemm_chunk)
                (&g, i, j, g.n - j < WIDTH ? g.n - j : WIDTH, k0, k - k0 < DEPTH ? k - k0 : DEPTH,
                 packed, packed + part_a);
    return 0;
}

#if REAL_BYTES == 4
int mpidl_gemm_bfloat16(const float *a, long a_row, long a_k, const float *b, long b_k, long b_col,
                        float *c, long c_row, long c_col, const float *bias, long m, long n, long k,
                        int relu, int accumulate);
#endif

/* Like gemm_exact, but rounds the operands to bfloat16 if that is enabled. */
int NAME(gemm)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, long b_col, REAL *c,
               long c_row, long c_col, const REAL *bias, long m, long n, long k, int relu,
               int accumulate) {
#if REAL_BYTES == 4
    if (mpidl_bfloat16)
        return mpidl_gemm_bfloat16(a, a_row, a_k, b, b_k, b_col, c, c_row, c_col, bias, m, n, k,
                                   relu, accumulate);
#endif
    return NAME(gemm_exact)(a, a_row, a_k, b, b_k, b_col, c, c_row, c_col, bias, m, n, k, relu,
                            accumulate);
}
#undef GROUPS
#undef WIDTH
#undef FEW
#undef NEAR
#undef DEPTH
#undef CHUNK
