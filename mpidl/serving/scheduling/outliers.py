"""Inputs that are unlike the training data: counted for each client, and refused where too many.

The distance of a sample is the root mean square of its normalized values: 1 is usual, since the
normalization is that of the training data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mpidl.serving.access.rules import RecentEntries
from mpidl.serving.protocol.errors import InvalidRequest
from mpidl.storage.journal import AuditedCommand

# Who asks, in the task that answers: the name of a subject; "" where nobody is asked
CLIENT: ContextVar[str] = ContextVar("mpidl.client", default="")
FEWEST = 20  # samples that tell something of a client
REMEMBERED = 1000  # latest samples of a client, about
MOST_SHOWN = 100  # clients in the metrics
Normalization = tuple[tuple[float, ...], tuple[float, ...]]  # mean and std, of each channel or all


@dataclass
class _Client:
    """Samples of a client: lately, and all.

    Attributes:
        samples: Lately.
        outliers: How many of them were outliers.
        total: Outliers since it was first seen.
        told: Outliers that the audit log knows of.
        refused: Requests that were refused.
    """

    samples: float = 0.0
    outliers: float = 0.0
    total: int = 0
    told: int = 0
    refused: int = 0


class OutlierLimit:
    """Watches the inputs of one version of a model.

    Args:
        normalizations: Mean and standard deviation of each input, in the order of the inputs.
        distance: From which on a sample is an outlier.
        share: Share of a client's latest samples that may be outliers; 1: all.
    """

    def __init__(
        self, normalizations: Sequence[Normalization], distance: float, share: float
    ) -> None:
        self._scales = [
            (np.array(mean, np.float32), 1 / np.array(std, np.float32))
            for mean, std in normalizations
        ]
        self._distance = distance
        self._share = share
        self._clients: RecentEntries[_Client] = RecentEntries()

    def check(self, client: str, columns: Sequence[NDArray[np.float32]]) -> None:
        """Count the samples of a request.

        Args:
            columns: (rows, ...) for each input.

        Raises:
            InvalidRequest: There are outliers among them, and were too many before.
        """
        found = int((~(self._distances(columns) < self._distance)).sum())  # NaN is one too
        seen = self._clients.get(client) or _Client()
        seen.samples += len(columns[0])
        seen.outliers += found
        seen.total += found
        share = seen.outliers / seen.samples
        refused = bool(found) and share > self._share and seen.samples >= FEWEST
        seen.refused += refused
        if seen.samples > REMEMBERED:
            seen.samples, seen.outliers = seen.samples / 2, seen.outliers / 2
        self._clients.set(client, seen)
        if refused:
            raise InvalidRequest(
                f"{found} of {len(columns[0])} samples are unlike the data that the model was "
                f"trained on, as were {share:.0%} of your latest ones",
                remedy="check units, scale and order of the inputs",
            )

    def _distances(self, columns: Sequence[NDArray[np.float32]]) -> NDArray[np.float64]:
        """(rows,): the largest of the inputs of each sample."""
        found = []
        with np.errstate(over="ignore", invalid="ignore"):
            for values, (mean, scale) in zip(columns, self._scales, strict=True):
                rows = ((values - mean) * scale).reshape(len(values), -1)
                squares = np.einsum("ij,ij->i", rows, rows, dtype=np.float64)
                found.append(np.sqrt(squares / max(rows.shape[1], 1)))
        return np.asarray(np.max(found, axis=0))

    def counts(self) -> Iterator[tuple[str, int, int]]:
        """Clients with outliers, most first: name, outliers, refused requests."""
        seen = [(name, one.total, one.refused) for name, one in self._clients.items() if one.total]
        yield from sorted(seen, key=lambda one: -one[1])[:MOST_SHOWN]

    def tell(self, audit: AuditedCommand, model: str, version: str) -> None:
        """Tell the audit log of each client with new outliers."""
        for name, one in self._clients.items():
            if one.total > one.told:
                new, one.told = one.total - one.told, one.total
                audit.add(
                    "serve.outliers",
                    object=model,
                    version=version,
                    subject=name,
                    samples=new,
                    refused=one.refused,
                )
