// Runs CUDA C++ on the CPU, one block at a time, so that kernels are executed where there is no
// GPU.
//
// The threads of a block are fibers. __syncthreads and warp shuffles suspend a fiber until its
// block or warp has arrived; anything that a GPU would leave undefined (a thread that returned
// while others wait, a warp of which only a part shuffles) ends with a message. The order in which
// fibers run is forward, reversed or random: a missing __syncthreads shows in one.
#pragma once
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmath>

using std::erf;
using std::exp;
using std::fabs;
using std::log;
using std::log1p;
using std::sqrt;
using std::tanh;

// What the GPU does in one instruction: 16-bit floating numbers from and to float, rounded to
// nearest even.
inline float f16_value(unsigned short bits) {
    const unsigned sign = (bits & 0x8000u) << 16, exponent = bits >> 10 & 31,
                   fraction = bits & 1023;
    if (exponent == 0) {
        const float small = std::ldexp((float)fraction, -24);
        return sign ? -small : small;
    }
    const unsigned wide =
        sign | (exponent == 31 ? 0x7f800000u : (exponent + 112) << 23) | fraction << 13;
    float value;
    memcpy(&value, &wide, 4);
    return value;
}
inline unsigned short f16_bits(float value) {
    unsigned wide;
    memcpy(&wide, &value, 4);
    const unsigned sign = wide >> 16 & 0x8000u, size = wide & 0x7fffffffu;
    if (size > 0x7f800000u) return sign | 0x7e00u;
    if (size >= 0x477ff000u) return sign | 0x7c00u; // at least 65520
    if (size < 0x38800000u)
        return sign | (unsigned)std::nearbyint(std::ldexp(std::fabs(value), 24));
    return sign | ((size + 0xfffu + (size >> 13 & 1)) >> 13) - (112 << 10);
}
inline float bf16_value(unsigned short bits) {
    const unsigned wide = (unsigned)bits << 16;
    float v;
    memcpy(&v, &wide, 4);
    return v;
}
inline unsigned short bf16_bits(float value) {
    unsigned wide;
    memcpy(&wide, &value, 4);
    if ((wide & 0x7fffffffu) > 0x7f800000u) return wide >> 16 | 64;
    return (wide + 0x7fffu + (wide >> 16 & 1)) >> 16;
}

inline unsigned __float_as_uint(float v) {
    unsigned bits;
    memcpy(&bits, &v, 4);
    return bits;
}
inline float __uint_as_float(unsigned bits) {
    float v;
    memcpy(&v, &bits, 4);
    return v;
}

// Products and sums that no compiler may join.
inline float __fmul_rn(float a, float b) {
    const volatile float product = a * b;
    return product;
}
inline float __fadd_rn(float a, float b) {
    const volatile float sum = a + b;
    return sum;
}

struct dim3 {
    unsigned x, y, z;
};
static dim3 gridDim, blockDim, blockIdx, threadIdx;
#define __global__
#define __device__
#define __forceinline__ inline
#define __restrict__
#define __launch_bounds__(...)
#define __shared__ static

// host_switch leaves a fiber, of which `*from` tells where it is, and goes on with another;
// host_begin makes one that will begin with `entry`. A switch by libc saves more registers and asks
// the kernel for the signal mask, which takes longer than most of what threads do between two.
#if defined(__x86_64__) && defined(__linux__)
extern "C" __attribute__((visibility("hidden"))) void host_switch(void **from, void *to);
asm(R"(.text
.hidden host_switch
.globl host_switch
host_switch:
    push %rbp
    push %rbx
    push %r12
    push %r13
    push %r14
    push %r15
    mov %rsp, (%rdi)
    mov %rsi, %rsp
    pop %r15
    pop %r14
    pop %r13
    pop %r12
    pop %rbx
    pop %rbp
    ret
)");
static void *host_begin(char *stack, size_t size, void (*entry)()) {
    void **const top = (void **)((uintptr_t)(stack + size - 64) & ~(uintptr_t)15);
    *top = (void *)entry;
    return top - 6; // below it the registers
}
#else
#include <setjmp.h>
#include <ucontext.h>
struct host_place {
    jmp_buf jump;
    ucontext_t *start; // of one that has not begun
};
static void host_switch(void **from, void *to) {
    host_place own, *const next = (host_place *)to;
    own.start = nullptr;
    *from = &own;
    if (_setjmp(own.jump)) return;
    if (next->start) setcontext(next->start);
    _longjmp(next->jump, 1);
}
static void *host_begin(char *stack, size_t size, void (*entry)()) {
    static host_place made;
    static ucontext_t context;
    getcontext(&context);
    context.uc_stack.ss_sp = stack;
    context.uc_stack.ss_size = size;
    context.uc_link = nullptr;
    makecontext(&context, entry, 0);
    made.start = &context;
    return &made;
}
#endif

