"""The attributes of PyTorch and of `builtins` that mpidl replaces, each with its purpose.

docs/reference/process.md lists them for users.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from mpidl.base.patches.lookup import MissingName, find_name

_INHERITED = object()
_permanent = ExitStack()


class AttributePatch:
    """An attribute of a module or class that mpidl may replace.

    Uses may overlap and end in any order. The newest one applies, and the original returns after
    the last one.

    Args:
        path: The dotted path of the attribute.
        purpose: Completes the sentence "mpidl replaces it to ...".
        shadows_builtin: The module has no such attribute, and uses the built-in of this name.
    """

    def __init__(self, path: str, purpose: str, *, shadows_builtin: bool = False) -> None:
        self.path, self.purpose = path, purpose
        self._shadows_builtin = shadows_builtin
        self._original: Any = None
        self._replacements: dict[object, Any] = {}

    @property
    def is_applied(self) -> bool:
        """Whether mpidl is replacing the attribute."""
        return bool(self._replacements)

    def current(self) -> Any:
        """Return the attribute's value; raise PlatformError if this PyTorch does not have it."""
        value = find_name(self.path, self.purpose)
        if isinstance(value, MissingName) and self._shadows_builtin:
            return getattr(builtins, self.path.rpartition(".")[2])
        return value() if isinstance(value, MissingName) else value

    def replace_permanently(self, replacement: Any) -> None:
        """Replace the attribute until the process ends."""
        _permanent.enter_context(self.replaced(replacement))

    @contextmanager
    def replaced(self, replacement: Any) -> Iterator[None]:
        """Replace the attribute in a `with` block, or until this context manager is collected."""
        self.current()
        parent, _, name = self.path.rpartition(".")
        owner, use = sys.modules.get(parent) or find_name(parent, self.purpose), object()
        if not self._replacements:
            self._original = vars(owner).get(name, _INHERITED)
        self._replacements[use] = replacement
        setattr(owner, name, replacement)
        try:
            yield
        finally:
            del self._replacements[use]
            previous = next(reversed(self._replacements.values()), self._original)
            if previous is _INHERITED:
                delattr(owner, name)
            else:
                setattr(owner, name, previous)


