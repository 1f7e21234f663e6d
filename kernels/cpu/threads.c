#include "mpidl.h"
#include <sched.h>
#include <sys/mman.h>

int mpidl_threads = 1, mpidl_winograd = 1;
long mpidl_serial_work = 1 << 15;

/* Enable or disable Winograd convolutions. */
void mpidl_set_winograd(int allowed) {
    mpidl_winograd = allowed;
}

/* Set the number of threads that this process's kernels use, and return the effective number. */
int mpidl_set_threads(int count) {
#ifdef _OPENMP
    mpidl_threads = count > 0 ? count : 1;
#endif
    (void)count;
    return mpidl_threads;
}

#if defined(_OPENMP) && !defined(__clang__)
/* libgomp signals a team's other threads at each barrier even if there are none, which costs 3 % of
 * a single-threaded step. build.py redirects calls of GOMP_parallel to this function. */
void __real_GOMP_parallel(void (*body)(void *), void *data, unsigned threads, unsigned flags);
void __wrap_GOMP_parallel(void (*body)(void *), void *data, unsigned threads, unsigned flags);

void __wrap_GOMP_parallel(void (*body)(void *), void *data, unsigned threads, unsigned flags) {
    if (threads == 1 && !omp_in_parallel())
        body(data);
    else
        __real_GOMP_parallel(body, data, threads, flags);
}
#endif

/* Wait until another thread has raised `counter` to `goal`. */
void mpidl_await(const long *counter, long goal) {
    for (long spins = 0; __atomic_load_n(counter, __ATOMIC_ACQUIRE) < goal; spins++)
        if (spins > 50000) sched_yield(); /* another thread may be waiting for this core */
}

/* Wait for all threads of the team, which share the counter `arrivals`; it starts at 0. OpenMP's
 * barrier may sleep, and waking up takes longer than a time step of a recurrent layer. */
void mpidl_barrier(long *arrivals) {
    const long goal = (__atomic_fetch_add(arrivals, 1, __ATOMIC_ACQ_REL) / THREADS + 1) * THREADS;
    mpidl_await(arrivals, goal);
}

/* Return reusable scratch memory, or NULL if out of memory. Page faults on fresh memory would cost
 * as much as a small kernel. Each calling thread has a separate set, which only grows. */
void *mpidl_scratch(int slot, size_t bytes) {
    static __thread struct {
        void *memory;
        size_t bytes;
    } slots[SCRATCH_SLOTS];
    if (slots[slot].bytes < bytes) {
        free(slots[slot].memory);
        /* Packed operands are read with large strides, for which small pages miss the TLB. */
        const size_t page = bytes < 1 << 18 ? 4096 : 2 << 20;
        slots[slot].bytes = CEIL_DIV(bytes + (bytes >> 3), page) * page;
        slots[slot].memory = aligned_alloc(page, slots[slot].bytes);
        if (!slots[slot].memory) slots[slot].bytes = 0;
#ifdef MADV_HUGEPAGE
        if (page > 4096) madvise(slots[slot].memory, slots[slot].bytes, MADV_HUGEPAGE);
#endif
    }
    return slots[slot].memory;
}
