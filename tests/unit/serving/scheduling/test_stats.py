"""Request statistics in Triton's format, compared with totals computed by hand."""

from __future__ import annotations

import pytest

from mpidl.serving.scheduling.stats import ModelStatistics


@pytest.mark.ci
def test_compute_time_counts_per_request_in_totals_and_once_per_batch() -> None:
    """As in Triton, `ns / count` of `inference_stats` is the mean time of a request."""
    statistics = ModelStatistics()
    statistics.add_batch(rows=4, waited=[1, 2, 4], times=(10, 200, 3000))
    statistics.add_batch(rows=4, waited=[8], times=(20, 500, 7000))
    result = statistics.to_dict("model", "1", size=0)
    totals = result["inference_stats"]
    assert totals["queue"] == {"count": 4, "ns": 15}
    assert totals["compute_input"] == {"count": 4, "ns": 3 * 10 + 20}
    assert totals["compute_infer"] == {"count": 4, "ns": 3 * 200 + 500}
    assert totals["compute_output"] == {"count": 4, "ns": 3 * 3000 + 7000}
    assert result["batch_stats"] == [
        {
            "batch_size": 4,
            "compute_input": {"count": 2, "ns": 10 + 20},
            "compute_infer": {"count": 2, "ns": 200 + 500},
            "compute_output": {"count": 2, "ns": 3000 + 7000},
        }
    ]
