/* Activations and their gradients, and dropout. */
#include "activations.h"

/* y[i] = f(x[i]), and dx[i] = dy[i] * slope(from[i]), for all i < n. */
#define MAP(f, x, y, n) \
    for (long i = 0; i < (n); i++) (y)[i] = f((x)[i])
#define MAP_SLOPE(slope, dy, from, dx, n) \
    for (long i = 0; i < (n); i++) (dx)[i] = (dy)[i] * slope((from)[i])

void NAME(act_forward_serial)(const REAL *x, REAL *y, long n, int kind) {
    switch (kind) {
    case ACT_RELU: MAP(NAME(relu), x, y, n); break;
    case ACT_GELU: MAP(NAME(gelu), x, y, n); break;
    case ACT_GELU_TANH: MAP(NAME(gelu_tanh), x, y, n); break;
    case ACT_SILU: MAP(NAME(silu), x, y, n); break;
    case ACT_TANH: MAP(NAME(fast_tanh), x, y, n); break;
    case ACT_HARD_SIGMOID: MAP(NAME(hard_sigmoid), x, y, n); break;
    case ACT_HARD_SWISH: MAP(NAME(hard_swish), x, y, n); break;
    default: MAP(NAME(sigmoid), x, y, n);
    }
}

int NAME(act_forward)(const REAL *x, REAL *y, long n, int kind) {
    PARALLEL_RANGES(n * 8, n, NAME(act_forward_serial)(x + first, y + first, count, kind))
    return 0;
}

/* dx = dy * act'(x), from the input x and the output y; dx may be dy or x. */
void NAME(act_backward_serial)(const REAL *dy, const REAL *x, const REAL *y, REAL *dx, long n,
                               int kind) {
    switch (kind) {
    case ACT_RELU: MAP_SLOPE(NAME(relu_slope), dy, y, dx, n); break;
    case ACT_GELU: MAP_SLOPE(NAME(gelu_slope), dy, x, dx, n); break;
    case ACT_GELU_TANH: MAP_SLOPE(NAME(gelu_tanh_slope), dy, x, dx, n); break;
    case ACT_SILU: MAP_SLOPE(NAME(silu_slope), dy, x, dx, n); break;
    case ACT_TANH: MAP_SLOPE(NAME(tanh_slope), dy, y, dx, n); break;
    case ACT_HARD_SIGMOID: MAP_SLOPE(NAME(hard_sigmoid_slope), dy, y, dx, n); break;
    case ACT_HARD_SWISH: MAP_SLOPE(NAME(hard_swish_slope), dy, x, dx, n); break;
    default: MAP_SLOPE(NAME(sigmoid_slope), dy, y, dx, n);
    }
}

int NAME(act_backward)(const REAL *dy, const REAL *x, const REAL *y, REAL *dx, long n, int kind) {
    PARALLEL_RANGES(
        n * 8, n,
        NAME(act_backward_serial)(dy + first, x + first, y + first, dx + first, count, kind))
    return 0;
}

/* y = ramp(x); see activations.h. y may be x. */
void NAME(ramp_forward_serial)(const REAL *x, REAL *y, long n, double low, double high,
                               double leak) {
    const NAME(ramp_t) f = {(REAL)low, (REAL)high, (REAL)leak};
    for (long i = 0; i < n; i += LANES)
        NAME(store)(y + i, NAME(ramp)(NAME(load)(x + i, n - i), f), n - i);
}

int NAME(ramp_forward)(const REAL *x, REAL *y, long n, double low, double high, double leak) {
    PARALLEL_RANGES(n, n, NAME(ramp_forward_serial)(x + first, y + first, count, low, high, leak))
    return 0;
}

/* dx = dy * ramp'(x). dx may be dy or x. */
void NAME(ramp_backward_serial)(const REAL *dy, const REAL *x, REAL *dx, long n, double low,
                                double high, double leak) {
    const NAME(ramp_t) f = {(REAL)low, (REAL)high, (REAL)leak};
    for (long i = 0; i < n; i += LANES)
        NAME(store)
        (dx + i, NAME(ramp_gradient)(NAME(load)(dy + i, n - i), NAME(load)(x + i, n - i), f),
         n - i);
}

int NAME(ramp_backward)(const REAL *dy, const REAL *x, REAL *dx, long n, double low, double high,
                        double leak) {
    PARALLEL_RANGES(
        n, n, NAME(ramp_backward_serial)(dy + first, x + first, dx + first, count, low, high, leak))
    return 0;
}

/* y = x / keep for kept elements, else 0. `drawn` holds seed, step and part. Element i uses word i
 * % 4 of Philox4x32-10 (Salmon et al., 2011) with counter (i / 4, step, stream + part) and key
 * seed. The mask is thus the same in both passes and on every device, without being stored. */
int NAME(dropout)(const REAL *x, REAL *y, long n, double keep, const long *drawn, long stream) {
    const long seed = drawn[0], step = drawn[1];
    const REAL scale = (REAL)(1 / keep);
    const uint32_t limit = keep >= 1 ? 0xffffffffu : (uint32_t)(keep * 4294967296.0);
    const uint32_t part = (uint32_t)(stream + drawn[2]);
    enum { GROUPS = 64 };
    PARALLEL_FOR(n * 8)
    for (long first = 0; first < n; first += 4 * GROUPS) {
        /* first / 4 is a multiple of GROUPS, so adding a group does not carry into the high word */
        const uint32_t low = (uint32_t)(first / 4), high = (uint32_t)((uint64_t)(first / 4) >> 32);
        uint32_t words[4 * GROUPS];
        for (int group = 0; group < GROUPS; group++) {
            uint32_t c[4] = {low + (uint32_t)group, high, (uint32_t)step, part};
            philox(c, seed);
            UNROLLED(j, 4) words[4 * group + j] = c[j];
        }
        const long count = MIN(4 * GROUPS, n - first);
#pragma omp simd
        for (long i = 0; i < count; i++) {
            const REAL kept = x[first + i] * scale;
            y[first + i] = words[i] < limit ? kept : 0;
        }
    }
    return 0;
}
