/* The SGD update of a sparse table in one call. Called through mpidl.adapter.lean. */
#include <stdint.h>

enum { AHEAD = 8 };       /* rows by which the table is prefetched */
enum { LINE_FLOATS = 16 }; /* of a cache line */

/* table[ids] += scale * rows, in the order of the ids. For an id outside the table, return 1 and
 * change nothing. */
int mpidl_add_rows(float *restrict table, int64_t height, int64_t width, const int64_t *ids,
                   const float *restrict rows, int64_t count, float scale) {
    for (int64_t i = 0; i < count; i++)
        if ((uint64_t)ids[i] >= (uint64_t)height) return 1;
    for (int64_t i = 0; i < count; i++) {
        /* Under Hogwild!, a row is often in another core's cache. */
        for (int64_t c = 0; c < width && i + AHEAD < count; c += LINE_FLOATS)
            __builtin_prefetch(table + ids[i + AHEAD] * width + c, 1);
        float *out = table + ids[i] * width;
        for (int64_t c = 0; c < width; c++) out[c] += scale * rows[i * width + c];
    }
    return 0;
}
