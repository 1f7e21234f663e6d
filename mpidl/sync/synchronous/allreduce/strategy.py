"""The default strategy: all-reduce the gradients in every step, as DDP does."""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Annotated, Any, ClassVar, Literal

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import all_reduce, checks
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.compression import CompressionChoice, Compressor
from mpidl.nn import FlatParameters
from mpidl.optim import RunState, mean_over_parts
from mpidl.options import MebiBytes, OneOf, Section
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.node_levels import NodeLevels
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.allreduce.exchange import BucketExchange, share_message, split_state
from mpidl.sync.synchronous.allreduce.overlap import (
    ORDERED_BY_PASS,
    BucketSending,
    choose_overlap,
    plan_sending,
)
from mpidl.sync.synchronous.allreduce.rows import all_reduce_rows
from mpidl.sync.synchronous.buckets import (
    Bucket,
    BucketDispatcher,
    BucketTuner,
    ReadyOrder,
    bucket_bytes,
    cut_buckets,
    lengths,
)
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update

TUNED = tuple(1 << power for power in (19, 20, 21, 22, 23, 24, 25))  # bytes
TORCH_BUCKET = 25 << 20  # bytes, as in DDP: each call of PyTorch's process group costs host time
# Over TCP, default buckets are smaller, because the last one overlaps nothing: bytes per node, and
# minimum bytes.
TCP_BLOCK, TCP_BUCKET = 256 << 10, 1 << 20
AGREE_EVERY = 256  # steps between agreements on the order of buckets, after steps 1, 2, 4, ...


