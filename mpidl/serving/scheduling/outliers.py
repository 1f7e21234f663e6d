"""Detects out-of-distribution inputs, and rejects clients that send too many of them.

A sample's distance is the root mean square of its normalized values. The normalization comes from
the training data, so typical samples have a distance near 1.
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

# The subject of the request that the current task handles; "" without authentication
CLIENT: ContextVar[str] = ContextVar("mpidl.client", default="")
FEWEST = 20  # minimum number of samples before a client can be rejected
REMEMBERED = 1000  # approximate window of recent samples per client
MAX_SHOWN = 100  # clients in the metrics
Normalization = tuple[tuple[float, ...], tuple[float, ...]]  # mean and std, of each channel or all


@dataclass
class _Client:
    """The outlier statistics of one client.

    Attributes:
        samples: Decaying count of recent samples.
        outliers: Decaying count of recent outliers.
        total: Number of outliers since the client was first seen.
        told: Number of outliers already written to the audit log.
        refused: Number of rejected requests.
    """

    samples: float = 0.0
    outliers: float = 0.0
    total: int = 0
    told: int = 0
    refused: int = 0


class OutlierLimit:
    """Outlier detection for one version of a model.

    Args:
        normalizations: Mean and standard deviation of each input, in the order of the inputs.
        distance: A sample is an outlier if the root mean square of its normalized values is at
            least this large.
        share: Maximum fraction of outliers among a client's recent samples; 1 never rejects.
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
        """Count the outliers in a request, given as one (rows, ...) array per input.

        Raises:
            InvalidRequest: The request has outliers, and the client's outlier fraction is too high.
        """
        outliers = int((~(self._distances(columns) < self._distance)).sum())  # NaN counts too
        seen = self._clients.get(client) or _Client()
        seen.samples += len(columns[0])
        seen.outliers += outliers
        seen.total += outliers
        share = seen.outliers / seen.samples
        refused = bool(outliers) and share > self._share and seen.samples >= FEWEST
        seen.refused += refused
        if seen.samples > REMEMBERED:
            seen.samples, seen.outliers = seen.samples / 2, seen.outliers / 2
        self._clients.set(client, seen)
        if refused:
            raise InvalidRequest(
                f"{outliers} of {len(columns[0])} samples are outliers relative to the training "
                f"data, as were {share:.0%} of your recent samples",
                remedy="check units, scale and order of the inputs",
            )

    def _distances(self, columns: Sequence[NDArray[np.float32]]) -> NDArray[np.float64]:
        """Return each sample's outlier score: its largest normalized RMS over all inputs."""
        distances = []
        with np.errstate(over="ignore", invalid="ignore"):
            for values, (mean, scale) in zip(columns, self._scales, strict=True):
                rows = ((values - mean) * scale).reshape(len(values), -1)
                squares = np.einsum("ij,ij->i", rows, rows, dtype=np.float64)
                distances.append(np.sqrt(squares / max(rows.shape[1], 1)))
        return np.asarray(np.max(distances, axis=0))

    def counts(self) -> Iterator[tuple[str, int, int]]:
        """Yield (name, outliers, rejected requests) for the clients with the most outliers."""
        seen = [
            (name, client.total, client.refused)
            for name, client in self._clients.items()
            if client.total
        ]
        yield from sorted(seen, key=lambda client: -client[1])[:MAX_SHOWN]

    def tell(self, audit: AuditedCommand, model: str, version: str) -> None:
        """Write an audit record for each client that has new outliers."""
        for name, client in self._clients.items():
            if client.total > client.told:
                new, client.told = client.total - client.told, client.total
                audit.add(
                    "serve.outliers",
                    object=model,
                    version=version,
                    subject=name,
                    samples=new,
                    refused=client.refused,
                )
