/* Batched helpers for the data loader: shuffling many short rows and reading many file ranges, each
 * in one call without the GIL. Called through mpidl.data.storage.native. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

/* SplitMix64 (Steele, Lea and Flood, 2014): the finalizer of a counter */
static uint64_t mix(uint64_t z) {
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

/* Shuffle each row x[starts[r], starts[r + 1]) with its key (Fisher-Yates). Rows must have fewer
 * than 2^32 elements. */
void mpidl_shuffle_rows(int64_t *x, const int64_t *starts, const uint64_t *keys, int64_t rows) {
    for (int64_t r = 0; r < rows; r++) {
        int64_t *row = x + starts[r];
        for (uint64_t i = (uint64_t)(starts[r + 1] - starts[r]); i > 1; i--) {
            uint64_t drawn = mix(keys[r] + i * 0x9e3779b97f4a7c15u) >> 32;
            uint64_t j = (drawn * i) >> 32;
            int64_t held = row[i - 1];
            row[i - 1] = row[j];
            row[j] = held;
        }
    }
}

/* Shuffle a copy of each row as above, and write element s of all rows after element s - 1 of all
 * rows. A row has `length` elements, or one more. `scratch` holds GROUP rows. */
#define GROUP 16
void mpidl_deal_rows(const int64_t *x, const int64_t *starts, const uint64_t *keys, int64_t *out,
                     int64_t *scratch, int64_t rows, int64_t length) {
    int64_t *last = out + rows * length;
    for (int64_t first = 0; first < rows; first += GROUP) {
        const int64_t count = rows - first < GROUP ? rows - first : GROUP;
        int64_t local[GROUP + 1];
        for (int64_t r = 0; r <= count; r++) local[r] = starts[first + r] - starts[first];
        memcpy(scratch, x + starts[first], (size_t)local[count] * sizeof(int64_t));
        mpidl_shuffle_rows(scratch, local, keys + first, count);
        for (int64_t s = 0; s < length; s++)
            for (int64_t r = 0; r < count; r++) out[s * rows + first + r] = scratch[local[r] + s];
        for (int64_t r = 0; r < count; r++)
            if (local[r + 1] - local[r] > length) *last++ = scratch[local[r] + length];
    }
}

/* Read all of [offset, offset + bytes) from a file. Return 0, -errno, or 1 + the offset of a
 * premature end of file. */
static int64_t read_all(int file, uint8_t *out, int64_t bytes, int64_t offset) {
    while (bytes > 0) {
        ssize_t got = pread(file, out, (size_t)bytes, (off_t)offset);
        if (got < 0 && errno == EINTR) continue;
        if (got < 0) return -(int64_t)errno;
        if (got == 0) return 1 + offset;
        offset += got, out += got, bytes -= got;
    }
    return 0;
}

/* Read row ranges of a chunked HDF5 dataset consecutively into out. Range i is the rows ranges[2 i]
 * .. ranges[2 i + 1] - 1. Chunk c has chunk_rows rows and starts at file offset offsets[c], which
 * is negative if unknown. Adjacent chunks are read together. Return the status of read_all; `done`
 * receives the number of rows read. The caller checks all bounds. */
int64_t mpidl_read_rows(int64_t file, const int64_t *ranges, const int64_t *offsets, uint8_t *out,
                        int64_t count, int64_t chunks, int64_t chunk_rows, int64_t row_bytes) {
    int64_t from = 0, bytes = 0; /* the pending merged read */
    for (int64_t i = 0; i < count; i++) {
        for (int64_t row = ranges[2 * i]; row < ranges[2 * i + 1];) {
            int64_t chunk = row / chunk_rows, stop = (chunk + 1) * chunk_rows;
            if (chunk >= chunks || offsets[chunk] < 0) return -(int64_t)EINVAL;
            if (stop > ranges[2 * i + 1]) stop = ranges[2 * i + 1];
            int64_t at = offsets[chunk] + (row - chunk * chunk_rows) * row_bytes;
            if (at != from + bytes) {
                int64_t failed = read_all((int)file, out, bytes, from);
                if (failed) return failed;
                out += bytes, from = at, bytes = 0;
            }
            bytes += (stop - row) * row_bytes;
            row = stop;
        }
    }
    return read_all((int)file, out, bytes, from);
}
