/* Sends and receives a message in pieces, for mpidl.collectives.transfer.
 *
 * Python would need its global lock again after each MPI call, and waits 5 ms for it if another
 * thread runs Python code. MPI is called through pointers, so that the library needs no mpi.h.
 * Handles are pointers in Open MPI and integers in MPICH; both fit a pointer argument.
 */
#define _GNU_SOURCE
#include <stdint.h>
#include <time.h>

enum { PENDING = -1 };
enum { POLLS = 20 };                                  /* of a piece before the first sleep */
enum { SHORTEST = 50000, LONGEST = 1000000 };         /* ns of a sleep */
enum { GROWTH = 32 };                                 /* a sleep is 1 / GROWTH of the wait so far */
enum { RETURN_AFTER = 100000000 };                    /* ns; Python must get to handle signals */

typedef int post_fn(void *data, int count, void *type, int peer, int tag, void *comm,
                    void *request);

typedef struct {
    post_fn *irecv, *isend;
    int (*test)(void *request, int *flag, void *status);
    int (*sendrecv)(void *out, int out_count, void *out_type, int dest, int out_tag, void *in,
                    int in_count, void *in_type, int source, int in_tag, void *comm, void *status);
    void *byte;
    intptr_t nobody; /* MPI_PROC_NULL */
} mpi_calls;

typedef struct {
    char *data;
    int64_t bytes, piece, peer;
} message;

typedef struct {
    message in, out;
    void *comm;
    int64_t tag;
    void **requests;           /* one for each piece of both messages */
    int64_t posted, done, nap; /* initially zero */
} transfer;

static int post(post_fn *start, void *byte, transfer *t, const message *m) {
    int status = 0;
    for (int64_t at = 0; at < m->bytes && !status; at += m->piece) {
        const int64_t count = m->bytes - at < m->piece ? m->bytes - at : m->piece;
        status = start(m->data + at, (int)count, byte, (int)m->peer, (int)t->tag, t->comm,
                       &t->requests[t->posted++]);
    }
    return status;
}

/* Post all receives, then all sends. Returns 0 or MPI's error code. */
int mpidl_pieces_start(const mpi_calls *mpi, transfer *t) {
    const int status = post(mpi->irecv, mpi->byte, t, &t->in);
    return status ? status : post(mpi->isend, mpi->byte, t, &t->out);
}

/* Wait for the pieces in order. Sleeps grow with the wait, so a slow link takes little CPU time,
 * and the socket buffers keep it busy meanwhile. Returns 0, MPI's error code, or PENDING. */
int mpidl_pieces_wait(const mpi_calls *mpi, transfer *t) {
    int64_t slept = 0, polls = 0, status[32]; /* large enough for any MPI_Status */
    while (t->done < t->posted) {
        int complete = 0;
        const int error = mpi->test(&t->requests[t->done], &complete, status);
        if (error) return error;
        if (complete) {
            t->done++;
            polls = 0;
        } else if (++polls >= POLLS) {
            if (slept >= RETURN_AFTER) return PENDING;
            t->nap = t->nap < SHORTEST ? SHORTEST : t->nap + t->nap / GROWTH;
            if (t->nap > LONGEST) t->nap = LONGEST;
            nanosleep(&(struct timespec){0, t->nap}, NULL);
            slept += t->nap;
        }
    }
    return 0;
}

/* Piece `index` of a message; after the last one, an empty message for nobody. */
static message piece_at(const mpi_calls *mpi, const message *m, int64_t index) {
    const int64_t at = index * m->piece, left = m->bytes - at;
    if (left <= 0) return (message){m->data, 0, 0, mpi->nobody};
    return (message){m->data + at, left < m->piece ? left : m->piece, 0, m->peer};
}

/* Exchange the pieces with one blocking call each. Returns 0 or MPI's error code. */
int mpidl_pieces_sendrecv(const mpi_calls *mpi, transfer *t) {
    int64_t status[32];
    for (int64_t index = 0;; index++) {
        const message in = piece_at(mpi, &t->in, index), out = piece_at(mpi, &t->out, index);
        if (!in.bytes && !out.bytes) return 0;
        const int error =
            mpi->sendrecv(out.data, (int)out.bytes, mpi->byte, (int)out.peer, (int)t->tag, in.data,
                          (int)in.bytes, mpi->byte, (int)in.peer, (int)t->tag, t->comm, status);
        if (error) return error;
    }
}
