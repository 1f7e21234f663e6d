/* Definitions shared by all CPU kernels: the vector width of this instruction-set level, and the
 * calling convention.
 *
 * Each kernel is written once in NAME_impl.h for element type REAL, and kernels.c compiles it for
 * float and double. All arrays are C-contiguous, and images are NHWC. Functions return 0 or
 * MPIDL_NO_MEMORY. */
#pragma once
#include "../codes.h"
#include "../geometry.h"
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#ifdef _OPENMP
#include <omp.h>
#define THREAD omp_get_thread_num()
#define THREADS omp_get_num_threads()
#define IN_PARALLEL omp_in_parallel()
#else
#define THREAD 0
#define THREADS 1
#define IN_PARALLEL 0
#endif

/* Threads split the outputs, and a sum only at fixed positions, so results are bitwise independent
 * of the thread count. */
extern int mpidl_threads, mpidl_winograd;
/* The most work for which a loop stays on one thread. Tests lower it to split small arrays. */
extern long mpidl_serial_work;
void mpidl_await(const long *counter, long goal);
void mpidl_barrier(long *arrivals);
#define PRAGMA(text) _Pragma(#text)
#define PARALLEL PRAGMA(omp parallel num_threads(mpidl_threads) if (mpidl_threads > 1))
// clang-format off
#define PARALLEL_FOR(work)                                              \
    PRAGMA(omp parallel for schedule(static) num_threads(mpidl_threads) \
           if (mpidl_threads > 1 && (work) > mpidl_serial_work))
/* For loops over so many arrays that the compiler gives up testing them for overlap */
#define PARALLEL_SIMD_FOR(work)                   \
    PRAGMA(omp parallel for simd schedule(static) \
           num_threads((work) > mpidl_serial_work ? MAX(mpidl_threads, 1) : 1))
/* Run `call` for ranges of `count` items from `first` on, which divide [0, n) among the threads. */
#define PARALLEL_RANGES(work, n, call)                                   \
    const long ranges = (work) > mpidl_serial_work ? mpidl_threads : 1;  \
    PARALLEL_FOR(work)                                                   \
    for (long range = 0; range < ranges; range++) {                      \
        const long first = (n) * range / ranges;                         \
        const long count = (n) * (range + 1) / ranges - first;           \
        call;                                                            \
    }
