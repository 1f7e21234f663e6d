/* In-register transpose of LANES x LANES blocks of REAL. */
/* Expands to f(0, s), f(1, s), ...: one argument per vector lane */
#if VECTOR_BYTES / REAL_BYTES == 16
#define EACH(f, s) EACH_OF_8(f, 0, s), EACH_OF_8(f, 8, s)
#elif VECTOR_BYTES / REAL_BYTES == 8
#define EACH(f, s) EACH_OF_8(f, 0, s)
#elif VECTOR_BYTES / REAL_BYTES == 4
#define EACH(f, s) f(0, s), f(1, s), f(2, s), f(3, s)
#else
#define EACH(f, s) f(0, s), f(1, s)
#endif
#define EACH_OF_8(f, j, s)                                                                 \
    f(j, s), f(j + 1, s), f(j + 2, s), f(j + 3, s), f(j + 4, s), f(j + 5, s), f(j + 6, s), \
        f(j + 7, s)
#define LOW(j, s) (j) & s ? LANES + (j)-s : (j)
#define HIGH(j, s) (j) & s ? LANES + (j) : (j) + s
/* Swap the elements whose row and column indices differ in bit s. */
#define SWAP(s)                                                \
    if (LANES > s) PRAGMA(GCC unroll 16)                       \
    for (int i = 0; i < LANES; i++)                            \
        if (!(i & s)) {                                        \
            const VEC a = x[i], b = x[i + s];                  \
            x[i] = SHUFFLE(a, b, ((IVEC){EACH(LOW, s)}));      \
            x[i + s] = SHUFFLE(a, b, ((IVEC){EACH(HIGH, s)})); \
        }

/* Transpose LANES vectors, taken as the rows of a square, in place. */
ALWAYS_INLINE void NAME(transpose)(VEC *x) {
#if defined(__AVX2__) && VECTOR_BYTES == 32 && REAL_BYTES == 4
    /* AVX2 has no general shuffle of two vectors, so SWAP(1) would take three instructions each. */
    UNROLLED(half, 2) {
        VEC *y = x + 4 * half;
        const __m256 a = _mm256_unpacklo_ps(y[0], y[1]), b = _mm256_unpackhi_ps(y[0], y[1]);
        const __m256 c = _mm256_unpacklo_ps(y[2], y[3]), d = _mm256_unpackhi_ps(y[2], y[3]);
        y[0] = _mm256_shuffle_ps(a, c, 0x44);
        y[1] = _mm256_shuffle_ps(a, c, 0xee);
        y[2] = _mm256_shuffle_ps(b, d, 0x44);
        y[3] = _mm256_shuffle_ps(b, d, 0xee);
    }
#else
    SWAP(1)
    SWAP(2)
#endif
    SWAP(4)
    SWAP(8)
}
#undef EACH
#undef EACH_OF_8
#undef LOW
#undef HIGH
#undef SWAP
