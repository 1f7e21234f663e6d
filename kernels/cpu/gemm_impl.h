/* GEMM with arbitrary strides. Blocks of A and B are packed so that a tile reads memory
 * sequentially, unless the packed copy would be used only a few times. Results are bitwise
 * independent of the packing, the thread count and the number of rows: each element is summed over
 * k in ascending order, and long sums are split at fixed positions to limit rounding errors. */
#include "transpose.h"
#define DEPTH 256                           /* a panel of B of this depth stays in the L1 cache */
#define CHUNK (224 / TILE_ROWS * TILE_ROWS) /* the most rows of A that are packed at once */
#define WIDTH \
    (2048 / REAL_BYTES) /* columns of B that are packed at once; they stay in the L2 cache */
#define FEW 8           /* packing does not pay off for this few uses */

typedef struct {
    const REAL *a, *b, *bias;
    REAL *c;
    long a_row, a_k, b_k, b_col, c_row, c_col, m, n, k;
    int relu, accumulate;
    long a_next, b_next, c_next; /* offsets of the next operands in a stack, to prefetch; or 0 */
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

/* Pack `cols` <= PANEL columns of B as [k][PANEL], padded with zeros. */
void NAME(pack_panel)(const REAL *b, long b_k, long b_col, long cols, long depth, REAL *packed) {
    if (b_col == 1) {
        for (long k = 0; k < depth; k++)
            UNROLLED(v, TILE_VECTORS)
                *(VEC *)(packed + k * PANEL + v * LANES) =
                    cols > v * LANES ? NAME(load)(b + k * b_k + v * LANES, cols - v * LANES)
                                     : (VEC){0};
    } else if (b_k == 1) {
        for (long first = 0; first < PANEL; first += LANES)
            for (long k = 0; k < depth; k += LANES) {
                VEC x[LANES];
                if (first + LANES <= cols && k + LANES <= depth)
                    UNROLLED(q, LANES) x[q] = *(const VEC *)(b + (first + q) * b_col + k);
                else
                    UNROLLED(q, LANES)
                        x[q] = first + q < cols ? NAME(load)(b + (first + q) * b_col + k, depth - k)
                                                : (VEC){0};
                NAME(transpose)(x);
                UNROLLED(q, LANES)
                    if (k + q < depth) *(VEC *)(packed + (k + q) * PANEL + first) = x[q];
            }
    } else {
        for (long k = 0; k < depth; k++)
            for (long q = 0; q < PANEL; q++)
                packed[k * PANEL + q] = q < cols ? b[k * b_k + q * b_col] : 0;
    }
}

/* A product of A (rows, depth) and one panel of B, whose rows are readable in whole vectors:
 * C = act(A B + bias), plus the former C with `accumulate`. The rows of B and C are contiguous. */
typedef struct {
    const REAL *b, *bias;
    long a_row, a_k, b_k, c_row, cols, depth;
    int relu, accumulate;
    lookahead *ahead; /* may be NULL */
} NAME(panel);

/* The microkernel: `rows` rows of C in registers. Strides that are constants save registers. */
ALWAYS_INLINE void NAME(gemm_tile)(const int rows, const int vectors, const NAME(panel) * p,
                                   const REAL *a, long a_row, long a_k, long b_k, REAL *c) {
    VEC acc[TILE_ROWS][TILE_VECTORS];
    const REAL *b = p->b;
    const long c_row = p->c_row, lanes = p->cols - (vectors - 1) * LANES;
    UNROLLED(r, rows)
        UNROLLED(v, vectors) {
            acc[r][v] = (VEC){0};
            if (v * VECTOR_BYTES % 64 == 0) __builtin_prefetch(c + r * c_row + v * LANES, 1);
        }
    long step;
    const char *next = take_lines(p->ahead, p->depth, a, &step);
    for (long k = p->depth; k > 0; k--, a += a_k, b += b_k, next += step) {
        __builtin_prefetch(next, 0, 2);
        VEC w[TILE_VECTORS];
        UNROLLED(v, vectors) w[v] = *(const VEC *)(b + v * LANES);
        UNROLLED(r, rows)
            UNROLLED(v, vectors) acc[r][v] += a[r * a_row] * w[v];
    }
#define EACH_VECTOR   \
    UNROLLED(r, rows) \
        UNROLLED(v, vectors)
#define USED (v < vectors - 1 ? LANES : lanes)
    if (p->accumulate) EACH_VECTOR acc[r][v] += NAME(load)(c + r * c_row + v * LANES, USED);
    if (p->bias)
        UNROLLED(v, vectors) {
            const VEC bias = NAME(load)(p->bias + v * LANES, USED);
            UNROLLED(r, rows) acc[r][v] += bias;
        }
    if (p->relu) EACH_VECTOR acc[r][v] = NAME(rectify)(acc[r][v]);
    EACH_VECTOR NAME(store)(c + r * c_row + v * LANES, acc[r][v], USED);
#undef EACH_VECTOR
#undef USED
}

/* Compute up to TILE_ROWS rows of a product with a panel. */
static void NAME(any_tile)(const NAME(panel) * p, const REAL *a, REAL *c, long rows) {
#define CALL(R) NAME(gemm_tile)(R, vectors, p, a, a_row, p->a_k, p->b_k, c)
    if (p->cols <= LANES) {
        const int vectors = 1;
        const long a_row = p->a_row;
        FOR_ROWS(TILE_ROWS, rows, CALL)
    } else if (p->a_row != 1) {
        const int vectors = 2;
        const long a_row = p->a_row;
        FOR_ROWS(TILE_ROWS, rows, CALL)
    } else if (rows == TILE_ROWS && p->a_k == TILE_ROWS && p->b_k == PANEL) {
        NAME(gemm_tile)(TILE_ROWS, 2, p, a, 1, TILE_ROWS, PANEL, c);
    } else {
        const int vectors = 2;
        const long a_row = 1;
        FOR_ROWS(TILE_ROWS, rows, CALL)
    }
#undef CALL
}

/* Compute a product with a panel in tiles of equal height, since a low tile is slow. */
static void NAME(even_tiles)(const NAME(panel) * p, const REAL *a, REAL *c, long rows) {
    const long tiles = CEIL_DIV(rows, TILE_ROWS), height = tiles ? rows / tiles : 0,
               taller = rows - height * tiles;
    for (long t = 0; t < tiles; t++) {
        const long count = height + (t < taller);
        NAME(any_tile)(p, a, c, count);
        a += count * p->a_row, c += count * p->c_row;
    }
}

/* C (rows, cols) = A B, or C += A B, for operands in the cache: one thread and no packing. The rows
 * of B and C are contiguous, and those of B must be readable in whole vectors. */
void NAME(panel_product)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, REAL *c,
                         long c_row, long rows, long cols, long depth, int accumulate,
                         lookahead *ahead) {
    for (long j = 0; j < cols; j += PANEL) {
        const NAME(panel) p = {b + j, NULL, a_row,      a_k,  b_k, c_row, MIN(PANEL, cols - j),
                               depth, 0,    accumulate, ahead};
        NAME(even_tiles)(&p, a, c + j, rows);
    }
}

