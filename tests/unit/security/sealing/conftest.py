"""Two identities, and files sealed for them."""

from __future__ import annotations

from tests.support.security.keys import keys  # noqa: F401
