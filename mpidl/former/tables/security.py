"""Deprecated names in mpidl.security."""

from mpidl.former.rows import FOURTH, Call, Name, Names, renamed_in_third


def _moved(module: str, names: str) -> dict[str, Name]:
    path = f"mpidl.storage.{module}"
    return {name: Name(f"{path}.{name}", f"{path}:{name}", FOURTH) for name in names.split()}


NAMES: dict[str, Names] = {
    "mpidl.security.channel": _moved("settings", "OFF ChannelConfig check_open open_channel"),
    "mpidl.security.sealing.files": _moved("contents", "write_sealed write_stream"),
    "mpidl.security.sealing.reader": _moved("sealed", "is_sealed refuse_plain require requiring")
    | _moved("reading", "content_sha256 content_size read_bytes unseal_bytes"),
    "mpidl.security.signing.statement": _moved("sealed", "SIGNATURE SUFFIX signature_path"),
    "mpidl.security.trusted": renamed_in_third(Trusted="TrustedSigners"),
}
CALLS: dict[str, Call] = {}
