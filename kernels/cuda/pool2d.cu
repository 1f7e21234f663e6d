// Max pooling, NHWC, windows of k x k with stride k; rows and columns that fill no window are
// dropped. A thread has SIZE channels of a window (counter.cuh, strips.cuh).

template <int SIZE>
__device__ inline void forward(const REAL *x, REAL *y, const pool_geometry &g) {
    const int w = (int)g.w, c = (int)g.c, k = (int)g.k;
    each_pixel<SIZE>(g.n, g.oh, g.ow, c, [=](const Counter &at, idx i) {
        const idx first = (idx)(at.at[3] * (int)g.h + at.at[2] * k) * w + at.at[1] * k;
        const REAL *window = x + first * c + at.at[0] * SIZE;
        Run<REAL, SIZE> best = run<SIZE>(window);
        for (int a = 0; a < k; a++)
            for (int b = 0; b < k; b++) {
                const Run<REAL, SIZE> now = run<SIZE>(window + (idx)(a * w + b) * c);
                for (int j = 0; j < SIZE; j++) {
                    const ACC v = now.v[j];
                    if (v > ACC(best.v[j]) || v != v) best.v[j] = now.v[j]; // a NaN stays a NaN
                }
            }
        *(Run<REAL, SIZE> *)(y + i) = best;
    });
}

extern "C" __global__ void maxpool2d_forward(const REAL *x, REAL *y, const pool_geometry g) {
    if (g.c % PACK == 0 && packable(x, y))
        forward<PACK>(x, y, g);
    else
        forward<1>(x, y, g);
}

// dy at the first maximum of each window, else 0; with relu also 0 where x <= 0.
template <int SIZE>
__device__ inline void backward(const REAL *dy, const REAL *x, const REAL *y, REAL *dx,
                                const pool_geometry &g, int relu) {
    const int h = (int)g.h, w = (int)g.w, c = (int)g.c, k = (int)g.k;
    each_pixel<SIZE>(g.n, (h + k - 1) / k, (w + k - 1) / k, c, [=](const Counter &at, idx) {
        const int channel = at.at[0] * SIZE, ox = at.at[1], oy = at.at[2];
        const idx o = ((at.at[3] * g.oh + oy) * g.ow + ox) * c + channel;
        Run<REAL, SIZE> top = {}, left = {}; // left: the part of dy not yet routed to a maximum
        if (oy < g.oh && ox < g.ow) {
            top = run<SIZE>(y + o);
            left = run<SIZE>(dy + o);
            for (int j = 0; j < SIZE; j++)
                if (relu && !(ACC(top.v[j]) > ACC(0))) left.v[j] = ACC(0);
        }
        for (int row = oy * k; row < h && row < oy * k + k; row++)
            for (int col = ox * k; col < w && col < ox * k + k; col++) {
                const idx i = ((idx)(at.at[3] * h + row) * w + col) * c + channel;
                Run<REAL, SIZE> now = run<SIZE>(x + i);
                for (int j = 0; j < SIZE; j++)
                    if (ACC(now.v[j]) == ACC(top.v[j])) {
                        now.v[j] = left.v[j];
                        left.v[j] = ACC(0);
                    } else
                        now.v[j] = ACC(0);
                *(Run<REAL, SIZE> *)(dx + i) = now;
            }
    });
}

extern "C" __global__ void maxpool2d_backward(const REAL *dy, const REAL *x, const REAL *y,
                                              REAL *dx, const pool_geometry g, int relu) {
    if (g.c % PACK == 0 && packable(dy, x, y, dx))
        backward<PACK>(dy, x, y, dx, g, relu);
    else
        backward<1>(dy, x, y, dx, g, relu);
}
