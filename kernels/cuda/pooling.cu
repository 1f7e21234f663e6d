// Channels-last pooling with windows that may overlap and extend into the padding. Padding is
// excluded from both maxima and averages. A thread handles SIZE channels.
#include "counter.cuh"
#include "strips.cuh"

// Positions [first, last) along an axis.
struct Span {
    int first, last;
};
// Return the inputs of output o along an axis of `size` inputs.
__device__ inline Span inputs(int o, i64 k, i64 stride, i64 pad, i64 size) {
    const int first = o * (int)stride - (int)pad, last = first + (int)k;
    return {first > 0 ? first : 0, last < size ? last : (int)size};
}
// Return the outputs, of `count`, whose windows contain input p.
__device__ inline Span outputs(int p, i64 k, i64 stride, i64 pad, i64 count) {
    const int before = p + (int)pad - (int)k, last = (p + (int)pad) / (int)stride + 1;
    return {before < 0 ? 0 : before / (int)stride + 1, last < count ? last : (int)count};
}

// --- max pooling over one to three axes ---

// Call f(pixel) for the inputs of output (z, y, x) in memory order, until f returns false.
template <class F>
__device__ inline void each_input(const conv_geometry &g, int z, int y, int x, F f) {
    const Span planes = inputs(z, g.kd, g.sd, g.pd, g.d), rows = inputs(y, g.kh, g.sh, g.ph, g.h),
               cols = inputs(x, g.kw, g.sw, g.pw, g.w);
    for (int plane = planes.first; plane < planes.last; plane++)
        for (int row = rows.first; row < rows.last; row++)
            for (int col = cols.first; col < cols.last; col++)
                if (!f(((idx)plane * (int)g.h + row) * (int)g.w + col)) return;
}

template <int SIZE>
__device__ inline void window_maxima(const REAL *x, REAL *y, i64 *argmax, const conv_geometry &g) {
    const int c = (int)g.channels, depth = (int)g.od;
    each_pixel<SIZE>(g.n * depth, g.oh, g.ow, c, [=](const Counter &at, idx i) {
        const REAL *image = x + at.at[3] / depth * (idx)(g.d * g.h * g.w) * c + at.at[0] * SIZE;
        Run<REAL, SIZE> top = {};
        idx first[SIZE] = {};
        bool is_empty = true;
        each_input(g, at.at[3] % depth, at.at[2], at.at[1], [&](idx pixel) {
            const Run<REAL, SIZE> values = run<SIZE>(image + pixel * c);
            for (int j = 0; j < SIZE; j++) {
                const ACC value = values.v[j], best = top.v[j];
                if (is_empty || value > best || (value != value && best == best)) { // NaN wins
                    top.v[j] = values.v[j];
                    first[j] = pixel;
                }
            }
            is_empty = false;
            return true;
        });
        *(Run<REAL, SIZE> *)(y + i) = top;
        if (!argmax) return;
        Run<i64, SIZE> wide;
        for (int j = 0; j < SIZE; j++) wide.v[j] = first[j];
        *(Run<i64, SIZE> *)(argmax + i) = wide;
    });
}

// argmax, if given, receives the pixel of the first maximum of each window.
extern "C" __global__ void max_pool(const REAL *x, REAL *y, i64 *argmax, const conv_geometry g) {
    if (g.channels % PACK == 0 && packable(x, y, argmax))
        window_maxima<PACK>(x, y, argmax, g);
    else
        window_maxima<1>(x, y, argmax, g);
}

// Return one bit for each channel in which `values` has the window's maximum `top`.
template <int SIZE>
__device__ inline unsigned at_maximum(const Run<REAL, SIZE> values, const Run<REAL, SIZE> &top) {
    unsigned bits = 0;
    for (int j = 0; j < SIZE; j++) {
        const ACC value = values.v[j];
        bits |= (unsigned)(value == ACC(top.v[j]) || value != value) << j;
    }
    return bits;
}