class AllReduce(SynchronousStrategy):
    """Sums the gradients and the loss over all ranks with an all-reduce in every step.

    Each rank divides its gradients by the global batch size, so the sum is the mean. Gradients are
    sent either in one message after the backward pass, or in buckets that overlap it (see
    `choose_overlap`). Buckets may be compressed.

    Attributes:
        overlap: The selected overlap mode: "stream", "thread", "layers" or "off".
        compressor: The gradient compressor, if any.
        dispatcher: Sends the buckets in the order that the ranks have agreed on.
        tuner: The bucket size tuner, if enabled.
        meter: The gradient noise scale meter, if enabled.
    """

    admits_unequal_shares = True
    updates_in_step = True
    _is_in_step = True

    class Options(Section, frozen=True):
        """Options of allreduce.

        Attributes:
            algorithm: All-reduce algorithm. "auto" prefers one whose result is independent of the
                number of ranks (see train.micro_batches), and otherwise chooses by message size and
                rank placement.
            overlap: Overlap communication with the backward pass: in a background "thread", between
                "layers", or "off". "auto" uses a thread across nodes and with GPUs, if there are
                several buckets. With NCCL, any value but "off" uses a separate CUDA stream.
            bucket_mib: Bucket size in MiB. 0 selects 4 MiB, or less on a few nodes that use TCP.
                For a PyTorch module with NCCL, it selects 25 MiB.
            tune_buckets: Time several bucket sizes during the first steps and keep the fastest.
            compression: Gradient compression.
            guard: Check that all ranks call the same collective. "on" checks before every
                collective; "auto" checks if it costs nothing, and before native all-reduce rounds.
            noise_scale: Measure the gradient noise scale, to suggest a batch size.
            masked: Secure aggregation: add masks that cancel in the sum, so that no message reveals
                a single rank's gradients.
        """

        EXCLUSIVE: ClassVar[tuple[str, ...]] = (
            "compression",
            "tune_buckets",
            "noise_scale",
            "masked",
        )

        algorithm: Annotated[str, OneOf(ALL_REDUCE, "auto")] = "auto"
        overlap: Literal["auto", "thread", "layers", "off"] = "auto"
        bucket_mib: MebiBytes = 0.0
        tune_buckets: bool = False
        compression: CompressionChoice = CompressionChoice()
        guard: Literal["auto", "on", "off"] = "auto"
        noise_scale: bool = False
        masked: bool = False

    takes_parts = True
    options: Options

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {
            "noise_scale": bool(options.noise_scale),
            "compression": options.compression.name != "none",
            "masked": options.masked,
            "native": options.algorithm == "native",
        }

    @classmethod
    def _recipe_warmup(cls, options: Section) -> float | None:
        choice = getattr(options, "compression", CompressionChoice())
        if choice.name == "none":
            return None
        return getattr(choice.chosen, "_recipe_warmup", None)

    @classmethod
    def sums_gradients(cls, options: Any) -> bool:
        return options.compression.name == "none" and not options.noise_scale

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        chosen = self.options
        checks.encryptable(chosen.algorithm, self.group)
        if chosen.guard != "auto":
            self.group.guard = chosen.guard
        on_host = parameters.ops.xp is np and not self.run.mixed
        self.compressor = self._create_gradient_compressor()
        is_compressed = self.compressor is not None
        self._packs_on_host = self.compressor is not None and not (
            self.compressor._stays_on_device(parameters.spare, self.group)
        )
        self.meter = None
        if chosen.noise_scale and context.size > 1:
            from mpidl.sync.synchronous.allreduce.noise import NoiseMeter

            self.meter = NoiseMeter(parameters, self.group)
        self._lengths = lengths(parameters)
        self._plan_overlap(on_host=on_host)
        self.allows_extra_gradients = not chosen.masked
        # a compressor has a per-rank residual, which it updates before communicating
        self.replicated = not is_compressed
        self.exchange = BucketExchange(
            parameters,
            self.group,
            algorithm=chosen.algorithm,
            exact=self.run.exact,
            compressor=self.compressor,
            overlap=self.overlap if context.size > 1 else "off",
            warmup_steps=0 if chosen.masked else self.run.warmup_steps,
            levels=self._split_by_node(),
        )
        self.tuner = None
        if chosen.tune_buckets and self.overlap != "off":
            self.tuner = BucketTuner(TUNED)
        if self._sending is BucketSending.WITH_SCALARS and on_host and chosen.algorithm == "auto":
            share_message(parameters, self.group)
        self._order = ReadyOrder(parameters)
        self._exchanges = 0
        self._cut(self.tuner.current if self.tuner else self._choose_bucket_bytes())
        self._started = time.monotonic()

    def _plan_overlap(self, *, on_host: bool) -> None:
        """Decide when buckets are sent. A single bucket is ready only when the pass has ended."""
        chosen, parameters = self.options, self.parameters
        is_compressed = self.compressor is not None
        self.overlap = choose_overlap(
            chosen.overlap, self.group, self.context, on_host, packed=self._packs_on_host
        )
        buckets = cut_buckets(parameters, self._lengths, self._choose_bucket_bytes())
        is_single = len(buckets) == 1 and not chosen.tune_buckets
        # Checkpoints store the residuals of a compressor under the names of its buckets.
        is_free = chosen.overlap == "auto" and self.run.has_trainer and not is_compressed
        if is_single and is_free and self.overlap != "stream":
            self.overlap = "off"  # the scalars then share the message
        self._sending, overlaps, self.sends_early = plan_sending(
            self.overlap, parameters, self.run, self.context.size, is_compressed=is_compressed
        )
        self.overlaps = overlaps and not is_single

    def _create_gradient_compressor(self) -> Compressor | None:
        """Return the compressor, or the masks of secure aggregation, which act as one."""
        compressor: Compressor | None = self.options.compression.create(self.run.seed)
        if compressor is not None:
            self.has_error_feedback = getattr(compressor.options, "error_feedback", False)
            if self.run.recipe:
                compressor._use_recipe()
        if self.options.masked and self.context.size > 1:
            from mpidl.sync.synchronous.allreduce.masked import MaskedSum

            return MaskedSum(self.group)
        return compressor

    @property
    def by_node_obstacle(self) -> str:
        """Return why gradients cannot be compressed between nodes only, or ""."""
        if self.options.compression.name == "none":
            return "nothing is compressed"
        if self.parameters.ops.xp is not np or self.run.mixed:
            return "the gradients are on GPUs"
        return ""

    def _split_by_node(self) -> NodeLevels | None:
        has_levels = 1 < self.group.node_count < self.group.size
        if self.run.by_node and has_levels and not self.by_node_obstacle:
            return NodeLevels(self.group)
        return None

    @property
    def _cuts_freely(self) -> bool:
        """Whether all results are the same for any cut into buckets; a ring's sums are not."""
        is_tree = self.group.size == 2 or (self.run.exact and self.options.algorithm == "auto")
        return is_tree and self.compressor is None and self.meter is None

    def _choose_bucket_bytes(self) -> int:
        nbytes = bucket_bytes(self.options.bucket_mib)
        is_queued = self.overlap == "stream" and self.parameters.ops.name == "torch"
        # A compressor keeps its buckets, whose residuals a checkpoint stores, on all backends.
        if is_queued and not self.options.bucket_mib and self.compressor is None:
            return TORCH_BUCKET
        # A named algorithm keeps the order of its sums, and a compressor its buckets, everywhere.
        is_free = self._cuts_freely or (self.options.algorithm == "auto" and not self.compressor)
        if self.group.piece and is_free and not self.options.bucket_mib:
            return min(nbytes, max(self.group.node_count * TCP_BLOCK, TCP_BUCKET))
        return nbytes

    def _cut(self, nbytes: int) -> None:
        """Cut the gradients into buckets of about `nbytes`, and put them in the agreed order."""
        self.gradient_bucket_bytes = nbytes
        order = self._order
        if self.overlap == "off":
            if self._sending is BucketSending.WITH_SCALARS:
                length = len(self.parameters.message)
            else:
                length = self.parameters.length
            buckets = [Bucket(0, length, "all gradients")]
        else:
            elements = max(nbytes // self.parameters.dtype.itemsize, 1)
            cuts = order.find_cuts(elements) if self._cuts_freely else ()
            buckets = cut_buckets(self.parameters, self._lengths, nbytes, cuts)
        dense = [
            Bucket(start, stop, bucket.name)
            for bucket in buckets
            for start, stop in self.parameters.tables.dense_within(bucket.start, bucket.stop)[::-1]
        ]
        holds = self._sending is not BucketSending.WHEN_READY
        self.dispatcher = BucketDispatcher(order.sort(dense), self._send, order, holds=holds)

    def _agree_on_order(self) -> None:
        """In some steps, adopt the order in which the gradients were ready on all ranks."""
        self._exchanges = count = self._exchanges + 1
        # A step that is captured as a CUDA graph must keep its buckets.
        may_replay = self.queues and self.overlap == "stream" and self.parameters.ops.captures
        if may_replay:
            is_due = count == 1
        else:  # at each power of two, so often at first, and then at regular intervals
            is_due = count & (count - 1) == 0 or count % AGREE_EVERY == 0
        may_reorder = self.sends_early and (self.compressor is None or self.compressor.any_order)
        if is_due and may_reorder and len(self.dispatcher.buckets) > 1:
            order = self._order
            order.agreed[:] = order.local
            all_reduce(order.agreed, comm=self.group, op="max", name="order of gradients")
            self._cut(self.gradient_bucket_bytes)

    # --- a step ---
    def on_gradients_ready(self, start: int, stop: int) -> None:
        if self._sending in ORDERED_BY_PASS:
            self.dispatcher.ready(start, stop)

    def _send(self, bucket: Bucket) -> None:
        if self.meter is not None:
            self.meter.add_own(self.parameters.gradients[bucket.start : bucket.stop])
        self.exchange.begin(bucket)

    def _set_warmup_steps(self, steps: int) -> None:
        super()._set_warmup_steps(steps)
        if not self.options.masked:
            self.exchange.warmup_steps = steps

    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        scalars.write(self.parameters)
        self.queue_exchange()
        if self.tuner is not None:
            self._tune(self.tuner)
        self.sums = sums = StepScalars.read(self.parameters)
        if self.meter is not None and not sums.failed:
            self.meter.measure(sums)
        if not sums.failed and math.isfinite(sums.loss):
            if self.parameters.tables and self.group.size > 1:
                reduce = partial(self._sum, name="gradient rows")
                self.sent += all_reduce_rows(self.parameters, self.group, reduce)
            update()
        return sums

    @property
    def queues(self) -> bool:
        """Whether the all-reduce can be enqueued on a CUDA stream, without blocking the host."""
        needs_host = self.compressor is not None or self.meter is not None or self.tuner is not None
        return self.group.stream_ordered and not needs_host

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True: all ranks apply the same update."""
        return True

    def begin_step(self) -> None:
        """Mark all buckets as unsent."""
        self.dispatcher.restart()

    @property
    def transport(self) -> str:
        """Return the transport between GPUs, and whether the host sends compressed packets."""
        if super().transport and self._packs_on_host:
            return "packed, through host memory"
        return super().transport

    def queue_exchange(self) -> None:
        """All-reduce the remaining gradient buckets, and then the loss, counts and flags."""
        self.dispatcher.flush()
        self.exchange.finish()
        if self._sending is not BucketSending.WITH_SCALARS:
            self._sum(self.parameters.spare, "scalars")
            self._agree_on_order()

    def _sum(self, array: Array, name: str) -> None:
        algorithm = self.options.algorithm
        all_reduce(array, comm=self.group, algorithm=algorithm, exact=self.run.exact, name=name)

    def _tune(self, tuner: BucketTuner) -> None:
        now = time.monotonic()
        slowest = objects.largest(self.context.comm, now - self._started)
        slowest = mean_over_parts(self.parameters, slowest)
        undecided = tuner.best is None
        if tuner.record(slowest):
            self._cut(tuner.current)
        if undecided and tuner.best is not None and self.compressor is not None:
            # else each rank would keep a residual of the whole model for each size
            state = self.compressor.state()
            split_state(state, self._bucket_names())
            self.compressor.load_state(state)
        self._started = time.monotonic()

    def _bucket_names(self) -> set[str]:
        return {bucket.name for bucket in self.dispatcher.buckets}

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the strategy's state, including the compressor and the noise scale meter."""
        state = super().state()
        if self.compressor is not None:
            state.add("compression", self.compressor.state())
            state.set_numbers(exchanges=self.exchange.count)
        if self.meter is not None:
            state.add("noise", self.meter.state())
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        # A state may lack "exchanges", as that of a run without a compressor does.
        if self.optimizer is None:
            updates = self.exchange.count
        else:
            updates = self.optimizer.count
        self.exchange.count = int(state.take_number("exchanges", updates))
        if self.compressor is not None:
            saved = state.take_section("compression")
            unused = split_state(saved, self._bucket_names())  # other bucket sizes now
            self.compressor.load_state(saved)
            state.add("compression", unused)
            state.add("compression", saved)  # entries that the compressor did not use
        if self.meter is not None:
            self.meter.load_state(state.take_section("noise"))

    def report(self) -> dict[str, Any]:
        report = super().report()
        if self.meter is not None:
            report |= self.meter.report()
        if self.group.node_count > 1:
            estimate = self.exchange.estimate_link_bytes() + self.sent
            report["link_bytes"] = objects.bcast(self.group.comm, estimate, int)
        return report

    def report_sent(self) -> int:
        return self.sent + self.exchange.sent
