// The activation functions and their derivatives.
#pragma once
#include "common.cuh"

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
