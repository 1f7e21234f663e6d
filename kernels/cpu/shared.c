/* All-reduce, reduce, broadcast, reduce-scatter and all-gather among the ranks of a node, through a
   window of memory that all of them map.

   Each rank owns a line (its progress and what it is about to do) and two slots of memory. A
   message goes in chunks; a chunk is one turn, and turns alternate between the two slots. Small
   message: every rank copies it into its slot and, once all have arrived, reduces all slots by
   itself. Large: every rank reduces one part of the chunk and the others fetch it. The next chunk
   is copied in before the parts of this one are fetched. A slot is written again two turns later,
   when every rank has passed the turn between: nobody can still be reading it. Direct, where the
   kernel lets processes read each other's memory (process_vm_readv): no slots, every rank reduces
   one part straight out of the others' buffers. In place, where the message lies in memory that all
   ranks map (`common`): every rank reduces one part for all, and nothing is copied.

   Whether slots or the direct way are faster depends on the caches that the cores share. The first
   large messages of each size, within a factor of two, try both, and rank 0 chooses for all; after
   some thousand they try again, because processes may move. The results are the same.

   Sums run along one binary tree over the ranks, ((r0 + r1) + (r2 + r3)), as in
   mpidl.collectives.algorithms; 16-bit floats are added in float32 and rounded once, a
   mean of them after the division. Before any data is touched all ranks compare signatures: the
   length, type and operation, and a mark that stands for the call as the user wrote it (collective,
   operation, root, name). */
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

enum { MAX_RANKS = 1024 }; /* of a node; as in mpidl.collectives.shared */
enum { MAX_LEVELS = 11 };  /* of the tree over so many ranks, and one more */
enum { BLOCK = 2048 };     /* elements that are reduced at a time */
enum { YIELDS = 1 << 14 }; /* how often a waiting rank gives its core away before it sleeps */
enum { POLLED = 64 };      /* of these, how often it looks into MPI: once in so many times */
enum { ALL_REDUCE = 0, REDUCE = 1, BROADCAST = 2, COMPARE = 3 };
enum { REDUCE_SCATTER = 0, ALL_GATHER = 1 }; /* of mpidl_shared_blocks */
enum { OK = 0, MISMATCH = 1, UNREADABLE = 2, LOST = 4 };
enum { PHASES = 4, SEGMENT = 128 << 10 };
enum { SIZES = 16 }; /* powers of two of messages that are tried; as in shared.py */
enum { TRIALS = 6 }; /* of each size, one way after the other */
enum { AGAIN = 4096 }; /* messages of a size after which both ways are tried again */
enum { SUM = 0, PRODUCT = 1, MIN = 2, MAX = 3, MEAN = 4 }; /* MEAN: of floating-point types only */

typedef struct {
    uint64_t shape, mark;
} call_signature;

typedef struct {
    _Atomic uint64_t seen;       /* turn * PHASES + phase reached */
    call_signature signature[2]; /* of even and odd turns */
    uint64_t address;            /* of the buffer, while the others read it */
    int64_t pid;
    int64_t is_direct_faster; /* what rank 0 has measured */
    int64_t place[2];         /* of the message in common memory, or -1: of even and odd turns */
    char pad[48];
} rank_line;

/* A call of MPI_Iprobe: MPI goes on with messages in the background while it is called, and perhaps
 * a rank that this one waits for needs one of them first. */
typedef struct {
    int (*iprobe)(int source, int tag, void *comm, int *flag, void *status);
    void *comm;
    int source, tag;
} mpi_poll;

/* What is known of messages of one size: how many there were since both ways were last tried, the
 * shortest time of each way in ns (0 through slots, 1 direct), and what was chosen. */
typedef struct {
    int64_t count, shortest[2], is_direct;
} trial;

typedef struct {
    int64_t rank, size, slot_bytes, small_bytes, try_bytes, spins;
    uint64_t turn;
    rank_line **lines;
    char **slots;
    char *scratch; /* SEGMENT bytes for each rank */
    const volatile int64_t *stop; /* not 0: a rank is lost, so that nobody must wait any more */
    const mpi_poll *poll;         /* NULL: MPI cannot be called */
    trial trials[3][SIZES];       /* of all-reduce, reduce and broadcast; zero at first */
    char **common;                /* memory of each rank that all map, for messages; or NULL */
    int64_t common_bytes;         /* of each rank */
} node_state;

/* One collective of a rank: n elements of `width` bytes, and what all ranks must agree on. */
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

/* 16-bit floats: the tree and the division of a mean run in float32, one rounding at their end. */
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
    int64_t status[32]; /* as much as any MPI writes */
    if (poll) poll->iprobe(poll->source, poll->tag, poll->comm, &flag, status);
}

/* Spin, then give the core away, then sleep: a rank that waits long must not take the core from
 * those that compute. */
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

/* Chunk [at, at + m) of the message: part r of it, cut on whole cache lines. */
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

/* Reduce this rank's part out of everybody's buffers into its own buffer. */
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

/* Whether others can read a buffer: not where the driver of a device has mapped it. */
static int is_readable(const node_state *node, char *data, int64_t bytes) {
    char copy[2];
    struct iovec local = {copy, 2}, ends[2] = {{data, 1}, {data + bytes - 1, 1}};
    return process_vm_readv((pid_t)node->lines[node->rank]->pid, &local, 1, ends, 2, 0) == 2;
}

/* A root of reduce reads the others' parts, which they reduced in place: what the others hold
 * afterwards is undefined. Where a buffer cannot be read all ranks go through slots. */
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

/* Whether all ranks have the message at the same place of their common memory. */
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

/* Reduce this rank's part for all: nobody else reads or writes it. */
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

/* Block r of the elements, as mpidl.collectives.schedule.block_range cuts them. */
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

/* Whether this rank can read the memory of every other one. Call on all ranks; lines must be zero
 * before the first call. */
int mpidl_shared_probe(node_state *node) {
    uint64_t word = 0x6d7069646cu, copy = 0;
    int status = OK;
    node->lines[node->rank]->pid = getpid();
    node->lines[node->rank]->address = (uint64_t)&word;
    node->turn++;
    if (arrive(node, (call_signature){0, 0}, 0)) return 0;
    for (int64_t r = 0; r < node->size && !status; r++) {
        status =
            fetch(node, r, (char *)&copy, node->lines[r]->address, sizeof copy) || copy != word;
    }
    publish(node, 3);
    return (wait_all(node, 3) | status) == OK;
}

static int64_t nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

/* The faster way; while that is not known, one of the two, with the clock. All ranks try and choose
 * alike, because a message counts only after all have agreed on it. */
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

/* what: 0 all-reduce, 1 reduce to root (what the others hold afterwards is undefined), 2 broadcast
   from root, 3 only compare. n: below 2^48. mark: any number that must be equal on all ranks.
   Returns 1 on a mismatch of what the ranks want to do, 2 where another rank's memory could not be
   read, 4 or more where a rank is lost. */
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

/* what: 0 reduce-scatter (rank r keeps block r, the rest is then undefined), 1 all-gather (of block
   r of each rank r). The other arguments, and the result, are those of mpidl_shared. */
int mpidl_shared_blocks(node_state *node, void *data, int64_t n, int width, int type, int op,
                        int what, uint64_t mark) {
    const call_signature signature = {(((uint64_t)n * 16 + type) * 16 + op) * 4 + what, ~mark};
    const request call = {data, n, width, type, op, what, 0, signature};
    return n * width >= node->try_bytes ? blocks_direct(node, &call)
                                        : blocks_through_slots(node, &call);
}
