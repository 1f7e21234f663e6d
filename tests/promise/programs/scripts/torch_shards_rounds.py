"""A loop takes a fixed number of batches at a time from `Shards`."""

from itertools import islice

from _common import report
from _files import as_release, shard_images

from mpidl.torch import Shards


def rounds(shuffle):
    shards = Shards("data", 3, shuffle=shuffle)
    return [[y.tolist() for _, y in islice(shards, 3)] for _ in range(4)]


shard_images()
with as_release("0.5.0"):
    report(ordered=rounds(False), shuffled=rounds(True))
