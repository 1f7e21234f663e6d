/* Decodes HDF5 chunks, many in each call and without the GIL.
 *
 * libdeflate is called through pointers, so that building does not need it. Called through
 * mpidl.data.storage.arrays.chunk_codec. */
#include <stdint.h>
#include <string.h>

struct libdeflate {
    void *(*allocate)(void);
    void (*release)(void *);
    int (*inflate)(void *, const void *in, size_t bytes, void *out, size_t room, size_t *produced);
};

enum { GZIP = 1, SHUFFLE = 2, FLETCHER32 = 3 }; /* HDF5's filter ids */
enum { BAD_STREAM = 1, BAD_CHECKSUM = 2, BAD_SIZE = 3, FAULTS = 4 };
enum { MAX_AXES = 33, CHECKSUM_BYTES = 4 };

/* A row of `ChunkBatch.entries`, which describes the members. */
struct entry {
    int64_t position, bytes, mask, tile, first, last, start, stop;
};

static inline void interleave(const uint8_t *restrict in, uint8_t *restrict out, int64_t n,
                              int64_t item) {
    for (int64_t i = 0; i < n; i++)
        for (int64_t b = 0; b < item; b++)
            out[i * item + b] = in[b * n + i];
}

static void unshuffle(const uint8_t *in, uint8_t *out, int64_t bytes, int64_t item) {
    int64_t n = bytes / item;
    switch (item) { /* constants let the compiler vectorize */
    case 1: interleave(in, out, n, 1); break;
    case 2: interleave(in, out, n, 2); break;
    case 4: interleave(in, out, n, 4); break;
    case 8: interleave(in, out, n, 8); break;
    default: interleave(in, out, n, item);
    }
    memcpy(out + n * item, in + n * item, bytes - n * item);
}

/* Compare the Fletcher-32 sums of `data` with the four bytes after it. */
static int has_checksum(const uint8_t *data, int64_t bytes) {
    enum { MODULUS = 65535, RUN = 256 }; /* the weighted sum of a run fits into 32 bits */
    uint64_t low = 0, high = 0;
    for (int64_t word = 0; word < bytes / 2; word += RUN) {
        int n = bytes / 2 - word < RUN ? (int)(bytes / 2 - word) : RUN;
        const uint8_t *run = data + 2 * word;
        uint32_t sum = 0, weighted = 0;
        for (int i = 0; i < n; i++) {
            uint32_t value = run[2 * i] << 8 | run[2 * i + 1];
            sum += value;
            weighted += (uint32_t)(n - i) * value;
        }
        high = (high + n * low + weighted) % MODULUS;
        low = (low + sum) % MODULUS;
    }
    if (bytes % 2) {
        low = (low + (data[bytes - 1] << 8)) % MODULUS;
        high = (high + low) % MODULUS;
    }
    const uint8_t *stored = data + bytes;
    for (int swap = 0; swap < 2; swap++) /* HDF5 before 1.6.3 swapped the bytes of each sum */
        if (low == (uint64_t)(stored[swap] | stored[1 - swap] << 8) % MODULUS &&
            high == (uint64_t)(stored[2 + swap] | stored[3 - swap] << 8) % MODULUS)
            return 1;
    return 0;
}

/* The part of a chunk's row that lies within a sample, as runs of `run` contiguous bytes. */
struct box {
    int64_t axes, run, in_offset, out_offset;
    int64_t extent[MAX_AXES], in_stride[MAX_AXES], out_stride[MAX_AXES]; /* innermost first */
};

static void find_box(struct box *box, const int64_t *corner, const int64_t *chunk,
                     const int64_t *sample, int64_t axes, int64_t item) {
    int64_t in_stride = item, out_stride = item;
    box->axes = box->in_offset = box->out_offset = 0;
    box->run = item;
    for (int64_t a = axes - 1; a >= 0; a--) {
        int64_t low = corner[a] > 0 ? corner[a] : 0;
        int64_t high = corner[a] + chunk[a] < sample[a] ? corner[a] + chunk[a] : sample[a];
        box->in_offset += (low - corner[a]) * in_stride;
        box->out_offset += low * out_stride;
        if (in_stride == box->run && out_stride == box->run) {
            box->run *= high - low;
        } else if (high - low != 1) {
            box->extent[box->axes] = high - low;
            box->in_stride[box->axes] = in_stride;
            box->out_stride[box->axes++] = out_stride;
        }
        in_stride *= chunk[a];
        out_stride *= sample[a];
    }
}

