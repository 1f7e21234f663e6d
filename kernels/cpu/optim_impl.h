/* Optimizer steps, one fused pass over the flat buffers. */
#include <float.h>

#define MIN_NORMAL (REAL_BYTES == 4 ? (double)FLT_MIN : DBL_MIN)
#define EPSILON (REAL_BYTES == 4 ? FLT_EPSILON : DBL_EPSILON)
#define ABS(x) (REAL_BYTES == 4 ? (REAL)fabsf((float)(x)) : (REAL)fabs((double)(x)))

/* With a zero gradient, a moment decays to a subnormal number, and rounding then keeps it there.
 * Many processors multiply such numbers very slowly, so they are stored as 0, unless that could
 * change the weight. mpidl/backend/subnormals.py explains the limits. */
typedef struct {
    REAL weight;        /* the moments of smaller weights are kept */
    REAL first, second; /* smaller moments are flushed */
} NAME(flush_limits);

static NAME(flush_limits) NAME(find_limits)(double rate, double beta1, double beta2, double eps) {
    const double negligible = eps * EPSILON / 8;
    const double weight = MIN_NORMAL * MAX(fabs(rate), 1) / fabs((1 - beta1) * negligible);
    const int hides_second = sqrt(MIN_NORMAL / (1 - beta2)) < negligible;
    return (NAME(flush_limits)){(REAL)weight, MIN_NORMAL, hides_second ? MIN_NORMAL : 0};
}

ALWAYS_INLINE REAL NAME(flush_first)(REAL moment, REAL weight, NAME(flush_limits) limits) {
    return (ABS(moment) < limits.first) & (ABS(weight) > limits.weight) ? 0 : moment;
}

ALWAYS_INLINE REAL NAME(flush_second)(REAL moment, REAL weight, NAME(flush_limits) limits) {
    return (moment < limits.second) & (ABS(weight) > limits.weight) ? 0 : moment;
}

/* SGD with momentum and weight decay (Sutskever et al., 2013, in the form the usual frameworks
 * use): g += decay * p;  v = momentum * v + g;  p -= rate * (nesterov ? g + momentum * v : v). */
int NAME(sgd_step)(REAL *p, const REAL *g, REAL *v, long n, double rate, double momentum,
                   double decay, int nesterov) {
    const REAL lr = (REAL)rate, mu = (REAL)momentum, wd = (REAL)decay;
    const NAME(flush_limits) limits = NAME(find_limits)(rate, momentum, 0, 1);
    PARALLEL_FOR(n)
    for (long i = 0; i < n; i++) {
        const REAL grad = g[i] + wd * p[i];
        const REAL speed = mu * v[i] + grad;
        const REAL weight = p[i];
        v[i] = NAME(flush_first)(speed, weight, limits);
        p[i] = weight - lr * (nesterov ? grad + mu * speed : speed);
    }
    return 0;
}

/* Adam (Kingma and Ba, 2015); decoupled: AdamW (Loshchilov and Hutter, 2019). fix1, fix2: 1 -
 * beta^step, the bias corrections. */
int NAME(adam_step)(REAL *p, const REAL *g, REAL *m, REAL *v, long n, double rate, double beta1,
                    double beta2, double eps, double decay, double fix1, double fix2,
                    int decoupled) {
    const REAL b1 = (REAL)beta1, b2 = (REAL)beta2, e = (REAL)eps,
               coupled = decoupled ? 0 : (REAL)decay;
    const REAL shrink = decoupled ? (REAL)(1 - rate * decay) : 1, size = (REAL)(rate / fix1),
               root = (REAL)(1 / sqrt(fix2));
    /* In float, 1 - 0.999 is off by 1e-5, which the bias corrections would not match. */
    const REAL rest1 = (REAL)(1 - beta1), rest2 = (REAL)(1 - beta2);
    NAME(flush_limits) limits = NAME(find_limits)(rate, beta1, beta2, e);
    if (shrink != 1) {
        /* In a fused multiply-add, the smallest update can break a tie in the rounding of
         * shrink * p. So wait until the update underflows to 0, or the moment stops decaying. */
        const double units = MAX(0.5 / size, 1 / (1 - beta1));
        limits.first = (REAL)(MIN(units * EPSILON, 1) * MIN_NORMAL);
    }
    PARALLEL_FOR(n)
    for (long i = 0; i < n; i++) {
        const REAL grad = g[i] + coupled * p[i];
        const REAL first = b1 * m[i] + rest1 * grad, second = b2 * v[i] + rest2 * grad * grad;
        const REAL weight = p[i];
        m[i] = NAME(flush_first)(first, weight, limits);
        v[i] = NAME(flush_second)(second, weight, limits);
        p[i] = shrink * weight -
               size * first /
                   ((REAL)(sizeof(REAL) == 4 ? sqrtf((float)second) : sqrt((double)second)) * root +
                    e);
    }
    return 0;
}

