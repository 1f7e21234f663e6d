// All passes of a narrow dense network in two kernels, in full precision and without atomic sums.
//
// dense_tiles takes a few rows through the layers, the loss and the backward pass in each block.
// It leaves the input of layer l in activations[l], and the gradient of its z in deltas[l]; both
// are (rows, pitch). dense_sums multiplies these to the parameter gradients.
//
// `pitch` is a multiple of 32 that no width exceeds.
#include "activation.cuh"
#include "pair_loss.cuh"
#include "strips.cuh"

#define MAX_PITCH (int)(1024 / sizeof(ACC))
#define MAX_DEPTH 8
#define CHUNK 16 // inputs whose weights are in shared memory together
#define UNROLL _Pragma("unroll")
typedef Run<ACC, 4> Four;

// A row of the argument `layers`. The parameters are offsets in the flat buffers.
struct Layer {
    i64 inputs, outputs, weight, bias, activation; // -1: no bias, or no activation
};

struct alignas(16) TileMemory {
    ACC values[MAX_PITCH * 16];         // the input of a product, as (features, rows of the tile)
    ACC weights[CHUNK][MAX_PITCH + 4];  // the padding spreads transposed stores over the banks
    Layer layers[MAX_DEPTH];
};

// The product of one stage: the forward pass of a layer, or its backward pass.
struct Product {
    const ACC *weight;
    int terms, columns;
    bool is_transposed;
};

// Stages 0 to depth - 1 are the forward pass. The others go back from the last layer to layer 1.
__device__ inline Product find_product(const ACC *values, const Layer *layers, int depth, int stage) {
    const bool is_back = stage >= depth;
    const Layer &layer = layers[is_back ? 2 * depth - 1 - stage : stage];
    const int inputs = layer.inputs, outputs = layer.outputs;
    return {values + layer.weight, is_back ? outputs : inputs, is_back ? inputs : outputs, is_back};
}

// Load this thread's share of the weights of the terms from `first` on. Adjacent threads read
// adjacent addresses in both layouts.
__device__ inline void load_chunk(ACC (&held)[CHUNK], const Product &p, int first, int thread,
                                  int pitch) {
    if (p.is_transposed) {
        const int term = first + thread % CHUNK, step = pitch / CHUNK;
        const int left = term < p.terms ? p.columns - thread / CHUNK : 0;
        const ACC *from = p.weight + thread / CHUNK * p.terms + term;
        UNROLL for (int k = 0; k < CHUNK; k++)
            held[k] = k * step < left ? from[k * step * p.terms] : ACC(0);
    } else {
        const int left = thread < p.columns ? p.terms - first : 0;
        const ACC *from = p.weight + first * p.columns + thread;
        UNROLL for (int k = 0; k < CHUNK; k++) held[k] = k < left ? from[k * p.columns] : ACC(0);
    }
}

__device__ inline void store_chunk(const ACC (&held)[CHUNK], TileMemory &shared, bool is_transposed,
                                   int thread, int pitch) {
    if (is_transposed) {
        ACC *to = shared.weights[thread % CHUNK] + thread / CHUNK;
        UNROLL for (int k = 0; k < CHUNK; k++) to[k * (pitch / CHUNK)] = held[k];
    } else {
        UNROLL for (int k = 0; k < CHUNK; k++) shared.weights[k][thread] = held[k];
    }
}

// Replace z by its activation, and set its derivative.
template <int ROWS>
__device__ inline void activate_all(Four (&z)[ROWS], Four (&slopes)[ROWS], int kind) {
    UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int c = 0; c < 4; c++) {
        const ACC y = kind < 0 ? z[r].v[c] : activate(z[r].v[c], kind);
        slopes[r].v[c] = kind < 0 ? ACC(1) : slope(z[r].v[c], y, kind);
        z[r].v[c] = y;
    }
}

