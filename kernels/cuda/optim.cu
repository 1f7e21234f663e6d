// Optimizer steps, one fused pass over the flat buffers.
#include "common.cuh"

#define FOUR 4
struct alignas(16) Four {
    ACC v[FOUR];
};

// Calls f(p, g, a, b) on every element of the buffers, four at a time where all are aligned; p, a
// and b are changed in place. b: null for rules with one state.
template <class F>
__device__ inline void update(i64 n, F f, ACC *p, const ACC *g, ACC *a, ACC *b = nullptr) {
    const i64 fours = packable(p, g, a, b) ? n / FOUR : 0;
    FOR_EACH(i, fours) {
        Four pp = ((Four *)p)[i], aa = ((Four *)a)[i], bb = {};
        const Four gg = ((const Four *)g)[i];
        if (b) bb = ((Four *)b)[i];
        for (int k = 0; k < FOUR; k++) f(pp.v[k], gg.v[k], aa.v[k], bb.v[k]);
        ((Four *)p)[i] = pp;
        ((Four *)a)[i] = aa;
        if (b) ((Four *)b)[i] = bb;
    }
    FOR_EACH(i, n - fours * FOUR) {
        const i64 at = fours * FOUR + i;
        ACC none = 0;
        f(p[at], g[at], a[at], b ? b[at] : none);
    }
}

// Compute the control array of a step on one thread, since the host enqueues the update before
// these values are known. sums: the step's scalars over all ranks (mpidl.sync.StepScalars).
// squares: squared gradient norm. given: learning rate and maximum norm (0: no clipping). interval:
// steps without overflow after which the loss scale doubles (0: fixed scale).
extern "C" __global__ void step_control(const REAL *sums, const double *squares,
                                        const double *given, double *held, double *control,
                                        double beta1, double beta2, i64 interval) {
    if (blockIdx.x || threadIdx.x) return;
    const ACC loss = sums[0], failed = sums[2];
    if (failed != ACC(0) || loss - loss != ACC(0)) held[HELD_HALTED] = 1;
    // Gradients were divided by the total sample count; rescale to samples with a target (0: all).
    const double missing = sums[7] > ACC(0) ? double(sums[4]) / double(sums[7]) : 1;
    const double scale = held[HELD_SCALE], norm = sqrt(squares[0]) / scale * missing;
    const bool whole = held[HELD_HALTED] == 0, finite = norm - norm == 0;
    const bool apply = whole && (finite || !interval);
    if (whole && interval) {
        held[HELD_GOOD] = finite ? held[HELD_GOOD] + 1 : 0;
        if (!finite) held[HELD_SCALE] = scale > 2 ? scale / 2 : 1;
        if (held[HELD_GOOD] >= interval) {
            held[HELD_SCALE] = scale < 8388608 ? scale * 2 : 16777216;
            held[HELD_GOOD] = 0;
        }
    }
    held[HELD_UPDATES] += apply;
    control[CONTROL_APPLY] = apply;
    control[CONTROL_FACTOR] = (given[1] && norm > given[1] ? given[1] / norm : 1) / scale * missing;
    control[CONTROL_RATE] = given[0];
    control[CONTROL_FIX1] = 1 - pow(beta1, held[HELD_UPDATES]);
    control[CONTROL_FIX2] = 1 - pow(beta2, held[HELD_UPDATES]);
}

extern "C" __global__ void controlled_sgd(ACC *p, const ACC *g, ACC *v, const double *control,
                                          i64 n, ACC momentum, ACC decay, int nesterov) {
    if (control[CONTROL_APPLY] == 0) return;
    const ACC factor = control[CONTROL_FACTOR], lr = control[CONTROL_RATE];
    const auto step = [=](ACC &value, ACC grad, ACC &velocity, ACC &) {
        const ACC full = factor * grad + decay * value;
        velocity = momentum * velocity + full;
        value -= lr * (nesterov ? full + momentum * velocity : velocity);
    };
    update(n, step, p, g, v);
}

