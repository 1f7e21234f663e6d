/* A fast Python binding of mpidl_shared (kernels/cpu/shared.c): a small all-reduce takes about 1
 * us, and a ctypes call takes 5 us. The kernel's address comes from the library that
 * mpidl.backend.kernels has loaded, so it matches the processor. If the flight recorder is running,
 * each call is added to its journal. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>
#include <time.h>

typedef int shared_kernel(void *node, void *data, int64_t n, int width, int type, int op, int what,
                          int root, uint64_t mark);

/* The memory layout defined in mpidl.comm.journal */
enum { CALLS = 63, SIGNATURE = 48 };
typedef struct {
    int64_t peer, awaited, round, begun, ended, nbytes, step, phase;
    char signature[SIGNATURE], algorithm[16];
} entry;
typedef struct {
    int64_t count, step, phase;
    char pad[sizeof(entry) - 3 * sizeof(int64_t)];
    entry entries[CALLS];
} journal;
static PyObject *recorded; /* a memoryview of the journal, or NULL if not recording */

static int64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * 1000000000 + time.tv_nsec;
}

static entry *begin(journal *to, int64_t nbytes, const char *signature) {
    entry *made = &to->entries[(uint64_t)to->count++ % CALLS];
    *made = (entry){-1, 0, 1, now(), 0, nbytes, to->step, to->phase, "", "shared memory"};
    memcpy(made->signature, signature, SIGNATURE);
    return made;
}

static PyObject *record(PyObject *self, PyObject *memory) {
    PyObject *view = NULL;
    if (memory != Py_None) {
        view = PyMemoryView_FromObject(memory);
        if (view == NULL) return NULL;
        Py_buffer *buffer = PyMemoryView_GET_BUFFER(view);
        if (buffer->readonly || buffer->len != sizeof(journal)) {
            Py_DECREF(view);
            PyErr_SetString(PyExc_ValueError, "this is no memory of a journal");
            return NULL;
        }
    }
    Py_XSETREF(recorded, view);
    Py_RETURN_NONE;
}

static PyObject *all_reduce(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 6 || !PyBytes_CheckExact(args[5]) || PyBytes_GET_SIZE(args[5]) != SIGNATURE) {
        PyErr_SetString(PyExc_TypeError, "all_reduce(kernel, node, buffer, type, op, signature)");
        return NULL;
    }
    shared_kernel *kernel = (shared_kernel *)PyLong_AsVoidPtr(args[0]);
    void *node = PyLong_AsVoidPtr(args[1]);
    long type = PyLong_AsLong(args[3]), op = PyLong_AsLong(args[4]);
    const char *signature = PyBytes_AS_STRING(args[5]);
    uint32_t mark;
    memcpy(&mark, signature, sizeof mark);
    if (PyErr_Occurred()) return NULL;
    Py_buffer view;
    if (PyObject_GetBuffer(args[2], &view, PyBUF_C_CONTIGUOUS | PyBUF_WRITABLE) < 0) return NULL;
    int status, width = (int)view.itemsize;
    PyObject *held = recorded; /* keeps the memory alive during this call */
    Py_XINCREF(held);
    entry *made = held ? begin(PyMemoryView_GET_BUFFER(held)->buf, view.len, signature) : NULL;
    int64_t begun = made ? made->begun : 0;
    Py_BEGIN_ALLOW_THREADS status =
        kernel(node, view.buf, view.len / width, width, (int)type, (int)op, 0, 0, mark);
    Py_END_ALLOW_THREADS PyBuffer_Release(&view);
    if (made && made->begun == begun) made->ended = status ? -now() : now();
    Py_XDECREF(held);
    return PyLong_FromLong(status);
}

/* Offsets in the record of mpidl.comm.fault.flight */
enum { AT_COUNT = 128, AT_TOTALS = 1288, AT_RING = 2048, AT_JOURNAL = 4096, KEPT = 128 };
typedef struct {
    double time;
    uint32_t step;
    uint16_t code, pad;
} phase;

/* enter(memoryview of a flight record, {phase: code}, phase, step): record the start of a phase. In
 * Python this took at least 0.6 us, six times per step. */
static PyObject *enter(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 4 || !PyMemoryView_Check(args[0]) || !PyDict_Check(args[1])) {
        PyErr_SetString(PyExc_TypeError, "enter(memory, codes, phase, step)");
        return NULL;
    }
    Py_buffer *buffer = PyMemoryView_GET_BUFFER(args[0]);
    if (buffer->readonly || buffer->len != AT_JOURNAL + (Py_ssize_t)sizeof(journal)) {
        PyErr_SetString(PyExc_ValueError, "this is no memory of a flight record");
        return NULL;
    }
    PyObject *found = PyDict_GetItemWithError(args[1], args[2]);
    if (found == NULL) {
        if (!PyErr_Occurred()) PyErr_SetObject(PyExc_KeyError, args[2]);
        return NULL;
    }
    long code = PyLong_AsLong(found), step = PyLong_AsLong(args[3]);
    if (PyErr_Occurred()) return NULL;
    char *memory = buffer->buf;
    uint64_t *entered = (uint64_t *)(memory + AT_COUNT);
    phase *ring = (phase *)(memory + AT_RING);
    double time = (double)now() / 1e9;
    if (*entered) {
        phase *last = &ring[(*entered - 1) % KEPT];
        ((double *)(memory + AT_TOTALS))[last->code] += time - last->time;
    }
    ring[*entered % KEPT] = (phase){time, (uint32_t)step, (uint16_t)code, 0};
    ++*entered; /* incremented last, to mark the entry as complete */
    journal *to = (journal *)(memory + AT_JOURNAL);
    to->step = step;
    to->phase = code;
    Py_RETURN_NONE;
}

static PyObject *address(PyObject *self, PyObject *buffer) {
    Py_buffer view;
    if (PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE) < 0) return NULL;
    PyObject *result = PyLong_FromVoidPtr(view.buf);
    PyBuffer_Release(&view);
    return result;
}

static PyMethodDef methods[] = {
    {"all_reduce", (PyCFunction)(void (*)(void))all_reduce, METH_FASTCALL,
     "all_reduce(kernel, node, buffer, type, op, signature) -> status"},
    {"enter", (PyCFunction)(void (*)(void))enter, METH_FASTCALL,
     "enter(memory, codes, phase, step): begin a phase in a flight record"},
    {"record", record, METH_O, "record(memory of a journal, or None)"},
    {"address", (PyCFunction)address, METH_O,
     "address(buffer) -> where the memory of a contiguous buffer begins"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "fast_shared", NULL, -1, methods};

PyMODINIT_FUNC PyInit_fast_shared(void) {
    return PyModule_Create(&module);
}
