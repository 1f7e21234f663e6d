/* The forward pass, loss and backward pass of a chain of dense layers, one tile of rows at a time,
 * so that activations stay in the cache and threads meet only once.
 *
 * The results have the bits of the separate kernels. Those sum a parameter's gradient over blocks
 * of SUM_BLOCK rows, and then add the blocks in their order. So each block has its own sums here,
 * which its tiles continue in their order. For 512 rows and 4 threads:
 *
 *     block 0: tiles 0 and 2 on thread 0, tiles 1 and 3 on thread 1; sums in `gradients`
 *     block 1: tiles 4 and 6 on thread 2, tiles 5 and 7 on thread 3; sums in scratch memory */
#include "activations.h"

#define ALIGNED(count) (CEIL_DIV(count, CACHE_LINE) * CACHE_LINE)

/* A row of the argument `layers`. The parameters are offsets in the flat buffers. */
typedef struct {
    int64_t inputs, outputs, weight, bias, activation; /* -1: no bias, or no activation */
} dense_layer;

/* The memory of one layer on one thread. */
typedef struct {
    REAL *weight, *transposed; /* packed */
    REAL *y, *z; /* z is what the activation needs for its slope, and then the gradient of z */
} NAME(layer_memory);

/* The arguments of dense_passes. */
typedef struct {
    const REAL *values;
    REAL *gradients;
    const dense_layer *layers;
    const double *ramps;
    const REAL *x;
    const double *path_weights, *path_bias;
    const REAL *offsets;
    const int64_t *labels;
    uint8_t *hits;
    const REAL *targets, *weights;
    REAL *losses;
    long length, depth, rows, inputs, outputs, parts;
    int kind;
    double scale, option, present;
} NAME(network);

int mpidl_gemm_f64(const double *a, long a_row, long a_k, const double *b, long b_k, long b_col,
                   double *c, long c_row, long c_col, const double *bias, long m, long n, long k,
                   int relu, int accumulate);

/* Divide `memory` among the layers of a thread, and return the number of elements that they use. */
static long NAME(place_layers)(const NAME(network) * n, REAL *memory, NAME(layer_memory) * parts) {
    long used = 0;
    for (long l = 0; l < n->depth; l++) {
        const long inputs = n->layers[l].inputs, outputs = n->layers[l].outputs;
        const long sizes[] = {PANELS(outputs) * PANEL * inputs,
                              l ? PANELS(inputs) * PANEL * outputs : 0, DENSE_TILE * outputs,
                              DENSE_TILE * outputs};
        REAL **arrays[] = {&parts[l].weight, &parts[l].transposed, &parts[l].y, &parts[l].z};
        for (int i = 0; i < 4; used += ALIGNED(sizes[i]), i++)
            if (memory) *arrays[i] = memory + used;
    }
    return used;
}

static void NAME(pack_weights)(const NAME(network) * n, const NAME(layer_memory) * parts) {
    for (long l = 0; l < n->depth; l++) {
        const long inputs = n->layers[l].inputs, outputs = n->layers[l].outputs;
        const REAL *w = n->values + n->layers[l].weight;
        for (long j = 0; j < outputs; j += PANEL) NAME(pack_panel)
        (w + j, outputs, 1, MIN(PANEL, outputs - j), inputs, parts[l].weight + j * inputs);
        for (long i = 0; l && i < inputs; i += PANEL) NAME(pack_panel)
        (w + i * outputs, 1, outputs, MIN(PANEL, inputs - i), outputs,
         parts[l].transposed + i * outputs);
    }
}

/* Return whether a layer has a plain ReLU, which its matmul applies. */
static int NAME(rectifies)(const NAME(network) * n, long l) {
    const double *ramp = n->ramps + 3 * l;
    return n->layers[l].activation == ACT_RELU && !ramp[0] && ramp[1] == INFINITY && !ramp[2];
}

