/* Enum values that kernels take as arguments. Shared by C, CUDA and Python (mpidl.backend.kernels).
 */
enum {
    ACT_RELU = 0,
    ACT_GELU = 1, /* exact, with erf */
    ACT_GELU_TANH = 2,
    ACT_SILU = 3,
    ACT_TANH = 4,
    ACT_SIGMOID = 5,
    ACT_HARD_SIGMOID = 6,
    ACT_HARD_SWISH = 7,
};

enum {
    LOSS_MSE = 0,
    LOSS_HUBER = 1,
    LOSS_BCE = 2, /* binary cross-entropy of logits */
    LOSS_MAE = 3,
    LOSS_RELATIVE_L2 = 4,
};

/* How to extend an image or a field past its edge. */
enum {
    EDGE_FILL = 0, /* a constant */
    EDGE_WRAP = 1, /* periodic */
    EDGE_REFLECT = 2, /* mirrored about the outermost element */
    EDGE_NEAREST = 3, /* repeats the outermost element */
};

/* Layout of the control array, which `step_control` writes and the optimizer kernels read. */
enum {
    CONTROL_APPLY = 0, /* 0 skips the update */
    CONTROL_FACTOR = 1, /* multiplies the gradients */
    CONTROL_RATE = 2,
    CONTROL_FIX1 = 3, /* 1 - beta1^updates */
    CONTROL_FIX2 = 4,
    CONTROL_SIZE = 5,
};

/* Layout of the state that `step_control` keeps across steps. */
enum {
    HELD_UPDATES = 0, /* updates applied so far */
    HELD_HALTED = 1, /* nonzero after a rank failure or a non-finite loss */
    HELD_SCALE = 2, /* loss scale */
    HELD_GOOD = 3, /* steps without an overflow since the scale changed */
    HELD_SIZE = 4,
};