struct TileArguments {
    const ACC *values, *x;
    const double *path_weights, *path_bias;
    const ACC *offsets;
    const i64 *labels;
    u8 *hits;
    const ACC *targets, *weights;
    ACC *losses, *activations, *deltas;
    int depth, rows, inputs, outputs, pitch, kind;
    ACC scale, option, present;
    i64 report;
};

// Replace the logits of a row, which are `stride` apart, by their gradient.
__device__ inline void classify(const TileArguments &a, ACC *z, int stride, i64 row) {
    const i64 given = a.labels[row];
    const int label = given >= 0 && given < a.outputs ? (int)given : -1;
    const ACC spread = a.option / ACC(a.outputs), chosen = label < 0 ? ACC(0) : z[label * stride];
    const ACC weight = label < 0 ? ACC(0) : a.weights ? a.weights[label] : ACC(1);
    ACC top = z[0], sum = 0, shifted_sum = 0;
    int argmax = 0;
    for (int c = 1; c < a.outputs; c++)
        if (z[c * stride] > top) top = z[c * stride], argmax = c;
    for (int c = 0; c < a.outputs; c++) {
        sum += exp(z[c * stride] - top);
        shifted_sum += z[c * stride] - top;
    }
    for (int c = 0; c < a.outputs; c++) {
        const ACC target = spread + (c == label ? ACC(1) - a.option : ACC(0));
        z[c * stride] = (exp(z[c * stride] - top) / sum - target) * (a.scale * weight);
    }
    const ACC smoothed = spread > ACC(0) ? spread * shifted_sum : ACC(0);
    a.losses[row] = (log(sum) - (ACC(1) - a.option) * (chosen - top) - smoothed) * weight;
    if (given >= a.outputs) a.losses[row] = report_index(a.report, given, a.outputs);
    a.hits[row] = argmax == label && sum == sum;
}

// Add the linear path to the outputs (outputs, height), and replace them by their gradient.
__device__ inline void compare(const TileArguments &a, ACC *outputs, int height, int thread) {
    const i64 first = (i64)blockIdx.x * height;
    const int rows = a.rows - first < height ? a.rows - first : height;
    ACC *deltas = a.deltas + ((i64)(a.depth - 1) * a.rows + first) * a.pitch;
    __syncthreads();
    for (int i = thread; i < rows * a.outputs; i += a.pitch) {
        const int r = i / a.outputs, c = i - r * a.outputs;
        const i64 at = first * a.outputs + i;
        const ACC target = a.targets ? a.targets[at] : ACC(0);
        ACC y = outputs[c * height + r];
        if (a.path_weights) {
            const ACC *x = a.x + (first + r) * a.inputs;
            double offset = a.path_bias[c];
            _Pragma("unroll 8") for (int k = 0; k < a.inputs; k++)
                offset += x[k] * a.path_weights[k * a.outputs + c];
            y += ACC(offset);
        } else if (a.offsets) {
            y += a.offsets[at];
        }
        if (a.targets) {
            const ACC weight = (a.weights ? a.weights[c] : ACC(1)) / (a.present ? a.present : 1);
            Loss loss = element_loss(y, target, a.kind, a.option);
            if (a.present && target != target) loss = {0, 0};
            a.losses[at] = loss.value * weight;
            deltas[r * a.pitch + c] = y = loss.slope * (a.scale * weight);
        }
        outputs[c * height + r] = y;
    }
    if (a.targets) return;
    __syncthreads();
    if (thread >= rows) return;
    classify(a, outputs + thread, height, first + thread);
    for (int c = 0; c < a.outputs; c++) deltas[thread * a.pitch + c] = outputs[c * height + thread];
}

