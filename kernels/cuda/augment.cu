// Batch augmentation. A sample's random numbers depend only on (seed, epoch, sample index), through
// Philox4x32-10, as in kernels/cpu/augment_impl.h.
#include "common.cuh"

enum { DRAW_MOVE = 0x41550000, DRAW_MIRROR, DRAW_CUTOUT, DRAW_JITTER, DRAW_MIX, DRAW_RESIZE };
#define DRAW_NOISE 0x80000000u // combined with the element index / 4

__device__ inline void draw(unsigned *words, i64 seed, i64 epoch, i64 sample, unsigned stream) {
    words[0] = (unsigned)sample;
    words[1] = (unsigned)((unsigned long long)sample >> 32);
    words[2] = (unsigned)epoch;
    words[3] = stream;
    philox(words, seed);
}

// Map a random word to an integer in [0, count).
__device__ inline i64 below(unsigned word, i64 count) {
    return (i64)(((unsigned long long)word * (unsigned long long)count) >> 32);
}

// The transform of one sample; see augment_impl.h.
struct Placement {
    idx shift_d, shift_h, shift_w;
    bool swap, mirrored_h, mirrored_w;
};

__device__ inline Placement place(const augment_geometry &g, i64 seed, i64 epoch, i64 sample) {
    unsigned move[4], mirror[4];
    draw(move, seed, epoch, sample, DRAW_MOVE);
    Placement p;
    p.shift_d = g.low_d + below(move[0], g.spread_d);
    p.shift_h = g.low_h + below(move[1], g.spread_h);
    p.shift_w = g.low_w + below(move[2], g.spread_w);
    p.swap = (g.turn & 1) && (move[3] & 1);
    p.mirrored_h = g.turn && (move[3] & 2);
    p.mirrored_w = g.turn == 1 ? p.mirrored_h != p.swap : g.turn && (move[3] & 4);
    if (g.mirror_h || g.mirror_w) {
        draw(mirror, seed, epoch, sample, DRAW_MIRROR);
        const bool h = mirror[0] < g.mirror_h, w = mirror[1] < g.mirror_w;
        p.mirrored_h ^= p.swap ? w : h;
        p.mirrored_w ^= p.swap ? h : w;
    }
    return p;
}

// Map `at` into [0, size) according to the edge mode. -1 means the fill value.
__device__ inline idx fold(idx at, idx size, int edge) {
    if (at >= 0 && at < size) return at;
    if (edge == EDGE_WRAP) return (at % size + size) % size;
    if (edge == EDGE_REFLECT) return at < 0 ? -at : 2 * (size - 1) - at;
    return edge == EDGE_NEAREST ? (at < 0 ? 0 : size - 1) : -1;
}

// Interpolate a table of `count` values up to 2^30 at the relative position word / 2^32.
__device__ inline i64 quantile(const i64 *table, i64 count, unsigned word) {
    const unsigned long long at = (unsigned long long)word * (unsigned long long)(count - 1);
    const i64 low = table[at >> 32], step = table[(at >> 32) + 1] - low;
    return low + ((step * (i64)(unsigned)at) >> 32);
}

template <class Given>
__device__ inline void gather(const Given *x, REAL *out, const i64 *samples, i64 seed, i64 epoch,
                              const augment_geometry &g, ACC scale, ACC shift, ACC fill) {
    const idx od = g.od, oh = g.oh, ow = g.ow, c = g.c;
    FOR_EACH(pixel, g.n * g.od * g.oh * g.ow) {
        const idx line = pixel / ow, plane = line / oh, n = plane / od, j = pixel - line * ow,
                  i = line - plane * oh, d = plane - n * od;
        const Placement p = place(g, seed, epoch, samples[n]);
        const idx h = p.swap ? j : i, w = p.swap ? i : j;
        const idx from_d = fold(d + p.shift_d, g.d, g.edge_d),
                  from_h = fold((p.mirrored_h ? oh - 1 - h : h) + p.shift_h, g.h, g.edge_h),
                  from_w = fold((p.mirrored_w ? g.ow - 1 - w : w) + p.shift_w, g.w, g.edge_w);
        const bool inside = from_d >= 0 && from_h >= 0 && from_w >= 0;
        const idx from = ((n * (idx)g.d + from_d) * (idx)g.h + from_h) * (idx)g.w + from_w;
        for (idx k = 0; k < c; k++)
            out[pixel * c + k] = inside ? ACC(x[from * c + k]) * scale + shift : fill;
    }
}

extern "C" __global__ void augment_gather(const REAL *x, REAL *out, const i64 *samples, i64 seed,
                                          i64 epoch, augment_geometry g, ACC scale, ACC shift,
                                          ACC fill) {
    gather(x, out, samples, seed, epoch, g, scale, shift, fill);
}