static void NAME(forward_tile)(const NAME(network) * n, const NAME(layer_memory) * parts,
                               const REAL *x, long rows) {
    for (long l = 0; l < n->depth; x = parts[l++].y) {
        const dense_layer layer = n->layers[l];
        const double *ramp = n->ramps + 3 * l;
        const long count = rows * layer.outputs;
        const int relu = NAME(rectifies)(n, l), is_done = relu || layer.activation < 0;
        REAL *restrict y = parts[l].y, *restrict z = parts[l].z;
        NAME(packed_product)
        (x, parts[l].weight, layer.bias < 0 ? NULL : n->values + layer.bias, relu, is_done ? y : z,
         rows, layer.outputs, layer.inputs);
        if (is_done) continue;
        if (layer.activation == ACT_RELU)
            NAME(ramp_forward_serial)(z, y, count, ramp[0], ramp[1], ramp[2]);
        else if (layer.activation != ACT_SILU)
            NAME(act_forward_serial)(z, y, count, (int)layer.activation);
        else /* the value and the slope share their sigmoid */
            for (long i = 0; i < count; i++) {
                const REAL v = z[i];
                y[i] = NAME(silu)(v), z[i] = NAME(silu_slope)(v);
            }
    }
}

/* Compute each layer's gradient of z from `dy`, that of the outputs, which is overwritten. */
static void NAME(backward_tile)(const NAME(network) * n, const NAME(layer_memory) * parts,
                                REAL *restrict dy, long rows) {
    for (long l = n->depth - 1; l >= 0; l--) {
        const dense_layer layer = n->layers[l];
        const double *ramp = n->ramps + 3 * l;
        const long count = rows * layer.outputs;
        REAL *restrict y = parts[l].y, *restrict z = parts[l].z;
        if (layer.activation < 0)
            memcpy(z, dy, (size_t)count * sizeof(REAL));
        else if (NAME(rectifies)(n, l))
            for (long i = 0; i < count; i++) z[i] = y[i] > 0 ? dy[i] : 0;
        else if (layer.activation == ACT_SILU)
            for (long i = 0; i < count; i++) z[i] *= dy[i];
        else if (layer.activation == ACT_RELU)
            NAME(ramp_backward_serial)(dy, z, z, count, ramp[0], ramp[1], ramp[2]);
        else
            NAME(act_backward_serial)(dy, z, y, z, count, (int)layer.activation);
        if (l) NAME(packed_product)
        (z, parts[l].transposed, NULL, 0, dy, rows, layer.inputs, layer.outputs);
    }
}

/* Add the tile's parameter gradients to `sums`, or write them if the tile begins a block. */
static void NAME(sum_tile)(const NAME(network) * n, const NAME(layer_memory) * parts, const REAL *x,
                           long rows, REAL *sums, int resumes) {
    for (long l = 0; l < n->depth; x = parts[l++].y) {
        const dense_layer layer = n->layers[l];
        const REAL *dz = parts[l].z;
        NAME(transposed_product)
        (x, dz, sums + layer.weight, rows, layer.inputs, layer.outputs, resumes);
        for (long j = 0; layer.bias >= 0 && j < layer.outputs; j += LANES) {
            const long lanes = layer.outputs - j;
            VEC total = resumes ? NAME(load)(sums + layer.bias + j, lanes) : (VEC){0};
            for (long first = 0; first < rows; first += STRIP) { /* as in column_sums */
                VEC sum = {0};
                UNROLLED(r, STRIP)
                    if (first + r < rows)
                        sum += NAME(load)(dz + (first + r) * layer.outputs + j, lanes);
                total += sum;
            }
            NAME(store)(sums + layer.bias + j, total, lanes);
        }
    }
}

/* out = y + the linear path of the rows from `first` on. */
static int NAME(add_path)(const NAME(network) * n, long first, long rows, const REAL *y, REAL *out,
                          double *wide) {
    const long inputs = n->inputs, outputs = n->outputs;
    if (!n->path_weights) {
        for (long i = 0; i < rows * outputs; i++)
            out[i] = n->offsets ? n->offsets[first * outputs + i] + y[i] : y[i];
        return 0;
    }
    double *offsets = wide + rows * inputs;
    for (long i = 0; i < rows * inputs; i++) wide[i] = n->x[first * inputs + i];
    if (mpidl_gemm_f64(wide, inputs, 1, n->path_weights, outputs, 1, offsets, outputs, 1,
                       n->path_bias, rows, outputs, inputs, 0, 0))
        return MPIDL_NO_MEMORY;
    for (long i = 0; i < rows * outputs; i++) out[i] = (REAL)offsets[i] + y[i];
    return 0;
}

