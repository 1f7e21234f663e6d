/* im2col and col2im for convolutions in one to three dimensions with any stride, padding, dilation
 * and groups. They process the input channels [first, first + c). */

/* Fill columns[(n, oz, oy, ox), (kz, ky, kx, c)], with zeros for the padding. */
int NAME(im2col)(const REAL *x, REAL *columns, const conv_geometry *g) {
    const int is_dense = g->c == g->channels && g->dw == 1; /* the taps of a line are adjacent */
    PARALLEL_FOR(g->n * g->od * g->oh * g->ow * g->kd * g->kh * g->kw * g->c)
    for (long line = 0; line < g->n * g->od * g->oh; line++) {
        const long oy = line % g->oh, oz = line / g->oh % g->od, image = line / g->oh / g->od;
        REAL *to = columns + line * g->ow * g->kd * g->kh * g->kw * g->c;
        for (long ox = 0; ox < g->ow; ox++)
            for (long kz = 0; kz < g->kd; kz++)
                for (long ky = 0; ky < g->kh; ky++)
                    for (long kx = 0, run; kx < g->kw; kx += run, to += run * g->c) {
                        const long z = oz * g->sd + kz * g->dd - g->pd,
                                   y = oy * g->sh + ky * g->dh - g->ph,
                                   q = ox * g->sw + kx * g->dw - g->pw;
                        run = is_dense && q >= 0 && q < g->w ? MIN(g->kw - kx, g->w - q) : 1;
                        if (z >= 0 && z < g->d && y >= 0 && y < g->h && q >= 0 && q < g->w)
                            memcpy(to,
                                   x + (((image * g->d + z) * g->h + y) * g->w + q) * g->channels +
                                       g->first,
                                   (size_t)(run * g->c) * sizeof(REAL));
                        else
                            memset(to, 0, (size_t)(run * g->c) * sizeof(REAL));
                    }
    }
    return 0;
}

/* Loop over the taps that may reach the padded position `at`: without dilation, one per stride. */
#define FOR_TAPS(tap, at, taps, stride, dilation)                  \
    for (long tap = dilation == 1 ? (at) % stride : 0; tap < taps; \
         tap += dilation == 1 ? stride : 1)

/* The transpose of im2col: overwrite channels [first, first + c) of dx with the sum of the column
 * elements that came from each input element. */
int NAME(col2im)(const REAL *columns, REAL *dx, const conv_geometry *g) {
    const long taps = g->kd * g->kh * g->kw * g->c;
    PARALLEL_FOR(g->n * g->d * g->h * g->w * g->kd * g->kh * g->kw * g->c)
    for (long line = 0; line < g->n * g->d * g->h; line++) {
        const long y = line % g->h, z = line / g->h % g->d, image = line / g->h / g->d;
        for (long q = 0; q < g->w; q++) {
            REAL *to = dx + (line * g->w + q) * g->channels + g->first;
            memset(to, 0, (size_t)g->c * sizeof(REAL));
            FOR_TAPS(kz, z + g->pd, g->kd, g->sd, g->dd)
                FOR_TAPS(ky, y + g->ph, g->kh, g->sh, g->dh)
                    FOR_TAPS(kx, q + g->pw, g->kw, g->sw, g->dw) {
                        const long back = z + g->pd - kz * g->dd, up = y + g->ph - ky * g->dh,
                                   left = q + g->pw - kx * g->dw;
                        if (back < 0 || up < 0 || left < 0 || back % g->sd || up % g->sh ||
                            left % g->sw)
                            continue;
                        if (back / g->sd >= g->od || up / g->sh >= g->oh || left / g->sw >= g->ow)
                            continue;
                        const long pixel =
                            ((image * g->od + back / g->sd) * g->oh + up / g->sh) * g->ow +
                            left / g->sw;
                        const REAL *from =
                            columns + pixel * taps + ((kz * g->kh + ky) * g->kw + kx) * g->c;
                        for (long i = 0; i < g->c; i++) to[i] += from[i];
                    }
        }
    }
    return 0;
}