/* u = the step of Adam with decoupled decay, before the learning rate (for LAMB: You et al., 2020).
 */
int NAME(adam_direction)(const REAL *p, const REAL *g, REAL *m, REAL *v, REAL *u, long n,
                         double beta1, double beta2, double eps, double decay, double fix1,
                         double fix2) {
    const REAL b1 = (REAL)beta1, b2 = (REAL)beta2, e = (REAL)eps, wd = (REAL)decay,
               f1 = (REAL)(1 / fix1), root = (REAL)(1 / sqrt(fix2));
    const REAL rest1 = (REAL)(1 - beta1), rest2 = (REAL)(1 - beta2);
    /* LAMB divides u by its norm, unless the squares underflow. That magnifies the first moments of
     * a tensor without any gradient, so wait until they stop decaying. */
    const double fraction = MIN(EPSILON / (1 - beta1), 1);
    const double min_norm = sqrt(MIN_NORMAL) * sqrt(EPSILON);
    NAME(flush_limits) limits = NAME(find_limits)(fraction / min_norm, beta1, beta2, e);
    limits.first = (REAL)(fraction * MIN_NORMAL);
    PARALLEL_SIMD_FOR(n)
    for (long i = 0; i < n; i++) {
        const REAL first = b1 * m[i] + rest1 * g[i], second = b2 * v[i] + rest2 * g[i] * g[i];
        const REAL weight = p[i];
        m[i] = NAME(flush_first)(first, weight, limits);
        v[i] = NAME(flush_second)(second, weight, limits);
        u[i] = first * f1 /
                   ((REAL)(sizeof(REAL) == 4 ? sqrtf((float)second) : sqrt((double)second)) * root +
                    e) +
               wd * weight;
    }
    return 0;
}

/* squares (slots): sums of squares of x[starts[s], stops[s]). */
int NAME(slot_squares)(const REAL *x, const int64_t *starts, const int64_t *stops, double *squares,
                       long slots) {
    PARALLEL_FOR(slots << 12)
    for (long s = 0; s < slots; s++) {
        double sum = 0;
        for (long first = starts[s]; first < stops[s]; first += 256) {
            const long last = stops[s] < first + 256 ? stops[s] : first + 256;
            REAL part = 0;
#pragma omp simd reduction(+ : part)
            for (long i = first; i < last; i++) part += x[i] * x[i];
            sum += (double)part;
        }
        squares[s] = sum;
    }
    return 0;
}

/* x[starts[s], stops[s]) *= factors[s]. */
int NAME(slot_scale)(REAL *x, const int64_t *starts, const int64_t *stops, const double *factors,
                     long slots) {
    PARALLEL_FOR(slots << 12)
    for (long s = 0; s < slots; s++)
        for (long i = starts[s]; i < stops[s]; i++) x[i] *= (REAL)factors[s];
    return 0;
}

/* p -= lr * g, in blocks of 16 elements. Blocks with an all-zero gradient are not written, because
 * other processes may be updating them. */
int NAME(sparse_sgd)(REAL *p, const REAL *g, long n, double lr) {
    const REAL rate = (REAL)lr;
    for (long at = 0; at < n; at += 16) {
        const long m = n - at < 16 ? n - at : 16;
        int any = 0;
        for (long i = at; i < at + m; i++) any |= g[i] != 0;
        if (any)
            for (long i = at; i < at + m; i++) p[i] -= rate * g[i];
    }
    return 0;
}