extern "C" __global__ void augment_gather_u8(const u8 *x, REAL *out, const i64 *samples, i64 seed,
                                             i64 epoch, augment_geometry g, ACC scale, ACC shift,
                                             ACC fill) {
    gather(x, out, samples, seed, epoch, g, scale, shift, fill);
}

// The source pixels [first, end) of one resized pixel along an axis; see augment_impl.h.
struct Taps {
    i64 center, radius, to, first, end;
};

__device__ inline Taps resize_taps(i64 at, i64 from, i64 to, bool nearest) {
    const i64 center = (2 * at + 1) * from;
    const i64 radius = nearest ? to : 2 * (from > to ? from : to);
    const i64 first = center + to > radius ? (center + to - radius) / (2 * to) : 0;
    const i64 end = (center + to + radius) / (2 * to);
    return Taps{center, radius, to, first, end < from ? end : from};
}

__device__ inline ACC tap_weight(const Taps &taps, i64 at) {
    const i64 distance = (2 * at + 1) * taps.to - taps.center;
    return ACC(taps.radius - (distance < 0 ? -distance : distance));
}

extern "C" __global__ void augment_resize(const REAL *x, REAL *out, const i64 *boxes,
                                          const i64 *samples, i64 seed, i64 epoch, i64 n, i64 h,
                                          i64 w, i64 c, i64 oh, i64 ow, i64 count, i64 nearest) {
    FOR_EACH(pixel, n * oh * ow) {
        const idx line = pixel / (idx)ow;
        const idx k = line / (idx)oh;
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_RESIZE);
        const i64 *box = boxes + 2 * below(words[0], count);
        const i64 top = below(words[1], h - box[0] + 1);
        const i64 left = below(words[2], w - box[1] + 1);
        const Taps rows = resize_taps(line - k * oh, box[0], oh, nearest);
        const Taps columns = resize_taps(pixel - line * ow, box[1], ow, nearest);
        const REAL *from = x + ((k * h + top) * w + left) * c;
        for (idx q = 0; q < c; q++) {
            ACC sum = 0;
            ACC total = 0;
            for (i64 i = rows.first; i < rows.end; i++)
                for (i64 j = columns.first; j < columns.end; j++) {
                    const ACC weight =
                        nearest ? ACC(1) : tap_weight(rows, i) * tap_weight(columns, j);
                    sum += weight * ACC(from[(i * w + j) * c + q]);
                    total += weight;
                }
            out[pixel * c + q] = sum / total;
        }
    }
}

extern "C" __global__ void augment_vectors(REAL *x, const i64 *samples, const i64 *vectors,
                                           i64 count, i64 seed, i64 epoch, augment_geometry g,
                                           ACC shift) {
    const idx pixels = g.od * g.oh * g.ow, c = g.c;
    FOR_EACH(pixel, (idx)g.n * pixels) {
        const Placement p = place(g, seed, epoch, samples[pixel / pixels]);
        for (int k = 0; k < count; k++) {
            REAL *u = x + pixel * c + vectors[2 * k], *v = x + pixel * c + vectors[2 * k + 1];
            const ACC along_h = p.mirrored_h ? ACC(2) * shift - ACC(*u) : ACC(*u),
                      along_w = p.mirrored_w ? ACC(2) * shift - ACC(*v) : ACC(*v);
            *u = p.swap ? along_w : along_h;
            *v = p.swap ? along_h : along_w;
        }
    }
}

extern "C" __global__ void augment_cutout(REAL *x, const i64 *samples, i64 seed, i64 epoch, i64 n,
                                          i64 h, i64 w, i64 c, i64 size, i64 chance) {
    const idx side = size;
    FOR_EACH(item, (idx)n * side * side) {
        const idx line = item / side, k = line / side, j = item - line * side, i = line - k * side;
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_CUTOUT);
        const idx row = below(words[0], h) - side / 2 + i, col = below(words[1], w) - side / 2 + j;
        if (words[2] < chance && row >= 0 && row < h && col >= 0 && col < w)
            for (idx b = 0; b < c; b++)
                x[((k * (idx)h + row) * (idx)w + col) * (idx)c + b] = ACC(0);
    }
}

// One block per sample.
extern "C" __global__ void augment_mixup(REAL *x, const REAL *other, ACC *share, const i64 *table,
                                         const i64 *samples, i64 seed, i64 epoch, i64 n, i64 size,
                                         i64 count, i64 chance) {
    for (idx k = blockIdx.x; k < n; k += gridDim.x) {
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_MIX);
        const bool mixed = words[1] < chance;
        const ACC own = mixed ? ACC(quantile(table, count, words[0])) / ACC(1 << 30) : ACC(1);
        if (threadIdx.x == 0) share[k] = own;
        if (mixed)
            for (idx i = k * (idx)size + threadIdx.x; i < (k + 1) * (idx)size; i += blockDim.x)
                x[i] = own * ACC(x[i]) + (ACC(1) - own) * ACC(other[i]);
    }
}

