/* The matmuls of dense_passes_impl.h, for a few rows on the calling thread. Each element is summed
 * in the order of `gemm`. Included by gemm_impl.h. */
_Static_assert(DEPTH == SUM_BLOCK, "the gradients of weights and biases must share their blocks");
#define HEIGHT (VECTOR_BYTES == 64 ? BROAD_ROWS : TILE_ROWS)

/* C (rows, cols) = act(A B + bias) for contiguous A and C. B is packed as [panel][k][PANEL]. */
void NAME(packed_product)(const REAL *a, const REAL *b, const REAL *bias, int relu, REAL *c,
                          long rows, long cols, long depth) {
    for (long j = 0; j < cols; j += PANEL)
        for (long k = 0; k < depth; k += DEPTH) {
            const int is_last = k + DEPTH >= depth;
            const NAME(panel) p = {.b = b + j * depth + k * PANEL,
                                   .bias = is_last && bias ? bias + j : NULL,
                                   .a_row = depth,
                                   .a_k = 1,
                                   .b_k = PANEL,
                                   .c_row = cols,
                                   .cols = MIN(PANEL, cols - j),
                                   .depth = MIN(DEPTH, depth - k),
                                   .relu = is_last && relu,
                                   .accumulate = k > 0};
            long r = 0;
#define CALL(vectors) \
    NAME(gemm_tile)   \
    (HEIGHT, vectors, &p, a + r * depth + k, depth, 1, PANEL, c + r * cols + j, SHORT_TILE)
            for (; VECTOR_BYTES == 64 && r + HEIGHT <= rows; r += HEIGHT)
                p.cols > LANES ? CALL(2) : CALL(1);
#undef CALL
            NAME(even_tiles)(&p, a + r * depth + k, c + r * cols + j, rows - r);
        }
}

/* C (inputs, cols) = X^T B for contiguous X (rows, inputs) and B (rows, cols), with at most
 * DENSE_TILE rows. With `resumes`, the sums go on from C as if X and B had had more rows. */
void NAME(transposed_product)(const REAL *x, const REAL *b, REAL *c, long rows, long inputs,
                              long cols, int resumes) {
    if (cols == 1 && inputs > 1) { /* the transposed product fills its vectors */
        NAME(transposed_product)(b, x, c, rows, 1, inputs, resumes);
        return;
    }
    REAL packed[DENSE_TILE * PANEL] __attribute__((aligned(64)));
    for (long j = 0; j < cols; j += PANEL) {
        const NAME(panel) p = {.b = packed,
                               .c_row = cols,
                               .cols = MIN(PANEL, cols - j),
                               .depth = rows,
                               .accumulate = resumes};
        NAME(pack_panel)(b + j, cols, 1, p.cols, rows, packed);
        for (long i = 0; i < inputs; i += HEIGHT) {
#define CALL(R) \
    NAME(gemm_tile)(R, vectors, &p, x + i, 1, inputs, PANEL, c + i * cols + j, RESUMED_TILE)
            if (p.cols > LANES) {
                const int vectors = 2;
                FOR_ROWS(HEIGHT, MIN(HEIGHT, inputs - i), CALL)
            } else {
                const int vectors = 1;
                FOR_ROWS(HEIGHT, MIN(HEIGHT, inputs - i), CALL)
            }
#undef CALL
        }
    }
}
#undef HEIGHT
