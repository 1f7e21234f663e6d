/* Instantiates one kernel family, the header FAMILY, for float and double. build.py compiles this
 * file once per family: in a single translation unit GCC inlines less, which made matmuls 3 to 9 %
 * slower. */
#include "mpidl.h"

#define REAL float
#define REAL_BYTES 4
#define MASK int32_t
#define NAME(function) mpidl_##function##_f32
#define VEC vec_f32
typedef float vec_f32 __attribute__((vector_size(VECTOR_BYTES), aligned(4), may_alias));
#define IVEC ivec_f32
typedef int32_t ivec_f32 __attribute__((vector_size(VECTOR_BYTES)));
#include "math_impl.h"
#include "vector.h"
#include "calls.h"
#include FAMILY
#undef REAL
#undef MASK
#undef NAME
#undef VEC
#undef IVEC

#undef REAL_BYTES
#define REAL double
#define REAL_BYTES 8
#define MASK int64_t
#define NAME(function) mpidl_##function##_f64
#define VEC vec_f64
typedef double vec_f64 __attribute__((vector_size(VECTOR_BYTES), aligned(8), may_alias));
#define IVEC ivec_f64
typedef int64_t ivec_f64 __attribute__((vector_size(VECTOR_BYTES)));
#include "math_impl.h"
#include "vector.h"
#include "calls.h"
#include FAMILY
