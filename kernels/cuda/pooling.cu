// NHWC pooling with windows that may overlap and extend into the padding. Padding is excluded from
// both maxima and averages. A thread handles SIZE channels (counter.cuh, strips.cuh).

// Positions [first, last) along an axis.
struct Span {
    int first, last;
};
// The inputs of output o.
__device__ inline Span inputs(int o, const pool_geometry &g, i64 size) {
    const int first = o * (int)g.stride - (int)g.pad, last = first + (int)g.k;
    return {first > 0 ? first : 0, last < size ? last : (int)size};
}
// The outputs whose windows hold input p.
__device__ inline Span outputs(int p, const pool_geometry &g, i64 count) {
    const int stride = (int)g.stride, before = p + (int)g.pad - (int)g.k;
    const int last = (p + (int)g.pad) / stride + 1;
    return {before < 0 ? 0 : before / stride + 1, last < count ? last : (int)count};
}

template <int SIZE>
__device__ inline void largest(const REAL *x, REAL *y, i64 *place, const pool_geometry &g) {
    const int w = (int)g.w, c = (int)g.c;
    each_pixel<SIZE>(g.n, g.oh, g.ow, c, [=](const Counter &at, idx i) {
        const Span rows = inputs(at.at[2], g, g.h), cols = inputs(at.at[1], g, g.w);
        const REAL *image = x + at.at[3] * g.h * w * (idx)c + at.at[0] * SIZE;
        Run<REAL, SIZE> top = run<SIZE>(image + (idx)(rows.first * w + cols.first) * c);
        Run<i64, SIZE> found;
        for (int j = 0; j < SIZE; j++) found.v[j] = rows.first * w + cols.first;
        for (int r = rows.first; r < rows.last; r++)
            for (int q = cols.first; q < cols.last; q++) {
                const Run<REAL, SIZE> now = run<SIZE>(image + (idx)(r * w + q) * c);
                for (int j = 0; j < SIZE; j++) {
                    const ACC v = now.v[j], best = top.v[j];
                    if (v > best || (v != v && best == best)) {
                        top.v[j] = now.v[j];
                        found.v[j] = r * w + q;
                    }
                }
            }
        *(Run<REAL, SIZE> *)(y + i) = top;
        *(Run<i64, SIZE> *)(place + i) = found;
    });
}

extern "C" __global__ void maxpool_forward(const REAL *x, REAL *y, i64 *place,
                                           const pool_geometry g) {
    if (g.c % PACK == 0 && packable(x, y, place))
        largest<PACK>(x, y, place, g);
    else
        largest<1>(x, y, place, g);
}

// dx = the sum of part(output element, channel among SIZE, pixel, row and column of the output).
template <int SIZE, class F>
__device__ inline void gather(REAL *dx, const pool_geometry &g, F part) {
    each_pixel<SIZE>(g.n, g.h, g.w, g.c, [=](const Counter &at, idx i) {
        const Span rows = outputs(at.at[2], g, g.oh), cols = outputs(at.at[1], g, g.ow);
        ACC sum[SIZE] = {};
        for (int oy = rows.first; oy < rows.last; oy++)
            for (int ox = cols.first; ox < cols.last; ox++) {
                const idx o = ((at.at[3] * g.oh + oy) * g.ow + ox) * g.c + at.at[0] * SIZE;
                part(sum, o, at.at[2] * (int)g.w + at.at[1], oy, ox);
            }
        Run<REAL, SIZE> result;
        for (int j = 0; j < SIZE; j++) result.v[j] = sum[j];
        *(Run<REAL, SIZE> *)(dx + i) = result;
    });
}

template <int SIZE>
__device__ inline void to_largest(const REAL *dy, const i64 *place, REAL *dx,
                                  const pool_geometry &g) {
    gather<SIZE>(dx, g, [=](ACC(&sum)[SIZE], idx o, int pixel, int, int) {
        const Run<REAL, SIZE> d = run<SIZE>(dy + o);
        const Run<i64, SIZE> at = run<SIZE>(place + o);
        for (int j = 0; j < SIZE; j++)
            if (at.v[j] == pixel) sum[j] += d.v[j];
    });
}

extern "C" __global__ void maxpool_backward(const REAL *dy, const i64 *place, REAL *dx,
                                            const pool_geometry g) {
    if (g.c % PACK == 0 && packable(dy, place, dx))
        to_largest<PACK>(dy, place, dx, g);
    else
        to_largest<1>(dy, place, dx, g);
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
    gather<SIZE>(dx, g, [=](ACC(&sum)[SIZE], idx o, int, int oy, int ox) {
        const Run<REAL, SIZE> d = run<SIZE>(dy + o);
        const ACC share = ACC(1) / ACC(area(oy, ox, g));
        for (int j = 0; j < SIZE; j++) sum[j] += d.v[j] * share;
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
