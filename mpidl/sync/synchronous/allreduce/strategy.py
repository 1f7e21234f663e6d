"""The strategy: gradients are summed over all ranks by an all-reduce in every step (MPI-SGD)."""

from __future__ import annotations

import math
import time
from typing import Annotated, Any, ClassVar, Literal

import numpy as np

from mpidl.collectives import all_reduce, checks
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.compression import CompressionChoice, Compressor
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.optim import RunState, mean_over_parts
from mpidl.options import MebiBytes, OneOf, Section
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.allreduce.exchange import (
    BucketExchange,
    choose_overlap,
    share_message,
    split_state,
)
from mpidl.sync.synchronous.allreduce.noise import NoiseMeter
from mpidl.sync.synchronous.buckets import (
    Bucket,
    BucketDispatcher,
    BucketTuner,
    bucket_bytes,
    cut_buckets,
    lengths,
)
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update

TUNED = tuple(1 << power for power in (19, 20, 21, 22, 23, 24, 25))  # bytes


class AllReduce(SynchronousStrategy):
    """Sums gradients and scalars over the ranks.

    Ranks divide their gradients by the samples of the global batch, so the sum is the mean. It
    travels in one message after backward, or in buckets that leave while backward still runs: on a
    stream of their own between GPUs with NCCL ("stream"), handed to a communication thread where
    MPI allows several threads ("thread"), else exchanged between layers ("layers"). A compressor
    may stand between bucket and collective.

    Attributes:
        overlap: "stream", "thread", "layers" or "off", chosen.
        compressor: Makes gradients smaller on their way; None: nothing does.
        dispatcher: Sends buckets in order.
        tuner: Finds the bucket size; None: it is set.
        meter: Measures the gradient noise; None: nothing does.
    """

    admits_unequal_shares = True
    updates_in_step = True

    class Options(Section, frozen=True):
        """Options of allreduce.

        Attributes:
            algorithm: All-reduce algorithm; "auto": one that makes results independent of the
                number of ranks where there is one (see train.micro_batches), else by size and
                placement.
            overlap: Gradients leave during backward: handed to a thread, exchanged between
                layers, or "off"; "auto": a thread between nodes and with GPUs. With NCCL on a
                stream of the GPU, unless "off".
            bucket_mib: Size of a bucket in MiB; 0: 4 MiB.
            tune_buckets: Try several sizes during the first steps.
            compression: How buckets are compressed.
            guard: "on": compare what the ranks do before each exchange; "auto": where it is free,
                and before native rounds.
            noise_scale: Measure the gradient noise, to suggest a batch size.
            masked: Sum gradients under masks that cancel, so that no message shows those of a rank
                (secure aggregation).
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
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also refuse what would show what masks hide, and the noise of a part of the model."""
        super().check(options, run)
        if options.noise_scale and run.parts > 1:
            raise ConfigError(
                "the gradient noise is that of a whole model, but [parallel] divides it",
                setting="sync.noise_scale",
                remedy="measure it in a run without that section",
            )
        other = "noise_scale" if options.noise_scale else "compression"
        if options.masked and (options.noise_scale or options.compression.name != "none"):
            raise ConfigError(
                f"sums under masks do not go with {other}",
                setting="sync.masked",
                remedy=f"leave out {other}, or masked",
            )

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
        self.compressor: Compressor | None = chosen.compression.create(self.run.seed)
        if self.compressor is not None:
            self.has_error_feedback = getattr(self.compressor.options, "error_feedback", False)
        if chosen.masked and context.size > 1:
            from mpidl.sync.synchronous.allreduce.masked import MaskedSum

            self.compressor = MaskedSum(self.group)
        self.overlap = choose_overlap(
            *(chosen.overlap, self.group, context, on_host), packed=self.compressor is not None
        )
        self.overlaps = self.overlap in ("thread", "layers") and context.size > 1
        self.sends_early = self.overlap != "off" and context.size > 1
        self.allows_extra_gradients = not chosen.masked
        # a compressor keeps what it has not sent yet, and changes it before the ranks meet
        self.replicated = self.compressor is None
        self.exchange = BucketExchange(
            parameters,
            self.group,
            algorithm=chosen.algorithm,
            exact=self.run.exact,
            compressor=self.compressor,
            overlap=self.overlap if context.size > 1 else "off",
        )
        measures = chosen.noise_scale and context.size > 1
        self.meter = NoiseMeter(parameters, self.group) if measures else None
        tunes = chosen.tune_buckets and self.overlap != "off"
        self.tuner = BucketTuner(TUNED) if tunes else None
        # nothing leaves early, so gradients and scalars can travel in one message
        self._single = self.compressor is None and self.overlap == "off"
        if self._single and on_host and chosen.algorithm == "auto":
            share_message(parameters, self.group)
        self._lengths = lengths(parameters)
        self._cut(self.tuner.current if self.tuner else bucket_bytes(chosen.bucket_mib))
        self._started = time.monotonic()

    def _cut(self, nbytes: int) -> None:
        """Cut the gradients into buckets of about `nbytes`."""
        if self.overlap == "off":
            length = len(self.parameters.message) if self._single else self.parameters.length
            buckets = [Bucket(0, length, "all gradients")]
        else:
            buckets = cut_buckets(self.parameters, self._lengths, nbytes)
        self.dispatcher = BucketDispatcher(buckets, self._send)

    # --- a step ---
    def on_gradients_ready(self, start: int, stop: int) -> None:
        if self.overlap != "off":
            self.dispatcher.ready(start)

    def _send(self, bucket: Bucket) -> None:
        if self.meter is not None:
            self.meter.add_own(self.parameters.gradients[bucket.start : bucket.stop])
        self.exchange.begin(bucket)

    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        scalars.write(self.parameters)
        self.queue_exchange()
        if self.tuner is not None:
            self._tune(self.tuner)
        self.sums = sums = StepScalars.read(self.parameters)
        if self.meter is not None and not sums.failed:
            self.meter.measure(sums)
        if not sums.failed and math.isfinite(sums.loss):
            update()
        return sums

    @property
    def queues(self) -> bool:
        """Also without what looks at gradients or at the time."""
        looks = self.compressor is not None or self.meter is not None or self.tuner is not None
        return self.group.stream_ordered and not looks

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True: all ranks apply the same update."""
        return True

    def begin_step(self) -> None:
        """All buckets are to be sent."""
        self.dispatcher.restart()

    @property
    def way(self) -> str:
        """Packets of a compressor are sent by the host."""
        packed = super().way and self.compressor is not None
        return "packed, through host memory" if packed else super().way

    def queue_exchange(self) -> None:
        """Sum what is left of the gradients, and the scalars behind them."""
        self.dispatcher.flush()
        self.exchange.finish()
        if not self._single:
            self._sum_scalars()

    def _sum_scalars(self) -> None:
        all_reduce(
            self.parameters.spare,
            comm=self.group,
            algorithm=self.options.algorithm,
            exact=self.run.exact,
            name="scalars",
        )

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
        """Also that of the compressor, and the measured gradient noise."""
        state = super().state()
        if self.compressor is not None:
            state.add("compression", self.compressor.state())
        if self.meter is not None:
            state.add("noise", self.meter.state())
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        if self.compressor is not None:
            saved = state.take_section("compression")
            unused = split_state(saved, self._bucket_names())  # other bucket sizes now
            self.compressor.load_state(saved)
            state.add("compression", unused)
            state.add("compression", saved)  # what it has left, under settings of its own
        if self.meter is not None:
            self.meter.load_state(state.take_section("noise"))

    def report(self) -> dict[str, Any]:
        return super().report() | (self.meter.report() if self.meter is not None else {})

    def report_sent(self) -> int:
        return self.sent + self.exchange.sent
