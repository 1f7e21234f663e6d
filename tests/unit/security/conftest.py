"""A site with an authority, a person who submits jobs, a service that signs tokens, and a node."""

from __future__ import annotations

import pytest

from tests.support.security.sites import (
    cheap_passphrases,  # noqa: F401
    own_site,  # noqa: F401
    shared_site,  # noqa: F401
)
from tests.unit.security.site import Site

pytest.importorskip("cryptography")


@pytest.fixture
def site(shared_site: Site, monkeypatch: pytest.MonkeyPatch) -> Site:
    """The shared one, where this test's environment points to."""
    shared_site.use(monkeypatch)
    return shared_site
