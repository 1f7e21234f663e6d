// The losses that compare each output with its own target.
#pragma once
#include "common.cuh"

// The loss of element x against target t, and its derivative.
struct Loss {
    ACC value, slope;
};
__device__ inline Loss element_loss(ACC x, ACC t, int kind, ACC delta) {
    const ACC e = x - t, size = e < ACC(0) ? -e : e;
    if (kind == LOSS_MSE) return {e * e, ACC(2) * e};
    if (kind == LOSS_MAE) return {size, e > ACC(0) ? ACC(1) : e < ACC(0) ? ACC(-1) : e};
    if (kind == LOSS_HUBER)
        return size <= delta ? Loss{ACC(0.5) * e * e, e}
                             : Loss{delta * (size - ACC(0.5) * delta), e < ACC(0) ? -delta : delta};
    const ACC far = x < ACC(0) ? x : -x; // binary cross-entropy of logits
    return {(x > ACC(0) ? x : ACC(0)) - x * t + log1p(exp(far)), ACC(1) / (ACC(1) + exp(-x)) - t};
}
