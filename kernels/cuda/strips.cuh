// Helpers that split a tall matrix into strips of rows, which blocks process in parallel.
// x is (segments, rows, cols): `segments` consecutive matrices.
#pragma once
#include "common.cuh"

#define MAX_THREADS 512 // maximum threads per block

// SIZE consecutive elements, read with a single load if aligned.
template <class T, int SIZE>
struct alignas(SIZE * sizeof(T) < 16 ? SIZE * sizeof(T) : 16) Run {
    T v[SIZE];
};
template <int SIZE, class T>
__device__ inline const Run<T, SIZE> &run(const T *x) {
    return *(const Run<T, SIZE> *)x;
}

// The work of one thread: SIZE columns starting at `col`, in every `step`-th row from `row` to
// `last`. `width` threads cover adjacent columns; the first `width` threads get the sums over rows.
struct Part {
    idx segment, strip, col, row, last, step, width;
    __device__ bool is_first() const { return threadIdx.x < width; }
};

// Call f(part) on all threads, looping over strips and column groups. If strips is 0, the number of
// strips follows from the grid size.
template <int SIZE, class F>
__device__ inline void each_part(idx segments, idx rows, idx cols, idx strips, F f) {
    idx width = 1;
    while (width < WARP && width * SIZE < cols) width *= 2;
    const idx groups = (cols + width * SIZE - 1) / (width * SIZE), step = blockDim.x / width;
    if (!strips) {
        const idx blocks = gridDim.x / (groups * segments), most = (rows + step - 1) / step;
        strips = blocks > most ? most : blocks > 1 ? blocks : 1;
    }
    const idx high = (rows + strips - 1) / strips;
    for (idx item = blockIdx.x; item < groups * strips * segments; item += gridDim.x) {
        const idx strip = item / groups % strips, end = (strip + 1) * high;
        f(Part{item / (groups * strips), strip,
               (item % groups * width + (idx)threadIdx.x % width) * SIZE,
               strip * high + (idx)threadIdx.x / width, end < rows ? end : rows, step, width});
    }
}

// Sum over the threads of a block that share columns, in a fixed order. All get the result.
template <class T, int SIZE>
__device__ inline void column_totals(T (&value)[SIZE], idx width) {
    __shared__ Run<T, SIZE> held[MAX_THREADS];
    const idx t = threadIdx.x;
    __syncthreads(); // the last sums have been read
    for (int k = 0; k < SIZE; k++) held[t].v[k] = value[k];
    for (idx half = blockDim.x / 2; half >= width; half /= 2) {
        __syncthreads();
        if (t < half)
            for (int k = 0; k < SIZE; k++) held[t].v[k] += held[t + half].v[k];
    }
    __syncthreads();
    for (int k = 0; k < SIZE; k++) value[k] = held[t % width].v[k];
}

// Return whether this block is the last to finish its columns, in which case the other blocks'
// writes are visible to it. tickets: one counter per column group, 0 between kernels.
template <int SIZE>
__device__ inline bool is_last_block(unsigned *tickets, idx strips, const Part &own) {
    __shared__ bool last;
    __threadfence();
    __syncthreads();
    if (threadIdx.x == 0) {
        unsigned *ticket = tickets + own.col / (own.width * SIZE);
        last = atomicAdd(ticket, 1u) == (unsigned)strips - 1;
        if (last) *ticket = 0;
    }
    __syncthreads();
    __threadfence();
    return last;
}

// out (cols) = sums over the strips of parts (strips, cols), for the columns of a block, in a fixed
// order.
template <int SIZE>
__device__ inline void add_parts(const ACC *parts, ACC *out, idx strips, idx cols,
                                 const Part &own) {
    double total[SIZE] = {};
#pragma unroll 4
    for (idx s = (idx)threadIdx.x / own.width; s < strips && own.col < cols; s += own.step) {
        const Run<ACC, SIZE> in = run<SIZE>(parts + s * cols + own.col);
        for (int k = 0; k < SIZE; k++) total[k] += in.v[k];
    }
    for (int k = 0; k < SIZE; k++) { // sequential, to use little shared memory
        double sum[1] = {total[k]};
        column_totals(sum, own.width);
        if (own.is_first() && own.col < cols) out[own.col + k] = ACC(sum[0]);
    }
}
