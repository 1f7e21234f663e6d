"""Former names in mpidl.models."""

from mpidl.former.rows import Call, Name, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.models.weights.formats": renamed_in_third(
        Source="WeightSource",
        channels_last="kernel_channels_last",
        detect_format="detect_weight_format",
    ),
    "mpidl.models": {
        "layers_of": Name("build_layers", by="mpidl.models.former:layers_of"),
        "SIZES": Name("MODELS[name].sizes", by="mpidl.models.former:SIZES"),
    },
}
CALLS = {"mpidl.models:resnet": Call(names={"synchronised": "synchronized"})}