namespace host {
enum State { READY, AT_BLOCK, AT_WARP, DONE };
static const int MOST_COPIES = 64;
struct Copy {
    void *to;
    const void *from;
    bool valid;
    int group;
};
struct Fiber {
    State state;
    dim3 index;
    bool begun;
    char *stack;
    int turn;           // which of its two slots the next exchange uses
    int groups, copies; // of asynchronous copies: closed, and those that have not arrived
    Copy copy[MOST_COPIES];
    void *here; // where it is suspended
};
static const int MOST = 1024;
static const size_t STACK = 64 << 10;
static Fiber fibers[MOST];
static void *scheduler;
static int count, current, order_seed;
static void (*body)(void **);
static void **arguments;
static char slots[2][MOST][64];
static bool released[MOST / 32]; // and no thread of the warp has gone on yet
static char problem[160];

static void suspend(State state) {
    Fiber &self = fibers[current];
    self.state = state;
    host_switch(&self.here, scheduler);
}
static void entry() {
    for (;;) {
        body(arguments);
        suspend(DONE);
    } // the same fibers serve all blocks
}
static void resume(Fiber &f) {
    if (!f.begun) {
        f.begun = true;
        if (!f.stack) f.stack = (char *)malloc(STACK);
        f.here = host_begin(f.stack, STACK, entry);
    }
    host_switch(&scheduler, f.here);
}

static bool release(State state, int first,
                    int last) { // lets [first, last) go on if all of them have arrived
    int waiting = 0, done = 0;
    for (int i = first; i < last; i++)
        waiting += fibers[i].state == state, done += fibers[i].state == DONE;
    if (!waiting || waiting + done < last - first) return false;
    if (done) {
        snprintf(problem, sizeof problem, "%d thread(s) returned while %d wait in %s", done,
                 waiting, state == AT_BLOCK ? "__syncthreads" : "a shuffle");
        return false;
    }
    for (int i = first; i < last; i++) fibers[i].state = READY;
    if (state == AT_WARP) released[first / 32] = true;
    return true;
}

static void set_order(int *order) {
    for (int i = 0; i < count; i++) order[i] = order_seed == 1 ? count - 1 - i : i;
    if (order_seed < 2) return;
    uint32_t drawn = (uint32_t)order_seed * 2654435761u;
    for (int i = count - 1; i > 0; i--) {
        drawn ^= drawn << 13, drawn ^= drawn >> 17,
            drawn ^= drawn << 5; // xorshift (Marsaglia, 2003)
        const int j = drawn % (i + 1), held = order[i];
        order[i] = order[j], order[j] = held;
    }
}

static void run_block() {
    int order[MOST];
    count = int(blockDim.x * blockDim.y * blockDim.z);
    set_order(order);
    for (int i = 0; i < count; i++) {
        fibers[i].state = READY;
        fibers[i].turn = fibers[i].groups = fibers[i].copies = 0;
        fibers[i].index = {i % blockDim.x, i / blockDim.x % blockDim.y,
                           i / (blockDim.x * blockDim.y)};
    }
    for (int done = 0; done < count && !problem[0];) {
        bool moved = false;
        done = 0;
        for (int k = 0; k < count; k++) {
            Fiber &f = fibers[order[k]];
            if (f.state == READY) {
                current = order[k];
                threadIdx = f.index;
                resume(f);
                moved = true;
            }
            done += f.state == DONE;
        }
        if (moved || done == count) continue;
        for (int w = 0; w < count; w += 32)
            moved |= release(AT_WARP, w, w + 32 < count ? w + 32 : count);
        moved |= release(AT_BLOCK, 0, count);
        if (!moved && !problem[0])
            snprintf(problem, sizeof problem, "threads wait for each other at different places");
    }
    if (problem[0])
        for (int i = 0; i < count; i++) fibers[i].begun = false; // left where they are
}

// Leaves `value` where the other threads of the warp find it until they leave something again, and
// waits for theirs.
template <class T>
static const char (*share(const T &value))[64] {
    static_assert(sizeof value <= sizeof slots[0][0], "a slot is too small");
    Fiber &self = fibers[current];
    const int turn = self.turn;
    self.turn = !turn; // who reads this slot has not arrived at the next exchange yet
    memcpy(slots[turn][current], &value, sizeof value);
    const int warp = current / 32 * 32;
    suspend(AT_WARP);
    return slots[turn] + warp;
}

template <class T>
static T exchange(T value, int from_lane, bool valid) {
    const int warp = current / 32 * 32;
    const auto shared = share(value);
    T result = value;
    if (valid && from_lane < 32 && warp + from_lane < count)
        memcpy(&result, shared[from_lane], sizeof result);
    return result;
}

static void refuse(const char *what) {
    if (!problem[0]) snprintf(problem, sizeof problem, "%s", what);
    suspend(AT_BLOCK);
}
static bool aligned(const void *p) {
    return (uintptr_t)p % 16 == 0;
}
} // namespace host

