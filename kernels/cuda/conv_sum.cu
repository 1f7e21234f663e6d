// The final pass of split-K convolutions (conv.cu): add the partial sums in order, then apply bias
// and ReLU.
#include "common.cuh"

extern "C" __global__ void conv_sum(const ACC *parts, const ACC *bias, REAL *out, i64 n, i64 cols,
                                    i64 splits, int relu) {
    const idx size = n, width = cols;
    const int run = width % 4 == 0 && packable(parts) ? 4 : 1;
    struct alignas(16) Four {
        ACC v[4];
    };
    FOR_EACH(i, size / run) {
        Four sum = {};
        for (idx s = 0, at = i; s < splits; s++, at += size / run) {
            const Four more = run == 4 ? ((const Four *)parts)[at] : Four{{parts[at]}};
            for (int k = 0; k < 4; k++) sum.v[k] += more.v[k];
        }
        const idx col = i * run % width;
        for (int k = 0; k < run; k++) {
            const ACC v = sum.v[k] + (bias ? bias[col + k] : ACC(0));
            out[i * run + k] = relu && v < 0 ? ACC(0) : v;
        }
    }
}