// One block per sample.
extern "C" __global__ void augment_cutmix(REAL *x, const REAL *other, ACC *share, const i64 *table,
                                          const i64 *samples, i64 seed, i64 epoch, i64 n, i64 h,
                                          i64 w, i64 c, i64 count, i64 chance) {
    for (idx k = blockIdx.x; k < n; k += gridDim.x) {
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_MIX);
        const i64 side = words[1] < chance ? quantile(table, count, words[0]) : 0,
                  high = (h * side) >> 30, wide = (w * side) >> 30,
                  top = below(words[2], h) - high / 2, left = below(words[3], w) - wide / 2;
        const idx i0 = top < 0 ? 0 : top, i1 = top + high > h ? h : top + high,
                  j0 = left < 0 ? 0 : left, j1 = left + wide > w ? w : left + wide,
                  row = (j1 - j0) * c;
        if (threadIdx.x == 0) share[k] = ACC(h * w - (i1 - i0) * (j1 - j0)) / ACC(h * w);
        for (idx e = threadIdx.x; e < (i1 - i0) * row; e += blockDim.x) {
            const idx line = e / row;
            const idx at = ((k * (idx)h + i0 + line) * (idx)w + j0) * (idx)c + e - line * row;
            x[at] = other[at];
        }
    }
}

__device__ inline ACC factor(unsigned word, ACC spread) {
    return ACC(1) + spread * (ACC(2) * (ACC(word) / ACC(4294967296.0)) - ACC(1));
}

__device__ inline ACC gray_of(const REAL *pixel, int c) {
    if (c == 3) return ACC(0.299) * pixel[0] + ACC(0.587) * pixel[1] + ACC(0.114) * pixel[2];
    ACC sum = ACC(0);
    for (int j = 0; j < c; j++) sum += pixel[j];
    return sum / ACC(c);
}

// See augment_impl.h. One warp per image, in blocks of (32, images per block).
extern "C" __global__ void augment_jitter(REAL *x, const i64 *samples, i64 seed, i64 epoch, i64 n,
                                          i64 pixels, i64 c, ACC black, ACC brightness,
                                          ACC contrast, ACC saturation) {
    FOR_ROWS(k, n) {
        REAL *image = x + k * (idx)pixels * (idx)c;
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_JITTER);
        const ACC bright = factor(words[0], brightness), harsh = factor(words[1], contrast),
                  vivid = factor(words[2], saturation);
        ACC sum = ACC(0);
        for (idx i = threadIdx.x; i < pixels; i += WARP) sum += gray_of(image + i * (idx)c, c);
        const ACC mean = black + bright * (warp_all_sum(sum) / ACC(pixels) - black);
        const ACC scale = bright * harsh,
                  shift = harsh * black * (ACC(1) - bright) + (ACC(1) - harsh) * mean;
        for (idx i = threadIdx.x; i < pixels; i += WARP) {
            REAL *pixel = image + i * (idx)c;
            const ACC gray = scale * gray_of(pixel, c) + shift, part = c == 3 ? vivid : ACC(1);
            for (int j = 0; j < c; j++)
                pixel[j] = gray + part * (scale * ACC(pixel[j]) + shift - gray);
        }
    }
}

// Gaussian noise (Box and Muller, 1958), four values per generator call.
extern "C" __global__ void augment_noise(REAL *x, const i64 *samples, i64 seed, i64 epoch, i64 n,
                                         i64 size, ACC std) {
    const idx blocks = (size + 3) / 4;
    FOR_EACH(item, n * blocks) {
        const idx k = item / blocks, block = item - k * blocks;
        unsigned words[4];
        draw(words, seed, epoch, samples[k], DRAW_NOISE | (unsigned)block);
        for (int j = 0; j < 4 && 4 * block + j < size; j++) {
            const unsigned first = words[j & 2], second = words[(j & 2) + 1];
            const ACC u = (ACC(first >> 8) + ACC(0.5)) / ACC(1 << 24),
                      angle = ACC(6.283185307179586) * (ACC((int)second) / ACC(4294967296.0)),
                      radius = sqrt(ACC(-2) * log(u));
            REAL *at = x + k * (idx)size + 4 * block + j;
            *at = ACC(*at) + std * radius * (j & 1 ? sin(angle) : cos(angle));
        }
    }
}
