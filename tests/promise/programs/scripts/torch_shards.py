"""The batches of `Shards` in two epochs, after an early exit, and after a restore."""

from _common import report, summarize
from _files import shard_images

from mpidl.torch import Shards


def labels(shards):
    return [y.tolist() for _, y in shards]


def epochs(**options):
    shards = Shards("data", 6, seed=3, **options)
    x, _ = next(iter(shards))
    restored = Shards("data", 6, seed=3, **options)
    restored.load_state_dict(shards.state_dict())
    return [[*x.shape], summarize(x), labels(shards), labels(shards), labels(restored)]


shard_images()
report(
    shuffled=epochs(),
    ordered=epochs(shuffle=False, channels_first=False),
    windows=epochs(window_bytes=9000, drop_last=True),
)
