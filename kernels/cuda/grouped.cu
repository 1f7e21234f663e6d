// Direct convolutions for groups of GROUP = 1 (depthwise), 2 or 4 input and output channels. They
// are limited by memory bandwidth, so each block loads its input region to shared memory once.
//
// A block owns a "slab" of consecutive 16-byte packs of channels, and every `parts`-th tile of
// tile_h x tile_w pixels. A thread owns one pack of the slab. Strides within an image are powers of
// two. mpidl/backend/cuda/grouped.py chooses the sizes so that everything fits in shared memory.
#include "common.cuh"

#ifndef GROUP
#define GROUP 1
#endif
#define RUN 4 // pixels per thread
#define SHARED_PACKS 3072

// One axis of a convolution or, if BACK, of its input gradient, which reads the output gradient.
template <bool BACK>
struct Span {
    int sources, results, taps, shift, pad, dilation, tile;

    __device__ Span(i64 inputs, i64 outputs, i64 taps, i64 stride, i64 pad, i64 dilation, i64 tile)
        : sources(BACK ? outputs : inputs), results(BACK ? inputs : outputs), taps(taps), shift(0),
          pad(pad), dilation(dilation), tile(tile) {
        while (1 << shift < stride) shift++;
    }
    __device__ int tiles() const { return (results + tile - 1) / tile; }
    __device__ int length(int origin) const {
        return results - origin < tile ? results - origin : tile;
    }
    __device__ int reach() const { return (taps - 1) * dilation; }
    // The first source that the tile at `origin` reads, and the number of sources of any tile.
    __device__ int first(int origin) const {
        return BACK ? (origin + pad - reach()) >> shift : (origin << shift) - pad;
    }
    __device__ int extent() const {
        if (BACK) return (tile - 2 + reach() + (1 << shift) >> shift) + 1;
        return (tile - 1 << shift) + reach() + 1;
    }
    // The source of result `at` of a tile for one tap, counted from `first`; negative if none.
    __device__ int source(int origin, int at, int tap) const {
        if (!BACK) return (at << shift) + tap * dilation;
        const int scaled = origin + at + pad - tap * dilation;
        return scaled & (1 << shift) - 1 ? -1 : (scaled >> shift) - first(origin);
    }
};

// The position of one tile.
struct Corner {
    int sample, z, y, x;
};

template <bool BACK>
struct Tiles {
    const conv_geometry &g;
    Span<BACK> y, x;
    int slab, pack, packs; // this thread's pack, and the packs of a pixel

    __device__ Tiles(const conv_geometry &g, i64 tile_h, i64 tile_w, int slab, int slab_index)
        : g(g), y(g.h, g.oh, g.kh, g.sh, g.ph, g.dh, tile_h),
          x(g.w, g.ow, g.kw, g.sw, g.pw, g.dw, tile_w), slab(slab),
          pack(slab_index * slab + threadIdx.x % slab), packs((int)g.channels / PACK) {}

    __device__ int depth() const { return (int)(BACK ? g.d : g.od); }
    __device__ int count() const { return (int)g.n * depth() * y.tiles() * x.tiles(); }
    __device__ Corner corner(int tile) const {
        const int row = tile / x.tiles(), plane = row / y.tiles();
        const int top = row % y.tiles() * y.tile, left = tile % x.tiles() * x.tile;
        return {plane / depth(), plane % depth(), top, left};
    }
    // The image that depth tap `kz` reads, counted over all samples; negative if none.
    __device__ int plane(const Corner &at, int kz) const {
        const int stride = (int)g.sd, offset = kz * (int)g.dd - (int)g.pd;
        const int planes = (int)(BACK ? g.od : g.d);
        if (BACK && (at.z - offset) % stride) return -1;
        const int z = BACK ? (at.z - offset) / stride : at.z * stride + offset;
        return z < 0 || z >= planes ? -1 : at.sample * planes + z;
    }
    __device__ idx index(int plane, int height, int width, int row, int col) const {
        return (((idx)plane * height + row) * width + col) * packs + pack;
    }
    // Copy the slab of rows x cols pixels of an image to shared memory, with zeros outside of it.
    __device__ void load(Pack *to, const REAL *images, int plane, int height, int width, int top,
                         int left, int rows, int cols) const {
        for (int pixel = threadIdx.x / slab; pixel < rows * cols; pixel += BLOCK / slab) {
            const int row = top + pixel / cols, col = left + pixel % cols;
            Pack value = {};
            if (row >= 0 && row < height && col >= 0 && col < width && pack < packs)
                value = ((const Pack *)images)[index(plane, height, width, row, col)];
            to[pixel * slab + threadIdx.x % slab] = value;
        }
    }
    __device__ void load_sources(Pack *to, const REAL *images, int plane, const Corner &at) const {
        load(to, images, plane, y.sources, x.sources, y.first(at.y), x.first(at.x), y.extent(),
             x.extent());
    }
};

