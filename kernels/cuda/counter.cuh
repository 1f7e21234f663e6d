// A mixed-radix counter, with digits (x, y, z, unbounded) or (channel, x, y, z), that advances
// without divisions.
#pragma once
#include "common.cuh"

struct Counter {
    int at[4];

    __device__ void set(idx number, int a, int b, int c) {
        const int size[3] = {a, b, c};
        for (int i = 0; i < 3; i++) {
            const int own = size[i] > 0 ? size[i] : 1; // no tap reaches some phases
            at[i] = (int)(number % own);
            number /= own;
        }
        at[3] = (int)number;
    }
    // Add `by`, a counter with the same radices.
    __device__ void add(const Counter &by, int a, int b, int c) {
        const int size[3] = {a, b, c};
        int carry = 0;
        for (int i = 0; i < 3; i++) {
            at[i] += by.at[i] + carry;
            carry = at[i] >= size[i];
            if (carry) at[i] -= size[i];
        }
        at[3] += by.at[3] + carry;
    }
    __device__ void next(int a, int b, int c) {
        if (++at[0] < a) return;
        at[0] = 0;
        if (++at[1] < b) return;
        at[1] = 0;
        if (++at[2] < c) return;
        at[2] = 0;
        at[3]++;
    }
};

// Call f(at, i) for every SIZE channels of an (n, h, w, c) array. i is the element offset, and `at`
// is (channel / SIZE, column, row, image). Each thread divides only once.
template <int SIZE, class F>
__device__ inline void each_pixel(i64 n, i64 h, i64 w, i64 c, F f) {
    const int across = (int)(c / SIZE);
    const idx all = n * h * w * across, threads = (idx)(gridDim.x * blockDim.x);
    idx i = (idx)(blockIdx.x * blockDim.x + threadIdx.x);
    Counter at, step;
    at.set(i, across, (int)w, (int)h);
    step.set(threads, across, (int)w, (int)h);
    for (; i < all; i += threads) {
        f(at, i * SIZE);
        at.add(step, across, (int)w, (int)h);
    }
}
