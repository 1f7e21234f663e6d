/* Detects which instructions of dots.h this process may use. */
#define _GNU_SOURCE
#include "dots.h"
#include <unistd.h>

#if defined(HAS_DOTS) && !defined(MPIDL_MODEL)
#include <cpuid.h>
#include <sys/syscall.h>

#ifdef HAS_WIDE_DOTS
/* Request AMX permission from Linux, which must reserve 8 KiB more to save the tile registers. */
static int may_use_tiles(void) {
    enum { ARCH_REQ_XCOMP_PERM = 0x1023, XFEATURE_TILEDATA = 18, TILE_STATE = 3 << 17 };
    uint32_t low, high;
    __asm__("xgetbv" : "=a"(low), "=d"(high) : "c"(0));
    return (low & TILE_STATE) == TILE_STATE &&
           syscall(SYS_arch_prctl, ARCH_REQ_XCOMP_PERM, XFEATURE_TILEDATA) == 0;
}
#endif

static int find_dots(void) {
    unsigned top, b, c, d, more, unused;
    if (!__get_cpuid_count(7, 0, &top, &b, &c, &d)) return 0;
    if (top < 1 || !__get_cpuid_count(7, 1, &more, &unused, &unused, &unused)) more = 0;
    int found = 0;
#ifdef HAS_VEX_DOTS
    if (more >> 4 & 1) found |= HAS_AVX_VNNI;
#endif
#ifdef HAS_WIDE_DOTS
    const unsigned amx = 1u << 22 | 1u << 24 | 1u << 25; /* bfloat16, tiles, bytes */
    if (c >> 11 & 1) found |= HAS_AVX512_VNNI;
    if (more >> 5 & 1) found |= HAS_AVX512_BF16;
    if (more >> 5 & 1 && (d & amx) == amx && may_use_tiles()) found |= HAS_AMX;
#endif
    return found;
}
#elif defined(MPIDL_MODEL)
static int find_dots(void) {
    return HAS_AVX_VNNI | HAS_AVX512_VNNI | HAS_AVX512_BF16 | HAS_AMX;
}
#else
static int find_dots(void) {
    return 0;
}
#endif

static int allowed = -1;

/* Restrict the usable instructions, for tests. */
void mpidl_allow_dots(int which) {
    allowed = which;
}

int mpidl_dots(void) {
    static int found = -1;
    if (found < 0) found = find_dots();
    return found & allowed;
}
