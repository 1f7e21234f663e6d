/* A cache of packed weights, for callers that run several passes with the same weights.
 *
 * The caller owns the memory, and guarantees that the weights do not change until it clears the
 * cache; see PackedWeights in Python. A cache serves only the thread that has selected it. When it
 * is full, kernels pack the remaining weights in every call, with bitwise identical results. */
#include "mpidl.h"

enum { SLOTS = 2048, BUFFERS = 2, ALIGNMENT = 64 };

/* The start of a cache's memory. The packed weights follow, each after its key. */
typedef struct {
    size_t bytes, used, count;
    uintptr_t first[BUFFERS], end[BUFFERS]; /* the memory that holds constant weights */
    packing_key *slots[SLOTS];              /* a hash table with linear probing */
} packed_cache;

static __thread packed_cache *selected;

static size_t align(size_t bytes) {
    return CEIL_DIV(bytes, ALIGNMENT) * ALIGNMENT;
}

/* Make `bytes` bytes of aligned memory an empty cache for the weights in two buffers. */
void mpidl_clear_packed(packed_cache *cache, size_t bytes, uintptr_t values, size_t value_bytes,
                        uintptr_t state, size_t state_bytes) {
    *cache = (packed_cache){.bytes = bytes,
                            .used = align(sizeof *cache),
                            .first = {values, state},
                            .end = {values + value_bytes, state + state_bytes}};
}

/* Select the cache of this thread, or none for NULL. Return the previous selection. */
packed_cache *mpidl_select_packed(packed_cache *cache) {
    packed_cache *previous = selected;
    selected = cache;
    return previous;
}

static int is_constant(const packed_cache *cache, uintptr_t address) {
    for (int i = 0; i < BUFFERS; i++)
        if (cache->first[i] <= address && address < cache->end[i]) return 1;
    return 0;
}

/* Return the cache's memory for a packed copy, or NULL if these weights are not cached. Unless
 * `*is_packed` is set, the caller must fill it. */
void *mpidl_find_packed(const packing_key *key, size_t bytes, int *is_packed) {
    packed_cache *cache = selected;
    const size_t head = align(sizeof *key);
    *is_packed = 0;
    if (!cache || IN_PARALLEL || !is_constant(cache, (uintptr_t)key->weights)) return NULL;
    size_t slot = ((uintptr_t)key->weights * 0x9E3779B97F4A7C15ull >> 40) % SLOTS;
    while (cache->slots[slot] && memcmp(cache->slots[slot], key, sizeof *key))
        slot = (slot + 1) % SLOTS;
    *is_packed = cache->slots[slot] != NULL;
    if (!*is_packed) {
        const size_t used = cache->used + head + align(bytes);
        if (used > cache->bytes || 2 * cache->count >= SLOTS) return NULL;
        cache->slots[slot] = memcpy((char *)cache + cache->used, key, sizeof *key);
        cache->used = used;
        cache->count++;
    }
    return (char *)cache->slots[slot] + head;
}
