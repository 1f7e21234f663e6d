"""Deprecated names in mpidl.inference."""

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.inference.samples": renamed_in_third(
        Samples="SampleSource", identify="identify_samples"
    ),
    "mpidl.inference.sharded": renamed_in_third(
        Result="PredictionResult", predict="predict_chunks"
    ),
}
CALLS: dict[str, Call] = {}
