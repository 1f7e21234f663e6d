/* Vectorizable exp, log, tanh, erf and sine, and blocked summation. float uses polynomials
 * and rational functions (relative error below 5e-7), and double uses double_math.h or, for log and
 * sine, the C library. Included by the *_impl.h files that need them. */
#include "double_math.h"

/* Sums over many rows are accumulated in blocks. A single float accumulator drops late terms: the
 * sum of a million equal numbers is off by 1 %. */
#define SUM_BLOCK 256
ALWAYS_INLINE void NAME(carry)(REAL *sums, double *total, long count) {
    for (long i = 0; i < count; i++) {
        total[i] += (double)sums[i];
        sums[i] = 0;
    }
}

/* Return exp(x). In float, x must be NaN or within [-87, 88]; other results are arbitrary. */
ALWAYS_INLINE REAL NAME(bounded_exp)(REAL given) {
    if (sizeof(REAL) == 8) return (REAL)double_exp((double)given);
    /* Adding this number rounds to an integer, and leaves its biased exponent in the low bits. */
    const float x = (float)given, rounder = 0x1.8p23f + 127;
    union {
        float f;
        uint32_t i;
    } power = {.f = x * 1.44269504f + rounder};
    const float n = power.f - rounder, r = (x - n * 0.693359375f) + n * 2.12194440e-4f;
    float p = 1.9875691500e-4f; /* Cephes' expf (Moshier, 1984) */
    p = p * r + 1.3981999507e-3f;
    p = p * r + 8.3334519073e-3f;
    p = p * r + 4.1665795894e-2f;
    p = p * r + 1.6666665459e-1f;
    p = p * r + 5.0000001201e-1f;
    power.i <<= 23;
    return (REAL)(((p * r + 1.0f) * r + 1.0f) * power.f);
}

ALWAYS_INLINE REAL NAME(fast_exp)(REAL x) {
    if (sizeof(REAL) == 8) return (REAL)double_exp((double)x);
    x = x < -87 ? -87 : x; /* keeps a NaN */
    return NAME(bounded_exp)(x > 88 ? 88 : x);
}

/* Return x P(x^2) / Q(x^2), for an odd function that is 1 in float from `end` on. The coefficients
 * minimize the largest relative error on [0, end], and start with the constant ones. */
ALWAYS_INLINE REAL NAME(saturating)(REAL given, float end, const int terms, const float *p,
                                    const float *q) {
    const float x = (float)given;
    const float square = x * x;
    float above = p[terms - 1], below = q[terms - 1];
    UNROLLED(i, terms - 1)
        above = above * square + p[terms - 2 - i], below = below * square + q[terms - 2 - i];
    /* Rounding errors must not leave [-1, 1], nor keep the function from reaching its limits. */
    const float y = x * above / below;
    const int is_saturated = (fabsf(x) >= end) | (fabsf(y) > 0.9999997f); /* not for a NaN */
    return is_saturated ? copysignf(1, x) : y;
}

ALWAYS_INLINE REAL NAME(fast_tanh)(REAL x) {
    if (sizeof(REAL) == 8) return (REAL)double_tanh((double)x);
    static const float p[] = {1, 0.133810269f, 3.49558962e-3f, 2.06091055e-5f, 1.33546907e-8f};
    static const float q[] = {1, 0.467143425f, 2.5876988e-2f, 3.2856372e-4f, 7.77657089e-7f};
    return NAME(saturating)(x, 9, 5, p, q);
}

ALWAYS_INLINE REAL NAME(fast_erf)(REAL x) {
    if (sizeof(REAL) == 8) return (REAL)double_erf((double)x, double_exp(-(double)x * x));
    static const float p[] = {1.12837915f,    0.190406984f,  5.27487966e-2f,
                              3.76564052e-3f, 2.8488349e-4f, 2.05008636e-6f};
    static const float q[] = {
        1, 0.502076537f, 0.11410933f, 1.49692636e-2f, 1.16254166e-3f, 3.80917455e-5f};
    return NAME(saturating)(x, 3.92f, 6, p, q);
}

/* Logarithm of a normal number; Cephes' logf (Moshier, 1984) for float. */
ALWAYS_INLINE REAL NAME(fast_log)(REAL x) {
    if (sizeof(REAL) == 8) return (REAL)log((double)x);
    union {
        float f;
        int32_t i;
    } bits = {.f = (float)x};
    const int32_t exponent = (bits.i - 0x3f3504f3) >> 23; /* mantissas from sqrt(1/2) to sqrt(2) */
    bits.i -= exponent << 23;
    const float r = bits.f - 1.0f, e = (float)exponent;
    float p = 7.0376836292e-2f;
    p = p * r - 1.1514610310e-1f;
    p = p * r + 1.1676998740e-1f;
    p = p * r - 1.2420140846e-1f;
    p = p * r + 1.4249322787e-1f;
    p = p * r - 1.6668057665e-1f;
    p = p * r + 2.0000714765e-1f;
    p = p * r - 2.4999993993e-1f;
    p = p * r + 3.3333331174e-1f;
    return (REAL)(r - 0.5f * r * r + p * r * r * r + e * 0.693147181f);
}

/* sin(2 pi t) for t within -1/4 and 1/4: the series, to 6e-8 for float. */
ALWAYS_INLINE REAL NAME(sine_of_turn)(REAL t) {
    if (sizeof(REAL) == 8) return (REAL)sin(6.283185307179586 * (double)t);
    const REAL x = (REAL)6.28318531 * t, s = x * x;
    return x * (1 + s * ((REAL)-1.66666667e-1 +
                         s * ((REAL)8.33333333e-3 +
                              s * ((REAL)-1.98412698e-4 +
                                   s * ((REAL)2.75573192e-6 - s * (REAL)2.50521084e-8)))));
}

ALWAYS_INLINE REAL NAME(sigmoid)(REAL x) {
    const REAL a = sizeof(REAL) == 4 ? -fabsf((float)x) : (REAL)-fabs((double)x);
    const REAL e = NAME(bounded_exp)(sizeof(REAL) == 4 && a < -87 ? -87 : a), small = e / (1 + e);
    return x < 0 ? small : 1 - small;
}
