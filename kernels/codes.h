/* Numbers that kernels take for a choice: read by C, by CUDA and by Python (mpidl.backend.kernels).
 */
enum {
    ACT_RELU = 0,
    ACT_GELU = 1, /* by erf */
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

/* What lies beyond the edge of an image or a field. */
enum {
    EDGE_FILL = 0, /* one number */
    EDGE_WRAP = 1, /* the other side: periodic */
    EDGE_REFLECT = 2, /* the inside, mirrored at the outermost element */
    EDGE_NEAREST = 3, /* the outermost element */
};

/* What the kernels of an update read from device memory: `step_control` writes it. */
enum {
    CONTROL_APPLY = 0, /* 0: nothing changes in this step */
    CONTROL_FACTOR = 1, /* of the gradients */
    CONTROL_RATE = 2,
    CONTROL_FIX1 = 3, /* 1 - beta1^updates */
    CONTROL_FIX2 = 4,
    CONTROL_SIZE = 5,
};

/* What `step_control` keeps from step to step. */
enum {
    HELD_UPDATES = 0, /* so far */
    HELD_HALTED = 1, /* not 0: a rank has failed, or the loss was not finite */
    HELD_SCALE = 2, /* of the loss */
    HELD_GOOD = 3, /* steps without an overflow since the scale changed */
    HELD_SIZE = 4,
};