// Each input gathers dy from the windows whose first maximum it is, so no atomics are needed.
template <int SIZE>
__device__ inline void route_to_maxima(const REAL *dy, const REAL *x, const REAL *y,
                                       const i64 *argmax, REAL *dx, const conv_geometry &g,
                                       int relu) {
    const int c = (int)g.channels, depth = (int)g.d;
    each_pixel<SIZE>(g.n * depth, g.h, g.w, c, [=](const Counter &at, idx i) {
        const int image = at.at[3] / depth, z = at.at[3] % depth;
        const idx pixel = ((idx)z * (int)g.h + at.at[2]) * (int)g.w + at.at[1];
        const Span planes = outputs(z, g.kd, g.sd, g.pd, g.od),
                   rows = outputs(at.at[2], g.kh, g.sh, g.ph, g.oh),
                   cols = outputs(at.at[1], g.kw, g.sw, g.pw, g.ow);
        ACC sum[SIZE] = {};
        for (int oz = planes.first; oz < planes.last; oz++)
            for (int oy = rows.first; oy < rows.last; oy++)
                for (int ox = cols.first; ox < cols.last; ox++) {
                    const idx line = ((idx)image * (int)g.od + oz) * (int)g.oh + oy,
                              o = (line * (int)g.ow + ox) * c + at.at[0] * SIZE;
                    unsigned chosen = 0;
                    if (argmax) {
                        const Run<i64, SIZE> first = run<SIZE>(argmax + o);
                        for (int j = 0; j < SIZE; j++)
                            chosen |= (unsigned)(first.v[j] == pixel) << j;
                    } else { // an earlier input of the window may have the same value
                        const Run<REAL, SIZE> top = run<SIZE>(y + o);
                        chosen = at_maximum<SIZE>(run<SIZE>(x + i), top);
                        for (int j = 0; j < SIZE; j++)
                            if (relu && !(ACC(top.v[j]) > ACC(0))) chosen &= ~(1u << j);
                        each_input(g, oz, oy, ox, [&](idx earlier) {
                            if (!chosen || earlier == pixel) return false;
                            chosen &=
                                ~at_maximum<SIZE>(run<SIZE>(x + i + (earlier - pixel) * c), top);
                            return true;
                        });
                    }
                    const Run<REAL, SIZE> gradient = run<SIZE>(dy + o);
                    for (int j = 0; j < SIZE; j++)
                        if (chosen >> j & 1) sum[j] += gradient.v[j];
                }
        Run<REAL, SIZE> result;
        for (int j = 0; j < SIZE; j++) result.v[j] = sum[j];
        *(Run<REAL, SIZE> *)(dx + i) = result;
    });
}

// Takes either argmax, or x and y to recompute it. With y, relu also applies the backward pass of
// the ReLU that produced x.
extern "C" __global__ void max_pool_backward(const REAL *dy, const REAL *x, const REAL *y,
                                             const i64 *argmax, REAL *dx, const conv_geometry g,
                                             int relu) {
    if (g.channels % PACK == 0 && packable(dy, x, y, dx) && packable(argmax))
        route_to_maxima<PACK>(dy, x, y, argmax, dx, g, relu);
    else
        route_to_maxima<1>(dy, x, y, argmax, dx, g, relu);
}

// --- average pooling over two axes ---

__device__ inline Span inputs(int o, const pool_geometry &g, i64 size) {
    return inputs(o, g.k, g.stride, g.pad, size);
}

// The number of inputs of a window.
__device__ inline int area(int oy, int ox, const pool_geometry &g) {
    const Span rows = inputs(oy, g, g.h), cols = inputs(ox, g, g.w);
    return (rows.last - rows.first) * (cols.last - cols.first);
}

template <int SIZE>
__device__ inline void means(const REAL *x, REAL *y, const pool_geometry &g) {
    const int w = (int)g.w, c = (int)g.c;
    each_pixel<SIZE>(g.n, g.oh, g.ow, c, [=](const Counter &at, idx i) {
        const Span rows = inputs(at.at[2], g, g.h), cols = inputs(at.at[1], g, g.w);
        const REAL *image = x + at.at[3] * g.h * w * (idx)c + at.at[0] * SIZE;
        ACC sum[SIZE] = {};
        for (int r = rows.first; r < rows.last; r++)
            for (int q = cols.first; q < cols.last; q++) {
                const Run<REAL, SIZE> now = run<SIZE>(image + (idx)(r * w + q) * c);
                for (int j = 0; j < SIZE; j++) sum[j] += now.v[j];
            }
        Run<REAL, SIZE> mean;
        const ACC count = ACC(area(at.at[2], at.at[1], g));
        for (int j = 0; j < SIZE; j++) mean.v[j] = sum[j] / count;
        *(Run<REAL, SIZE> *)(y + i) = mean;
    });
}

