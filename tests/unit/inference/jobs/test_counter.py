"""Each chunk of a batch job goes to exactly one rank, and fast ranks take more if they can."""

import pytest

from mpidl.inference.jobs import counter as counting
from mpidl.inference.jobs.counter import ChunkCounter, how_many
from tests.support.thread_nodes import on_nodes


@pytest.mark.parametrize(
    ("nodes", "threads", "balances"),
    [
        ((0, 0, 0), False, True),
        ((0, 1), True, True),
        ((0, 1, 1), False, False),
        ((0,), True, False),
    ],
    ids=str,
)
def test_successive_jobs_share_one_counter(nodes, threads, balances):
    def run_job(counter, context, count, stops=False):
        context.comm.job.sleep(0.002 * context.is_root)
        counter.open(count)
        if stops and context.is_root:
            counter.stop()
        taken = []
        while chunks := counter.take(3):
            assert len(chunks) <= 3
            taken.append(list(chunks))
            context.comm.job.sleep(len(chunks) * (0.02 if context.is_root else 0.001))
            counter.serve()
        everyone = context.comm.allgather(taken)
        counter.close()
        return everyone

    def run(context):
        counter, size = ChunkCounter(context), context.size
        for count in (size, 31, 0, size + 1, size, 29):
            claims = run_job(counter, context, count)
            chunks = [[chunk for claim in own for chunk in claim] for own in claims]
            assert sorted(chunk for own in chunks for chunk in own) == list(range(count))
            if not balances or count <= size:
                assert chunks == [list(range(rank, count, size)) for rank in range(size)]
            elif count > 20:  # large claims at first, and single chunks at the end
                assert len(chunks[0]) < len(chunks[1])
                assert (len(claims[1][0]), len(claims[1][-1])) == (3, 1)
        for count in (60, size):
            first, *others = run_job(counter, context, count, stops=True)
            assert not first and all(len(own) <= 1 or not balances for own in others)

    on_nodes(nodes, run, threads=threads, latency=0)


def test_a_claim_is_half_of_a_ranks_share():
    assert [how_many(left, 5, 7) for left in (0, 19, 20, 69, 900)] == [1, 1, 2, 6, 7]


@pytest.mark.parametrize(
    ("ranks", "count", "is_encrypted", "counters"),
    [(1, 9, False, 0), (2, 2, False, 0), (2, 1, False, 0), (2, 3, False, 2), (2, 9, True, 0)],
)
def test_a_shared_counter_is_created_once_and_only_if_it_can_help(
    ranks, count, is_encrypted, counters, monkeypatch
):
    def run(context):
        counter = ChunkCounter(context)
        assert not counter.take()
        for _ in range(2):
            counter.open(count)
        first = counter.take(9)
        counter.serve()
        return len(first)

    def create(context, original=counting._create_counter):
        created.append(context)
        return original(context)

    created, polls = [], []
    monkeypatch.setattr(counting, "is_protected", lambda comm: is_encrypted)
    monkeypatch.setattr(counting, "_create_counter", create)
    monkeypatch.setattr(counting, "drive_mpi", lambda: polls.append(1))
    assert on_nodes((0,) * ranks, run)[0] == (4 if ranks == 1 else 1)
    assert (len(created), len(polls)) == (counters, counting.WINDOW_POLLS * bool(counters))


def test_rank_0_answers_claims_between_its_passes_and_leaves_no_thread(monkeypatch):
    def run(context):
        counter = ChunkCounter(context)
        counter.open(9)
        if context.rank:
            claims.append(counter.take())
        for _ in range(20):
            context.comm.job.sleep(0.001)
            counter.serve()
        assert claims == [range(1)]
        context.barrier()
        counter.close()
        assert not counter._shared._engine.is_open

    claims = []
    monkeypatch.setattr(counting.ProgressEngine, "_work", lambda self: None)
    on_nodes((0, 1), run, latency=0)