// A thread computes 4 columns of ROWS rows of each product. The weights of the next chunk are on
// their way while a chunk is multiplied, also across stages.
template <int ROWS>
__device__ inline void run_tile(const TileArguments &a, TileMemory &shared, int thread) {
    constexpr int HEIGHT = 4 * ROWS;
    const int column = thread / 4 * 4, top = thread % 4 * ROWS;
    const i64 first = (i64)blockIdx.x * HEIGHT, layer_size = (i64)a.rows * a.pitch;
    const int rows = a.rows - first - top; // of the batch, from this thread's first on

    // Products read whole chunks, so the values are padded with zeros.
    UNROLL for (int r = 0; r < HEIGHT; r++) {
        const bool exists = thread < a.inputs && first + r < a.rows;
        const ACC value = exists ? a.x[(first + r) * a.inputs + thread] : ACC(0);
        shared.values[thread * HEIGHT + r] = value;
    }
    __syncthreads();
    ACC held[CHUNK];
    Product product = find_product(a.values, shared.layers, a.depth, 0);
    load_chunk(held, product, 0, thread, a.pitch);
    for (int r = 0; r < HEIGHT && first + r < a.rows && thread < a.inputs; r++)
        a.activations[(first + r) * a.pitch + thread] = shared.values[thread * HEIGHT + r];

    for (int stage = 0; stage < 2 * a.depth - 1; stage++) {
        const bool is_back = stage >= a.depth, is_active = column < product.columns;
        const int l = is_back ? 2 * a.depth - 2 - stage : stage; // whose outputs the stage concerns
        const i64 at = l * layer_size + (first + top) * a.pitch + column;
        const int columns = product.columns - column, terms = product.terms;
        const i64 bias = is_back ? -1 : shared.layers[l].bias;
        Four sums[ROWS] = {}, slopes[ROWS] = {}, biases;
        UNROLL for (int c = 0; c < 4; c++)
            biases.v[c] = bias >= 0 && c < columns ? a.values[bias + column + c] : ACC(0);
        UNROLL for (int r = 0; r < ROWS; r++) // this thread has left them in place of the deltas
            if (is_back && is_active && r < rows) slopes[r] = run<4>(a.deltas + at + r * a.pitch);

        for (int term = 0; term < terms; term += CHUNK) {
            store_chunk(held, shared, is_back, thread, a.pitch);
            __syncthreads();
            if (term + CHUNK < terms) {
                load_chunk(held, product, term + CHUNK, thread, a.pitch);
            } else if (stage + 2 < 2 * a.depth) {
                product = find_product(a.values, shared.layers, a.depth, stage + 1);
                load_chunk(held, product, 0, thread, a.pitch);
            }
            if (is_active) {
                UNROLL for (int k = 0; k < CHUNK; k++) {
                    const Four w = run<4>(shared.weights[k] + column);
                    const Run<ACC, ROWS> x = run<ROWS>(shared.values + (term + k) * HEIGHT + top);
                    UNROLL for (int r = 0; r < ROWS; r++)
                        UNROLL for (int c = 0; c < 4; c++) sums[r].v[c] += x.v[r] * w.v[c];
                }
            }
            __syncthreads();
        }

        if (is_active) {
            UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int c = 0; c < 4; c++)
                sums[r].v[c] = is_back ? sums[r].v[c] * slopes[r].v[c] : sums[r].v[c] + biases.v[c];
            const int kind = shared.layers[l].activation; // a constant gives much shorter code
            if (stage >= a.depth - 1) {
            } else if (kind == ACT_SILU) activate_all(sums, slopes, ACT_SILU);
            else if (kind == ACT_RELU) activate_all(sums, slopes, ACT_RELU);
            else activate_all(sums, slopes, kind);
        }
        UNROLL for (int c = 0; c < 4; c++) {
            Run<ACC, ROWS> out;
            UNROLL for (int r = 0; r < ROWS; r++) {
                if (c >= columns) sums[r].v[c] = slopes[r].v[c] = 0;
                out.v[r] = sums[r].v[c];
            }
            *(Run<ACC, ROWS> *)(shared.values + (column + c) * HEIGHT + top) = out;
        }
        if (stage == a.depth - 1) {
            compare(a, shared.values, HEIGHT, thread);
            continue;
        }
        UNROLL for (int r = 0; r < ROWS; r++) {
            if (!is_active || r >= rows) continue;
            *(Four *)(a.deltas + at + r * a.pitch) = is_back ? sums[r] : slopes[r];
            if (!is_back) *(Four *)(a.activations + layer_size + at + r * a.pitch) = sums[r];
        }
    }
}