// clang-format on
#define SHARED_FOR PRAGMA(omp for schedule(static))
/* Loop over this thread's contiguous share of [0, count), without a barrier at the end. */
#define FOR_MINE(i, count)                                                                \
    for (long i = (count) * THREAD / THREADS, end_##i = (count) * (THREAD + 1) / THREADS; \
         i < end_##i; i++)
/* Loop over registers: `count` must be a compile-time constant. */
#define UNROLLED(i, count) PRAGMA(GCC unroll 16) for (int i = 0; i < (count); i++)

/* Return the lanes `indices` of the vectors `a` and `b`, which are numbered consecutively. Indices
 * wrap around. Clang has no __builtin_shuffle. */
#ifdef __clang__
#define SHUFFLE(a, b, indices)                                                 \
    ({                                                                         \
        const __typeof__(indices) from_ = (indices);                           \
        const __auto_type first_ = (a);                                        \
        const __auto_type second_ = (b);                                       \
        __typeof__(first_ + first_) result_;                                   \
        enum { count_ = sizeof(from_) / sizeof(from_[0]) };                    \
        PRAGMA(unroll)                                                         \
        for (int i_ = 0; i_ < count_; i_++) result_[i_] =                      \
            (from_[i_] & count_ ? second_ : first_)[from_[i_] & (count_ - 1)]; \
        result_;                                                               \
    })
#else
#define SHUFFLE __builtin_shuffle
#endif

#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))
#define CEIL_DIV(a, b) (((a) + (b)-1) / (b))

/* Implementations of matmul with bfloat16 operands; see bfloat16.c. */
enum { BFLOAT16_OFF, BFLOAT16_PLAIN, BFLOAT16_AVX512, BFLOAT16_AMX };
extern int mpidl_bfloat16;

#define MPIDL_NO_MEMORY 1
enum {
    SCRATCH_GEMM,
    SCRATCH_INPUT,
    SCRATCH_OUTPUT,
    SCRATCH_WEIGHTS,
    SCRATCH_ROUNDED,
    SCRATCH_OTHER,
    SCRATCH_SLOTS
};
void *mpidl_scratch(int slot, size_t bytes);

/* Identifies a packed copy of weights: `sizes` has all that its layout depends on. See packed.c. */
enum { PACKED_MATRIX, PACKED_DIRECT, PACKED_WINOGRAD, PACKED_RECURRENT };
typedef struct {
    const void *weights;
    long layout, sizes[12];
} packing_key;
void *mpidl_find_packed(const packing_key *key, size_t bytes, int *is_packed);

#define ALWAYS_INLINE static inline __attribute__((always_inline))
#define NEVER_INLINE static __attribute__((noinline))

/* With MPIDL_WIDE_VECTORS, tests run the tiles of AVX-512 on any processor. */
#if defined(__AVX512F__) || defined(MPIDL_WIDE_VECTORS)
#define VECTOR_BYTES 64
/* 14 x 2 accumulators + 2 vectors of weights + 1 broadcast <= 32 registers  */
#define TILE_ROWS 14
#elif defined(__AVX__)
#define VECTOR_BYTES 32
#define TILE_ROWS 6 /* 6 x 2 accumulators + 2 + 1 <= 16 registers */
#else
#define VECTOR_BYTES 16
#define TILE_ROWS 6
#endif
#define TILE_VECTORS 2
/* Steps of a tile's sum per loop iteration and per prefetched cache line. With AVX2, a step is so
 * short that the loop's own instructions matter, and that memory cannot deliver a line in each. */
#define ROUND (VECTOR_BYTES == 32 ? 4 : 1)

/* Expand CALL(R) for the constant R that equals `rows`, from 1 to `most` <= 14. A tile needs its
 * number of rows at compile time to live in registers. */
#define ROW_CASE(R, most, CALL)            \
    case R:                                \
        if (R <= most) CALL(MIN(R, most)); \
        break;
// clang-format off
#define FOR_ROWS(most, rows, CALL)                                                \
    switch (rows) {                                                               \
        ROW_CASE(1, most, CALL) ROW_CASE(2, most, CALL) ROW_CASE(3, most, CALL)    \
        ROW_CASE(4, most, CALL) ROW_CASE(5, most, CALL) ROW_CASE(6, most, CALL)    \
        ROW_CASE(7, most, CALL) ROW_CASE(8, most, CALL) ROW_CASE(9, most, CALL)    \
        ROW_CASE(10, most, CALL) ROW_CASE(11, most, CALL) ROW_CASE(12, most, CALL) \
        ROW_CASE(13, most, CALL) ROW_CASE(14, most, CALL)                          \
    }
// clang-format on

/* Philox4x32-10 (Salmon et al., 2011): the words of counter c, in place, under key seed. */
ALWAYS_INLINE void philox(uint32_t c[4], long seed) {
    uint32_t k0 = (uint32_t)seed, k1 = (uint32_t)((uint64_t)seed >> 32);
    UNROLLED(round, 10) {
        const uint64_t a = 0xD2511F53ull * c[0], b = 0xCD9E8D57ull * c[2];
        const uint32_t next[4] = {(uint32_t)(b >> 32) ^ c[1] ^ k0, (uint32_t)b,
                                  (uint32_t)(a >> 32) ^ c[3] ^ k1, (uint32_t)a};
        UNROLLED(j, 4) c[j] = next[j];
        k0 += 0x9E3779B9u, k1 += 0xBB67AE85u;
    }
}