static inline void copy_runs(const struct box *box, const uint8_t *in, uint8_t *out, int64_t run) {
    int64_t n = box->extent[0], in_stride = box->in_stride[0], out_stride = box->out_stride[0];
    for (int64_t i = 0; i < n; i++)
        memcpy(out + i * out_stride, in + i * in_stride, run);
}

static void copy_box(const struct box *box, int64_t axis, const uint8_t *in, uint8_t *out) {
    if (axis < 0) {
        memcpy(out, in, box->run);
    } else if (axis > 0) {
        for (int64_t i = 0; i < box->extent[axis]; i++)
            copy_box(box, axis - 1, in + i * box->in_stride[axis], out + i * box->out_stride[axis]);
    } else {
        switch (box->run) {
        case 1: copy_runs(box, in, out, 1); break;
        case 2: copy_runs(box, in, out, 2); break;
        case 4: copy_runs(box, in, out, 4); break;
        case 8: copy_runs(box, in, out, 8); break;
        default: copy_runs(box, in, out, box->run);
        }
    }
}

/* Undo the filters of `count` chunks, and copy their rows to `out`. `scratch` has two halves of
 * `room` bytes, each enough for a stored chunk, and for a decoded chunk with a checksum. Return 0,
 * -1 without memory, or FAULTS * entry + fault. The caller checks all indices. */
int64_t mpidl_decode_chunks(const void *functions, const uint8_t *raw, const int64_t *entries,
                            const int64_t *rows, const int64_t *places, const int64_t *corners,
                            const int64_t *chunk, const int64_t *sample, const int64_t *filters,
                            uint8_t *scratch, uint8_t *out, int64_t count, int64_t axes,
                            int64_t stages, int64_t item, int64_t room) {
    const struct libdeflate *library = functions;
    void *inflater = library->allocate();
    if (!inflater) return -1;
    int64_t row_bytes = item, sample_bytes = item, status = 0;
    for (int64_t a = 0; a < axes; a++) {
        row_bytes *= chunk[a];
        sample_bytes *= sample[a];
    }
    for (int64_t i = 0; i < count; i++) {
        const struct entry *entry = (const struct entry *)entries + i;
        const uint8_t *data = raw + entry->position;
        size_t bytes = entry->bytes, expected = (entry->stop - entry->start) * row_bytes;
        int fault = 0;
        for (int64_t stage = stages - 1; stage >= 0 && !fault; stage--) {
            if (entry->mask >> stage & 1) continue;
            uint8_t *next = data == scratch ? scratch + room : scratch;
            if (filters[stage] == GZIP) {
                size_t limit = expected + CHECKSUM_BYTES;
                if (library->inflate(inflater, data, bytes, next, limit, &bytes))
                    fault = BAD_STREAM;
                data = next;
            } else if (filters[stage] == SHUFFLE) {
                unshuffle(data, next, bytes, item);
                data = next;
            } else if (bytes >= CHECKSUM_BYTES && has_checksum(data, bytes - CHECKSUM_BYTES)) {
                bytes -= CHECKSUM_BYTES;
            } else {
                fault = BAD_CHECKSUM;
            }
        }
        if (fault || bytes != expected) {
            status = FAULTS * i + (fault ? fault : BAD_SIZE);
            break;
        }
        struct box box;
        find_box(&box, corners + entry->tile * axes, chunk, sample, axes, item);
        data += box.in_offset;
        for (int64_t r = entry->first; r < entry->last; r++)
            copy_box(&box, box.axes - 1, data + (rows[r] - entry->start) * row_bytes,
                     out + places[r] * sample_bytes + box.out_offset);
    }
    library->release(inflater);
    return status;
}

/* Returns the decompressed size of LZF data; see mpidl.data.storage.native.count_lzf_bytes. */
int64_t mpidl_count_lzf_bytes(const uint8_t *data, int64_t bytes) {
    int64_t total = 0;
    for (int64_t at = 0; at + 1 < bytes;) {
        const int code = data[at] >> 5;
        total += code == 0 ? data[at] + 1 : code + 2 + (code == 7 ? data[at + 1] : 0);
        at += code == 0 ? data[at] + 2 : 2 + (code == 7);
    }
    return total;
}
