/* Operations on vectors of REAL. Rows of any length are processed in whole vectors, of which the
 * last is loaded and stored in part. */
#include "lookahead.h"
#if defined(__AVX2__)
#include <immintrin.h>
#endif
#define LANES ((long)(VECTOR_BYTES / sizeof(REAL)))
#define PANEL (TILE_VECTORS * LANES)
#define PANELS(columns) CEIL_DIV(columns, PANEL)
#define PADDED(columns) (CEIL_DIV(columns, LANES) * LANES)

#if defined(__AVX2__) && VECTOR_BYTES == 32
/* Return a mask whose first `count` lanes are set, for 0 <= count <= LANES. */
ALWAYS_INLINE __m256i NAME(first_lanes)(long count) {
    static const int32_t ramp[16] = {-1, -1, -1, -1, -1, -1, -1, -1};
    return _mm256_loadu_si256((const __m256i *)(ramp + 8 - count * (REAL_BYTES / 4)));
}
#endif

/* Load the first `count` >= 1 lanes, at most all of them. The other lanes are zero. */
ALWAYS_INLINE VEC NAME(load)(const REAL *from, long count) {
    if (count >= LANES) return *(const VEC *)from;
#if defined(__AVX512F__)
    return (VEC)_mm512_maskz_loadu_ps((__mmask16)((1u << count * (REAL_BYTES / 4)) - 1), from);
#elif defined(__AVX2__) && VECTOR_BYTES == 32
    return (VEC)_mm256_maskload_ps((const float *)from, NAME(first_lanes)(count));
#else
    VEC value = {0};
#pragma GCC unroll 8
    for (int lane = 0; lane < LANES - 1; lane++)
        if (lane < count) value[lane] = from[lane];
    return value;
#endif
}

/* Store the first `count` >= 1 lanes, at most all of them. */
ALWAYS_INLINE void NAME(store)(REAL *to, VEC value, long count) {
    if (count >= LANES) {
        *(VEC *)to = value;
        return;
    }
#if defined(__AVX512F__)
    _mm512_mask_storeu_ps(to, (__mmask16)((1u << count * (REAL_BYTES / 4)) - 1), (__m512)value);
#elif defined(__AVX2__) && VECTOR_BYTES == 32
    _mm256_maskstore_ps((float *)to, NAME(first_lanes)(count), (__m256)value);
#else
#pragma GCC unroll 8
    for (int lane = 0; lane < LANES - 1; lane++)
        if (lane < count) to[lane] = value[lane];
#endif
}

/* Copy `count` elements. For the channels of one pixel, this is faster than a call of memcpy. */
ALWAYS_INLINE void NAME(copy_row)(REAL *to, const REAL *from, long count) {
    for (long i = 0; i < count; i += LANES)
        NAME(store)(to + i, NAME(load)(from + i, count - i), count - i);
}

/* Sums over rows read STRIP rows side by side, so that they stay in registers. Hardware prefetchers
 * do not follow that order, so each load also fetches the same column of a later row. */
#define STRIP 8
#define FETCH_AHEAD(address, cols) \
    __builtin_prefetch((address) + STRIP * (cols) + 2048 / REAL_BYTES, 0, 2)

/* Keep the compiler from reloading a vector for each of its uses. */
#if defined(__AVX__) && !defined(MPIDL_WIDE_VECTORS)
#define KEEP_IN_REGISTER(vector) __asm__("" : "+v"(vector))
#else
#define KEEP_IN_REGISTER(vector) (void)(vector)
#endif

/* Return sum + x * w. In unrolled AVX2 tiles, which use all registers, GCC would otherwise choose
 * instructions that overwrite a factor, and then move the sums back. */
ALWAYS_INLINE VEC NAME(multiply_add)(VEC sum, REAL x, VEC w) {
#if defined(__AVX2__) && defined(__FMA__) && VECTOR_BYTES == 32 && REAL_BYTES == 4
    __asm__("vfmadd231ps %2, %1, %0" : "+x"(sum) : "x"(_mm256_set1_ps(x)), "x"(w));
    return sum;
#else
    return sum + x * w;
#endif
}

/* Return the sum of all lanes, added in halves. */
ALWAYS_INLINE REAL NAME(sum_lanes)(VEC x) {
    IVEC lanes;
    UNROLLED(lane, LANES) lanes[lane] = lane;
    UNROLLED(level, 4)
        if (LANES >> level > 1) x += SHUFFLE(x, x, lanes ^ (MASK)(LANES >> level >> 1));
    return x[0];
}

/* Return `yes` in the lanes where `mask` is set, and `no` in the others. */
ALWAYS_INLINE VEC NAME(select)(IVEC mask, VEC yes, VEC no) {
    return (VEC)(((IVEC)yes & mask) | ((IVEC)no & ~mask));
}

/* Return max(x, 0). NaN is propagated, so that divergence is detected. */
ALWAYS_INLINE VEC NAME(rectify)(VEC x) {
    return (VEC)((IVEC)x & ~(IVEC)(x < (REAL)0));
}

/* Return the largest of `count` elements, ignoring NaN, or -infinity if there are none. */
ALWAYS_INLINE REAL NAME(maximum)(const REAL *x, long count) {
    REAL top = (REAL)-INFINITY;
    long i = 0;
    if (count >= 2 * LANES) {
        VEC even = top + (VEC){0}, odd = even;
        for (; i + 2 * LANES <= count; i += 2 * LANES) {
            const VEC a = *(const VEC *)(x + i), b = *(const VEC *)(x + i + LANES);
            even = NAME(select)((IVEC)(a > even), a, even);
            odd = NAME(select)((IVEC)(b > odd), b, odd);
        }
        even = NAME(select)((IVEC)(odd > even), odd, even);
        for (int lane = 0; lane < LANES; lane++) top = even[lane] > top ? even[lane] : top;
    }
    for (; i < count; i++) top = x[i] > top ? x[i] : top;
    return top;
}

/* Return scratch memory for `count` elements, or NULL; see mpidl_scratch. */
ALWAYS_INLINE REAL *NAME(scratch)(int slot, long count) {
    return mpidl_scratch(slot, (size_t)(count + LANES) * sizeof(REAL));
}

/* Schedule the prefetch of a submatrix that is contiguous along its rows or its columns. */
static inline void NAME(expect_matrix)(lookahead *ahead, const REAL *first, long rows, long row,
                                       long cols, long col) {
    if (col == 1)
        look_ahead(ahead, first, rows, row * REAL_BYTES, cols * REAL_BYTES);
    else if (row == 1)
        look_ahead(ahead, first, cols, col * REAL_BYTES, rows * REAL_BYTES);
}