// Adam; decoupled: AdamW.
extern "C" __global__ void controlled_adam(ACC *p, const ACC *g, ACC *m, ACC *v,
                                           const double *control, i64 n, ACC beta1, ACC beta2,
                                           ACC eps, ACC decay, int decoupled) {
    if (control[CONTROL_APPLY] == 0) return;
    const ACC factor = control[CONTROL_FACTOR], lr = control[CONTROL_RATE];
    const ACC shrink = decoupled ? ACC(1) - lr * decay : ACC(1),
              size = control[CONTROL_RATE] / control[CONTROL_FIX1],
              root = 1 / sqrt(control[CONTROL_FIX2]);
    const auto step = [=](ACC &value, ACC given, ACC &first, ACC &second) {
        const ACC grad = factor * given + (decoupled ? ACC(0) : decay) * value;
        first = beta1 * first + (ACC(1) - beta1) * grad;
        second = beta2 * second + (ACC(1) - beta2) * grad * grad;
        value = shrink * value - size * first / (sqrt(second) * root + eps);
    };
    update(n, step, p, g, m, v);
}

// u = Adam's step with decoupled decay, before the learning rate (for LAMB).
extern "C" __global__ void controlled_direction(const ACC *p, const ACC *g, ACC *m, ACC *v, ACC *u,
                                                const double *control, i64 n, ACC beta1, ACC beta2,
                                                ACC eps, ACC decay) {
    if (control[CONTROL_APPLY] == 0) return;
    const ACC factor = control[CONTROL_FACTOR], fix = control[CONTROL_FIX1],
              root = 1 / sqrt(control[CONTROL_FIX2]);
    FOR_EACH(i, n) {
        const ACC grad = factor * g[i];
        const ACC first = beta1 * m[i] + (ACC(1) - beta1) * grad,
                  second = beta2 * v[i] + (ACC(1) - beta2) * grad * grad;
        m[i] = first;
        v[i] = second;
        u[i] = first / fix / (sqrt(second) * root + eps) + decay * p[i];
    }
}

// p -= u, unless the control array skips the update.
extern "C" __global__ void controlled_descent(ACC *p, const ACC *u, const double *control, i64 n) {
    if (control[CONTROL_APPLY] == 0) return;
    FOR_EACH(i, n) p[i] -= u[i];
}

// One block per slot: sums of squares of x[starts[s], stops[s]).
extern "C" __global__ void slot_squares(const ACC *x, const i64 *starts, const i64 *stops,
                                        double *squares, i64 slots) {
    __shared__ double part[BLOCK];
    for (i64 s = blockIdx.x; s < slots; s += gridDim.x) {
        double sum = 0;
        for (i64 i = starts[s] + threadIdx.x; i < stops[s]; i += BLOCK)
            sum += (double)x[i] * (double)x[i];
        part[threadIdx.x] = sum;
        __syncthreads();
        for (int half = BLOCK / 2; half > 0; half /= 2) {
            if ((int)threadIdx.x < half) part[threadIdx.x] += part[threadIdx.x + half];
            __syncthreads();
        }
        if (threadIdx.x == 0) squares[s] = part[0];
        __syncthreads();
    }
}

// One warp per slot: out[s] = sum of parts[first[s], first[s + 1]).
extern "C" __global__ void slot_join(const double *parts, const i64 *first, double *out,
                                     i64 slots) {
    FOR_ROWS(s, slots) {
        double sum = 0;
        for (i64 i = first[s] + threadIdx.x; i < first[s + 1]; i += WARP) sum += parts[i];
        for (int offset = WARP / 2; offset > 0; offset /= 2)
            sum += __shfl_down_sync(FULL, sum, offset);
        if (threadIdx.x == 0) out[s] = sum;
    }
}

// One block per slot: x[starts[s], stops[s]) *= factors[s].
extern "C" __global__ void slot_scale(ACC *x, const i64 *starts, const i64 *stops,
                                      const double *factors, i64 slots) {
    for (i64 s = blockIdx.x; s < slots; s += gridDim.x)
        for (i64 i = starts[s] + threadIdx.x; i < stops[s]; i += BLOCK) x[i] *= ACC(factors[s]);
}

// p -= lr * g. Elements with a zero gradient are not written.
extern "C" __global__ void sparse_sgd(ACC *p, const ACC *g, i64 n, ACC lr) {
    FOR_EACH(i, n)
        if (g[i] != ACC(0)) p[i] -= lr * g[i];
}
