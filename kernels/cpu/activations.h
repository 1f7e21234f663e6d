/* The activation functions and their derivatives, for one element. */
#define INV_SQRT2 ((REAL)0.70710678118654752)
#define INV_SQRT_2PI ((REAL)0.39894228040143268)
#define SQRT_2_PI ((REAL)0.79788456080286536)
#define CUBIC ((REAL)0.044715)

ALWAYS_INLINE REAL NAME(relu)(REAL v) {
    return v < 0 ? 0 : v;
}
ALWAYS_INLINE REAL NAME(gelu)(REAL v) {
    return (REAL)0.5 * v * (1 + NAME(fast_erf)(v * INV_SQRT2));
}
ALWAYS_INLINE REAL NAME(gelu_tanh)(REAL v) {
    return (REAL)0.5 * v * (1 + NAME(fast_tanh)(SQRT_2_PI * (v + CUBIC * v * v * v)));
}
ALWAYS_INLINE REAL NAME(silu)(REAL v) {
    return v * NAME(sigmoid)(v);
}

ALWAYS_INLINE REAL NAME(hard_sigmoid)(REAL v) {
    const REAL w = v * (REAL)(1.0 / 6) + (REAL)0.5;
    return w < 0 ? 0 : w > 1 ? 1 : w;
}
ALWAYS_INLINE REAL NAME(hard_swish)(REAL v) {
    return v * NAME(hard_sigmoid)(v);
}

/* Derivatives. ReLU, tanh and both sigmoids use the output w; the others use the input v. */
ALWAYS_INLINE REAL NAME(relu_slope)(REAL w) {
    return w > 0 ? 1 : 0;
}
ALWAYS_INLINE REAL NAME(tanh_slope)(REAL w) {
    return 1 - w * w;
}
ALWAYS_INLINE REAL NAME(sigmoid_slope)(REAL w) {
    return w * (1 - w);
}
ALWAYS_INLINE REAL NAME(hard_sigmoid_slope)(REAL w) {
    return w > 0 && w < 1 ? (REAL)(1.0 / 6) : 0;
}
ALWAYS_INLINE REAL NAME(hard_swish_slope)(REAL v) {
    return v <= -3 ? 0 : v >= 3 ? 1 : v * (REAL)(1.0 / 3) + (REAL)0.5;
}
ALWAYS_INLINE REAL NAME(gelu_slope)(REAL v) {
    if (sizeof(REAL) == 4) {
        /* This erfc (Abramowitz and Stegun, 7.1.26) shares its exponential with the density. */
        const float size = fabsf((float)v), t = 1 / (1 + 0.231641888f * size);
        const float bell = size > 12 ? 0 : (float)NAME(bounded_exp)(-0.5f * size * size);
        const float tail =
            0.127414796f +
            t * (-0.142248368f + t * (0.710706871f + t * (-0.726576014f + t * 0.530702715f)));
        const float left = bell * (t * tail - (float)INV_SQRT_2PI * size); /* the slope at -|v| */
        return v < 0 ? left : 1 - left;
    }
    const double bell = double_exp(-0.5 * v * v);
    return (REAL)(0.5 * (1 + double_erf(v * INV_SQRT2, bell)) + v * INV_SQRT_2PI * bell);
}
ALWAYS_INLINE REAL NAME(gelu_tanh_slope)(REAL v) {
    const REAL t = NAME(fast_tanh)(SQRT_2_PI * (v + CUBIC * v * v * v));
    return (REAL)0.5 * (1 + t) + (REAL)0.5 * v * (1 - t * t) * SQRT_2_PI * (1 + 3 * CUBIC * v * v);
}
ALWAYS_INLINE REAL NAME(silu_slope)(REAL v) {
    const REAL s = NAME(sigmoid)(v);
    return s * (1 + v * (1 - s));
}

/* A ReLU in general form, which covers clipping and the leaky ReLU: the identity between `low` and
 * `high`, constant above, and with the slope `leak` below. */
typedef struct {
    REAL low, high, leak;
} NAME(ramp_t);

ALWAYS_INLINE VEC NAME(ramp)(VEC x, NAME(ramp_t) f) {
    const VEC below = f.low + (f.leak != 0 ? (VEC)(f.leak * (x - f.low)) : (VEC){0});
    return NAME(select)((IVEC)(x < f.low), below,
                        NAME(select)((IVEC)(x > f.high), f.high + (VEC){0}, x));
}

ALWAYS_INLINE VEC NAME(ramp_gradient)(VEC dy, VEC x, NAME(ramp_t) f) {
    const VEC below = f.leak != 0 ? (VEC)(f.leak * dy) : (VEC){0};
    return NAME(select)((IVEC)(x > f.low), (VEC)((IVEC)dy & (IVEC)(x < f.high)), below);
}

#define FOR_LANES(result, expression)                           \
    PRAGMA(omp simd) for (int lane = 0; lane < LANES; lane++) { \
        const REAL v = in[lane];                                \
        (result)[lane] = expression;                            \
    }                                                           \
    break

/* Apply an activation function. ACT_RELU stands for the ramp `f`. */
ALWAYS_INLINE VEC NAME(activate)(VEC z, int kind, NAME(ramp_t) f) {
    if (kind == ACT_RELU) return NAME(ramp)(z, f);
    REAL in[LANES], out[LANES];
    *(VEC *)in = z;
    switch (kind) {
    case ACT_GELU: FOR_LANES(out, NAME(gelu)(v));
    case ACT_GELU_TANH: FOR_LANES(out, NAME(gelu_tanh)(v));
    case ACT_SILU: FOR_LANES(out, NAME(silu)(v));
    case ACT_TANH: FOR_LANES(out, NAME(fast_tanh)(v));
    case ACT_HARD_SIGMOID: FOR_LANES(out, NAME(hard_sigmoid)(v));
    case ACT_HARD_SWISH: FOR_LANES(out, NAME(hard_swish)(v));
    default: FOR_LANES(out, NAME(sigmoid)(v));
    }
    return *(VEC *)out;
}

/* Return the gradient of the input z of `activate`. */
ALWAYS_INLINE VEC NAME(activate_gradient)(VEC dy, VEC z, int kind, NAME(ramp_t) f) {
    if (kind == ACT_RELU) return NAME(ramp_gradient)(dy, z, f);
    REAL in[LANES], out[LANES];
    *(VEC *)in = z;
    switch (kind) {
    case ACT_GELU: FOR_LANES(out, NAME(gelu_slope)(v));
    case ACT_GELU_TANH: FOR_LANES(out, NAME(gelu_tanh_slope)(v));
    case ACT_SILU: FOR_LANES(out, NAME(silu_slope)(v));
    case ACT_TANH: FOR_LANES(out, NAME(tanh_slope)(NAME(fast_tanh)(v)));
    case ACT_HARD_SIGMOID: FOR_LANES(out, NAME(hard_sigmoid_slope)(NAME(hard_sigmoid)(v)));
    case ACT_HARD_SWISH: FOR_LANES(out, NAME(hard_swish_slope)(v));
    default: FOR_LANES(out, NAME(sigmoid_slope)(NAME(sigmoid)(v)));
    }
    return dy * *(VEC *)out;
}
