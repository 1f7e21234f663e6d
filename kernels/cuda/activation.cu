// Activations and their gradients, and dropout.
#include "strips.cuh"

#define SQRT_2_PI ACC(0.79788456080286536)
#define CUBIC ACC(0.044715)

__device__ inline ACC sigmoid(ACC x) {
    return ACC(1) / (ACC(1) + exp(-x));
}
__device__ inline ACC normal_cdf(ACC x) {
    return ACC(0.5) * (ACC(1) + erf(x * ACC(0.70710678118654752)));
}

__device__ inline ACC hard_sigmoid(ACC x) {
    const ACC y = x / ACC(6) + ACC(0.5);
    return y < ACC(0) ? ACC(0) : y > ACC(1) ? ACC(1) : y;
}

__device__ inline ACC activate(ACC v, int kind) {
    switch (kind) {
    case ACT_RELU: return v < ACC(0) ? ACC(0) : v;
    case ACT_GELU: return v * normal_cdf(v);
    case ACT_GELU_TANH: return ACC(0.5) * v * (ACC(1) + tanh(SQRT_2_PI * (v + CUBIC * v * v * v)));
    case ACT_SILU: return v * sigmoid(v);
    case ACT_TANH: return tanh(v);
    case ACT_HARD_SIGMOID: return hard_sigmoid(v);
    case ACT_HARD_SWISH: return v * hard_sigmoid(v);
    default: return sigmoid(v);
    }
}

// Return the derivative at input v with output w.
__device__ inline ACC slope(ACC v, ACC w, int kind) {
    if (kind == ACT_RELU) return w > ACC(0) ? ACC(1) : ACC(0);
    if (kind == ACT_GELU)
        return normal_cdf(v) + v * ACC(0.39894228040143268) * exp(ACC(-0.5) * v * v);
    if (kind == ACT_GELU_TANH) {
        const ACC t = tanh(SQRT_2_PI * (v + CUBIC * v * v * v));
        return ACC(0.5) * (ACC(1) + t) +
               ACC(0.5) * v * (ACC(1) - t * t) * SQRT_2_PI * (ACC(1) + ACC(3) * CUBIC * v * v);
    }
    if (kind == ACT_SILU) {
        const ACC s = sigmoid(v);
        return s * (ACC(1) + v * (ACC(1) - s));
    }
    if (kind == ACT_HARD_SIGMOID) return w > ACC(0) && w < ACC(1) ? ACC(1) / ACC(6) : ACC(0);
    if (kind == ACT_HARD_SWISH)
        return v <= ACC(-3) ? ACC(0) : v >= ACC(3) ? ACC(1) : v / ACC(3) + ACC(0.5);
    return kind == ACT_TANH ? ACC(1) - w * w : w * (ACC(1) - w);
}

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
