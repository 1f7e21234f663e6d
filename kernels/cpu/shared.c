/* Shared-memory all-reduce, reduce, broadcast, reduce-scatter and all-gather within a node.
 *
 * Each rank owns a status line (its progress and its current call) and two staging slots in a
 * shared window. A message is processed in chunks, one per turn, and turns alternate between the
 * slots. For a small message, every rank copies it into its slot and reduces all slots itself. For
 * a large one, every rank reduces one part of the chunk and the others fetch that part; the next
 * chunk is copied in before the fetch. A slot is reused two turns later, when every rank has passed
 * the turn in between and so cannot still be reading it.
 *
 * Two paths avoid the slots. Direct: if Linux permits process_vm_readv, every rank reduces one part
 * straight from the other ranks' buffers. In place: if the message is in memory that all ranks map
 * (`common`), every rank reduces one part for all, without copies.
 *
 * Whether slots or the direct path are faster depends on which caches the cores share. The first
 * large messages of each power-of-two size time both, and rank 0 chooses for all. This repeats
 * after a few thousand messages, because processes may migrate. Both give identical results.
 *
 * Sums follow one binary tree over the ranks, ((r0 + r1) + (r2 + r3)), as in
 * mpidl.collectives.algorithms. 16-bit floats are added in float32 and rounded once,
 * after the division for a mean. Before touching any data, all ranks compare signatures: length,
 * type, operation, and a mark that identifies the user's call (collective, operation, root, name).
 */
#define _GNU_SOURCE
#include "half.h"
#include <sched.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#if defined(__x86_64__)
#include <immintrin.h>
#define PAUSE() _mm_pause()
#else
#define PAUSE() ((void)0)
#endif

enum { MAX_RANKS = 1024 }; /* per node; as in mpidl.collectives.shared */
enum { MAX_LEVELS = 11 };  /* depth of the tree over MAX_RANKS, plus one */
enum { BLOCK = 2048 };     /* elements that are reduced at a time */
enum { YIELDS = 1 << 14 }; /* yields before a waiting rank starts to sleep */
enum { POLLED = 64 };      /* yields between two polls of MPI */
enum { ALL_REDUCE = 0, REDUCE = 1, BROADCAST = 2, COMPARE = 3 };
enum { REDUCE_SCATTER = 0, ALL_GATHER = 1 }; /* of mpidl_shared_blocks */
enum { OK = 0, MISMATCH = 1, UNREADABLE = 2, LOST = 4 };
enum { PHASES = 4, SEGMENT = 128 << 10 };
enum { SIZES = 16 }; /* power-of-two size classes that are timed; as in shared.py */
enum { TRIALS = 6 }; /* timed messages per size, alternating between the paths */
enum { AGAIN = 4096 }; /* messages of a size after which both paths are timed again */
enum { SUM = 0, PRODUCT = 1, MIN = 2, MAX = 3, MEAN = 4 }; /* MEAN: of floating-point types only */

typedef struct {
    uint64_t shape, mark;
} call_signature;

typedef struct {
    _Atomic uint64_t seen;       /* turn * PHASES + phase reached */
    call_signature signature[2]; /* for even and odd turns */
    uint64_t address;            /* of the buffer, while the others read it */
    int64_t pid;
    int64_t is_direct_faster; /* as measured by rank 0 */
    int64_t place[2];         /* offset in common memory, or -1; for even and odd turns */
    uint64_t token;           /* the word at `address` during the probe */
    char pad[40];
} rank_line;

/* A call of MPI_Iprobe. Calling it lets MPI progress pending messages, which a rank that this rank
 * waits for may need first. */
typedef struct {
    int (*iprobe)(int source, int tag, void *comm, int *flag, void *status);
    void *comm;
    int source, tag;
} mpi_poll;

/* Timing state of one message size: the messages since both paths were last timed, the shortest
 * time of each path in ns (0: slots, 1: direct), and the chosen path. */
typedef struct {
    int64_t count, shortest[2], is_direct;
} trial;

typedef struct {
    int64_t rank, size, slot_bytes, small_bytes, try_bytes, spins;
    uint64_t turn;
    rank_line **lines;
    char **slots;
    char *scratch; /* SEGMENT bytes for each rank */
    const volatile int64_t *stop; /* nonzero if a rank has failed: stop waiting */
    const mpi_poll *poll;         /* NULL: MPI cannot be called */
    trial trials[3][SIZES];       /* for all-reduce, reduce and broadcast; initially zero */
    char **common;                /* each rank's message memory that all ranks map, or NULL */
    int64_t common_bytes;         /* per rank */
} node_state;

