// Tensor cores, for compute capability 8.0 and above.
// The threads of a warp hold a matrix together, each a fragment of it, laid out as the PTX
// ISA has it ("Matrix Fragments for mma.m16n8k16 with floating point type", "... mma.m16n8k8",
// "Warp-level matrix load instruction: ldmatrix"). With group = lane / 4 and place = lane % 4:
//
//   sums d (16 x 8):      d[i] is at row group + 8 (i / 2), column 2 place + i % 2
//   16 bits, a (16 x 16): a[i] is at row group + 8 (i % 2), columns 2 place + 8 (i / 2) + {0, 1}
//            b (16 x 8):  b[i] is at rows 2 place + 8 i + {0, 1}, column group
//   float,   a (16 x 8):  a[i] is at row group + 8 (i % 2), column place + 4 (i / 2)
//            b (8 x 8):   b[i] is at row place + 4 i, column group
//
// All threads of a warp call these functions together, but for copy_*.
#pragma once
#include "common.cuh"

#ifdef __CUDACC_RTC__
__device__ inline unsigned shared_address(const void *p) {
    return (unsigned)__cvta_generic_to_shared(p);
}

#define MMA(NAME, SHAPE, TYPE)                                                                   \
    __device__ inline void NAME(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2]) { \
        asm("mma.sync.aligned." SHAPE ".row.col.f32." TYPE "." TYPE ".f32 "                      \
            "{%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"                    \
            : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])                                     \
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));                 \
    }
MMA(mma_f16, "m16n8k16", "f16")
MMA(mma_bf16, "m16n8k16", "bf16")
MMA(mma_tf32, "m16n8k8", "tf32") // d += a b; uses the upper 19 bits of each float
#undef MMA

// A float rounded to the 10 bits of fraction that mma_tf32 reads.
__device__ inline unsigned tf32(float v) {
    unsigned bits;
    asm("cvt.rna.tf32.f32 %0, %1;" : "=r"(bits) : "f"(v));
    return bits;
}

// Four matrices of 8 x 8 numbers of 16 bits from shared memory: lanes 8 i to 8 i + 7 give the
// addresses of the rows of matrix i, 16 bytes each. r[i] is row lane / 4 of matrix i, numbers
// 2 (lane % 4) and the next; of floats, which are twice as wide, number lane % 4.
__device__ inline void load_matrix(unsigned (&r)[4], const void *row) {
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
                 : "r"(shared_address(row))
                 : "memory");
}

// Like load_matrix, but transposed (16-bit only): r[i] is column lane / 4.
__device__ inline void load_matrix_transposed(unsigned (&r)[4], const void *row) {
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
                 : "r"(shared_address(row))
                 : "memory");
}

// Copy 16 aligned bytes from global to shared memory. If not valid, write zeros without reading
// `global`. The data is visible to this thread after copy_wait, and to others after a further
// barrier.
__device__ inline void copy_async(void *shared, const void *global, bool valid) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"(shared_address(shared)),
                 "l"(__cvta_generic_to_global(global)), "r"(valid ? 16 : 0)
                 : "memory");
}

// Ends a group of copies: those since the last call.
__device__ inline void copy_commit() {
    asm volatile("cp.async.commit_group;" ::: "memory");
}

// Wait for all copies of this thread except its latest N groups.
template <int N>
__device__ inline void copy_wait() {
    asm volatile("cp.async.wait_group %0;" ::"n"(N) : "memory");
}
#endif

// d += a b, with sums in float.
__device__ inline void mma(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2], f16) {
    mma_f16(d, a, b);
}
__device__ inline void mma(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2], bf16) {
    mma_bf16(d, a, b);
}
__device__ inline void mma(float (&d)[4], const unsigned (&a)[4], const unsigned (&b)[2], float) {
    mma_tf32(d, a, b);
}

// A float32 fragment as the sum of two TF32 fragments.
template <int N>
struct Split {
    unsigned main[N], rest[N];

    __device__ explicit Split(const unsigned (&bits)[N]) {
        for (int i = 0; i < N; i++) {
            main[i] = tf32(__uint_as_float(bits[i]));
            rest[i] = tf32(__uint_as_float(bits[i]) - __uint_as_float(main[i]));
        }
    }
};

// d += a b with float32 accuracy (3xTF32). Tensor cores truncate their sums, and that bias would
// grow with the depth. So the product starts from zero and is added with ordinary rounding.
__device__ inline void add_product(float (&d)[4], const Split<4> &a, const Split<2> &b) {
    float product[4] = {};
    mma_tf32(product, a.rest, b.main);
    mma_tf32(product, a.main, b.rest);
    mma_tf32(product, a.main, b.main);
    for (int i = 0; i < 4; i++) d[i] += product[i];
}
