/* The one-dimensional transforms of Winograd's F(4, 3), on vectors of channels. B, G and A are the
 * matrices of Lavin and Gray (2016): y = A^T ((G w) * (B^T d)). */

/* One column (or row) of B^T d B: six values in, six out. */
ALWAYS_INLINE void NAME(input_line)(const VEC d[6], VEC t[6]) {
    const VEC a = d[4] - (REAL)4 * d[2], b = d[3] - (REAL)4 * d[1], c = d[4] - d[2],
              e = (REAL)2 * (d[3] - d[1]);
    t[0] = (REAL)4 * d[0] - (REAL)5 * d[2] + d[4];
    t[1] = a + b;
    t[2] = a - b;
    t[3] = c + e;
    t[4] = c - e;
    t[5] = (REAL)4 * d[1] - (REAL)5 * d[3] + d[5];
}

/* One line of A^T m A: six values in, four out. */
ALWAYS_INLINE void NAME(output_line)(const VEC m[6], VEC y[4]) {
    const VEC p = m[1] + m[2], q = m[1] - m[2], r = m[3] + m[4], s = m[3] - m[4];
    y[0] = m[0] + p + r;
    y[1] = q + (REAL)2 * s;
    y[2] = p + (REAL)4 * r;
    y[3] = q + (REAL)8 * s + m[5];
}

/* One line of A dy A^T: four values in, six out. */
ALWAYS_INLINE void NAME(gradient_line)(const VEC y[4], VEC m[6]) {
    const VEC p = y[0] + y[2], q = y[1] + y[3], r = y[0] + (REAL)4 * y[2],
              s = (REAL)2 * y[1] + (REAL)8 * y[3];
    m[0] = y[0];
    m[1] = p + q;
    m[2] = p - q;
    m[3] = r + s;
    m[4] = r - s;
    m[5] = y[3];
}

/* One column (or row) of G w G^T: three weights in, six out. */
ALWAYS_INLINE void NAME(weight_line)(const VEC w[3], VEC t[6]) {
    const VEC a = (REAL)(-1 / 6.0) * (w[0] + w[2]), b = (REAL)(1 / 6.0) * w[1],
              c = (REAL)(1 / 24.0) * w[0] + (REAL)(1 / 6.0) * w[2], d = (REAL)(1 / 12.0) * w[1];
    t[0] = (REAL)(1 / 4.0) * w[0];
    t[1] = a - b;
    t[2] = a + b;
    t[3] = c + d;
    t[4] = c - d;
    t[5] = w[2];
}

/* One line of G^T s G: six values in, three weight gradients out. */
ALWAYS_INLINE void NAME(weight_gradient_line)(const VEC s[6], VEC w[3]) {
    const VEC p = s[1] + s[2], q = s[2] - s[1], r = s[3] + s[4], t = s[3] - s[4];
    w[0] = (REAL)(1 / 4.0) * s[0] - (REAL)(1 / 6.0) * p + (REAL)(1 / 24.0) * r;
    w[1] = (REAL)(1 / 6.0) * q + (REAL)(1 / 12.0) * t;
    w[2] = (REAL)(1 / 6.0) * (r - p) + s[5];
}

/* Apply `line`, from `in` to `out` values, to the columns of a square and then to its rows. READ
 * and WRITE refer to the row y and the column x, and WRITE to the result `value`. */
#define TRANSFORM(line, in, out, READ, WRITE)        \
    do {                                             \
        VEC half[out][in], source[in], result[out];  \
        UNROLLED(x, in) {                            \
            UNROLLED(y, in) source[y] = READ;        \
            NAME(line)(source, result);              \
            UNROLLED(y, out) half[y][x] = result[y]; \
        }                                            \
        UNROLLED(y, out) {                           \
            NAME(line)(half[y], result);             \
            UNROLLED(x, out) {                       \
                const VEC value = result[x];         \
                WRITE;                               \
            }                                        \
        }                                            \
    } while (0)
