"""Descriptions of the metrics, for docs/reference/models.md."""

# `name[...]` is the metric of one channel or frame.
MEANINGS = {
    "accuracy": "fraction of samples (for language models, tokens) that are predicted correctly",
    "top_k": "fraction of samples whose true class is among the k most probable (`task.top_k`)",
    "macro_f1": "mean over the classes or labels of F1, the harmonic mean of precision and recall",
    "micro_f1": "F1 over all labels together, so frequent labels count more",
    "exact_match": "fraction of samples whose labels are all correct",
    "mean_iou": "mean over the classes of the intersection over union of true and predicted pixels",
    "pixel_accuracy": "fraction of pixels with the correct class",
    "rmse": "root of the mean squared error, in the units of the targets",
    "mae": "mean absolute error, in the units of the targets",
    "relative_l2": "mean over samples (and frames) of |predicted - true| / |true|",
    "r2": "fraction of the target variance that is explained, averaged over channels: "
    "1 is perfect, 0 is as good as always predicting the mean. Constant channels, such as "
    "a fixed boundary value, do not count",
    "nrmse": "mean over the targets of their RMSE, divided by their standard deviation. Only "
    "targets that differ in unit, or tenfold in spread, get it. A run then prints it in place of "
    "`rmse`, `mae` and `relative_l2`",
    "perplexity": "exponential of the mean loss per token",
    "bits_per_byte": "loss in bits per byte of text, which is comparable across tokenizers",
}