// sums += the source region times the weights of one depth tap. Both point to this thread's pack.
template <bool BACK>
__device__ inline void add_taps(ACC (&sums)[RUN][PACK], const Tiles<BACK> &tiles, const Corner &at,
                                const int (&rows)[RUN], const int (&cols)[RUN], const Pack *region,
                                const Pack *weights) {
    const int width = tiles.x.extent();
    for (int ky = 0; ky < tiles.y.taps; ky++)
        for (int kx = 0; kx < tiles.x.taps; kx++, weights += GROUP * tiles.slab) {
            Pack w[GROUP];
            for (int c = 0; c < GROUP; c++) w[c] = weights[c * tiles.slab];
#pragma unroll
            for (int r = 0; r < RUN; r++) {
                const int row = tiles.y.source(at.y, rows[r], ky),
                          col = tiles.x.source(at.x, cols[r], kx);
                if (rows[r] >= tiles.y.tile || (row | col) < 0) continue;
                const Pack in = region[(row * width + col) * tiles.slab];
#pragma unroll
                for (int i = 0; i < GROUP * PACK; i++) {
                    const int c = i / PACK, output = i % PACK, input = output / GROUP * GROUP + c;
                    sums[r][BACK ? input : output] +=
                        ACC(w[c].v[output]) * ACC(in.v[(BACK ? output : input) % PACK]);
                }
            }
        }
}

template <bool BACK>
__device__ inline void convolve(Pack *shared, const REAL *images, const REAL *w, const ACC *bias,
                                REAL *out, const Tiles<BACK> &tiles, int part, int parts,
                                int relu) {
    const int slab = tiles.slab, own = threadIdx.x % slab, kd = (int)tiles.g.kd;
    const int lines = tiles.y.taps * tiles.x.taps * GROUP; // of the weights, per depth tap
    Pack *region = shared + kd * lines * slab;
    __syncthreads(); // the weights of the previous slab are no longer needed
    tiles.load(shared, w, 0, 1, kd * lines, 0, 0, 1, kd * lines);
    int rows[RUN], cols[RUN];
    for (int r = 0; r < RUN; r++) {
        const int pixel = (threadIdx.x + r * BLOCK) / slab;
        rows[r] = pixel / tiles.x.tile, cols[r] = pixel % tiles.x.tile;
    }
    for (int tile = part; tile < tiles.count(); tile += parts) {
        const Corner at = tiles.corner(tile);
        ACC sums[RUN][PACK] = {};
        for (int kz = 0; kz < kd; kz++) {
            const int plane = tiles.plane(at, kz);
            if (plane < 0) continue;
            __syncthreads();
            tiles.load_sources(region, images, plane, at);
            __syncthreads();
            add_taps(sums, tiles, at, rows, cols, region + own, shared + kz * lines * slab + own);
        }
        if (tiles.pack >= tiles.packs) continue;
        ACC shift[PACK];
        for (int k = 0; k < PACK; k++) shift[k] = bias ? bias[tiles.pack * PACK + k] : ACC(0);
#pragma unroll
        for (int r = 0; r < RUN; r++) {
            const int row = at.y + rows[r], col = at.x + cols[r];
            if (rows[r] >= tiles.y.length(at.y) || col >= tiles.x.results) continue;
            Pack result;
            for (int k = 0; k < PACK; k++) {
                const ACC sum = sums[r][k] + shift[k];
                result.v[k] = relu && sum < 0 ? ACC(0) : sum;
            }
            const int plane = at.sample * tiles.depth() + at.z;
            ((Pack *)out)[tiles.index(plane, tiles.y.results, tiles.x.results, row, col)] = result;
        }
    }
}