/* Compute a tile of a C whose rows are not contiguous, by way of a copy. */
static void NAME(strided_tile)(const NAME(gemm_t) * g, NAME(panel) p, const REAL *a, REAL *c,
                               long rows) {
    REAL tile[TILE_ROWS * PANEL];
    p.c_row = PANEL;
    for (long r = 0; p.accumulate && r < rows; r++)
        for (long q = 0; q < p.cols; q++) tile[r * PANEL + q] = c[r * g->c_row + q * g->c_col];
    NAME(any_tile)(&p, a, tile, rows);
    for (long r = 0; r < rows; r++)
        for (long q = 0; q < p.cols; q++) c[r * g->c_row + q * g->c_col] = tile[r * PANEL + q];
}

/* A block of the product: rows [i, i + rows), columns [j, j + cols), and [k, k + depth) of the sum.
 */
typedef struct {
    long i, rows, j, cols, k, depth;
} NAME(gemm_block);

/* Compute one block. An operand that is used only a few times is read unpacked. B is packed if
 * `packs_b`, and otherwise by an earlier call. */
static void NAME(multiply_block)(const NAME(gemm_t) * g, NAME(gemm_block) x, REAL *packed_a,
                                 REAL *packed_b, int packs_b, lookahead *ahead) {
    /* Lines that are a multiple of 2 KiB apart evict each other from the L1 cache. */
    const int collides =
        MAX(g->a_row, g->a_k) * REAL_BYTES % 2048 == 0 && (g->a_k == 1 || x.cols > 2 * PANEL);
    const int keep_a = x.cols <= FEW * PANEL && (g->a_row == 1 || g->a_k == 1) && !collides;
    const int keep_b = g->m <= 2 * TILE_ROWS && g->b_col == 1; /* its rows are strided */
    const int last = x.k + x.depth == g->k;
    const REAL *a = keep_a ? g->a + x.i * g->a_row + x.k * g->a_k : packed_a;
    const long a_tile = keep_a ? g->a_row : x.depth; /* per row, from one tile to the next */
    if (!keep_a) NAME(pack_a)(g, x.i, x.rows, x.k, x.depth, packed_a);
    if (packs_b && !keep_b &&
        g->b_col == 1) { /* in the order of memory, which prefetchers follow */
        for (long k = 0; k < x.depth; k += NEAR)
            for (long j = 0; j < x.cols; j += PANEL)
                NAME(pack_panel)
                (g->b + (x.k + k) * g->b_k + x.j + j, g->b_k, 1, MIN(PANEL, x.cols - j),
                 MIN(NEAR, x.depth - k), packed_b + j * x.depth + k * PANEL);
        packs_b = 0;
    }
    for (long j = x.j; j < x.j + x.cols; j += PANEL, packed_b += PANEL * x.depth) {
        const long cols = MIN(PANEL, x.j + x.cols - j);
        const int as_is = keep_b && cols % LANES == 0;
        const REAL *b = g->b + x.k * g->b_k + j * g->b_col;
        const NAME(panel) p = {as_is ? b : packed_b,
                               last && g->bias ? g->bias + j : NULL,
                               keep_a ? g->a_row : 1,
                               keep_a ? g->a_k : TILE_ROWS,
                               as_is ? g->b_k : PANEL,
                               g->c_row,
                               cols,
                               x.depth,
                               last && g->relu,
                               x.k > 0 || g->accumulate,
                               ahead};
        REAL *c = g->c + x.i * g->c_row + j * g->c_col;
        if (packs_b && !as_is) NAME(pack_panel)(b, g->b_k, g->b_col, cols, x.depth, packed_b);
        if (keep_a && g->c_col == 1) {
            NAME(even_tiles)(&p, a, c, x.rows);
            continue;
        }
        for (long t = 0; t < x.rows; t += TILE_ROWS)
            if (g->c_col == 1)
                NAME(any_tile)(&p, a + t * a_tile, c + t * g->c_row, MIN(TILE_ROWS, x.rows - t));
            else
                NAME(strided_tile)
                (g, p, a + t * a_tile, c + t * g->c_row, MIN(TILE_ROWS, x.rows - t));
    }
}