/* One collective call: n elements of `width` bytes, and the values that all ranks must agree on. */
typedef struct {
    char *data;
    int64_t n, width;
    int type, op, what;
    int64_t root;
    call_signature signature;
} request;

typedef void tree_fn(char *out, char **source, int64_t count, int64_t n, int op);

#define OPERATE(T, NAN_A)                                                                \
    switch (op) {                                                                        \
    case SUM:                                                                            \
        for (int64_t i = 0; i < n; i++) out[i] = (T)(a[i] + b[i]);                       \
        break;                                                                           \
    case PRODUCT:                                                                        \
        for (int64_t i = 0; i < n; i++) out[i] = (T)(a[i] * b[i]);                       \
        break;                                                                           \
    case MIN:                                                                            \
        for (int64_t i = 0; i < n; i++) out[i] = (a[i] < b[i] || (NAN_A)) ? a[i] : b[i]; \
        break;                                                                           \
    default:                                                                             \
        for (int64_t i = 0; i < n; i++) out[i] = (a[i] > b[i] || (NAN_A)) ? a[i] : b[i]; \
    }

#define DIVIDE(T, out, n, count) \
    for (int64_t i = 0; i < (n); i++) (out)[i] = (T)((out)[i] / (T)(count))

/* The reduction of `count` sources along the binary tree, block by block, with partial sums on a
 * stack. */
#define TREE(NAME, T, NAN_A)                                                                \
    static void pair_##NAME(T *out, const T *a, const T *b, int64_t n, int op) {            \
        OPERATE(T, NAN_A)                                                                   \
    }                                                                                       \
    static void tree_##NAME(char *out, char **source, int64_t count, int64_t n, int op) {   \
        int step = op == MEAN ? SUM : op;                                                   \
        if (count == 2) {                                                                   \
            pair_##NAME((T *)out, (const T *)source[0], (const T *)source[1], n, step);     \
            if (op == MEAN) DIVIDE(T, (T *)out, n, count);                                  \
            return;                                                                         \
        }                                                                                   \
        static _Thread_local T stack[MAX_LEVELS][BLOCK];                                    \
        for (int64_t at = 0; at < n; at += BLOCK) {                                         \
            int64_t m = n - at < BLOCK ? n - at : BLOCK;                                    \
            int depth = 0;                                                                  \
            for (int64_t r = 0; r < count; r++) {                                           \
                memcpy(stack[depth], (const T *)source[r] + at, m * sizeof(T));             \
                for (int64_t bits = r; bits & 1; bits >>= 1, depth--)                       \
                    pair_##NAME(stack[depth - 1], stack[depth - 1], stack[depth], m, step); \
                depth++;                                                                    \
            }                                                                               \
            for (; depth > 1; depth--)                                                      \
                pair_##NAME(stack[depth - 2], stack[depth - 2], stack[depth - 1], m, step); \
            if (op == MEAN) DIVIDE(T, stack[0], m, count);                                  \
            memcpy((T *)out + at, stack[0], m * sizeof(T));                                 \
        }                                                                                   \
    }

TREE(f32, float, a[i] != a[i])
TREE(f64, double, a[i] != a[i])
TREE(i8, int8_t, 0)
TREE(u8, uint8_t, 0)
TREE(i16, int16_t, 0)
TREE(u16, uint16_t, 0)
TREE(i32, int32_t, 0)
TREE(u32, uint32_t, 0)
TREE(i64, int64_t, 0)
TREE(u64, uint64_t, 0)

/* 16-bit floats: the tree and the division of a mean run in float32, with one final rounding. */
#define HALF(NAME)                                                                                 \
    static void tree_##NAME(char *out, char **source, int64_t count, int64_t n, int op) {          \
        static _Thread_local float stack[MAX_LEVELS][BLOCK];                                       \
        int step = op == MEAN ? SUM : op;                                                          \
        for (int64_t at = 0; at < n; at += BLOCK) {                                                \
            int64_t m = n - at < BLOCK ? n - at : BLOCK;                                           \
            int depth = 0;                                                                         \
            for (int64_t r = 0; r < count; r++) {                                                  \
                const uint16_t *x = (const uint16_t *)source[r] + at;                              \
                for (int64_t i = 0; i < m; i++) stack[depth][i] = NAME##_float(x[i]);              \
                for (int64_t bits = r; bits & 1; bits >>= 1, depth--)                              \
                    pair_f32(stack[depth - 1], stack[depth - 1], stack[depth], m, step);           \
                depth++;                                                                           \
            }                                                                                      \
            for (; depth > 1; depth--)                                                             \
                pair_f32(stack[depth - 2], stack[depth - 2], stack[depth - 1], m, step);           \
            if (op == MEAN) DIVIDE(float, stack[0], m, count);                                     \
            for (int64_t i = 0; i < m; i++) ((uint16_t *)out)[at + i] = float_##NAME(stack[0][i]); \
        }                                                                                          \
    }

