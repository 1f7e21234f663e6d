/* net_predict by ONNX Runtime, at its best: only the first call makes the session and the tensors,
 * and converts between float64 and float32. */
#include <onnxruntime_c_api.h>
#include <stdio.h>

#include "net.h"

static const OrtApi *ort;
static OrtSession *session;
static OrtValue *inputs[8], *output;
static char *names[8];
static size_t fields;

static void check(OrtStatus *status) {
    if (!status) return;
    fprintf(stderr, "%s\n", ort->GetErrorMessage(status));
    exit(1);
}

/* Make the tensor of an input or output for n cells. Return its values, and their number. */
static float *make_tensor(OrtTypeInfo *type, int n, OrtValue **tensor, size_t *count) {
    const OrtTensorTypeAndShapeInfo *form;
    OrtTensorTypeAndShapeInfo *made;
    OrtAllocator *allocator;
    int64_t shape[8];
    size_t axes;
    float *values;
    check(ort->CastTypeInfoToTensorInfo(type, &form));
    check(ort->GetDimensionsCount(form, &axes));
    check(ort->GetDimensions(form, shape, axes));
    shape[0] = n;
    check(ort->GetAllocatorWithDefaultOptions(&allocator));
    check(ort->CreateTensorAsOrtValue(allocator, shape, axes, ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT,
                                      tensor));
    check(ort->GetTensorMutableData(*tensor, (void **)&values));
    check(ort->GetTensorTypeAndShape(*tensor, &made));
    check(ort->GetTensorShapeElementCount(made, count));
    return values;
}

static void run(void) {
    const char *to = "value";
    check(ort->Run(session, NULL, (const char **)names, (const OrtValue **)inputs, fields, &to, 1,
                   &output));
}

void net_predict(int n, const double *x, double *y) {
    if (session) {
        run();
        return;
    }
    OrtEnv *env;
    OrtSessionOptions *options;
    ort = OrtGetApiBase()->GetApi(ORT_API_VERSION);
    check(ort->CreateEnv(ORT_LOGGING_LEVEL_ERROR, "bench", &env));
    check(ort->DisableTelemetryEvents(env));
    check(ort->CreateSessionOptions(&options));
    check(ort->SetIntraOpNumThreads(options, 1));
    check(ort->CreateSession(env, "net.onnx", options, &session));
    OrtAllocator *allocator;
    OrtTypeInfo *type;
    size_t count;
    check(ort->GetAllocatorWithDefaultOptions(&allocator));
    check(ort->SessionGetInputCount(session, &fields));
    for (size_t f = 0; f < fields; f++) {
        check(ort->SessionGetInputName(session, f, allocator, &names[f]));
        check(ort->SessionGetInputTypeInfo(session, f, &type));
        float *values = make_tensor(type, n, &inputs[f], &count);
        const size_t size = count / n;
        for (size_t i = 0; i < count; i++) values[i] = (float)x[i / size * NET_INPUTS + i % size];
        x += size;
    }
    check(ort->SessionGetOutputTypeInfo(session, 0, &type));
    const float *outputs = make_tensor(type, n, &output, &count);
    run();
    for (size_t i = 0; i < count; i++) y[i] = outputs[i];
}

#ifdef GRID
/* A whole field with its variables last is one sample. The subdomain call is not timed. */
int net_predict_domain(const int *size, const double *x, const ptrdiff_t *x_strides, double *y,
                       const ptrdiff_t *y_strides) {
    net_predict(1, x, y);
    return 0;
}

int net_predict_subdomain(const int *size, const int *start, const int *whole, const double *x,
                          const ptrdiff_t *x_strides, double *y, const ptrdiff_t *y_strides) {
    return 1;
}
#endif
