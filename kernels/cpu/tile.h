/* The register-tile microkernel of all matmuls: TILE_ROWS rows times one panel of columns, for
 * element type REAL.
 *
 * Each element is summed over `depth` in ascending order in one accumulator, which is then added to
 * the tile. Callers split long sums to limit rounding error, at fixed positions, so that results do
 * not depend on the other dimensions. Each *_impl.h that includes this file undefines LANES and
 * PANEL at its end. */
#define LANES ((long)(VECTOR_BYTES / sizeof(REAL)))
#define PANEL (TILE_VECTORS * LANES)
#define PANELS(columns) (((columns) + PANEL - 1) / PANEL)

/* A may be strided; the rows of the panel B and of the tile are contiguous. If `first`, the tile is
 * overwritten instead of accumulated. */
ALWAYS_INLINE void NAME(gemm_tile)(const int rows, const REAL *a, long a_row, long a_k,
                                   const REAL *b, long b_k, REAL *tile, long tile_row, long depth,
                                   int first) {
    VEC acc[TILE_ROWS][TILE_VECTORS];
    const VEC zero = {0};
#pragma GCC unroll 16
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 2
        for (int v = 0; v < TILE_VECTORS; v++) acc[r][v] = zero;
    for (long k = 0; k < depth; k++, a += a_k, b += b_k) {
        VEC w[TILE_VECTORS];
#pragma GCC unroll 2
        for (int v = 0; v < TILE_VECTORS; v++) w[v] = *(const VEC *)(b + v * LANES);
#pragma GCC unroll 16
        for (int r = 0; r < rows; r++) {
            const REAL x = a[r * a_row];
#pragma GCC unroll 2
            for (int v = 0; v < TILE_VECTORS; v++) acc[r][v] += x * w[v];
        }
    }
#pragma GCC unroll 16
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 2
        for (int v = 0; v < TILE_VECTORS; v++) {
            VEC *to = (VEC *)(tile + r * tile_row + v * LANES);
            *to = first ? acc[r][v] : (VEC)(*to + acc[r][v]);
        }
}
