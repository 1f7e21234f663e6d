// Row-wise softmax and regression losses.
#include "rows.cuh"

extern "C" __global__ void softmax_forward(const REAL *x, REAL *y, i64 rows, i64 cols,
                                           int logarithm) {
    FOR_ROWS(r, rows) {
        const REAL *in = x + r * (idx)cols;
        REAL *out = y + r * (idx)cols;
        const Row<1> own(cols, same_alignment(in, out, out), in);
        ACC top = in[0], sum = ACC(0);
        own.each([&](idx, const Place &at) { top = at.x > top ? at.x : top; });
        top = row_argmax(top, 0).value;
        own.each([&](idx, const Place &at) { sum += exp(at.x - top); });
        sum = row_sum(sum);
        const ACC shift = top + log(sum), share = ACC(1) / sum;
        own.write(out, [&](idx, const Place &at) {
            return logarithm ? at.x - shift : exp(at.x - top) * share;
        });
    }
}

extern "C" __global__ void softmax_backward(const REAL *dy, const REAL *y, REAL *dx, i64 rows,
                                            i64 cols, int logarithm) {
    FOR_ROWS(r, rows) {
        const REAL *of = y + r * (idx)cols, *g = dy + r * (idx)cols;
        REAL *out = dx + r * (idx)cols;
        const Row<2> own(cols, same_alignment(of, g, out), of, g);
        ACC sum = ACC(0);
        own.each([&](idx, const Place &at) { sum += logarithm ? at.y : at.y * at.x; });
        sum = row_sum(sum);
        own.write(out, [&](idx, const Place &at) {
            return logarithm ? at.y - exp(at.x) * sum : at.x * (at.y - sum);
        });
    }
}

// Split rows into slices, one per block, and call f(row, index of the partial sum, first, last).
template <class F>
__device__ inline void each_slice(idx rows, idx cols, idx slices, F f) {
    const idx length = (cols + slices - 1) / slices;
    for (idx item = blockIdx.x; item < rows * slices; item += gridDim.x) {
        const idx row = item / slices, slice = item - row * slices, from = slice * length,
                  to = from + length < cols ? from + length : cols;
        f(row, slice * rows + row, row * cols + from, row * cols + to);
    }
}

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

// Sum the loss of each slice. For relative L2, sum the squares of x - t and of t instead, and leave
// the gradient to relative_loss.
extern "C" __global__ void pair_loss_slices(const REAL *x, const ACC *target, ACC *loss, ACC *norm,
                                            REAL *dx, i64 rows, i64 cols, i64 slices, ACC scale,
                                            int kind, ACC delta) {
    each_slice(rows, cols, slices, [=](idx, idx at, idx from, idx to) {
        ACC sum = ACC(0), size = ACC(0);
        for (idx i = from + threadIdx.x; i < to; i += blockDim.x) {
            const ACC t = target[i], e = x[i] - t;
            if (kind == LOSS_RELATIVE_L2) {
                sum += e * e;
                size += t * t;
            } else {
                const Loss found = element_loss(x[i], t, kind, delta);
                sum += found.value;
                dx[i] = found.slope * scale;
            }
        }
        sum = row_sum(sum);
        if (norm) size = row_sum(size);
        if (threadIdx.x) return;
        loss[at] = sum;
        if (norm) norm[at] = size;
    });
}

// |x - t| / |t| for each row, or |x - t| if |t| <= `least`, and its gradient.
extern "C" __global__ void relative_loss(const REAL *x, const ACC *target, const ACC *errors,
                                         const ACC *norms, ACC *loss, REAL *dx, i64 rows, i64 cols,
                                         i64 slices, ACC scale, ACC least) {
    each_slice(rows, cols, slices, [=](idx row, idx at, idx from, idx to) {
        ACC error = ACC(0), norm = ACC(0);
        for (idx s = row; s < rows * slices; s += rows) {
            error += errors[s];
            norm += norms[s];
        }
        error = sqrt(error);
        norm = sqrt(norm);
        if (norm <= least) norm = ACC(1);
        // The norm is not differentiable at x == t; use the subgradient 0.
        const ACC s = error == ACC(0) ? ACC(0) : scale / (error * norm);
        for (idx i = from + threadIdx.x; i < to; i += blockDim.x) dx[i] = (x[i] - target[i]) * s;
        if (at == row && threadIdx.x == 0) loss[row] = error / norm;
    });
}
