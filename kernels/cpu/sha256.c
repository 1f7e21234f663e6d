/* Hashes the blocks of a file with SHA-256 (FIPS 180-4), one block in each vector lane.
 *
 * OpenSSL hashes the remaining blocks. It is called through pointers, so that building does not
 * need it. Called through mpidl.data.storage.arrays.hash_tree. */
#include <stdint.h>
#include <string.h>

struct sha256 {
    int (*init)(void *);
    int (*update)(void *, const void *, size_t);
    int (*final)(uint8_t *, void *);
};

#ifdef __AVX2__
#include <cpuid.h>

#ifdef __AVX512F__
#define LANES 16
#else
#define LANES 8
#endif
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
#define ROTATE(x, n) ((x) >> (n) | (x) << (32 - (n)))

/* The fractional parts of the square roots, and of the cube roots, of the first primes. */
static const uint32_t INITIAL[8] = {
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
};
static const uint32_t ROUND[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
};

static int lanes_are_faster;

/* OpenSSL beats 8 lanes if the processor has SHA instructions. */
__attribute__((constructor)) static void choose_lanes(void) {
    unsigned a, b, c, d;
    lanes_are_faster = LANES == 16 || !(__get_cpuid_count(7, 0, &a, &b, &c, &d) && b >> 29 & 1);
}

static inline void compress(words *state, words *w) {
    words a = state[0], b = state[1], c = state[2], d = state[3];
    words e = state[4], f = state[5], g = state[6], h = state[7];
    for (int round = 0; round < 64; round += 16) {
#pragma GCC unroll 16
        for (int i = 0; i < 16; i++) {
            if (round) {
                words p = w[(i + 1) & 15], q = w[(i + 14) & 15];
                w[i] += (ROTATE(p, 7) ^ ROTATE(p, 18) ^ p >> 3) + w[(i + 9) & 15] +
                        (ROTATE(q, 17) ^ ROTATE(q, 19) ^ q >> 10);
            }
            words t = h + (ROTATE(e, 6) ^ ROTATE(e, 11) ^ ROTATE(e, 25)) + ((e & f) ^ (~e & g)) +
                      ROUND[round + i] + w[i];
            words u = (ROTATE(a, 2) ^ ROTATE(a, 13) ^ ROTATE(a, 22)) + ((a & b) | (c & (a | b)));
            h = g, g = f, f = e, e = d + t, d = c, c = b, b = a, a = t + u;
        }
    }
    state[0] += a, state[1] += b, state[2] += c, state[3] += d;
    state[4] += e, state[5] += f, state[6] += g, state[7] += h;
}

/* Hash LANES consecutive blocks, whose size is a multiple of 64 bytes. */
static void hash_lanes(const uint8_t *data, uint8_t *digests, int64_t block) {
    words state[8], w[16];
    for (int i = 0; i < 8; i++)
        state[i] = (words){0} + INITIAL[i];
    for (int64_t at = 0; at < block; at += 64) {
        uint32_t rows[LANES][16], columns[16][LANES];
        for (int lane = 0; lane < LANES; lane++)
            memcpy(rows[lane], data + lane * block + at, 64);
        for (int lane = 0; lane < LANES; lane++)
            for (int i = 0; i < 16; i++)
                columns[i][lane] = __builtin_bswap32(rows[lane][i]);
        memcpy(w, columns, sizeof w);
        compress(state, w);
    }
    memset(w, 0, sizeof w); /* the padding: one set bit, and the length in bits */
    w[0] += 0x80000000u;
    w[14] += (uint32_t)(block >> 29);
    w[15] += (uint32_t)(block << 3);
    compress(state, w);
    for (int lane = 0; lane < LANES; lane++)
        for (int i = 0; i < 8; i++) {
            uint32_t word = __builtin_bswap32(state[i][lane]);
            memcpy(digests + 32 * lane + 4 * i, &word, 4);
        }
}
#endif

/* Write the SHA-256 of each block of `data` to `digests`; the last block may be shorter. */
int64_t mpidl_hash_blocks(const void *functions, const uint8_t *data, uint8_t *digests,
                          int64_t bytes, int64_t block) {
    const struct sha256 *library = functions;
    int64_t at = 0;
#ifdef LANES
    if (lanes_are_faster && block % 64 == 0)
        for (; at + LANES * block <= bytes; at += LANES * block, digests += LANES * 32)
            hash_lanes(data + at, digests, block);
#endif
    uint64_t state[32]; /* SHA256_CTX has 112 bytes */
    for (; at < bytes; at += block, digests += 32)
        if (!library->init(state) ||
            !library->update(state, data + at, bytes - at < block ? bytes - at : block) ||
            !library->final(digests, state))
            return -1;
    return 0;
}
