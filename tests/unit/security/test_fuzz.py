"""Outside bytes, mutated at random: parsers accept what was made, and refuse the rest as ours.

MPIDL_TEST_FUZZ says how many mutations each parser gets.
"""

from __future__ import annotations

import os
import random
import warnings

import pytest
from cryptography.utils import CryptographyDeprecationWarning

from mpidl.errors import MpidlError
from tests.fuzz.target import mutate
from tests.support.security.parsers import NAMES, SIGNED, parsers
from tests.unit.security.site import Site

pytestmark = pytest.mark.ci

COUNT = int(os.environ.get("MPIDL_TEST_FUZZ", "200"))


@pytest.mark.slow("claims")
@pytest.mark.parametrize("name", NAMES)
def test_mutations_are_refused_as_ours(site: Site, name: str) -> None:
    content, parse = parsers(site)[name]
    parse(content)
    source = random.Random(name)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", CryptographyDeprecationWarning)
        for _ in range(COUNT):
            changed = mutate(content, source)
            try:
                parse(changed)
            except MpidlError as error:
                assert len(str(error)) < 2000
            else:
                same = changed.strip() == content.strip()
                assert name not in SIGNED or same, changed.hex()


def test_all_parsers_are_here(site: Site) -> None:
    assert set(parsers(site)) == set(NAMES)
