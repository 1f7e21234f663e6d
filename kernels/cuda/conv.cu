// Implicit-GEMM convolutions in one to three dimensions on tensor cores. The left operand is
// loaded directly from each pixel's window, without an im2col buffer.
#include "conv.cuh"

// out (pixels, outputs) = windows of x (pixels, taps * c) times w (taps * c, outputs).
extern "C" __global__ void __launch_bounds__(THREADS, 2)
    conv_forward(const REAL *x, const REAL *w, const ACC *bias, REAL *out, ACC *parts,
                 const conv_geometry g, i64 splits, i64 blocks, int width, int packed, int exact,
                 int relu) {
    __shared__ Pack shared[SHARED_PACKS];
    const int c = (int)g.c, groups = (int)(g.channels / g.c), cols = (int)g.outputs / groups;
    const idx rows = g.n * g.od * g.oh * g.ow, depth = g.kd * g.kh * g.kw * g.c;
    const Window window = forward_window(g);
    const Target target = {out, parts, bias, in_packs(cols, out, parts, bias), relu};
    for (i64 block = blockIdx.x; block < blocks; block += gridDim.x) {
        const Work work = work_of(block, rows, cols, groups, splits);
        const Stages stages = stages_of(depth, work.split, splits);
        Pixels left(x + work.group * c, window, c, in_packs(c, x), work.row, rows, stages.first);
        Lines right = lines_of(w, (idx)stages.first * DEPTH, depth, g.outputs, work.group, cols,
                               work.col, in_packs(cols, w));
        auto load = [&](Pack *a, Pack *b) {
            left.load(a);
            left.advance();
            right.load(b);
        };
        Sums sums;
        multiply<false, true>(shared, sums, stages.last - stages.first, load);
        each_run(shared, sums, [&](int row, int col, const float *v) {
            const int at = work.col + col;
            if (work.row + row >= rows || at >= cols) return;
            const idx line = work.row + row + work.split * rows;
            const int channel = work.group * cols + at;
            target.put(line * (idx)g.outputs + channel, channel, cols - at, v);
        });
    }
}
