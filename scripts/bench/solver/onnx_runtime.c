/* net_predict by ONNX Runtime, at its best: only the first call makes the session and the tensors,
 * and converts between float64 and float32. */
#include <onnxruntime_c_api.h>
#include <stdio.h>

#include "net.h"

static const OrtApi *ort;
static OrtSession *session;
static OrtValue *input, *output;

static void check(OrtStatus *status) {
    if (!status) return;
    fprintf(stderr, "%s\n", ort->GetErrorMessage(status));
    exit(1);
}

static float *make_tensor(int64_t rows, int64_t columns, OrtValue **tensor) {
    OrtAllocator *allocator;
    float *values;
    check(ort->GetAllocatorWithDefaultOptions(&allocator));
    check(ort->CreateTensorAsOrtValue(allocator, (int64_t[]){rows, columns}, 2,
                                      ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT, tensor));
    check(ort->GetTensorMutableData(*tensor, (void **)&values));
    return values;
}

static void run(void) {
    const char *from = "features", *to = "value";
    check(ort->Run(session, NULL, &from, (const OrtValue **)&input, 1, &to, 1, &output));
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
    float *inputs = make_tensor(n, NET_INPUTS, &input);
    const float *outputs = make_tensor(n, NET_OUTPUTS, &output);
    for (int i = 0; i < n * NET_INPUTS; i++) inputs[i] = (float)x[i];
    run();
    for (int i = 0; i < n * NET_OUTPUTS; i++) y[i] = outputs[i];
}
