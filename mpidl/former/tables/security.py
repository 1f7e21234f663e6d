"""Deprecated names in mpidl.security."""

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.security.trusted": renamed_in_third(Trusted="TrustedSigners"),
}
CALLS: dict[str, Call] = {}
