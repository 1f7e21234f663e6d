/* Vectorizable exp, tanh and erf in double. Infinities, NaNs, signed zeros and gradual underflow
 * are as in the C library, which processors without fused multiply-add call instead.
 * The multiply-adds are explicit, so that a loop's vector and scalar parts give the same bits. */
#pragma once

#if defined(__FMA__) || defined(__aarch64__)
typedef union {
    double value;
    uint64_t bits;
} double_bits;

/* Evaluate a polynomial with up to 8 pairs of coefficients, the highest first. The odd and even
 * powers are summed separately, which halves the chain of dependent instructions. */
ALWAYS_INLINE double polynomial(double x, const int terms, const double *coefficients) {
    const double square = x * x;
    double odd = coefficients[0], even = coefficients[1];
    /* At -O1, as in attention, a loop here would keep GCC from vectorizing the caller's loop. */
#define ADD_PAIR(i)                                    \
    if (i < terms) {                                   \
        odd = fma(odd, square, coefficients[i]);       \
        even = fma(even, square, coefficients[i + 1]); \
    }
    ADD_PAIR(2) ADD_PAIR(4) ADD_PAIR(6) ADD_PAIR(8) ADD_PAIR(10) ADD_PAIR(12) ADD_PAIR(14)
#undef ADD_PAIR
    return fma(odd, x, even);
}

/* Return 2^(n - 1023), for the biased exponent n in the low 12 bits. */
ALWAYS_INLINE double power_of_two(uint64_t exponent) {
    return (double_bits){.bits = exponent << 52}.value;
}

/* Return y with exp(x) = 2^n (1 + y), and put n + bias into the low bits of `exponent`. */
ALWAYS_INLINE double reduce_exp(double x, const int bias, uint64_t *exponent) {
    static const double taylor[] = {
        1.0 / 6227020800, 1.0 / 479001600, 1.0 / 39916800, 1.0 / 3628800, 1.0 / 362880, 1.0 / 40320,
        1.0 / 5040,       1.0 / 720,       1.0 / 120,      1.0 / 24,      1.0 / 6,      1.0 / 2};
    const double rounder = 0x1.8p52 + bias; /* adding it rounds to an integer */
    const double ln2_error = 2.3190468138462996e-17;
    const double_bits rounded = {.value = fma(x, M_LOG2E, rounder)};
    const double n = rounded.value - rounder;
    const double r = fma(n, -ln2_error, fma(n, -M_LN2, x));
    *exponent = rounded.bits;
    return fma(r * r, polynomial(r, 12, taylor), r);
}

ALWAYS_INLINE double double_exp(double x) {
    uint64_t exponent;
    const double y = reduce_exp(x, 2 * 1023, &exponent);
    /* 2^n may be out of range. As two factors, it overflows or underflows only in the result. */
    const uint64_t half = exponent >> 1;
    const double factor = power_of_two(half);
    const double result = fma(y, factor, factor) * power_of_two(exponent - half);
    const double limit = x < 0 ? 0 : INFINITY;
    return fabs(x) > 746 ? limit : result;
}

ALWAYS_INLINE double double_tanh(double x) {
    uint64_t exponent;
    const double y = reduce_exp(2 * fabs(x), 1023, &exponent);
    const double power = power_of_two(exponent);
    const double excess = fma(power, y, power - 1); /* exp(2 |x|) - 1, without cancellation */
    return copysign(fabs(x) > 20 ? 1 : excess / (excess + 2), x);
}

/* Return erf(x), given bell = exp(-x^2). The polynomials are Chebyshev fits: of erf(x) / x in x^2
 * up to 1, and of erfc(x) / bell in (x - 3) / (x + 3) from 1 to 6. */
ALWAYS_INLINE double double_erf(double x, double bell) {
    static const double center[] = {
        -7.795898827002142e-10, 1.3720064546777686e-08, -1.6208483801871705e-07,
        1.6447424703317362e-06, -1.492473690741966e-05, 0.00012055294904839707,
        -0.0008548325975389692, 0.0052239776071164225,  -0.02686617064323777,
        0.11283791670945006,    -0.37612638903183543,   1.1283791670955126};
    static const double tail[] = {
        3.381355142042937e-09, 1.275581894962448e-06,   2.0135111426447427e-06,
        -8.00978093907608e-06, -1.2845780030775907e-05, 6.406279226046039e-05,
        4.525434558991009e-05, -0.0005970624964924544,  0.0007077464666941425,
        0.004269136356961225,  -0.024392499318915004,   0.07166583719747308,
        -0.15011593650077898,  0.24560380171233487,     -0.3262335600430372,
        0.17900115118138996};
    const double size = fabs(x);
    const double small = size * polynomial(size * size, 12, center);
    const double large = fma(-bell, polynomial((size - 3) / (size + 3), 16, tail), 1);
    return copysign(size < 1 ? small : size > 6 ? 1 : large, x);
}
#else
#define double_exp(x) exp(x)
#define double_tanh(x) tanh(x)
#define double_erf(x, bell) erf(x)
#endif