/* Compute the rows [i0, i1) and columns [j0, j1) of C on the calling thread. While one block is
 * multiplied, the operands of the next are prefetched. */
static int NAME(gemm_part)(const NAME(gemm_t) * g, long i0, long i1, long j0, long j1) {
    const long part_a = CHUNK * DEPTH + PANEL; /* plus the spill of pack_rows */
    REAL *packed =
        NAME(scratch)(SCRATCH_GEMM, part_a + PANELS(MIN(j1 - j0, WIDTH)) * PANEL * DEPTH);
    if (!packed) return MPIDL_NO_MEMORY;
    const long chunk = g->a_row == 1 ? CHUNK : CHUNK / 2 / TILE_ROWS * TILE_ROWS;
    NAME(gemm_block) x = {i0, MIN(chunk, i1 - i0), j0, MIN(WIDTH, j1 - j0), 0, MIN(DEPTH, g->k)};
    while (x.rows > 0 && x.cols > 0) {
        NAME(gemm_block) next = x;
        if ((next.i += chunk) >= i1) next.i = i0, next.k += DEPTH;
        if (next.k && next.k >= g->k) next.k = 0, next.j += WIDTH;
        next.rows = MIN(chunk, i1 - next.i), next.cols = MIN(WIDTH, j1 - next.j),
        next.depth = MIN(DEPTH, g->k - next.k);
        lookahead ahead;
        ahead.count = ahead.current = 0;
        if (next.cols > 0) {
            NAME(expect_matrix)
            (&ahead, g->a + next.i * g->a_row + next.k * g->a_k, next.rows, g->a_row, next.depth,
             g->a_k);
            if (next.i == i0)
                NAME(expect_matrix)
                (&ahead, g->b + next.k * g->b_k + next.j * g->b_col, next.depth, g->b_k, next.cols,
                 g->b_col);
            if (next.i != x.i || next.j != x.j)
                NAME(expect_matrix)
                (&ahead, g->c + next.i * g->c_row + next.j * g->c_col, next.rows, g->c_row,
                 next.cols, g->c_col);
        }
        if (next.cols <= 0 && g->c_next) {
            if (g->a_next)
                NAME(expect_matrix)
                (&ahead, g->a + g->a_next, MIN(chunk, g->m), g->a_row, MIN(DEPTH, g->k), g->a_k);
            if (g->b_next)
                NAME(expect_matrix)
                (&ahead, g->b + g->b_next, MIN(DEPTH, g->k), g->b_k, MIN(WIDTH, g->n), g->b_col);
            NAME(expect_matrix)
            (&ahead, g->c + g->c_next, MIN(chunk, g->m), g->c_row, MIN(WIDTH, g->n), g->c_col);
        }
        NAME(multiply_block)(g, x, packed, packed + part_a, x.i == i0, &ahead);
        x = next;
    }
    return 0;
}

