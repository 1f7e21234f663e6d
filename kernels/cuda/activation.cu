// Activations and their gradients, and dropout.
#include "activation.cuh"
#include "strips.cuh"

extern "C" __global__ void act_forward(const REAL *x, REAL *y, i64 n, int kind) {
    map(x, y, n, [=](idx, ACC v) { return activate(v, kind); });
}

extern "C" __global__ void act_backward(const REAL *dy, const REAL *x, const REAL *y, REAL *dx,
                                        i64 n, int kind) {
    if (kind == ACT_RELU || (kind > ACT_SILU && kind != ACT_HARD_SWISH)) { // the output is enough
        map2(dy, y, dx, n, [=](idx, ACC d, ACC w) { return d * slope(ACC(0), w, kind); });
        return;
    }
    map2(dy, x, dx, n, [=](idx, ACC d, ACC v) { return d * slope(v, ACC(0), kind); });
}

// Philox4x32-10 (Salmon et al., 2011) with counter (i / 4, step, stream + part) and key seed;
// element i uses word i % 4. `drawn` (seed, step, part) is in device memory, so that a CUDA graph
// gets new random numbers in every step.
extern "C" __global__ void dropout(const REAL *x, REAL *y, i64 n, double keep, const i64 *drawn,
                                   i64 stream) {
    const i64 seed = drawn[0], step = drawn[1], line = stream + drawn[2];
    const ACC scale = ACC(1 / keep);
    const unsigned limit = keep >= 1 ? 0xffffffffu : (unsigned)(keep * 4294967296.0);
    const bool whole = packable(x, y);
    FOR_EACH(group, (n + 3) / 4) {
        unsigned c[4] = {(unsigned)group, (unsigned)((i64)group >> 32), (unsigned)step,
                         (unsigned)line};
        philox(c, seed);
        if (whole && group < n / 4) {
            Run<REAL, 4> now = run<4>(x + group * 4);
            for (int word = 0; word < 4; word++)
                now.v[word] = c[word] < limit ? now.v[word] * scale : ACC(0);
            *(Run<REAL, 4> *)(y + group * 4) = now;
            continue;
        }
        for (idx i = group * 4; i < n && i < group * 4 + 4; i++)
            y[i] = c[i % 4] < limit ? x[i] * scale : ACC(0);
    }
}