HALF(f16)
HALF(bf16)

static tree_fn *const TREES[] = {tree_f32, tree_f64, tree_i8,  tree_u8,  tree_i16, tree_u16,
                                 tree_i32, tree_u32, tree_i64, tree_u64, tree_f16, tree_bf16};

static void publish(node_state *node, int phase) {
    atomic_store_explicit(&node->lines[node->rank]->seen, node->turn * PHASES + phase,
                          memory_order_release);
}

static void look_into_mpi(const mpi_poll *poll) {
    int flag;
    int64_t status[32]; /* large enough for any MPI_Status */
    if (poll) poll->iprobe(poll->source, poll->tag, poll->comm, &flag, status);
}

/* Spin, then yield, then sleep, so that a long wait does not take the core from ranks that compute.
 */
static int wait_for(node_state *node, int64_t rank, uint64_t wanted) {
    _Atomic uint64_t *seen = &node->lines[rank]->seen;
    struct timespec nap = {0, 50000};
    for (int64_t tries = 0; atomic_load_explicit(seen, memory_order_acquire) < wanted; tries++) {
        if (tries < node->spins) {
            PAUSE();
            continue;
        }
        if (*node->stop) return LOST;
        int sleeps = tries >= node->spins + YIELDS;
        if (sleeps || tries % POLLED == POLLED - 1) look_into_mpi(node->poll);
        if (sleeps)
            nanosleep(&nap, NULL);
        else
            sched_yield();
    }
    return OK;
}

static int wait_all(node_state *node, int phase) {
    int status = OK;
    for (int64_t r = 0; r < node->size && !status; r++)
        if (r != node->rank) status = wait_for(node, r, node->turn * PHASES + phase);
    return status;
}

static int arrive(node_state *node, call_signature signature, int check) {
    int parity = node->turn & 1, status;
    node->lines[node->rank]->signature[parity] = signature;
    publish(node, 1);
    status = wait_all(node, 1);
    if (status || !check) return status;
    for (int64_t r = 0; r < node->size; r++) {
        const call_signature *other = &node->lines[r]->signature[parity];
        if (other->shape != signature.shape || other->mark != signature.mark) status = MISMATCH;
    }
    return status;
}

static char *slot(node_state *node, int64_t rank, uint64_t turn) {
    return node->slots[rank] + (turn & 1) * node->slot_bytes;
}

static int small(node_state *node, const request *call) {
    const int64_t bytes = call->n * call->width;
    char *source[MAX_RANKS];
    node->turn++;
    memcpy(slot(node, node->rank, node->turn), call->data, bytes);
    int status = arrive(node, call->signature, 1);
    if (status) return status;
    for (int64_t r = 0; r < node->size; r++) source[r] = slot(node, r, node->turn);
    if (call->what == BROADCAST)
        memcpy(call->data, source[call->root], bytes);
    else if (call->what == ALL_REDUCE || node->rank == call->root)
        TREES[call->type](call->data, source, node->size, call->n, call->op);
    return OK;
}

/* Compute part r of the chunk [at, at + m), aligned to cache lines. */
static void part(const node_state *node, int64_t r, int64_t m, int64_t width, int64_t *low,
                 int64_t *high) {
    int64_t line = 64 / width, lines = (m + line - 1) / line;
    *low = r * lines / node->size * line;
    *high = (r + 1) * lines / node->size * line;
    if (*low > m) *low = m;
    if (*high > m) *high = m;
}

static void copy_in(node_state *node, uint64_t turn, const char *chunk, int64_t m, int64_t width) {
    int64_t low, high;
    char *mine = slot(node, node->rank, turn);
    part(node, node->rank, m, width, &low, &high);
    memcpy(mine, chunk, low * width);
    memcpy(mine + high * width, chunk + high * width, (m - high) * width);
}

