// Embedding lookup and its gradient.
#include "common.cuh"

// An id outside [0, limit) gives a row of NaN.
extern "C" __global__ void embedding_forward(const REAL *table, const i64 *ids, REAL *y, i64 count,
                                             i64 width, i64 limit, i64 report) {
    const idx wide = (idx)width;
    if (wide % PACK == 0 && packable(table, y)) {
        const idx packs = wide / PACK;
        FOR_EACH(i, count * packs) {
            const i64 id = ids[i / packs];
            if (id >= 0 && id < limit) {
                ((Pack *)y)[i] = ((const Pack *)table)[(idx)id * packs + i % packs];
            } else {
                const ACC invalid = report_index(report, id, limit);
                for (int e = 0; e < PACK; e++) y[i * PACK + e] = invalid;
            }
        }
        return;
    }
    FOR_EACH(i, count * width) {
        const i64 id = ids[i / wide];
        if (id >= 0 && id < limit)
            y[i] = table[(idx)id * wide + i % wide];
        else
            y[i] = report_index(report, id, limit);
    }
}

// dtable[ids] += dy, in the order of ids. A block owns 256 columns of the rows in one bucket. It
// scans all ids for these rows, and sums consecutive matches before writing. It skips invalid ids.
extern "C" __global__ void embedding_sums(const REAL *dy, const i64 *ids, ACC *dtable, i64 count,
                                          i64 width, i64 buckets, i64 limit, i64 report) {
    enum { LOADS = 4 };
    __shared__ int places[BLOCK], rows[BLOCK], found[BLOCK / WARP];
    const int lane = threadIdx.x, warp = threadIdx.y, bucket = blockIdx.x % (int)buckets;
    const idx column = (idx)(blockIdx.x / (int)buckets) * BLOCK + warp * WARP + lane,
              wide = (idx)width;
    int row = -1;
    ACC sum = ACC(0);
    const auto add = [&](int next, ACC value) {
        if (next != row && row >= 0 && column < wide) dtable[row * wide + column] += sum;
        sum = next == row ? sum + value : value;
        row = next;
    };
    for (int first = 0; first < count; first += BLOCK) {
        const int place = first + warp * WARP + lane;
        const i64 given = place < count ? ids[place] : -1;
        const bool valid = given >= 0 && given < limit;
        if (!valid && place < count && blockIdx.x == 0) report_index(report, given, limit);
        const int id = (int)given;
        const bool mine = valid && id % (int)buckets == bucket;
        const unsigned votes = __ballot_sync(FULL, mine);
        if (lane == 0) found[warp] = __popc(votes);
        __syncthreads();
        int at = __popc(votes & ((1u << lane) - 1)), all = 0;
        for (int w = 0; w < BLOCK / WARP; w++) {
            at += w < warp ? found[w] : 0;
            all += found[w];
        }
        if (mine) places[at] = place, rows[at] = id;
        __syncthreads();
        for (int i = 0; i < all; i += LOADS) {
            ACC value[LOADS];
            for (int e = 0; e < LOADS; e++)
                value[e] =
                    i + e < all && column < wide ? ACC(dy[places[i + e] * wide + column]) : ACC(0);
            for (int e = 0; e < LOADS && i + e < all; e++) add(rows[i + e], value[e]);
        }
        __syncthreads();
    }
    add(-1, ACC(0));
}
