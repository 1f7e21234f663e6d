/* Tables of offsets, with which the direct correlation addresses its operands. */
#pragma once

/* The offsets of one output pixel: of its first tap in the window, and of its result in y. */
typedef struct {
    long x, y;
} pixel_offsets;

#define PIXEL_ROWS 12 /* the largest number of output pixels in a register tile */

/* List the outputs of a block, for a window with these pitches. The last output is repeated
 * PIXEL_ROWS times, so that the last register tile can be computed in full. */
static inline void list_pixels(const correlation *p, const output_block *box,
                               const long pitch[AXES], pixel_offsets *list) {
    const correlation_axis *axis = p->axis;
    FOR_LINES(box->count) {
        const long x = i * pitch[0] + j * axis[1].stride * pitch[1] + k * axis[2].stride * pitch[2],
                   y = output_line(p, box, i, j, k);
        for (long q = 0; q < box->count[INNER]; q++)
            *list++ = (pixel_offsets){x + q * axis[INNER].stride * pitch[INNER],
                                      y + q * axis[INNER].y_pitch};
    }
    for (int r = 0; r < PIXEL_ROWS; r++) list[r] = list[-1];
}

/* List the offset of each weight's input from the first tap, for weights in the order (tap, input
 * channel). */
static inline void list_taps(const correlation *p, const long pitch[AXES], long *list) {
    const long taps[INNER] = {p->axis[1].taps, p->axis[2].taps, p->axis[3].taps};
    FOR_LINES(taps) {
        const long tap = i * p->axis[1].dilation * pitch[1] + j * p->axis[2].dilation * pitch[2] +
                         k * p->axis[3].dilation * pitch[3];
        for (long c = 0; c < p->in; c++) *list++ = tap + c;
    }
}
