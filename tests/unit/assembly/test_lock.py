"""The lock of a loaded model excludes other threads, but neither a copy nor a forked child."""

import copy
from concurrent.futures import ThreadPoolExecutor

from mpidl.assembly import lock


def is_free(held):
    is_acquired = held._lock.acquire(blocking=False)
    if is_acquired:
        held._lock.release()
    return is_acquired


def test_only_the_original_is_held_and_only_within_its_block():
    held, idle = lock.CopyableLock(), lock.CopyableLock()
    with ThreadPoolExecutor(1) as other:
        with held:
            assert [*other.map(is_free, [held, copy.deepcopy(held)])] == [False, True]
        assert other.submit(is_free, held).result()
        other.submit(held.__enter__).result()
        lock._replace_orphaned_locks()  # as after a fork
        assert is_free(held) and other.submit(is_free, idle).result()
