/* Wrappers for the x86-64 int8 and bfloat16 dot-product instructions. With -DMPIDL_MODEL they are
 * emulated in plain C, so that the kernels can be tested on any processor. Volume 2 of Intel's
 * Software Developer's Manual specifies each instruction, including its summation order and its
 * flushing of subnormals, under the name given in the comments. */
#pragma once
#include "half.h"
#include "mpidl.h"

#if defined(MPIDL_MODEL) || (defined(__AVX2__) && !defined(__clang__) && __GNUC__ >= 11)
#define HAS_DOTS 1
#endif
#if defined(HAS_DOTS) && (defined(MPIDL_MODEL) || defined(__AVX512F__))
#define HAS_WIDE_DOTS 1 /* 512-bit vectors and AMX tiles */
#endif
#if defined(HAS_DOTS) && (defined(MPIDL_MODEL) || !defined(__AVX512F__))
#define HAS_VEX_DOTS 1 /* 256-bit vectors, for processors without AVX-512 */
#endif

/* Features supported by both the processor and the operating system; see processor.c. */
enum { HAS_AVX_VNNI = 1, HAS_AVX512_VNNI = 2, HAS_AVX512_BF16 = 4, HAS_AMX = 8 };
int mpidl_dots(void);

typedef float floats16 __attribute__((vector_size(64), aligned(4), may_alias));
typedef int32_t ints16 __attribute__((vector_size(64), aligned(4), may_alias));
typedef int16_t shorts32 __attribute__((vector_size(64)));
typedef int32_t ints8 __attribute__((vector_size(32), aligned(4), may_alias));

/* Tile registers of 16 rows of 64 bytes. All eight have this shape between TILES_BEGIN and
 * TILES_END. */
#define TILE_SHAPE                              \
    {.palette = 1,                              \
     .bytes = {64, 64, 64, 64, 64, 64, 64, 64}, \
     .rows = {16, 16, 16, 16, 16, 16, 16, 16}}
typedef struct {
    uint8_t palette, start, unused[14];
    uint16_t bytes[16];
    uint8_t rows[16];
} tile_shape;

#if defined(HAS_DOTS) && !defined(MPIDL_MODEL)
/* Inline assembly, because with intrinsics GCC copies every accumulator in every iteration. */

/* VPDPBUSD: each sum of 32 bits += x[0] w[0] + ... + x[3] w[3], unsigned times signed bytes. */
#define DOT_BYTES(sum, x, w) __asm__("vpdpbusd %2, %1, %0" : "+v"(sum) : "v"(x), "v"(w))
/* w is a memory operand to save registers. */
#define DOT_BYTES_8(sum, x, w) __asm__("%{vex%} vpdpbusd %2, %1, %0" : "+x"(sum) : "x"(x), "m"(w))
/* VDPBF16PS: each sum += x[1] w[1], then += x[0] w[0]. */
#define DOT_BF16(sum, x, w) __asm__("vdpbf16ps %2, %1, %0" : "+v"(sum) : "v"(x), "v"(w))
/* VCVTNE2PS2BF16: 16 numbers of `low`, then 16 of `high`, rounded. */
#define ROUND_BF16(to, low, high) \
    __asm__("vcvtne2ps2bf16 %1, %2, %0" : "=v"(to) : "v"(low), "v"(high))

#define TILES_BEGIN(shape) __asm__ volatile("ldtilecfg %0" ::"m"(shape))
#define TILES_END() __asm__ volatile("tilerelease")
#define TILE_ZERO(t) __asm__ volatile("tilezero %%tmm" #t::)
#define TILE_LOAD(t, from, stride) \
    __asm__ volatile("tileloadd (%0,%1,1), %%tmm" #t::"r"(from), "r"((long)(stride)) : "memory")
#define TILE_STORE(t, to, stride)                                                       \
    __asm__ volatile("tilestored %%tmm" #t ", (%0,%1,1)" ::"r"(to), "r"((long)(stride)) \
                     : "memor"                                                          \
                       "y")
/* TDPBF16PS: tile c += a b, where the rows of b hold pairs of bfloat16. */
#define TILE_DOT_BF16(c, a, b) __asm__ volatile("tdpbf16ps %%tmm" #b ", %%tmm" #a ", %%tmm" #c::)
/* TDPBUSD: tile c += a b for groups of four bytes, unsigned in a and signed in b. */
#define TILE_DOT_BYTES(c, a, b) __asm__ volatile("tdpbusd %%tmm" #b ", %%tmm" #a ", %%tmm" #c::)

#elif defined(MPIDL_MODEL)
#include "emulation.h"
#endif