/* Write the losses and the gradient `dy` of the outputs `y`. Overwrites `y` and `known`. */
static void NAME(compare_tile)(const NAME(network) * n, long first, long rows, REAL *y, REAL *dy,
                               REAL *known) {
    const long outputs = n->outputs, count = rows * outputs;
    if (n->labels) {
        const int64_t *labels = n->labels + first;
        REAL *losses = n->losses + first;
        NAME(cross_entropy_serial)
        (y, labels, losses, dy, n->hits + first, rows, outputs, n->scale, n->option);
        for (long r = 0; n->weights && r < rows; r++) {
            const REAL weight = labels[r] < 0 ? 0 : n->weights[labels[r]];
            losses[r] *= weight;
            for (long j = 0; j < outputs; j++) dy[r * outputs + j] *= weight;
        }
        return;
    }
    const REAL *targets = n->targets + first * outputs;
    if (n->present) { /* a missing target becomes one that has no error */
        for (long i = 0; i < count; i++) {
            const int is_missing = targets[i] != targets[i], is_logit = n->kind == LOSS_BCE;
            known[i] = !is_missing ? targets[i] : is_logit ? 0 : y[i];
            if (is_missing && is_logit) y[i] = -1e4;
        }
        targets = known;
    }
    const long parts = n->parts;
    REAL *losses = n->losses + first * parts;
    NAME(pair_loss_serial)
    (y, targets, losses, dy, rows * parts, outputs / parts,
     n->present ? n->scale / n->present : n->scale, n->kind, n->option);
    for (long i = 0; n->present && i < rows * parts; i++) losses[i] /= (REAL)n->present;
    for (long r = 0; n->weights && r < rows; r++)
        for (long j = 0; j < outputs; j++) dy[r * outputs + j] *= n->weights[j];
}

/* Add this thread's share of a later block's sums to the gradients. Like column_sums, sum the
 * biases in double, in `totals`. */
static void NAME(add_block)(const NAME(network) * n, const REAL *sums, double *totals, long block) {
    for (long l = 0; l < n->depth; totals += n->layers[l++].outputs) {
        const dense_layer layer = n->layers[l];
        REAL *weight = n->gradients + layer.weight, *bias = n->gradients + MAX(layer.bias, 0);
        FOR_MINE(i, layer.inputs * layer.outputs) weight[i] += sums[layer.weight + i];
        FOR_MINE(j, layer.bias < 0 ? 0 : layer.outputs) {
            totals[j] = (block == 1 ? bias[j] : totals[j]) + sums[layer.bias + j];
            bias[j] = (REAL)totals[j];
        }
    }
}

/* What the threads share. Each turn has as many blocks as there are threads, or all that remain. */
typedef struct {
    REAL *threads, *sums; /* the memory of each thread, and of each block of a turn */
    double *totals;
    long *summed; /* for each block of a turn, a cache line with the end of its summed rows */
    long per_thread, per_tile, arrivals;
} NAME(team_memory);

