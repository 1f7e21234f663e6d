// The first and the last kernel of a step in a burst, whose steps replay one CUDA graph. `cursor`
// counts the finished steps of the burst, and selects the step's row of each table.
#include "common.cuh"

struct alignas(16) Sixteen {
    unsigned v[4];
};

template <class Unit>
__device__ inline void copy_units(const u8 *all, const int *order, u8 *out, i64 rows, i64 bytes) {
    const idx units = (idx)(bytes / sizeof(Unit));
    FOR_EACH(i, rows * units) {
        const idx row = i / units;
        ((Unit *)out)[i] = ((const Unit *)all)[(i64)order[row] * units + (i - row * units)];
    }
}

__device__ inline void copy_rows(const u8 *all, const int *order, u8 *out, i64 rows, i64 bytes) {
    const i64 bits = bytes | (i64)all | (i64)out;
    if (bits % 16 == 0) copy_units<Sixteen>(all, order, out, rows, bytes);
    else if (bits % 4 == 0) copy_units<unsigned>(all, order, out, rows, bytes);
    else copy_units<u8>(all, order, out, rows, bytes);
}

// Gather a micro-batch, which begins `offset` rows into the step's part of `order`. A row of
// `table` has the step's `width` inputs, and then the position of that part. The counts and flags
// among the inputs also go to `scalars` (mpidl.sync.StepScalars).
extern "C" __global__ void gather_step(REAL *scalars, const double *table, const i64 *cursor,
                                       double *inputs, const int *order, const u8 *all_x,
                                       const u8 *all_y, u8 *x, u8 *y, i64 width, i64 offset,
                                       i64 rows, i64 x_bytes, i64 y_bytes, i64 threads) {
    const double *step = table + cursor[0] * (width + 1);
    order += (i64)step[width] + offset;
    copy_rows(all_x, order, x, rows, x_bytes);
    copy_rows(all_y, order, y, rows, y_bytes);
    FOR_EACH(i, width) {
        ((i64 *)inputs)[i] = ((const i64 *)step)[i]; // the random keys are integers
        if (i >= 2 && i < 7) scalars[i] = ACC(step[i]);
    }
}

// Append this rank's scalars, their sums and the state of `step_control` to `outcomes`.
extern "C" __global__ void record_step(const REAL *local, const REAL *sums, const double *held,
                                       double *outcomes, i64 *cursor) {
    if (blockIdx.x || threadIdx.x) return;
    double row[16 + HELD_SIZE];
    for (int i = 0; i < 8; i++) row[i] = ACC(local[i]), row[8 + i] = ACC(sums[i]);
    for (int i = 0; i < HELD_SIZE; i++) row[16 + i] = held[i];
    outcomes += cursor[0]++ * (16 + HELD_SIZE);
    for (int i = 0; i < 16 + HELD_SIZE; i++) outcomes[i] = row[i];
}