static int NAME(run_gemm)(NAME(gemm_t) g) {
    /* Transpose C if that makes its rows contiguous, or fills vectors that are mostly empty. */
    const int is_narrow = 4 * g.n <= LANES && g.m >= LANES && g.a_row == 1 && g.k >= LANES;
    if (((g.c_col != 1 && g.c_row == 1) || is_narrow) && !g.bias)
        g = (NAME(gemm_t)){g.b,   g.a,     NULL,         g.c,      g.b_col,  g.b_k,
                           g.a_k, g.a_row, g.c_col,      g.c_row,  g.n,      g.m,
                           g.k,   g.relu,  g.accumulate, g.b_next, g.a_next, g.c_next};
    if (mpidl_threads == 1 || g.m * g.n * g.k < 1 << 19 || IN_PARALLEL)
        return NAME(gemm_part)(&g, 0, g.m, 0, g.n);
    int failed = 0;
    PARALLEL { /* each thread takes a part of the longer side of C */
        const long panels = PANELS(g.n), me = THREAD, all = THREADS;
        if (g.m > g.n ? NAME(gemm_part)(&g, g.m * me / all, g.m * (me + 1) / all, 0, g.n)
                      : NAME(gemm_part)(&g, 0, g.m, panels * me / all * PANEL,
                                        MIN(panels * (me + 1) / all * PANEL, g.n)))
            failed = MPIDL_NO_MEMORY;
    }
    return failed;
}

/* C (m, n) = act(A (m, k) B (k, n) + bias (n)), or C += with accumulate. All strides in elements,
 * any; bias may be NULL. */
int NAME(gemm_exact)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, long b_col,
                     REAL *c, long c_row, long c_col, const REAL *bias, long m, long n, long k,
                     int relu, int accumulate) {
    return NAME(run_gemm)((NAME(gemm_t)){a, b, bias, c, a_row, a_k, b_k, b_col, c_row, c_col, m, n,
                                         k, relu, accumulate});
}

static void NAME(negate)(const NAME(gemm_t) * g) {
    for (long r = 0; r < g->m; r++)
        for (long q = 0; q < g->n; q++) g->c[r * g->c_row + q * g->c_col] *= -1;
}

/* C[i] = A[i] B[i] for i < count, never rounded to bfloat16. With `sign` 1 or -1, add the product
 * to C or subtract it. */
int NAME(gemm_each)(const REAL *a, long a_next, long a_row, long a_k, const REAL *b, long b_next,
                    long b_k, long b_col, REAL *c, long c_next, long c_row, long c_col, long count,
                    long m, long n, long k, int sign) {
    int failed = 0;
    PARALLEL_FOR(count < mpidl_threads ? 0 : count * m * n * k / 16)
    for (long i = 0; i < count; i++) {
        const NAME(gemm_t) g = {a + i * a_next,
                                b + i * b_next,
                                NULL,
                                c + i * c_next,
                                a_row,
                                a_k,
                                b_k,
                                b_col,
                                c_row,
                                c_col,
                                m,
                                n,
                                k,
                                0,
                                sign != 0,
                                a_next,
                                b_next,
                                i + 1 < count ? c_next : 0};
        if (sign < 0) NAME(negate)(&g); /* C - A B = -(-C + A B) */
        if (NAME(run_gemm)(g)) failed = MPIDL_NO_MEMORY;
        if (sign < 0) NAME(negate)(&g);
    }
    return failed;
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
