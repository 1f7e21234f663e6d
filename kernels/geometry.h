/* Structs of sizes that kernels take as one argument: by pointer in C, by value in CUDA, and as
 * NumPy records with the same fields in Python (mpidl.backend.kernels). */

/* A convolution in one to three dimensions; unused dimensions have size 1. The im2col kernels
 * process one group: the input channels [first, first + c). */
typedef struct {
    long long n, d, h, w, channels;
    long long first, c, outputs;
    long long kd, kh, kw; /* size of the kernel */
    long long sd, sh, sw; /* stride */
    long long pd, ph, pw; /* zeros on both sides */
    long long dd, dh, dw; /* dilation */
    long long od, oh, ow; /* size of the output */
} conv_geometry;

/* Pooling over windows of k x k elements. */
typedef struct {
    long long n, h, w, c;
    long long k, stride, pad;
    long long oh, ow;
} pool_geometry;

/* Attention. The strides are in elements from one token to the next. */
typedef struct {
    long long n, heads, tq, tk, dim;
    long long q_stride, kv_stride;
} attention_geometry;

/* The random transform from samples (d, h, w, c) to results (od, oh, ow, c) of at most that size.
 * Each axis is shifted by low plus a random integer below spread, and extended past its edge as
 * EDGE_... specifies. If h and w may be swapped, oh must equal ow. The flip probabilities of h and
 * w are in units of 2^-32. */
typedef struct {
    long long n, d, h, w, c;
    long long od, oh, ow;
    long long low_d, low_h, low_w;
    long long spread_d, spread_h, spread_w;
    long long edge_d, edge_h, edge_w;
    long long turn; /* 1: quarter turns; 2: flips along each axis; 3: both */
    long long mirror_h, mirror_w;
} augment_geometry;