static int large(node_state *node, const request *call) {
    const int64_t n = call->n, width = call->width;
    char *source[MAX_RANKS];
    int64_t step = node->slot_bytes / width, low, high;
    copy_in(node, node->turn + 1, call->data, n < step ? n : step, width);
    for (int64_t at = 0; at < n; at += step) {
        int64_t m = n - at < step ? n - at : step;
        char *chunk = call->data + at * width;
        node->turn++;
        int status = arrive(node, call->signature, at == 0);
        if (status) return status;
        part(node, node->rank, m, width, &low, &high);
        char *result = slot(node, node->rank, node->turn) + low * width;
        for (int64_t r = 0; r < node->size; r++)
            source[r] = slot(node, r, node->turn) + low * width;
        source[node->rank] = chunk + low * width;
        if (high > low) TREES[call->type](result, source, node->size, high - low, call->op);
        publish(node, 2);
        if (call->what == ALL_REDUCE || node->rank == call->root)
            memcpy(chunk + low * width, result, (high - low) * width);
        int64_t next = n - at - m < step ? n - at - m : step;
        if (next > 0) copy_in(node, node->turn + 1, chunk + m * width, next, width);
        for (int64_t r = 0; r < node->size; r++) {
            if (r == node->rank || (call->what == REDUCE && node->rank != call->root)) continue;
            status = wait_for(node, r, node->turn * PHASES + 2);
            if (status) return status;
            part(node, r, m, width, &low, &high);
            memcpy(chunk + low * width, slot(node, r, node->turn) + low * width,
                   (high - low) * width);
        }
    }
    return OK;
}

static int broadcast(node_state *node, const request *call) {
    const int64_t bytes = call->n * call->width, root = call->root;
    for (int64_t at = 0; at < bytes; at += node->slot_bytes) {
        int64_t m = bytes - at < node->slot_bytes ? bytes - at : node->slot_bytes;
        node->turn++;
        if (node->rank == root) memcpy(slot(node, root, node->turn), call->data + at, m);
        int status = arrive(node, call->signature, at == 0);
        if (status) return status;
        if (node->rank != root) memcpy(call->data + at, slot(node, root, node->turn), m);
    }
    return OK;
}

static int through_slots(node_state *node, const request *call) {
    return call->what == BROADCAST ? broadcast(node, call) : large(node, call);
}

static int fetch(node_state *node, int64_t rank, char *to, uint64_t from, int64_t bytes) {
    while (bytes > 0) {
        struct iovec local = {to, (size_t)bytes}, remote = {(void *)from, (size_t)bytes};
        ssize_t got = process_vm_readv((pid_t)node->lines[rank]->pid, &local, 1, &remote, 1, 0);
        if (got <= 0) return UNREADABLE;
        to += got;
        from += (uint64_t)got;
        bytes -= got;
    }
    return OK;
}

/* Reduce this rank's part from all ranks' buffers into its local buffer. */
static int gather_part(node_state *node, const request *call, int64_t low, int64_t high) {
    const int64_t width = call->width;
    char *source[MAX_RANKS];
    int64_t step = SEGMENT / width;
    for (int64_t at = low; at < high; at += step) {
        int64_t m = high - at < step ? high - at : step;
        for (int64_t r = 0; r < node->size; r++) {
            source[r] = r == node->rank ? call->data + at * width : node->scratch + r * SEGMENT;
            if (r != node->rank &&
                fetch(node, r, source[r], node->lines[r]->address + at * width, m * width))
                return UNREADABLE;
        }
        TREES[call->type](call->data + at * width, source, node->size, m, call->op);
    }
    return OK;
}

/* Return whether other ranks can read a buffer. They cannot if a device driver has mapped it. */
static int is_readable(const node_state *node, char *data, int64_t bytes) {
    char copy[2];
    struct iovec local = {copy, 2}, ends[2] = {{data, 1}, {data + bytes - 1, 1}};
    return process_vm_readv((pid_t)node->lines[node->rank]->pid, &local, 1, ends, 2, 0) == 2;
}

/* The direct path. In a reduce, the root reads the parts that the other ranks reduced in place, so
 * their buffers are undefined afterward. If any buffer is unreadable, all ranks use the slots. */
