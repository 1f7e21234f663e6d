"""Former names in mpidl.compression."""

from mpidl.former.rows import Call, Name, Names

NAMES: dict[str, Names] = {
    "mpidl.compression": {
        "ErrorFeedback": Name(
            "create(name, error_feedback=True)",
            by="mpidl.compression.error_feedback:add_error_feedback",
        )
    }
}
CALLS: dict[str, Call] = {}
