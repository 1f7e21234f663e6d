/* A fast Python binding of the matmul kernel (kernels/cpu/gemm_impl.h): ctypes and computing the
 * strides take 4 us, as long as the matmul of a small layer. The kernel's address comes from the
 * library that mpidl.backend.kernels has loaded, so it matches the processor. */
#define PY_SSIZE_T_CLEAN
#define NPY_NO_DEPRECATED_API NPY_1_19_API_VERSION
#include <Python.h>
#include <numpy/arrayobject.h>

typedef int gemm_kernel(const void *a, long a_row, long a_k, const void *b, long b_k, long b_col,
                        void *c, long c_row, long c_col, const void *bias, long m, long n, long k,
                        int relu, int accumulate);

typedef struct {
    void *data;
    long rows, cols, row, col; /* sizes, and strides in elements */
} matrix;

/* Return whether `arg` is an aligned array of `type` with `ndim` axes and whole-element strides. */
static int is_array(PyObject *arg, int type, int ndim) {
    if (!PyArray_Check(arg)) return 0;
    PyArrayObject *array = (PyArrayObject *)arg;
    return PyArray_TYPE(array) == type && PyArray_NDIM(array) == ndim &&
           PyArray_ISALIGNED(array) && PyArray_ISNOTSWAPPED(array);
}

static int read_matrix(PyObject *arg, int type, matrix *to) {
    if (!is_array(arg, type, 2)) return 0;
    PyArrayObject *array = (PyArrayObject *)arg;
    const npy_intp *sizes = PyArray_DIMS(array), *strides = PyArray_STRIDES(array);
    npy_intp width = PyArray_ITEMSIZE(array);
    if (strides[0] % width || strides[1] % width) return 0;
    *to = (matrix){PyArray_DATA(array), (long)sizes[0], (long)sizes[1], (long)(strides[0] / width),
                   (long)(strides[1] / width)};
    return 1;
}

/* multiply(kernel, a, b, out, bias, relu, accumulate): the kernel's status, or None without calling
 * it if an argument is unsupported. */
static PyObject *multiply(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 7) {
        PyErr_SetString(PyExc_TypeError, "multiply(kernel, a, b, out, bias, relu, accumulate)");
        return NULL;
    }
    gemm_kernel *kernel = (gemm_kernel *)PyLong_AsVoidPtr(args[0]);
    int relu = PyObject_IsTrue(args[5]), accumulate = PyObject_IsTrue(args[6]);
    if (PyErr_Occurred()) return NULL;
    if (!PyArray_Check(args[3])) Py_RETURN_NONE;
    int type = PyArray_TYPE((PyArrayObject *)args[3]);
    matrix a, b, c;
    if (!read_matrix(args[1], type, &a) || !read_matrix(args[2], type, &b) ||
        !read_matrix(args[3], type, &c) || a.cols != b.rows || a.rows != c.rows ||
        b.cols != c.cols)
        Py_RETURN_NONE;
    const void *bias = NULL;
    if (args[4] != Py_None) {
        PyArrayObject *array = (PyArrayObject *)args[4];
        if (!is_array(args[4], type, 1) || !PyArray_IS_C_CONTIGUOUS(array) ||
            PyArray_SIZE(array) != c.cols)
            Py_RETURN_NONE;
        bias = PyArray_DATA(array);
    }
    int status;
    Py_BEGIN_ALLOW_THREADS status =
        kernel(a.data, a.row, a.col, b.data, b.row, b.col, c.data, c.row, c.col, bias, c.rows,
               c.cols, a.cols, relu, accumulate);
    Py_END_ALLOW_THREADS return PyLong_FromLong(status);
}

static PyMethodDef methods[] = {
    {"multiply", (PyCFunction)(void (*)(void))multiply, METH_FASTCALL,
     "multiply(kernel, a, b, out, bias, relu, accumulate) -> status, or None"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "product", NULL, -1, methods};

PyMODINIT_FUNC PyInit_product(void) {
    import_array();
    return PyModule_Create(&module);
}