static int direct(node_state *node, const request *call) {
    const int64_t n = call->n, width = call->width, root = call->root;
    char *data = call->data;
    const int64_t last = call->what == ALL_REDUCE || node->rank == root ? node->size : 1;
    int64_t low, high;
    node->turn++;
    node->lines[node->rank]->address = is_readable(node, data, n * width) ? (uint64_t)data : 0;
    int status = arrive(node, call->signature, 1);
    if (status) return status;
    for (int64_t r = 0; r < node->size; r++)
        if (!node->lines[r]->address) return through_slots(node, call);
    if (call->what == BROADCAST) {
        if (node->rank != root)
            status = fetch(node, root, data, node->lines[root]->address, n * width);
    } else {
        part(node, node->rank, n, width, &low, &high);
        status = gather_part(node, call, low, high);
        publish(node, 2);
        for (int64_t i = 1; i < last; i++) {
            int64_t r = (node->rank + i) % node->size;
            if (wait_for(node, r, node->turn * PHASES + 2)) return LOST;
            part(node, r, n, width, &low, &high);
            status |= fetch(node, r, data + low * width, node->lines[r]->address + low * width,
                            (high - low) * width);
        }
    }
    publish(node, 3); /* nobody changes a buffer that another rank still reads */
    return wait_all(node, 3) | status;
}

/* Check whether the message is at the same offset of the common memory on all ranks. */
static int find_place(node_state *node, const request *call, int64_t *place) {
    const int64_t parity = ++node->turn & 1, bytes = call->n * call->width;
    const uintptr_t own = (uintptr_t)node->common[node->rank], data = (uintptr_t)call->data;
    const int inside = data >= own && data + bytes <= own + node->common_bytes;
    *place = inside ? (int64_t)(data - own) : -1;
    node->lines[node->rank]->place[parity] = *place;
    const int status = arrive(node, call->signature, 1);
    for (int64_t r = 0; r < node->size && !status; r++)
        if (node->lines[r]->place[parity] != *place) *place = -1;
    return status;
}

/* Reduce this rank's part for all ranks. No other rank accesses that part meanwhile. */
static int in_place(node_state *node, const request *call, int64_t place) {
    const int64_t width = call->width;
    char *source[MAX_RANKS];
    int64_t low, high;
    part(node, node->rank, call->n, width, &low, &high);
    for (int64_t at = low; at < high; at += BLOCK) {
        const int64_t m = high - at < BLOCK ? high - at : BLOCK;
        for (int64_t r = 0; r < node->size; r++)
            source[r] = node->common[r] + place + at * width;
        char *sum = source[node->rank];
        TREES[call->type](sum, source, node->size, m, call->op);
        for (int64_t r = 0; r < node->size; r++)
            if (r != node->rank) memcpy(source[r], sum, m * width);
    }
    publish(node, 3);
    return wait_all(node, 3);
}

/* Compute block r of the elements, as in mpidl.collectives.schedule.block_range. */
static void block(const node_state *node, const request *call, int64_t r, int64_t *low,
                  int64_t *high) {
    *low = r * call->n / node->size;
    *high = (r + 1) * call->n / node->size;
}

static int gather_through_slots(node_state *node, const request *call) {
    const int64_t width = call->width;
    const int64_t step = node->slot_bytes / width, longest = call->n / node->size + 1;
    for (int64_t at = 0; at < longest; at += step) {
        node->turn++;
        for (int64_t i = 0; i < node->size; i++) {
            int64_t low, high, r = (node->rank + i) % node->size;
            block(node, call, r, &low, &high);
            low += at;
            if (high > low + step) high = low + step;
            char *mine = call->data + low * width, *shared = slot(node, r, node->turn);
            if (i == 0) {
                if (high > low) memcpy(shared, mine, (high - low) * width);
                int status = arrive(node, call->signature, at == 0);
                if (status) return status;
            } else if (high > low)
                memcpy(mine, shared, (high - low) * width);
        }
    }
    return OK;
}

static int blocks_through_slots(node_state *node, const request *call) {
    if (call->what == ALL_GATHER) return gather_through_slots(node, call);
    request whole = *call;
    whole.what = ALL_REDUCE;
    return call->n * call->width <= node->small_bytes ? small(node, &whole) : large(node, &whole);
}

