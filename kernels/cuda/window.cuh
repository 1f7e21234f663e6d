// Maps convolution outputs to the inputs that they read, without divisions in loops (counter.cuh).
// A tap is one position of the convolution kernel.
#pragma once
#include "counter.cuh"

// Along one axis, tap j of output i reads input i * stride + first + j * step.
struct Axis {
    int inputs, outputs, taps, stride, first, step;
};
struct Window {
    Axis x, y, z;
    int channels; // of a pixel of the input
};

// An input pixel, possibly out of bounds, and its first channel.
struct Place {
    int x, y, z;
    idx at;

    __device__ bool inside(const Window &w) const {
        return (unsigned)x < (unsigned)w.x.inputs && (unsigned)y < (unsigned)w.y.inputs &&
               (unsigned)z < (unsigned)w.z.inputs;
    }
    __device__ Place operator+(const Place &o) const {
        return {x + o.x, y + o.y, z + o.z, at + o.at};
    }
};

// Return the location of pixel (x, y, z) of an image.
__device__ inline Place place(const Window &w, int x, int y, int z, int image) {
    const idx line = (idx)(image * w.z.inputs + z) * w.y.inputs + y;
    return {x, y, z, (line * w.x.inputs + x) * w.channels};
}
// Return the input of the first tap of output `pixel` (x, y, z, image); out of bounds if not valid.
__device__ inline Place window(const Window &w, const Counter &pixel, bool valid) {
    Place p = place(w, pixel.at[0] * w.x.stride + w.x.first, pixel.at[1] * w.y.stride + w.y.first,
                    pixel.at[2] * w.z.stride + w.z.first, pixel.at[3]);
    if (!valid) p.z = -(1 << 30);
    return p;
}
// Return the offset of `tap` (channel, x, y, z) from the first tap.
__device__ inline Place offset(const Window &w, const Counter &tap) {
    Place p = place(w, tap.at[1] * w.x.step, tap.at[2] * w.y.step, tap.at[3] * w.z.step, 0);
    p.at += tap.at[0];
    return p;
}

// The window of a forward pass along one axis.
__device__ inline Axis forward_axis(i64 inputs, i64 outputs, i64 taps, i64 stride, i64 pad,
                                    i64 dilation) {
    return {(int)inputs, (int)outputs, (int)taps, (int)stride, (int)-pad, (int)dilation};
}

__device__ inline Window forward_window(const conv_geometry &g) {
    return {forward_axis(g.w, g.ow, g.kw, g.sw, g.pw, g.dw),
            forward_axis(g.h, g.oh, g.kh, g.sh, g.ph, g.dh),
            forward_axis(g.d, g.od, g.kd, g.sd, g.pd, g.dd), (int)g.channels};
}

// One stride phase of the input gradient along one axis: the inputs phase, phase + stride, ... Only
// every `every`-th tap from `tap` on reaches them, so their gradient is a stride-1 convolution of
// the output gradient with these taps.
struct Phase {
    Axis axis;
    int tap, every;
};
__device__ inline Phase gradient_axis(i64 inputs, i64 outputs, i64 taps, i64 stride, i64 pad,
                                      i64 dilation, int phase) {
    const int s = (int)stride, d = (int)dilation, all = (int)taps;
    int tap = 0, every = 1;
    while (tap < all && (phase + (int)pad - tap * d) % s) tap++;
    while (every * d % s) every++;
    return {{(int)outputs, ((int)inputs - phase + s - 1) / s,
             tap < all ? (all - tap + every - 1) / every : 0, 1, (phase + (int)pad - tap * d) / s,
             -(every * d / s)},
            tap,
            every};
}
