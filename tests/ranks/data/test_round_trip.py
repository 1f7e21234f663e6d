"""A sample of the generated tables of `tests/roundtrip`, read by MPI ranks."""

from __future__ import annotations

import pytest

from tests.roundtrip.check import PASSED, round_trip

pytestmark = pytest.mark.mpi


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_ranks_read_generated_tables_exactly(context, tmp_path):
    outcomes = {seed: round_trip(seed, tmp_path, context) for seed in range(200, 220)}
    assert not {seed: result for seed, result in outcomes.items() if result.verdict not in PASSED}