static int blocks_direct(node_state *node, const request *call) {
    const int64_t width = call->width;
    int64_t low, high;
    node->turn++;
    int readable = is_readable(node, call->data, call->n * width);
    node->lines[node->rank]->address = readable ? (uint64_t)call->data : 0;
    int status = arrive(node, call->signature, 1);
    if (status) return status;
    for (int64_t r = 0; r < node->size; r++)
        if (!node->lines[r]->address) return blocks_through_slots(node, call);
    if (call->what == REDUCE_SCATTER) {
        block(node, call, node->rank, &low, &high);
        status = gather_part(node, call, low, high);
    } else
        for (int64_t i = 1; i < node->size; i++) {
            int64_t r = (node->rank + i) % node->size;
            block(node, call, r, &low, &high);
            status |= fetch(node, r, call->data + low * width,
                            node->lines[r]->address + low * width, (high - low) * width);
        }
    publish(node, 3); /* as in `direct` */
    return wait_all(node, 3) | status;
}

static int64_t nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Return whether this rank can read the memory of all other ranks. Collective. The status lines
 * must be zero before the first call. Each rank has a word of its own: in separate PID namespaces,
 * a peer's PID and address can name this very process. */
int mpidl_shared_probe(node_state *node) {
    uint64_t word = (uint64_t)nanoseconds() << 16 | (uint64_t)node->rank, copy = 0;
    int status = OK;
    node->lines[node->rank]->pid = getpid();
    node->lines[node->rank]->address = (uint64_t)&word;
    node->lines[node->rank]->token = word;
    node->turn++;
    if (arrive(node, (call_signature){0, 0}, 0)) return 0;
    for (int64_t r = 0; r < node->size && !status; r++) {
        status = fetch(node, r, (char *)&copy, node->lines[r]->address, sizeof copy);
        status |= copy != node->lines[r]->token;
    }
    publish(node, 3);
    return (wait_all(node, 3) | status) == OK;
}

/* Run the faster path, or time one of the two if that is not yet known. All ranks take the same
 * path, because a message is counted only after all ranks have agreed on its signature. */
static int faster(node_state *node, const request *call) {
    int size = 0;
    for (int64_t bytes = call->n * call->width / node->try_bytes; bytes > 1; bytes /= 2) size++;
    trial *known = &node->trials[call->what][size < SIZES ? size : SIZES - 1];
    int status;
    if (known->count > TRIALS) {
        status = known->is_direct ? direct(node, call) : through_slots(node, call);
        if (status == OK) known->count = (known->count + 1) % AGAIN;
        return status;
    }
    rank_line *first = node->lines[0];
    node->turn++;
    if (node->rank == 0) first->is_direct_faster = known->shortest[1] < known->shortest[0];
    status = arrive(node, call->signature, 1);
    if (status) return status;
    if (known->count++ == TRIALS) {
        known->is_direct = first->is_direct_faster;
        return faster(node, call);
    }
    int way = known->count % 2;
    int64_t begin = nanoseconds();
    status = way ? direct(node, call) : through_slots(node, call);
    int64_t took = nanoseconds() - begin;
    if (known->count <= 2 || took < known->shortest[way]) known->shortest[way] = took;
    return status;
}

/* what: 0 all-reduce, 1 reduce to root (other ranks' buffers are undefined afterward), 2 broadcast
 * from root, 3 only compare signatures. n must be below 2^48. mark: any number, equal on all ranks.
 * Returns 1 if the ranks' calls do not match, 2 if another rank's memory could not be read, and 4
 * or more if a rank has failed. */
int mpidl_shared(node_state *node, void *data, int64_t n, int width, int type, int op, int what,
                 int root, uint64_t mark) {
    const call_signature signature = {(((uint64_t)n * 16 + type) * 16 + op) * 4 + what, mark};
    const request call = {data, n, width, type, op, what, root, signature};
    if (what == COMPARE) {
        node->turn++;
        return arrive(node, signature, 1);
    }
    if (n * width <= node->small_bytes) return small(node, &call);
    if (what == ALL_REDUCE && node->common) {
        int64_t place;
        const int status = find_place(node, &call, &place);
        if (status || place >= 0) return status ? status : in_place(node, &call, place);
    }
    if (n * width >= node->try_bytes) return faster(node, &call);
    return through_slots(node, &call);
}

/* what: 0 reduce-scatter (rank r keeps block r, the rest is undefined), 1 all-gather (rank r
 * contributes block r). Other arguments and the result are as in mpidl_shared. */
int mpidl_shared_blocks(node_state *node, void *data, int64_t n, int width, int type, int op,
                        int what, uint64_t mark) {
    const call_signature signature = {(((uint64_t)n * 16 + type) * 16 + op) * 4 + what, ~mark};
    const request call = {data, n, width, type, op, what, 0, signature};
    return n * width >= node->try_bytes ? blocks_direct(node, &call)
                                        : blocks_through_slots(node, &call);
}
