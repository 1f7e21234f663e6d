/* gemm_check COUNT: compare drawn matmuls with three plain loops. The operands are small integers,
 * so all sums are exact. Each array has its own allocation, so that sanitizers notice overruns. */
#define FAMILY "gemm_impl.h"
#define mpidl_scratch exact_scratch
#include "kernels.c"
#include "packed.c"
#include <stdio.h>

void *exact_scratch(int slot, size_t bytes) {
    static __thread void *memory[SCRATCH_SLOTS];
    free(memory[slot]);
    return posix_memalign(memory + slot, 64, bytes) ? NULL : memory[slot];
}

typedef struct {
    REAL *at;
    long row, col, size;
} matrix;

static matrix draw_matrix(long rows, long cols, int is_transposed, long gap) {
    matrix x = {NULL, is_transposed ? 1 : cols + gap, is_transposed ? rows + gap : 1};
    x.size = (rows - 1) * x.row + (cols - 1) * x.col + 1;
    x.at = malloc(x.size * sizeof(REAL));
    for (long i = 0; i < x.size; i++) x.at[i] = rand() % 9 - 4;
    return x;
}

/* Return a size near a multiple of a tile, a panel or a block. */
static long draw_size(void) {
    static const long edges[] = {2, 8, 16, 30, 32, 48, 64, 96, 112, 192, 256, 384, 400, 520, 790};
    return edges[rand() % (sizeof edges / sizeof *edges)] + rand() % 3 - 1;
}

enum { PLAIN, ACCUMULATED, BIASED, CACHED, AFFINE, IN_PANELS, KINDS };

static int is_right(long m, long n, long k, int kind) {
    if (kind == IN_PANELS) n = rand() % 2 ? PANEL : PADDED(n);
    const int is_free = kind < AFFINE;
    const long gap = is_free ? rand() % 2 * 3 : 0;
    const matrix a = draw_matrix(m, k, kind != AFFINE && rand() % 2, gap),
                 b = draw_matrix(k, n, is_free && rand() % 2, gap),
                 c = draw_matrix(m, n, is_free && rand() % 5 == 0, gap),
                 addend = draw_matrix(m, n, 0, 0), bias = draw_matrix(1, n, 0, 0);
    REAL *expected = memcpy(malloc(c.size * sizeof(REAL)), c.at, c.size * sizeof(REAL));
    for (long i = 0; i < m; i++)
        for (long j = 0; j < n; j++) {
            REAL sum = 0, *out = expected + i * c.row + j * c.col;
            for (long q = 0; q < k; q++)
                sum += a.at[i * a.row + q * a.col] * b.at[q * b.row + j * b.col];
            if (kind == ACCUMULATED || kind == IN_PANELS) sum += *out;
            if (kind == BIASED) sum = MAX(sum + bias.at[j], 0);
            if (kind == AFFINE) sum = (sum + 1) * bias.at[j] + addend.at[i * n + j];
            *out = sum;
        }
    packed_cache *cache = aligned_alloc(64, 8 << 20);
    mpidl_clear_packed(cache, 8 << 20, (uintptr_t)b.at, b.size * sizeof(REAL), 0, 0);
    mpidl_select_packed(kind == CACHED ? cache : NULL);
    if (kind == CACHED) /* a single row packs B for other tiles */
        NAME(gemm_exact)(a.at, a.row, a.col, b.at, b.row, b.col, c.at, c.row, c.col, NULL, 1, n, k,
                         0, 0);
    if (kind == AFFINE)
        NAME(gemm_affine)(a.at, b.at, bias.at, bias.at, addend.at, c.at, m, n, k, 0);
    else if (kind == IN_PANELS)
        NAME(panel_product)(a.at, a.row, a.col, b.at, b.row, c.at, c.row, m, n, k, 1, NULL);
    else
        NAME(gemm_exact)(a.at, a.row, a.col, b.at, b.row, b.col, c.at, c.row, c.col,
                         kind == BIASED ? bias.at : NULL, m, n, k, kind == BIASED,
                         kind == ACCUMULATED);
    long wrong = 0;
    for (long i = 0; i < c.size; i++) wrong += c.at[i] != expected[i];
    free(a.at), free(b.at), free(c.at), free(addend.at), free(bias.at), free(expected), free(cache);
    return !wrong;
}

int main(int count, char **words) {
    for (int done = 0; count == 2 && done < atoi(words[1]);) {
        const long m = draw_size(), n = draw_size(), k = draw_size();
        const int kind = rand() % KINDS;
        if (m * n * k > 1 << 23) continue;
        mpidl_threads = 1 + done++ % 3;
        if (!is_right(m, n, k, kind)) {
            printf("wrong: m %ld, n %ld, k %ld, kind %d, case %d\n", m, n, k, kind, done);
            return 1;
        }
    }
    return count != 2;
}
