"""Memory of activations, which belong to a forward and backward pass, not to layers."""

from __future__ import annotations

from dataclasses import dataclass

from mpidl.backend import Array, Ops, Workspace
from mpidl.errors import BackendError

MaskKey = tuple[int, int, int]  # seed, step and micro-batch, see Runtime


@dataclass
class Activated:
    """What an activation function gave, for the layer behind it alone.

    Where a product makes the gradient of that layer's input, it can take it through the activation
    too, and saves a pass over it.

    Attributes:
        output: The very array that the next layer gets.
        kind: A key of `mpidl.backend.contract.basic.ACTIVATIONS`.
        kept: What `ops.matmul_back` takes of the forward pass.
        is_passed: Whether the gradient that comes back has been through the activation.
    """

    output: Array
    kind: str
    kept: Array
    is_passed: bool = False


class Activations:
    """Activations of one pass: one workspace per layer.

    Attributes:
        uses: Number of forward passes that have started in this memory.
        activated: Result of the last layer that had something for the next one.
        until: Name of the layer whose output is wanted; None: the last of the model.
    """

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.uses = 0
        self.activated: Activated | None = None
        self.until: str | None = None
        self._workspaces: dict[str, Workspace] = {}

    def workspace(self, name: str) -> Workspace:
        """Workspace of a layer."""
        held = self._workspaces.get(name)
        if held is None:
            held = self._workspaces[name] = self.ops.workspace()
        return held

    def lend(self, output: Array, kind: str, kept: Array) -> Activated:
        """Offer the next layer to take its gradient through an activation; see `Activated`."""
        self.activated = Activated(output, kind, kept)
        return self.activated

    def activated_before(self, x: Array) -> Activated | None:
        """What gave x, the input of a layer, if that is known."""
        last = self.activated
        return last if last is not None and last.output is x else None


class Pass:
    """One forward pass and the memory that its backward pass needs.

    A training pass holds its memory until its backward pass has finished, or until the backward
    closure is garbage-collected. Any other pass releases it at once: its output stays valid until
    the next forward pass of the model.
    """

    def __init__(
        self, pool: ActivationPool, activations: Activations, key: MaskKey, until: str | None
    ) -> None:
        self.activations = activations
        self.key = key
        activations.uses += 1
        activations.activated, activations.until = None, until
        self._use = activations.uses
        self._pool = pool
        self._held = True
        self._done = False

    def begin_backward(self) -> None:
        """Mark the activations as consumed.

        Raises:
            BackendError: They are: the backward pass has run, or another pass overwrote them.
        """
        if self._done or self.activations.uses != self._use:
            what = (
                "was called twice"
                if self._done
                else "follows another forward pass, which has reused its memory"
            )
            raise BackendError(
                f"the backward pass {what}: its activations are no longer available",
                where="model",
                remedy="call forward again, with train=True where several passes are in flight",
            )
        self._done = True

    def release(self) -> None:
        """Return the memory to the pool."""
        if self._held:
            self._held = False
            self._pool.free.append(self.activations)

    def __del__(self) -> None:
        self.release()


class ActivationPool:
    """Memory for the passes of a model: as many sets as passes were ever in flight at once."""

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.free = [Activations(ops)]

    def begin(self, key: MaskKey, until: str | None = None) -> Pass:
        """Start a pass, in the memory that was released last; `until`: see `Activations`."""
        return Pass(self, self.free.pop() if self.free else Activations(self.ops), key, until)