// A block has `pitch` threads, and `height` rows: 4 or 16. The last layer has no activation.
// losses: (rows) with labels, and (rows, outputs) with targets.
// option: the label smoothing, or Huber's delta.
// present: the fraction of the targets that are not NaN; 0 if none may be missing.
extern "C" __global__ void __launch_bounds__(MAX_PITCH)
    dense_tiles(const REAL *values, const i64 *layers, const REAL *x, const double *path_weights,
                const double *path_bias, const REAL *offsets, const i64 *labels, u8 *hits,
                const REAL *targets, const REAL *weights, REAL *losses, REAL *activations,
                REAL *deltas, i64 depth, i64 rows, i64 inputs, i64 outputs, i64 pitch, i64 warps,
                i64 height, i64 blocks, int kind, ACC scale, ACC option, ACC present, i64 limit,
                i64 report) {
    __shared__ TileMemory shared;
    const int thread = threadIdx.y * WARP + threadIdx.x;
    for (int i = thread; i < 5 * depth; i += pitch) ((i64 *)shared.layers)[i] = layers[i];
    const TileArguments a = {values, x, path_weights, path_bias, offsets, labels, hits, targets,
                             weights, losses, activations, deltas, (int)depth, (int)rows,
                             (int)inputs, (int)outputs, (int)pitch, kind, scale, option, present,
                             report};
    if (height == 4) run_tile<1>(a, shared, thread);
    else run_tile<4>(a, shared, thread);
}

#define SIDE 32                     // of the square of a weight that a block sums
#define SQUARE ((SIDE + 1) * SIDE)  // with a row for the bias
#define SLOTS (int)(32 / sizeof(ACC)) // warps whose sums fit into shared memory
#define AHEAD (int)(32 / sizeof(ACC)) // rows whose loads are issued together
#define EACH ((SQUARE + BLOCK - 1) / BLOCK)

// Write the sums of the losses and the hits, and the rows, as in mpidl.sync.StepScalars.
__device__ inline void sum_losses(const ACC *losses, const u8 *hits, ACC *scalars, i64 rows,
                                  i64 elements) {
    double loss = 0, correct = 0;
    _Pragma("unroll 8") for (i64 i = threadIdx.x; i < rows * elements; i += BLOCK) loss += losses[i];
    _Pragma("unroll 8") for (i64 i = threadIdx.x; hits && i < rows; i += BLOCK) correct += hits[i];
    loss = block_sum(loss), correct = block_sum(correct);
    if (threadIdx.x == 0) scalars[0] = loss / elements, scalars[1] = correct, scalars[7] = rows;
}

