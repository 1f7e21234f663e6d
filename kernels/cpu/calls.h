/* Functions that kernel families call across files, for element type REAL. */
#include "correlation.h"
#include "lookahead.h"

int NAME(gemm)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, long b_col, REAL *c,
               long c_row, long c_col, const REAL *bias, long m, long n, long k, int relu,
               int accumulate);
int NAME(gemm_exact)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, long b_col,
                     REAL *c, long c_row, long c_col, const REAL *bias, long m, long n, long k,
                     int relu, int accumulate);
void NAME(pack_panel)(const REAL *b, long b_k, long b_col, long cols, long depth, REAL *packed);
void NAME(panel_product)(const REAL *a, long a_row, long a_k, const REAL *b, long b_k, REAL *c,
                         long c_row, long rows, long cols, long depth, int accumulate,
                         lookahead *ahead);
int NAME(column_sums)(const REAL *x, REAL *sums, long rows, long cols);

/* For dense_passes_impl.h; none of these starts threads. */
#define DENSE_TILE 64 /* rows; a multiple of STRIP that divides SUM_BLOCK */
void NAME(packed_product)(const REAL *a, const REAL *b, const REAL *bias, int relu, REAL *c,
                          long rows, long cols, long depth);
void NAME(transposed_product)(const REAL *x, const REAL *b, REAL *c, long rows, long inputs,
                              long cols, int resumes);
void NAME(act_forward_serial)(const REAL *x, REAL *y, long n, int kind);
void NAME(act_backward_serial)(const REAL *dy, const REAL *x, const REAL *y, REAL *dx, long n,
                               int kind);
void NAME(ramp_forward_serial)(const REAL *x, REAL *y, long n, double low, double high,
                               double leak);
void NAME(ramp_backward_serial)(const REAL *dy, const REAL *x, REAL *dx, long n, double low,
                                double high, double leak);
void NAME(cross_entropy_serial)(const REAL *logits, const int64_t *labels, REAL *loss,
                                REAL *dlogits, uint8_t *hit, long rows, long classes, double scale,
                                double smoothing);
void NAME(pair_loss_serial)(const REAL *x, const REAL *target, REAL *loss, REAL *dx, long rows,
                            long cols, double scale, int kind, double delta);

/* The three algorithms that compute a correlation, and the gradient of its weights. */
#define CORRELATION_ALGORITHM(name)                                                               \
    int NAME(name)(const correlation *p, const REAL *x, const REAL *w, const REAL *bias, REAL *y, \
                   int relu);                                                                     \
    int NAME(name##_weights)(const correlation *p, const REAL *x, const REAL *dy, REAL *dw);
CORRELATION_ALGORITHM(direct)
CORRELATION_ALGORITHM(depthwise)
CORRELATION_ALGORITHM(winograd)
int NAME(depthwise_is_faster)(const correlation *p);
int NAME(winograd_is_faster)(const correlation *p);
