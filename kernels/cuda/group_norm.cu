// Computes the per-channel vectors of group norm from the partial sums (strips, samples, cols) of
// segments.cu. There are `count` warps, one per sample and channel group.
#include "common.cuh"

// The channels of a group of one sample.
struct Group {
    idx width, channel, element, size; // its channels; the first one, its element; those of a strip

    __device__ Group(idx item, idx samples, idx cols, idx groups)
        : width(cols / groups), channel(item % groups * width), element(item * width),
          size(samples * cols) {}

    // Sum of f(element, channel, strip) over the channels and strips, on every lane.
    template <class F>
    __device__ double sum(idx strips, F f) const {
        double sum = 0;
        for (idx k = threadIdx.x; k < width * strips; k += WARP) {
            const idx strip = k / width, at = k % width;
            sum += f(strip * size + element + at, channel + at, strip);
        }
        for (int offset = WARP / 2; offset > 0; offset /= 2)
            sum += __shfl_xor_sync(FULL, sum, offset);
        return sum;
    }
};

extern "C" __global__ void group_norm_vectors(const REAL *means, const REAL *squares,
                                              const REAL *weight, const REAL *bias, REAL *scale,
                                              REAL *shift, REAL *center, REAL *rstd, i64 count,
                                              i64 samples, i64 cols, i64 groups, i64 rows,
                                              i64 strips, double eps) {
    const idx high = (rows + strips - 1) / strips;
    const double whole = double(rows) * double(cols / groups);
    const auto height = [=](idx strip) {
        const idx left = rows - strip * high;
        return double(left < 0 ? 0 : left < high ? left : high);
    };
    FOR_ROWS(item, count) {
        const Group group(item, samples, cols, groups);
        const double middle =
            group.sum(strips, [=](idx i, idx, idx s) { return height(s) * means[i]; }) / whole;
        const double square = group.sum(strips, [=](idx i, idx, idx s) {
            return squares[i] + height(s) * (means[i] - middle) * (means[i] - middle);
        });
        const double s = 1 / sqrt(square / whole + eps);
        group.sum(1, [=](idx i, idx c, idx) {
            scale[i] = ACC(s * weight[c]);
            shift[i] = ACC(bias[c] - middle * s * weight[c]);
            center[i] = ACC(middle);
            rstd[i] = ACC(s);
            return 0;
        });
    }
}

// Compute the weight and bias gradients of the 32 channels from `first` on, with a (32, 8) block.
__device__ inline void channel_gradients(const REAL *sum_dy, const REAL *sum_dyx, const REAL *rstd,
                                         REAL *dweight, REAL *dbias, idx first, idx samples,
                                         idx cols, idx strips) {
    __shared__ double held[2][8][WARP];
    const idx c = first + threadIdx.x, side = threadIdx.y;
    double plain = 0, along = 0;
#pragma unroll 8
    for (idx r = side; r < samples * strips && c < cols; r += 8) {
        plain += sum_dy[r * cols + c];
        along += double(sum_dyx[r * cols + c]) * rstd[r % samples * cols + c];
    }
    __syncthreads(); // the last sums have been read
    held[0][side][threadIdx.x] = plain;
    held[1][side][threadIdx.x] = along;
    __syncthreads();
    if (side || c >= cols) return;
    for (int k = 1; k < 8; k++) {
        plain += held[0][k][threadIdx.x];
        along += held[1][k][threadIdx.x];
    }
    dbias[c] = ACC(plain);
    dweight[c] = ACC(along);
}

// If dweight is given, compute the weight and bias gradients. If b is given, compute b and c for dx
// = scale * dy + b * x + c. The two tasks run in different blocks.
extern "C" __global__ void group_norm_slopes(const REAL *sum_dy, const REAL *sum_dyx,
                                             const REAL *weight, const REAL *center,
                                             const REAL *rstd, REAL *dweight, REAL *dbias, REAL *b,
                                             REAL *c, i64 count, i64 samples, i64 cols, i64 groups,
                                             i64 rows, i64 strips, i64 warps) {
    const idx sides = dweight ? (cols + WARP - 1) / WARP : 0, width = cols / groups;
    for (idx block = blockIdx.x; block < sides; block += gridDim.x)
        channel_gradients(sum_dy, sum_dyx, rstd, dweight, dbias, block * WARP, samples, cols,
                          strips);
    const idx behind = (blockIdx.x + gridDim.x - sides % gridDim.x) % gridDim.x;
    for (idx item = behind * 8 + threadIdx.y; b && item < count; item += gridDim.x * 8) {
        const Group group(item, samples, cols, groups);
        const double s = rstd[item * width], share = s / (double(rows) * double(width));
        const double plain =
            group.sum(strips, [=](idx i, idx at, idx) { return double(sum_dy[i]) * weight[at]; });
        const double along =
            group.sum(strips, [=](idx i, idx at, idx) { return double(sum_dyx[i]) * weight[at]; });
        const double tilt = -s * s * share * along;
        group.sum(1, [=](idx i, idx, idx) {
            b[i] = ACC(tilt);
            c[i] = ACC(-share * plain - tilt * center[i]);
            return 0;
        });
    }
}