extern "C" __global__ void avgpool_forward(const REAL *x, REAL *y, const pool_geometry g) {
    if (g.c % PACK == 0 && packable(x, y))
        means<PACK>(x, y, g);
    else
        means<1>(x, y, g);
}

template <int SIZE>
__device__ inline void spread(const REAL *dy, REAL *dx, const pool_geometry &g) {
    each_pixel<SIZE>(g.n, g.h, g.w, g.c, [=](const Counter &at, idx i) {
        const Span rows = outputs(at.at[2], g.k, g.stride, g.pad, g.oh),
                   cols = outputs(at.at[1], g.k, g.stride, g.pad, g.ow);
        ACC sum[SIZE] = {};
        for (int oy = rows.first; oy < rows.last; oy++)
            for (int ox = cols.first; ox < cols.last; ox++) {
                const idx o = ((at.at[3] * g.oh + oy) * g.ow + ox) * g.c + at.at[0] * SIZE;
                const Run<REAL, SIZE> d = run<SIZE>(dy + o);
                const ACC share = ACC(1) / ACC(area(oy, ox, g));
                for (int j = 0; j < SIZE; j++) sum[j] += d.v[j] * share;
            }
        Run<REAL, SIZE> result;
        for (int j = 0; j < SIZE; j++) result.v[j] = sum[j];
        *(Run<REAL, SIZE> *)(dx + i) = result;
    });
}

extern "C" __global__ void avgpool_backward(const REAL *dy, REAL *dx, const pool_geometry g) {
    if (g.c % PACK == 0 && packable(dy, dx))
        spread<PACK>(dy, dx, g);
    else
        spread<1>(dy, dx, g);
}

// y (n, c) = means over the pixels of x (n, pixels, c).
template <int SIZE>
__device__ inline void whole_means(const REAL *x, REAL *y, i64 n, int pixels, int c) {
    each_pixel<SIZE>(n, 1, 1, c, [=](const Counter &at, idx i) {
        const REAL *from = x + (idx)at.at[3] * pixels * c + at.at[0] * SIZE;
        ACC sum[SIZE] = {};
#pragma unroll 4
        for (int p = 0; p < pixels; p++) {
            const Run<REAL, SIZE> now = run<SIZE>(from + (idx)p * c);
            for (int j = 0; j < SIZE; j++) sum[j] += now.v[j];
        }
        Run<REAL, SIZE> mean;
        for (int j = 0; j < SIZE; j++) mean.v[j] = sum[j] / ACC(pixels);
        *(Run<REAL, SIZE> *)(y + i) = mean;
    });
}

extern "C" __global__ void pixel_mean(const REAL *x, REAL *y, i64 n, i64 pixels, i64 c) {
    const bool many = n * c / PACK >= 1 << 15; // otherwise prefer more threads to wide loads
    if (many && c % PACK == 0 && packable(x, y))
        whole_means<PACK>(x, y, n, (int)pixels, (int)c);
    else
        whole_means<1>(x, y, n, (int)pixels, (int)c);
}

template <int SIZE>
__device__ inline void to_pixels(const REAL *dy, REAL *dx, i64 n, i64 pixels, i64 c) {
    each_pixel<SIZE>(n, 1, pixels, c, [=](const Counter &at, idx i) {
        Run<REAL, SIZE> d = run<SIZE>(dy + (idx)at.at[3] * c + at.at[0] * SIZE);
        for (int j = 0; j < SIZE; j++) d.v[j] = ACC(d.v[j]) / ACC(pixels);
        *(Run<REAL, SIZE> *)(dx + i) = d;
    });
}

extern "C" __global__ void pixel_mean_back(const REAL *dy, REAL *dx, i64 n, i64 pixels, i64 c) {
    if (c % PACK == 0 && packable(dy, dx))
        to_pixels<PACK>(dy, dx, n, pixels, c);
    else
        to_pixels<1>(dy, dx, n, pixels, c);
}
