/* Instantiates one kernel family, the header FAMILY, for float (REAL_BYTES = 4) or double (8).
 * build.py compiles this file once per family and type: in a single translation unit GCC inlines
 * less, which made matmuls 3 to 9 % slower. */
#include "mpidl.h"

#if REAL_BYTES == 4
#define REAL float
#define MASK int32_t
#define NAME(function) mpidl_##function##_f32
#else
#define REAL double
#define MASK int64_t
#define NAME(function) mpidl_##function##_f64
#endif
typedef REAL VEC __attribute__((vector_size(VECTOR_BYTES), aligned(REAL_BYTES), may_alias));
typedef MASK IVEC __attribute__((vector_size(VECTOR_BYTES)));
#include "math_impl.h"
#include "vector.h"
#include "calls.h"
#include FAMILY