inline void __syncthreads() {
    host::suspend(host::AT_BLOCK);
}
inline void __threadfence() {} // threads run one after another, in one memory
inline void __syncwarp(unsigned = 0xffffffffu) {
    host::suspend(host::AT_WARP);
}
template <class T>
T __shfl_down_sync(unsigned, T v, int by) {
    int lane = host::current % 32;
    return host::exchange(v, lane + by, lane + by < 32);
}
template <class T>
T __shfl_xor_sync(unsigned, T v, int mask) {
    int lane = host::current % 32;
    return host::exchange(v, lane ^ mask, true);
}
template <class T>
T __shfl_sync(unsigned, T v, int from) {
    return host::exchange(v, from, true);
}
inline unsigned __ballot_sync(unsigned, int predicate) {
    const int warp = host::current / 32 * 32;
    const auto shared = host::share(predicate);
    unsigned votes = 0;
    for (int lane = 0; lane < 32 && warp + lane < host::count; lane++) {
        int vote;
        memcpy(&vote, shared[lane], sizeof vote);
        votes |= (vote ? 1u : 0u) << lane;
    }
    return votes;
}
inline unsigned long long __umul64hi(unsigned long long a, unsigned long long b) {
    return (unsigned long long)((unsigned __int128)a * b >> 64);
}
inline int __popc(unsigned bits) {
    return __builtin_popcount(bits);
}
template <class T>
T atomicAdd(T *p, T v) {
    T old = *p;
    *p += v;
    return old;
}
template <class T>
T atomicMax(T *p, T v) {
    T old = *p;
    if (v > old) *p = v;
    return old;
}

// The instructions of kernels/cuda/mma.cuh, which says how matrices lie in a warp.
namespace host {
struct Fragments {
    float a[8], b[4], d[4];
};
typedef float Four __attribute__((vector_size(16), may_alias));

// a + b rounded toward zero, which is how tensor cores add to their accumulator.
static float add_truncating(float a, float b) {
    const double exact = (double)a + b;
    const float sum = (float)exact;
    return __builtin_fabs(sum) > __builtin_fabs(exact) ? __builtin_nextafterf(sum, 0) : sum;
}

// d + a b of the warp whose fragments are in `shared`, each element in the order of k.
template <int K, int run>
static void multiply_warp(float (&d)[16][8], const char (*shared)[64]) {
    const auto lanes = (const Fragments *)shared;
    alignas(16) float b[K][8];
    for (int column = 0; column < 8; column++)
        for (int k = 0; k < K; k++)
            b[k][column] = lanes[column * 4 + k / run % 4].b[k / (4 * run) * run + k % run];
    const auto right = (const Four(*)[2])b;
    for (int row = 0; row < 16; row++) {
        const Fragments *const own = lanes + row % 8 * 4;
        Four low = {}, high = {};
#pragma GCC unroll 16
        for (int k = 0; k < K; k++) {
            const float left = own[k / run % 4].a[(k / (4 * run) * 2 + row / 8) * run + k % run];
            low += left * right[k][0];
            high += left * right[k][1];
        }
        for (int i = 0; i < 8; i++)
            d[row][i] =
                add_truncating(own[i / 2].d[row / 8 * 2 + i % 2], (i < 4 ? low : high)[i % 4]);
    }
}

// d += a b for a (16, K) and b (K, 8), of which a thread has K / 2 and K / 4 elements in the order
// of its registers; `run`: neighbors in a row of a, or in a column of b, that one register holds.
// The first thread that goes on multiplies for its warp.
template <int K, int run>
static void multiply(float (&d)[4], Fragments &own) {
    alignas(16) static float products[MOST / 32][16][8];
    memcpy(own.d, d, sizeof d);
    const int lane = current % 32, warp = current / 32;
    const auto shared = share(own);
    if (count - warp * 32 < 32) return refuse("a matrix instruction needs whole warps");
    float(&product)[16][8] = products[warp];
    if (released[warp]) multiply_warp<K, run>(product, shared);
    released[warp] = false;
    for (int i = 0; i < 4; i++) d[i] = product[lane / 4 + i / 2 * 8][lane % 4 * 2 + i % 2];
}

template <float (*value)(unsigned short)>
static void multiply_16(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2]) {
    Fragments own;
    for (int i = 0; i < 8; i++) own.a[i] = value(a[i / 2] >> i % 2 * 16 & 0xffff);
    for (int i = 0; i < 4; i++) own.b[i] = value(b[i / 2] >> i % 2 * 16 & 0xffff);
    multiply<16, 2>(d, own);
}

