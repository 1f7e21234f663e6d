"""NumPy implementations of the kernels in `mpidl.backend.table`.

They are the fallback if the C kernels are not built, and the reference in tests. Each function is
documented by the method of the same name in `mpidl.backend.contract`.
"""

from collections.abc import Callable

from mpidl.backend.plain import augment, compress, conv, int8, optim, sequence
from mpidl.backend.plain import basic as loss
from mpidl.backend.plain import basic as norm
from mpidl.backend.plain import basic as pointwise
from mpidl.backend.signature import PLAIN as NAME
from mpidl.backend.table import KERNELS

_MODULES = (augment, compress, conv, int8, loss, norm, optim, pointwise, sequence)
_FUNCTIONS = {name: function for module in _MODULES for name, function in vars(module).items()}
PLAIN: dict[str, Callable[..., None]] = {
    name: _FUNCTIONS[name] for name, kernel in KERNELS.items() if NAME in kernel.backends
}
