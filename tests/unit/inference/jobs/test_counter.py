"""Each chunk of a batch job goes to exactly one rank, and fast ranks take more if they can."""

import pytest

from mpidl.inference.jobs.counter import ChunkCounter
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
