/* Computes the mean, squared deviations and range of each column of a matrix, in float64.
 *
 * The sums have the order of NumPy's pairwise summation, so a dataset's statistics are the same
 * with and without this library. Called through mpidl.data.schema.moments. */
#include <math.h>
#include <stdint.h>

#define INLINE static inline __attribute__((always_inline))
enum { TILE = 64, WAYS = 8, LEAF = 128 }; /* columns at a time; partial sums and rows of a leaf */

struct tile {
    const char *x;
    int64_t item, stride, width; /* bytes of a value; values in a row of x, and of the tile */
    int is_centered;             /* whether the terms are squared deviations from `mean` */
    double mean[WAYS * TILE], low[WAYS * TILE], high[WAYS * TILE];
    double terms[WAYS * TILE], sums[WAYS * TILE];
};

INLINE void widen(const char *x, int64_t item, int64_t count, double *restrict out) {
    if (item == 4)
        for (int64_t j = 0; j < count; j++)
            out[j] = ((const float *)x)[j];
    else
        for (int64_t j = 0; j < count; j++)
            out[j] = ((const double *)x)[j];
}

/* Fill `terms` from up to WAYS rows of `w` columns. */
INLINE void load_terms(struct tile *t, int64_t w, int64_t row, int64_t rows) {
    const int64_t count = rows * w, row_bytes = t->stride * t->item;
    if (w == t->stride)
        widen(t->x + row * row_bytes, t->item, count, t->terms);
    else
        for (int64_t i = 0; i < rows; i++)
            widen(t->x + (row + i) * row_bytes, t->item, w, t->terms + i * w);
    if (t->is_centered)
        for (int64_t j = 0; j < count; j++)
            t->terms[j] = (t->terms[j] - t->mean[j]) * (t->terms[j] - t->mean[j]);
    else
        for (int64_t j = 0; j < count; j++) {
            const double value = t->terms[j], low = t->low[j], high = t->high[j];
            t->low[j] = value < low ? value : low;
            t->high[j] = value > high ? value : high;
        }
    __asm__("" : : "r"(t) : "memory"); /* keeps the squares from being fused with their sums */
}

INLINE void sum_leaf(struct tile *t, int64_t w, int64_t row, int64_t rows, double *restrict out) {
    for (int64_t j = 0; j < WAYS * w; j++)
        t->sums[j] = 0;
    for (; rows >= WAYS; rows -= WAYS, row += WAYS) {
        load_terms(t, w, row, WAYS);
        for (int64_t j = 0; j < WAYS * w; j++)
            t->sums[j] += t->terms[j];
    }
    load_terms(t, w, row, rows);
    for (int64_t j = 0; j < w; j++) {
        const double *s = t->sums + j;
        out[j] = ((s[0] + s[w]) + (s[2 * w] + s[3 * w])) +
                 ((s[4 * w] + s[5 * w]) + (s[6 * w] + s[7 * w]));
        for (int64_t i = 0; i < rows; i++)
            out[j] += t->terms[i * w + j];
    }
}

static void sum_rows(struct tile *t, int64_t row, int64_t rows, double *restrict out) {
    const int64_t w = t->width;
    if (rows > LEAF) {
        const int64_t half = rows / 2 / WAYS * WAYS;
        double second[TILE];
        sum_rows(t, row, half, out);
        sum_rows(t, row + half, rows - half, second);
        for (int64_t j = 0; j < w; j++)
            out[j] += second[j];
    } else if (w == 1) { /* a constant width unrolls the loops */
        sum_leaf(t, 1, row, rows, out);
    } else {
        sum_leaf(t, w, row, rows, out);
    }
}

/* x is (rows, columns) of floats with `item` bytes. out is (4, columns): the means, the sums of
 * squared deviations, the minima and the maxima. A NaN makes the second of these NaN. */
int64_t mpidl_column_moments(const char *x, double *out, int64_t rows, int64_t columns,
                             int64_t item) {
    for (int64_t first = 0; first < columns; first += TILE) {
        const int64_t w = columns - first < TILE ? columns - first : TILE;
        double *mean = out + first, *low = mean + 2 * columns, *high = mean + 3 * columns;
        struct tile t = {.x = x + first * item, .item = item, .stride = columns, .width = w};
        for (int64_t j = 0; j < WAYS * w; j++)
            t.low[j] = INFINITY, t.high[j] = -INFINITY;
        sum_rows(&t, 0, rows, mean);
        for (int64_t j = 0; j < w; j++) {
            low[j] = INFINITY, high[j] = -INFINITY;
            for (int64_t i = j; i < WAYS * w; i += w) {
                if (t.low[i] < low[j]) low[j] = t.low[i];
                if (t.high[i] > high[j]) high[j] = t.high[i];
            }
            mean[j] = low[j] == high[j] ? low[j] : mean[j] / (double)rows;
            for (int64_t i = j; i < WAYS * w; i += w)
                t.mean[i] = mean[j];
        }
        t.is_centered = 1;
        sum_rows(&t, 0, rows, mean + columns);
    }
    return 0;
}
