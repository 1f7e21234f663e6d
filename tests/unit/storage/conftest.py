"""The fixtures of a site with identities."""

import pytest

from mpidl.security.sealing import keys
from mpidl.storage.sealed import require
from tests.support.security.sites import cheap_passphrases, own_site, shared_site  # noqa: F401


@pytest.fixture(autouse=True)
def _fresh_keys():
    keys.forget()
    yield
    keys.forget()
    require(False)