static int NAME(run_tiles)(const NAME(network) * n, NAME(team_memory) * shared) {
    NAME(layer_memory) parts[n->depth];
    const long thread = THREAD, threads = THREADS, blocks = CEIL_DIV(n->rows, SUM_BLOCK);
    REAL *dy = shared->threads + thread * shared->per_thread, *y = dy + shared->per_tile;
    REAL *known = y + shared->per_tile;
    double *wide = (double *)(known + shared->per_tile);
    NAME(place_layers)(n, dy + 7 * shared->per_tile, parts);
    int status = 0, is_packed = 0;
    for (long done = 0; done < blocks; done += threads) {
        const long count = MIN(threads, blocks - done), team = threads / count, own = thread / team;
        const long start = (done + own) * SUM_BLOCK;
        const long end = own < count ? MIN(start + SUM_BLOCK, n->rows) : 0;
        REAL *sums = start ? shared->sums + own * ALIGNED(n->length) : n->gradients;
        long *summed = shared->summed + own * CACHE_LINE / sizeof(long);
        for (long first = start + thread % team * DENSE_TILE; first < end;
             first += team * DENSE_TILE) {
            const long rows = MIN(DENSE_TILE, end - first);
            const REAL *x = n->x + first * n->inputs;
            if (!is_packed++) NAME(pack_weights)(n, parts);
            NAME(forward_tile)(n, parts, x, rows);
            status |= NAME(add_path)(n, first, rows, parts[n->depth - 1].y, y, wide);
            NAME(compare_tile)(n, first, rows, y, dy, known);
            NAME(backward_tile)(n, parts, dy, rows);
            if (first > start) mpidl_await(summed, first);
            NAME(sum_tile)(n, parts, x, rows, sums, first > start);
            __atomic_store_n(summed, first + rows, __ATOMIC_RELEASE);
        }
        if (blocks == 1) break;
        mpidl_barrier(&shared->arrivals);
        for (long i = !done; i < count; i++)
            NAME(add_block)(n, shared->sums + i * ALIGNED(n->length), shared->totals, done + i);
        if (done + count < blocks) mpidl_barrier(&shared->arrivals);
    }
    return status;
}

/* Write the parameter gradients of a batch with at least one row, and its losses.
 *
 * layers, ramps: a dense_layer, and the low, high and leak of its ACT_RELU, for each layer.
 * path_weights, path_bias: x @ path_weights + path_bias is added to the outputs. Or else `offsets`.
 * labels, hits: those of softmax_cross_entropy, whose smoothing is `option`. Or else:
 * targets, kind: those of pair_loss, whose delta is `option`.
 * weights: of the classes, or of the targets. The losses of targets stay unweighted.
 * parts: the number of losses in a row: `outputs` for weighted targets, else 1.
 * present: if not 0, NaN targets are ignored, and losses and gradients are divided by it. */
int NAME(dense_passes)(const REAL *values, REAL *gradients, const dense_layer *layers,
                       const double *ramps, const REAL *x, const double *path_weights,
                       const double *path_bias, const REAL *offsets, const int64_t *labels,
                       uint8_t *hits, const REAL *targets, const REAL *weights, REAL *losses,
                       long length, long depth, long rows, long inputs, long outputs, long parts,
                       int kind, double scale, double option, double present) {
    const NAME(network)
        n = {values, gradients, layers,  ramps,   x,      path_weights, path_bias, offsets,
             labels, hits,      targets, weights, losses, length,       depth,     rows,
             inputs, outputs,   parts,   kind,    scale,  option,       present};
    long widest = path_weights ? inputs : 0, units = 0;
    for (long l = 0; l < depth; l++)
        widest = MAX(widest, n.layers[l].outputs), units += n.layers[l].outputs;
    const int threads =
        rows > DENSE_TILE && rows * length > 32 * mpidl_serial_work ? mpidl_threads : 1;
    const long blocks = MIN(threads, CEIL_DIV(rows, SUM_BLOCK));

    /* A thread has dy, y and `known`, the doubles of the path's inputs and outputs, and layers. */
    NAME(layer_memory) unused[depth];
    NAME(team_memory) shared = {.per_tile = DENSE_TILE * widest};
    shared.per_thread = 7 * shared.per_tile + NAME(place_layers)(&n, NULL, unused);
    const long reals = threads * shared.per_thread + blocks * ALIGNED(length);
    shared.summed = mpidl_scratch(SCRATCH_OTHER, threads * CACHE_LINE + reals * sizeof(REAL) +
                                                     units * sizeof(double));
    if (!shared.summed) return MPIDL_NO_MEMORY;
    memset(shared.summed, 0, threads * CACHE_LINE);
    shared.threads = (REAL *)((char *)shared.summed + threads * CACHE_LINE);
    shared.sums = shared.threads + threads * shared.per_thread;
    shared.totals = (double *)(shared.threads + reals);

    int status = 0;
    PRAGMA(omp parallel num_threads(threads) if (threads > 1))
    if (NAME(run_tiles)(&n, &shared)) status = MPIDL_NO_MEMORY;
    return status;
}