struct Row {
    unsigned short v[8];
};

static void load(unsigned (&r)[4], const void *row, bool transposed) {
    if (!aligned(row)) return refuse("a row of a matrix is not aligned to 16 bytes");
    const int lane = current % 32;
    const auto rows = (const Row(*)[sizeof slots[0][0] / sizeof(Row)]) share(*(const Row *)row);
    for (int i = 0; i < 4; i++) {
        const auto matrix = rows + i * 8;
        const int line = lane / 4, first = lane % 4 * 2;
        const unsigned low = transposed ? matrix[first]->v[line] : matrix[line]->v[first],
                       high = transposed ? matrix[first + 1]->v[line] : matrix[line]->v[first + 1];
        r[i] = low | high << 16;
    }
}
} // namespace host

inline void mma_f16(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2]) {
    host::multiply_16<f16_value>(d, a, b);
}
inline void mma_bf16(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2]) {
    host::multiply_16<bf16_value>(d, a, b);
}
inline void mma_tf32(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2]) {
    host::Fragments own;
    const unsigned read = ~0u << 13;
    for (int i = 0; i < 6; i++) {
        const unsigned bits = (i < 4 ? a[i] : b[i - 4]) & read;
        memcpy(i < 4 ? &own.a[i] : &own.b[i - 4], &bits, 4);
    }
    host::multiply<8, 1>(d, own);
}
inline unsigned tf32(float v) {
    unsigned bits;
    memcpy(&bits, &v, 4);
    if ((bits & 0x7f800000u) == 0x7f800000u) return bits;
    return (bits + 0x1000u) & ~0u << 13; // halves away from zero
}
inline void load_matrix(unsigned (&r)[4], const void *row) {
    host::load(r, row, false);
}
inline void load_matrix_transposed(unsigned (&r)[4], const void *row) {
    host::load(r, row, true);
}

// An asynchronous copy may arrive at any time up to its wait: until then its place holds NaNs.
inline void copy_async(void *shared, const void *global, bool valid) {
    host::Fiber &self = host::fibers[host::current];
    if (!host::aligned(shared) || (valid && !host::aligned(global)))
        return host::refuse("an asynchronous copy is not aligned to 16 bytes");
    if (self.copies == host::MOST_COPIES)
        return host::refuse("too many asynchronous copies without a wait");
    memset(shared, 0xff, 16);
    self.copy[self.copies++] = {shared, global, valid, self.groups};
}
inline void copy_commit() {
    host::fibers[host::current].groups++;
}
template <int N>
void copy_wait() {
    host::Fiber &self = host::fibers[host::current];
    int left = 0;
    for (int i = 0; i < self.copies; i++) {
        const host::Copy &copy = self.copy[i];
        if (copy.group >= self.groups - N)
            self.copy[left++] = copy;
        else if (copy.valid)
            memcpy(copy.to, copy.from, 16);
        else
            memset(copy.to, 0, 16);
    }
    self.copies = left;
}

// Runs a whole grid. cooperative: threads synchronize, so they must be fibers; otherwise they
// simply run one after another.
static const char *launch(void (*kernel)(void **), const unsigned *grid, const unsigned *block,
                          void **args, int cooperative, int seed) {
    gridDim = {grid[0], grid[1], grid[2]};
    blockDim = {block[0], block[1], block[2]};
    host::body = kernel;
    host::arguments = args;
    host::order_seed = seed;
    host::problem[0] = 0;
    for (blockIdx.z = 0; blockIdx.z < gridDim.z; blockIdx.z++)
        for (blockIdx.y = 0; blockIdx.y < gridDim.y; blockIdx.y++)
            for (blockIdx.x = 0; blockIdx.x < gridDim.x; blockIdx.x++) {
                if (cooperative) {
                    host::run_block();
                    if (host::problem[0]) return host::problem;
                    continue;
                }
                for (threadIdx.z = 0; threadIdx.z < blockDim.z; threadIdx.z++)
                    for (threadIdx.y = 0; threadIdx.y < blockDim.y; threadIdx.y++)
                        for (threadIdx.x = 0; threadIdx.x < blockDim.x; threadIdx.x++) kernel(args);
            }
    return nullptr;
}
