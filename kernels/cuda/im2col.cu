// im2col and col2im for convolutions in one to three dimensions with any stride, padding, dilation
// and groups, on the input channels [first, first + c). A thread handles SIZE channels of a pixel
// and loops over the kernel positions.
#include "strips.cuh"
#include "window.cuh"

template <int SIZE>
__device__ inline void to_columns(const REAL *x, REAL *columns, const conv_geometry &g) {
    const Window w = forward_window(g);
    const int c = (int)g.c, od = (int)g.od;
    each_pixel<SIZE>(g.n * od, g.oh, g.ow, c, [=](const Counter &at, idx i) {
        const int channel = at.at[0] * SIZE;
        const Counter pixel = {{at.at[1], at.at[2], at.at[3] % od, at.at[3] / od}};
        const Place first = window(w, pixel, true);
        const REAL *from = x + g.first + channel;
        REAL *to = columns + (i - channel) * (w.x.taps * w.y.taps * w.z.taps) + channel;
        for (int kz = 0; kz < w.z.taps; kz++)
            for (int ky = 0; ky < w.y.taps; ky++)
                for (int kx = 0; kx < w.x.taps; kx++, to += c) {
                    const Place in = first + offset(w, Counter{{0, kx, ky, kz}});
                    *(Run<REAL, SIZE> *)to =
                        in.inside(w) ? run<SIZE>(from + in.at) : Run<REAL, SIZE>{};
                }
    });
}

extern "C" __global__ void im2col(const REAL *x, REAL *columns, const conv_geometry g) {
    if (g.c % PACK == 0 && g.channels % PACK == 0 && packable(x, columns))
        to_columns<PACK>(x, columns, g);
    else
        to_columns<1>(x, columns, g);
}

// Iterates over the outputs that read one input along one axis, with a single division. For each
// kernel position, output `at` reads the input if it is in range and `rest` is 0.
struct Outputs {
    int at, rest, stride, down, left;

    __device__ Outputs(int input, i64 stride, i64 pad, i64 dilation)
        : at((input + (int)pad) / (int)stride), rest((input + (int)pad) % (int)stride),
          stride((int)stride), down((int)dilation / (int)stride),
          left((int)dilation % (int)stride) {}
    __device__ bool reads(i64 count) const { return rest == 0 && at >= 0 && at < count; }
    __device__ void next() {
        at -= down;
        rest -= left;
        if (rest < 0) rest += stride, at--;
    }
};

// Gathers every column element that came from an input: no atomics, one fixed order.
template <int SIZE>
__device__ inline void from_columns(const REAL *columns, REAL *dx, const conv_geometry &g) {
    const int c = (int)g.c, d = (int)g.d;
    each_pixel<SIZE>(g.n * d, g.h, g.w, c, [=](const Counter &at, idx i) {
        const int channel = at.at[0] * SIZE, image = at.at[3] / d;
        ACC sum[SIZE] = {};
        Outputs z(at.at[3] % d, g.sd, g.pd, g.dd);
        for (int kz = 0; kz < g.kd; kz++, z.next()) {
            if (!z.reads(g.od)) continue;
            Outputs y(at.at[2], g.sh, g.ph, g.dh);
            for (int ky = 0; ky < g.kh; ky++, y.next()) {
                if (!y.reads(g.oh)) continue;
                const idx line = (idx)(image * (int)g.od + z.at) * (int)g.oh + y.at;
                const int taps = (kz * (int)g.kh + ky) * (int)g.kw, all = (int)(g.kd * g.kh * g.kw);
                Outputs x(at.at[1], g.sw, g.pw, g.dw);
                for (int kx = 0; kx < g.kw; kx++, x.next()) {
                    if (!x.reads(g.ow)) continue;
                    const idx pixel = line * (int)g.ow + x.at;
                    const Run<REAL, SIZE> more =
                        run<SIZE>(columns + (pixel * all + taps + kx) * c + channel);
                    for (int j = 0; j < SIZE; j++) sum[j] += more.v[j];
                }
            }
        }
        Run<REAL, SIZE> result;
        for (int j = 0; j < SIZE; j++) result.v[j] = sum[j];
        *(Run<REAL, SIZE> *)(dx + (i - channel) / c * g.channels + g.first + channel) = result;
    });
}

extern "C" __global__ void col2im(const REAL *columns, REAL *dx, const conv_geometry g) {
    if (g.c % PACK == 0 && g.channels % PACK == 0 && packable(columns, dx))
        from_columns<PACK>(columns, dx, g);
    else
        from_columns<1>(columns, dx, g);
}
