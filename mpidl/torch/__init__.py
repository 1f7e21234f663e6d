"""A user's own PyTorch or Lightning loop: `use_all_ranks`, `State`, Horovod's API, c10d.

    from mpidl.torch import State, use_all_ranks

    loader = use_all_ranks(model, optimizer, loader)
    state = State("checkpoints", model=model, optimizer=optimizer)
    for epoch in state.loop(range(10)):
        train_epoch(model, optimizer, loader)

`use_all_ranks` distributes a single-process loop, and `State` resumes a script exactly. `Shards`
and `ShardDataset` read a sharded dataset.
`save_model` saves a model for `mpidl export`, `predict` and `serve`.
`init_process_group` supports libraries that set up PyTorch's DDP themselves. The collectives and
`DistributedOptimizer` follow Horovod's API, and `DistributedDataParallel` follows PyTorch's.

Concepts and the modules that own them:

* The position of a user's DataLoader: `batches/resumable.py`; within `State.iterate`, only
  `resume/position.py` sets it.
"""

from mpidl.base.extras import load_extra

load_extra("torch", "mpidl.torch")

from mpidl.errors import STOPPED  # noqa: E402
from mpidl.errors import MpidlError as HorovodInternalError  # noqa: E402
from mpidl.fleet import should_stop  # noqa: E402
from mpidl.torch import elastic  # noqa: E402
from mpidl.torch.batches.loader import share_batches  # noqa: E402
from mpidl.torch.batches.norm import SyncBatchNorm  # noqa: E402
from mpidl.torch.batches.resumable import resumable  # noqa: E402
from mpidl.torch.collectives import (  # noqa: E402
    Adasum,
    Average,
    Max,
    Min,
    Product,
    Sum,
    allgather,
    allgather_async,
    allreduce,
    allreduce_,
    allreduce_async,
    allreduce_async_,
    alltoall,
    alltoall_async,
    barrier,
    broadcast,
    broadcast_,
    broadcast_async,
    broadcast_async_,
    grouped_allgather,
    grouped_allgather_async,
    grouped_allreduce,
    grouped_allreduce_,
    grouped_allreduce_async,
    grouped_allreduce_async_,
    grouped_reducescatter,
    grouped_reducescatter_async,
    poll,
    reducescatter,
    reducescatter_async,
    sparse_allreduce_async,
    synchronize,
)
from mpidl.torch.compression import Compression  # noqa: E402
from mpidl.torch.horovod.timeline import start_timeline, stop_timeline  # noqa: E402
from mpidl.torch.joining import join  # noqa: E402
from mpidl.torch.optimizer import DistributedOptimizer  # noqa: E402
from mpidl.torch.parallel import (  # noqa: E402
    DistributedDataParallel,
    use_all_ranks,
)
from mpidl.torch.processes import init_process_group  # noqa: E402
from mpidl.torch.ranks import (  # noqa: E402
    ProcessSet,
    add_process_set,
    ccl_built,
    cross_rank,
    cross_size,
    cuda_built,
    ddl_built,
    global_process_set,
    gloo_built,
    gloo_enabled,
    init,
    is_homogeneous,
    is_initialized,
    local_rank,
    local_size,
    mpi_built,
    mpi_enabled,
    mpi_threads_supported,
    nccl_built,
    rank,
    remove_process_set,
    rocm_built,
    shutdown,
    size,
)
from mpidl.torch.saving import save_model  # noqa: E402
from mpidl.torch.shard_dataset import ShardDataset  # noqa: E402
from mpidl.torch.shards import Shards  # noqa: E402
from mpidl.torch.state import State  # noqa: E402
from mpidl.torch.trainers.lightning import lightning_callback  # noqa: E402
from mpidl.torch.trainers.transformers import add_transformers_callback  # noqa: E402
from mpidl.torch.values import (  # noqa: E402
    allgather_object,
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
)

__all__ = [
    "STOPPED",
    "Adasum",
    "Average",
    "Compression",
    "DistributedDataParallel",
    "DistributedOptimizer",
    "HorovodInternalError",
    "Max",
    "Min",
    "ProcessSet",
    "Product",
    "ShardDataset",
    "Shards",
    "State",
    "Sum",
    "SyncBatchNorm",
    "add_process_set",
    "add_transformers_callback",
    "allgather",
    "allgather_async",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "alltoall",
    "alltoall_async",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_async",
    "broadcast_async_",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "ccl_built",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "elastic",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "grouped_allgather",
    "grouped_allgather_async",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "grouped_reducescatter",
    "grouped_reducescatter_async",
    "init",
    "init_process_group",
    "is_homogeneous",
    "is_initialized",
    "join",
    "lightning_callback",
    "local_rank",
    "local_size",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "poll",
    "rank",
    "reducescatter",
    "reducescatter_async",
    "remove_process_set",
    "resumable",
    "rocm_built",
    "save_model",
    "share_batches",
    "should_stop",
    "shutdown",
    "size",
    "sparse_allreduce_async",
    "start_timeline",
    "stop_timeline",
    "synchronize",
    "use_all_ranks",
]
