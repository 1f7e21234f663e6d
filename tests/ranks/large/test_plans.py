"""ZeRO stage 3 on a device: repeated passes are planned and prefetched, and others still work."""

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.adapter.sharded.requests import (  # noqa: E402
    ShardingProtocol,
    ShardingRanks,
    ShardRequest,
)
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 3),
    pytest.mark.environments("host", "cuda", "rocm"),
]
KINDS = ShardRequest.VALUES, ShardRequest.GRADIENTS
DEVICE = {"name": "torch-cpu"}


class RecordingProtocol:
    """A protocol whose servers only record their calls."""

    def __init__(self, context):
        self.rounds, self.performed, self.served, self.prefetched = 0, [], [], None
        self.hits = 0

        def all_gather(table):
            self.rounds += 1
            context.comm.Allgather(table.reshape(context.size, -1)[context.rank].copy(), table)

        ranks = ShardingRanks(context.size, None, all_gather, context.raise_on_all)
        self.protocol = ShardingProtocol(ranks, 0)
        self.protocol.prefetch = self.prefetch
        for kind in KINDS:
            self.protocol.servers[kind] = lambda *args, kind=kind: self.serve(kind, *args)

    def prefetch(self, index):
        if self.prefetched is None:
            self.prefetched = index
            self.performed.append((0, index))

    def serve(self, kind, index, size, is_local):
        if kind == ShardRequest.VALUES and self.prefetched is not None:
            assert self.prefetched == index
            self.prefetched, self.hits = None, self.hits + 1
        self.performed.append((int(kind), index))
        self.served += [(kind, index)] * is_local

    def run(self, requests):
        """Run a pass, and return the number of its host collectives."""
        self.rounds, self.served, self.hits = 0, [], 0
        with self.protocol.serving("testing"):
            for kind, index in requests:
                self.protocol.ask(kind, index)
        assert self.served == requests and self.prefetched is None
        return self.rounds


def test_repeated_passes_need_two_host_collectives(context):
    recorder = RecordingProtocol(context)
    forward = [(ShardRequest.VALUES, index) for index in (0, 1, 2, 3, 0)]  # tied weights
    backward = [(kind, index) for index in (0, 3, 2, 1) for kind in KINDS]
    rounds = [recorder.run(requests) for _ in range(3) for requests in (forward, backward)]
    assert rounds[0] == len(forward) + 1 and rounds[-2:] == [2, 2]
    assert recorder.hits == 3  # all gathers but the first


@pytest.mark.ci
def test_ranks_that_deviate_from_plans_get_all_requests_served(context):
    recorder, shared, local = (
        RecordingProtocol(context),
        random.Random(0),
        random.Random(context.rank + 1),
    )
    passes = [[(shared.choice(KINDS), shared.randrange(4)) for _ in range(n)] for n in (6, 9)]
    for number in range(400):
        requests = list(passes[number % 2])
        for draws in shared, local:
            if draws.random() < 0.1:
                start = draws.randrange(len(requests) + 1)
                inserted = [(draws.choice(KINDS), draws.randrange(4))] * draws.randrange(2)
                requests[start : start + draws.randrange(9)] = inserted
        recorder.run(requests)
    gathered = context.allgather_object(recorder.performed, list[tuple[int, int]])
    assert all(performed == gathered[0] for performed in gathered)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Idioms", "Routed", "Normalized", "Contrastive"])
def test_planned_run_equals_the_unsharded_run(context, shared_path, name):
    train = {"epochs": 2, "seed": 3, "micro_batches": 1}
    whole, sharded = (
        make_job(context, shared_path, name, train=train, sync=sync, backend=DEVICE)
        for sync in ({}, STAGE_3)
    )
    assert_same(whole.train("whole"), sharded.train("sharded"), 1e-4)
    losses = (job.history.evaluations[-1].loss for job in (whole, sharded))
    np.testing.assert_allclose(*losses, rtol=1e-4)
    assert sharded.trainer.parts.model.parameters.requests.prefetch is not None
