// Gradients of conv.cu, also as implicit GEMMs.
#include "conv.cuh"

// dx (pixels, c) = windows of dy (pixels, taps * outputs) times w (taps * outputs, c).
extern "C" __global__ void __launch_bounds__(THREADS, 2)
    conv_input_gradient(const REAL *dy, const REAL *w, REAL *out, ACC *parts, const conv_geometry g,
                        i64 splits, i64 blocks, int width, int packed, int exact) {
    __shared__ Pack shared[SHARED_PACKS];
    const int cols = (int)g.c, groups = (int)(g.channels / g.c), c = (int)g.outputs / groups;
    const bool whole = in_packs(c, dy, w);
    const idx most =
        g.n * ((g.d + g.sd - 1) / g.sd) * ((g.h + g.sh - 1) / g.sh) * ((g.w + g.sw - 1) / g.sw);
    const bool strided = g.sd * g.sh * g.sw > 1;
    const Target target = {out, parts, nullptr, in_packs(cols, out, parts), 0};
    for (i64 block = blockIdx.x; block < blocks; block += gridDim.x) {
        const Work work = work_of(block, most, cols, groups, splits);
        const int px = work.phase % (int)g.sw, py = work.phase / (int)g.sw % (int)g.sh,
                  pz = work.phase / (int)g.sw / (int)g.sh;
        const Phase x = gradient_axis(g.w, g.ow, g.kw, g.sw, g.pw, g.dw, px),
                    y = gradient_axis(g.h, g.oh, g.kh, g.sh, g.ph, g.dh, py),
                    z = gradient_axis(g.d, g.od, g.kd, g.sd, g.pd, g.dd, pz);
        const Window window = {x.axis, y.axis, z.axis, (int)g.outputs};
        const idx rows = g.n * x.axis.outputs * y.axis.outputs * z.axis.outputs;
        if (work.row >= rows) continue;
        const Stages stages =
            stages_of((idx)x.axis.taps * y.axis.taps * z.axis.taps * c, work.split, splits);
        Pixels left(dy + work.group * c, window, c, whole, work.row, rows, stages.first);
        auto load = [&](Pack *a, Pack *b) {
            left.load(a);
            Counter own = left.tap;
            for (int k = 0; k < (whole ? 1 : PACK); k++, own.next(c, x.axis.taps, y.axis.taps)) {
                const int kx = x.tap + own.at[1] * x.every, ky = y.tap + own.at[2] * y.every,
                          kz = z.tap + own.at[3] * z.every;
                const idx tap = (idx)(kz * (int)g.kh + ky) * (int)g.kw + kx;
#pragma unroll
                for (int i = 0; i < COLS / 32; i++) {
                    const int line = threadIdx.x / 4 + i * 32, col = work.col + line;
                    const bool valid = left.valid(own) && col < cols;
                    const REAL *from = w + (valid ? (tap * cols + col) * (idx)g.outputs +
                                                        work.group * c + own.at[0]
                                                  : 0);
                    Pack *pack = b + narrow_at(line, threadIdx.x % 4);
                    if (whole)
                        copy_async(pack, from, valid);
                    else
                        pack->v[k] = valid ? float(*from) : 0.0f;
                }
            }
            left.advance();
        };
        Sums sums;
        multiply<false, false>(shared, sums, stages.last - stages.first, load);
        each_run(shared, sums, [&](int row, int col, const float *v) {
            const int at = work.col + col;
            if (work.row + row >= rows || at >= cols) return;
            idx pixel = work.row + row;
            if (strided) {
                Counter p;
                p.set(pixel, x.axis.outputs, y.axis.outputs, z.axis.outputs);
                const int line = (p.at[3] * (int)g.d + p.at[2] * (int)g.sd + pz) * (int)g.h +
                                 p.at[1] * (int)g.sh + py;
                pixel = (idx)line * (int)g.w + p.at[0] * (int)g.sw + px;
            }
            const idx all = g.n * g.d * g.h * g.w;
            target.put((pixel + work.split * all) * (idx)g.channels + work.group * cols + at, 0,
                       cols - at, v);
        });
    }
}

// dw (taps * c, outputs) = windows of x, transposed (taps * c, pixels), times dy (pixels, outputs).
extern "C" __global__ void __launch_bounds__(THREADS, 2)
    conv_weight_gradient(const REAL *x, const REAL *dy, ACC *parts, const conv_geometry g,
                         i64 splits, i64 blocks, int width, int packed, int exact) {
    __shared__ Pack shared[SHARED_PACKS];
    const int c = (int)g.c, groups = (int)(g.channels / g.c), cols = (int)g.outputs / groups;
    const idx rows = g.kd * g.kh * g.kw * g.c, depth = g.n * g.od * g.oh * g.ow;
    const Window window = forward_window(g);
    const bool whole = in_packs(c, x);
    const int across = ROWS / PACK, each = THREADS / across;
    const int col = threadIdx.x % across, line = threadIdx.x / across;
    const Target target = {nullptr, parts, nullptr, in_packs(cols, parts), 0};
    for (i64 block = blockIdx.x; block < blocks; block += gridDim.x) {
        const Work work = work_of(block, rows, cols, groups, splits);
        const Stages stages = stages_of(depth, work.split, splits);
        Lines right = lines_of(dy, (idx)stages.first * DEPTH, depth, g.outputs, work.group, cols,
                               work.col, in_packs(cols, dy));
        Counter tap, pixel, step;
        tap.set(work.row + col * PACK, c, (int)g.kw, (int)g.kh);
        pixel.set((idx)stages.first * DEPTH + line, (int)g.ow, (int)g.oh, (int)g.od);
        step.set(each, (int)g.ow, (int)g.oh, (int)g.od);
        const REAL *from = x + work.group * c;
        auto load = [&](Pack *a, Pack *b) {
#pragma unroll
            for (int i = 0; i < ROWS / 32; i++) {
                const Place base = ::window(window, pixel, pixel.at[3] < (int)g.n);
                Pack *pack = a + wide_at<ROWS>(line + i * each, col);
                Counter own = tap;
                for (int k = 0; k < (whole ? 1 : PACK); k++, own.next(c, (int)g.kw, (int)g.kh)) {
                    const Place in = base + offset(window, own);
                    const bool valid = own.at[3] < (int)g.kd && in.inside(window);
                    if (whole)
                        copy_async(pack, from + (valid ? in.at : 0), valid);
                    else
                        pack->v[k] = valid ? float(from[in.at]) : 0.0f;
                }
                pixel.add(step, (int)g.ow, (int)g.oh, (int)g.od);
            }
            right.load(b);
        };
        Sums sums;
        multiply<true, true>(shared, sums, stages.last - stages.first, load);
        each_run(shared, sums, [&](int row, int col, const float *v) {
            const int at = work.col + col;
            if (work.row + row >= rows || at >= cols) return;
            const idx out = (work.row + row + work.split * rows) * (idx)g.outputs;
            target.put(out + work.group * cols + at, 0, cols - at, v);
        });
    }
}