LEN = AttributePatch("builtins.len", "find out whether a module branches on `len(batch)`")
ONNX_LOG = AttributePatch(
    "torch._C._jit_onnx_log", "keep the ONNX exporter from printing its whole graph"
)
PARAMETER_DATA = AttributePatch(
    "torch.nn.Parameter.data", "detect changes of parameters through `.data`"
)
BATCH_NORM = AttributePatch("torch.batch_norm", "synchronize batch norm")
BACKWARD = AttributePatch("torch.autograd.backward", "weight the terms of a loss")
VERIFY_BATCH_SIZE = AttributePatch(
    "torch.nn.functional._verify_batch_size", "allow one sample per rank"
)
DYNAMO_RULES = AttributePatch(
    "torch._dynamo.trace_rules.torch_name_rule_map", "synchronize batch norm in compiled code"
)
_SPLIT = "send gradients during a compiled backward pass"
ACTIVE_DDP = AttributePatch("torch.nn.parallel.DistributedDataParallel._active_ddp_module", _SPLIT)
GRAPH_SPLITTER = AttributePatch("torch._dynamo.backends.distributed.DDPOptimizer", _SPLIT)
FLATTEN_RNN = AttributePatch(
    "torch.nn.RNNBase.flatten_parameters", "keep recurrent weights in the flat buffer"
)
_FILES = "record the files that a model reads while it is imported or constructed"
OPEN = AttributePatch("builtins.open", _FILES)
IO_OPEN = AttributePatch("io.open", _FILES)
NUMPY_OPEN = AttributePatch("numpy.lib._datasource.open", _FILES)  # used by `loadtxt`
INIT_PROCESS_GROUP = AttributePatch("torch.distributed.init_process_group", "keep the MPI ranks")
SPLIT_GROUP = AttributePatch("torch.distributed.split_group", "explain that it is unsupported")
SHRINK_GROUP = AttributePatch("torch.distributed.shrink_group", "explain that it is unsupported")
CREATE_STORE = AttributePatch(
    "torch.distributed.rendezvous._create_c10d_store", "keep the store of one node on loopback"
)
_ENCRYPT = "encrypt the messages of a script"
MESH_INIT = AttributePatch("torch.distributed.device_mesh.init_process_group", _ENCRYPT)
NEW_GROUP = AttributePatch("torch.distributed.distributed_c10d._new_group_with_tag", _ENCRYPT)
INIT_RPC = AttributePatch("torch.distributed.rpc.init_rpc", _ENCRYPT)
MODULE_TRAIN = AttributePatch("torch.nn.Module.train", "notice a callback's change of a mode")
_GUARD = "observe the files of a script"
_RECORD = "record what a script trains on"
ZIP_WRITER = AttributePatch("torch.serialization._open_zipfile_writer", _GUARD)
JIT_SAVE = AttributePatch("torch.jit.RecursiveScriptModule.save", _GUARD)
OPEN_HDF5 = AttributePatch("h5py.File.__init__", _GUARD)
WRITE_TENSORS = AttributePatch("safetensors.serialize_file", _GUARD)
READ_TENSORS = AttributePatch("safetensors.torch.load_file", _GUARD)
EXISTS = AttributePatch("posixpath.exists", _GUARD)
IS_FILE = AttributePatch("posixpath.isfile", _GUARD)
PATH_EXISTS = AttributePatch("pathlib.Path.exists", _GUARD)
PATH_IS_FILE = AttributePatch("pathlib.Path.is_file", _GUARD)
FILE_TESTS = EXISTS, IS_FILE, PATH_EXISTS, PATH_IS_FILE
TORCH_SAVE = AttributePatch("torch.save", "keep a checkpoint until its replacement is complete")
SERIALIZATION_SAVE = AttributePatch("torch.serialization.save", TORCH_SAVE.purpose)
TORCH_SAVES = TORCH_SAVE, SERIALIZATION_SAVE
SAVE_OBJECT = AttributePatch("torch.serialization._save", "notice a script's checkpoints")
SAVE_TENSORS = AttributePatch("safetensors.torch.serialize_file", SAVE_OBJECT.purpose)
LOAD_STATE = AttributePatch("torch.nn.Module.load_state_dict", _RECORD)
_SEEDS = "give a trial the random numbers of another"
TORCH_SEED = AttributePatch("torch.manual_seed", _SEEDS)
NUMPY_SEED = AttributePatch("numpy.random.seed", _SEEDS)
PYTHON_SEED = AttributePatch("random.seed", _SEEDS)
_ITERATOR = "torch.utils.data.dataloader._BaseDataLoaderIter"
NEXT_BATCH = AttributePatch(f"{_ITERATOR}.__next__", _RECORD)
NEXT_INDICES = AttributePatch(f"{_ITERATOR}._next_index", _RECORD)
SAMPLER_LEN = AttributePatch("torch.utils.data.sampler.len", _RECORD, shadows_builtin=True)
SHARE_LEN = AttributePatch("torch.utils.data.distributed.len", _RECORD, shadows_builtin=True)
LOADER_LEN = AttributePatch("torch.utils.data.dataloader.len", _RECORD, shadows_builtin=True)
LOADER_LENS = SAMPLER_LEN, SHARE_LEN, LOADER_LEN
FETCH_BATCH = AttributePatch("torch.utils.data._utils.fetch._MapDatasetFetcher.fetch", _RECORD)
START_WORKERS = AttributePatch(
    "torch.utils.data.dataloader._MultiProcessingDataLoaderIter.__init__",
    "keep stop signals from killing DataLoader workers",
)
_ORIGINAL = "run a job's original code after an edit"
MODULE_CODE = AttributePatch("importlib.machinery.SourceFileLoader.get_code", _ORIGINAL)
OPEN_CODE = AttributePatch("io.open_code", _ORIGINAL)
SPAWN_DATA = AttributePatch("multiprocessing.spawn.get_preparation_data", _ORIGINAL)
SPAWNED_PROCESSES = AttributePatch(
    "torch.multiprocessing.ProcessContext.__init__", "notice that a script starts its own ranks"
)
