/* Plain C emulation of the instructions in dots.h, for tests. Enabled by -DMPIDL_MODEL. */
#pragma once
#include <float.h>

#define MODEL static __attribute__((noinline, unused))
typedef uint16_t model_half __attribute__((may_alias));

static inline float model_flush(float x) {
    return fabsf(x) < FLT_MIN ? copysignf(0, x) : x;
}

/* Return c + a b for bfloat16 a and b, rounded once. */
static inline float model_add(float c, uint16_t a, uint16_t b) {
    const float x = model_flush(bf16_float(a)), y = model_flush(bf16_float(b));
    return model_flush(fmaf(x, y, model_flush(c)));
}

static inline int32_t model_bytes(int32_t sum, const uint8_t *x, const int8_t *w) {
    for (int i = 0; i < 4; i++) sum += x[i] * w[i];
    return sum;
}

#define DOT_BYTES(sum, x, w) model_dots(&(sum), &(x), &(w), 16)
#define DOT_BYTES_8(sum, x, w) model_dots(&(sum), &(x), &(w), 8)
MODEL void model_dots(void *sums, const void *x, const void *w, int count) {
    int32_t *sum = sums;
    for (int i = 0; i < count; i++)
        sum[i] = model_bytes(sum[i], (const uint8_t *)x + 4 * i, (const int8_t *)w + 4 * i);
}

#define DOT_BF16(sum, x, w) model_dot(&(sum), &(x), &(w))
MODEL void model_dot(floats16 *sums, const void *x, const void *w) {
    const model_half *a = x, *b = w;
    for (int i = 0; i < 16; i++)
        for (int half = 1; half >= 0; half--)
            (*sums)[i] = model_add((*sums)[i], a[2 * i + half], b[2 * i + half]);
}

#define ROUND_BF16(to, low, high) model_round(&(to), (floats16[]){low, high})
MODEL void model_round(shorts32 *to, const floats16 *from) {
    for (int i = 0; i < 32; i++) (*to)[i] = (int16_t)float_bf16(model_flush(from[i / 16][i % 16]));
}

typedef struct {
    _Alignas(64) uint8_t row[16][64];
} model_tile;
static __thread model_tile model_tiles[8];
static __thread int model_configured;

#define TILES_BEGIN(shape) model_begin(&(shape))
#define TILES_END() (model_configured = 0)
#define TILE_ZERO(t) memset(model_ready(t), 0, sizeof(model_tile))
#define TILE_LOAD(t, from, stride) model_move(model_ready(t), (void *)(from), stride, 1)
#define TILE_STORE(t, to, stride) model_move(model_ready(t), to, stride, 0)
#define TILE_DOT_BF16(c, a, b) model_tile_bf16(model_ready(c), model_ready(a), model_ready(b))
#define TILE_DOT_BYTES(c, a, b) model_tile_bytes(model_ready(c), model_ready(a), model_ready(b))

MODEL void model_begin(const tile_shape *shape) {
    if (shape->palette != 1 || shape->rows[7] != 16 || shape->bytes[7] != 64) abort();
    memset(model_tiles, 0, sizeof model_tiles);
    model_configured = 1;
}

/* Return a tile register. Like the hardware, fail if tiles are not configured. */
MODEL model_tile *model_ready(int number) {
    if (!model_configured) abort();
    return model_tiles + number;
}

MODEL void model_move(model_tile *tile, void *memory, long stride, int load) {
    for (int r = 0; r < 16; r++) {
        char *at = (char *)memory + r * stride;
        memcpy(load ? (void *)tile->row[r] : at, load ? at : (void *)tile->row[r], 64);
    }
}

/* Even and odd products go into separate sums, which start from 0 and are added at the end. */
MODEL void model_tile_bf16(model_tile *c, const model_tile *a, const model_tile *b) {
    for (int m = 0; m < 16; m++)
        for (int n = 0; n < 16; n++) {
            float half[2] = {0, 0}, sum;
            for (int k = 0; k < 16; k++)
                for (int i = 0; i < 2; i++)
                    half[i] = model_add(half[i], ((const model_half *)a->row[m])[2 * k + i],
                                        ((const model_half *)b->row[k])[2 * n + i]);
            memcpy(&sum, c->row[m] + 4 * n, 4);
            sum = model_flush(model_flush(sum) + model_flush(half[0] + half[1]));
            memcpy(c->row[m] + 4 * n, &sum, 4);
        }
}

MODEL void model_tile_bytes(model_tile *c, const model_tile *a, const model_tile *b) {
    for (int m = 0; m < 16; m++)
        for (int k = 0; k < 16; k++)
            for (int n = 0; n < 16; n++) {
                int32_t *sum = (int32_t *)c->row[m] + n;
                *sum = model_bytes(*sum, a->row[m] + 4 * k, (const int8_t *)b->row[k] + 4 * n);
            }
}