extern "C" __global__ void __launch_bounds__(BLOCK, 2)
    grouped_forward(const REAL *x, const REAL *w, const ACC *bias, REAL *out, const conv_geometry g,
                    i64 tile_h, i64 tile_w, i64 slab, i64 slabs, i64 parts, int relu) {
    __shared__ Pack shared[SHARED_PACKS];
    for (int block = blockIdx.x; block < slabs * parts; block += gridDim.x) {
        const Tiles<false> tiles(g, tile_h, tile_w, (int)slab, block % (int)slabs);
        convolve(shared, x, w, bias, out, tiles, block / (int)slabs, (int)parts, relu);
    }
}

extern "C" __global__ void __launch_bounds__(BLOCK, 2)
    grouped_input_gradient(const REAL *dy, const REAL *w, REAL *out, const conv_geometry g,
                           i64 tile_h, i64 tile_w, i64 slab, i64 slabs, i64 parts) {
    __shared__ Pack shared[SHARED_PACKS];
    for (int block = blockIdx.x; block < slabs * parts; block += gridDim.x) {
        const Tiles<true> tiles(g, tile_h, tile_w, (int)slab, block % (int)slabs);
        convolve(shared, dy, w, nullptr, out, tiles, block / (int)slabs, (int)parts, 0);
    }
}

// out (parts, taps, GROUP, channels) = the weight gradient of each part's tiles. A block computes
// one depth tap. A thread sums for one tap over every `lanes`-th pixel, and then the lanes are
// added in order.
extern "C" __global__ void __launch_bounds__(BLOCK, 2)
    grouped_weight_gradient(const REAL *x, const REAL *dy, ACC *out, const conv_geometry g,
                            i64 tile_h, i64 tile_w, i64 slab, i64 slabs, i64 parts) {
    __shared__ Pack shared[SHARED_PACKS];
    const int width = (int)slab, taps = (int)(g.kh * g.kw), lanes = BLOCK / width / taps;
    const int own = threadIdx.x % width, tap = threadIdx.x / width % taps,
              lane = threadIdx.x / width / taps, ky = tap / (int)g.kw, kx = tap % (int)g.kw;
    Pack *region = shared + tile_h * tile_w * slab;
    for (int block = blockIdx.x; block < slabs * parts * g.kd; block += gridDim.x) {
        const Tiles<false> tiles(g, tile_h, tile_w, width, block % (int)slabs);
        const int kz = block / (int)slabs % (int)g.kd, part = block / (int)(slabs * g.kd);
        ACC sums[GROUP][PACK] = {};
        for (int tile = part; tile < tiles.count(); tile += (int)parts) {
            const Corner at = tiles.corner(tile);
            const int plane = tiles.plane(at, kz);
            if (plane < 0) continue;
            const int rows = tiles.y.length(at.y), cols = tiles.x.length(at.x);
            __syncthreads();
            tiles.load(shared, dy, at.sample * tiles.depth() + at.z, tiles.y.results,
                       tiles.x.results, at.y, at.x, rows, cols);
            tiles.load_sources(region, x, plane, at);
            __syncthreads();
            int row = lane < lanes ? lane / cols : rows, col = lane % cols;
            for (const int down = lanes / cols, right = lanes % cols; row < rows;) {
                const int source =
                    tiles.y.source(0, row, ky) * tiles.x.extent() + tiles.x.source(0, col, kx);
                const Pack in = region[source * width + own],
                           gradient = shared[(row * cols + col) * width + own];
#pragma unroll
                for (int i = 0; i < GROUP * PACK; i++) {
                    const int c = i / PACK, k = i % PACK;
                    sums[c][k] += ACC(gradient.v[k]) * ACC(in.v[(k / GROUP * GROUP + c) % PACK]);
                }
                row += down + (col + right >= cols);
                col += right - (col + right >= cols ? cols : 0);
            }
        }
        ACC *partial = (ACC *)shared;
#pragma unroll
        for (int c = 0; c < GROUP; c++) {
            __syncthreads();
            for (int k = 0; k < PACK; k++) partial[k * BLOCK + threadIdx.x] = sums[c][k];
            __syncthreads();
            const idx line = (((idx)part * (int)g.kd + kz) * taps + tap) * GROUP + c;
            for (int k = 0; k < PACK && lane == 0 && tiles.pack < tiles.packs; k++) {
                ACC total = 0;
                for (int other = 0; other < lanes; other++)
                    total += partial[k * BLOCK + other * taps * width + threadIdx.x];
                out[(line * tiles.packs + tiles.pack) * PACK + k] = total;
            }
        }
    }
}