// Sum x^T d and d over every eighth row of [first, last) in each warp, and then over the warps.
// Thread t gets the elements t, t + BLOCK, ... of the square.
__device__ inline void sum_square(ACC (&totals)[EACH], const ACC *x, const ACC *d, i64 first,
                                  i64 last, i64 pitch) {
    __shared__ Four shared[SLOTS][SQUARE / 4];
    const int warp = threadIdx.x / WARP, i = threadIdx.x % WARP / 4 * 4, j = threadIdx.x % 4 * 8;
    constexpr int WARPS = BLOCK / WARP;
    Four sums[5][2] = {};
    for (i64 row = first + warp; row < last; row += AHEAD * WARPS) {
        Four inputs[AHEAD] = {}, deltas[AHEAD][2] = {};
        UNROLL for (int r = 0; r < AHEAD; r++) {
            if (row + r * WARPS >= last) continue;
            const i64 at = (row + r * WARPS) * pitch;
            inputs[r] = run<4>(x + at + i);
            deltas[r][0] = run<4>(d + at + j), deltas[r][1] = run<4>(d + at + j + 4);
        }
        UNROLL for (int r = 0; r < AHEAD; r++) UNROLL for (int c = 0; c < 8; c++) {
            const ACC delta = deltas[r][c / 4].v[c % 4];
            UNROLL for (int k = 0; k < 4; k++) sums[k][c / 4].v[c % 4] += inputs[r].v[k] * delta;
            sums[4][c / 4].v[c % 4] += delta;
        }
    }
    for (int turn = 0; turn < WARPS / SLOTS; turn++) {
        if (turn) __syncthreads();
        UNROLL for (int k = 0; k < 5; k++) UNROLL for (int h = 0; h < 2; h++)
            if (warp / SLOTS == turn && (k < 4 || i == 0))
                shared[warp % SLOTS][((k < 4 ? i + k : SIDE) * SIDE + j) / 4 + h] = sums[k][h];
        __syncthreads();
        UNROLL for (int n = 0; n < EACH; n++) {
            const int at = n * BLOCK + threadIdx.x;
            UNROLL for (int slot = 0; slot < SLOTS; slot++)
                if (at < SQUARE) totals[n] += shared[slot][at / 4].v[at % 4];
        }
    }
}

// Block 0 sums the losses. Each other block sums one of `parts` ranges of rows for one square, and
// the last block of a square to finish adds the parts in their order.
// squares: (count, 3), the layer, first input and first output of each square.
extern "C" __global__ void __launch_bounds__(BLOCK)
    dense_sums(REAL *gradients, const i64 *layers, const i64 *squares, const REAL *activations,
               const REAL *deltas, REAL *partial, unsigned *tickets, const REAL *losses,
               const u8 *hits, REAL *scalars, i64 depth, i64 count, i64 rows, i64 pitch,
               i64 elements, i64 parts, i64 blocks) {
    if (blockIdx.x == 0) return sum_losses(losses, hits, scalars, rows, elements);
    const int square = (blockIdx.x - 1) / (int)parts, part = (blockIdx.x - 1) % (int)parts;
    const i64 l = squares[3 * square], top = squares[3 * square + 1], left = squares[3 * square + 2];
    const Layer layer = ((const Layer *)layers)[l];
    const i64 length = ((int)rows + (int)parts - 1) / (int)parts, end = (part + 1) * length;
    ACC totals[EACH] = {};
    sum_square(totals, activations + l * rows * pitch + top, deltas + l * rows * pitch + left,
               part * length, end < rows ? end : rows, pitch);
    if (parts > 1) {
        partial += square * parts * SQUARE;
        UNROLL for (int n = 0; n < EACH; n++)
            if (n * BLOCK + threadIdx.x < SQUARE)
                partial[part * SQUARE + n * BLOCK + threadIdx.x] = totals[n];
        if (!is_last_block<1>(tickets + square, parts, Part{0, 0, 0, 0, 0, 0, 1})) return;
        UNROLL for (int n = 0; n < EACH; n++) totals[n] = 0;
        _Pragma("unroll 4") for (int other = 0; other < parts; other++)
            UNROLL for (int n = 0; n < EACH; n++)
                if (n * BLOCK + threadIdx.x < SQUARE)
                    totals[n] += partial[other * SQUARE + n * BLOCK + threadIdx.x];
    }
    UNROLL for (int n = 0; n < EACH; n++) {
        const int i = (n * BLOCK + threadIdx.x) / SIDE, j = left + threadIdx.x % SIDE;
        if (j >= layer.outputs) continue;
        if (i < SIDE && top + i < layer.inputs)
            gradients[layer.weight + (top + i) * layer.outputs + j] = totals[n];
        if (i == SIDE && top == 0 && layer.bias >= 0) gradients[layer.bias + j] = totals[n];
    }
}
