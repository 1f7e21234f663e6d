"""Retrain a model from its provenance bundle and compare the parameters bit for bit.

Run it under mpirun with any rank count that gives bitwise identical results (see
docs/reference/reproducibility.md). Changes in code, data and environment are reported first. The
exit status is 1 if any parameter differs.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.base.files.decoding import decode_json
from mpidl.base.log import current_writer, logger, print_line, print_messages
from mpidl.cli.arguments import Overrides, TrustedFiles
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import Context, init
from mpidl.storage.settings import open_channel, site_security

if TYPE_CHECKING:
    from mpidl.cli.provenance import Provenance
    from mpidl.config import Config

SHOWN = 5  # names of parameters that differ


class ReproduceCommand(Command, frozen=True):
    """Options of `mpidl reproduce`.

    Attributes:
        bundle: A file written by 'mpidl bundle'.
        output: Folder of the new run, in place of train.output.
        overrides: Override one setting, for example if the data has moved: data.train=/new/place.
        overwrite: Delete an earlier run in the output folder.
    """

    ACCESS = Duty(ranks=True)

    bundle: Annotated[Path, Positional()]
    output: Annotated[str, Flag(metavar="FOLDER")]
    trusted: TrustedFiles = ()
    overrides: Overrides = ()
    overwrite: bool = False

    def run(self) -> JsonObject:
        """Train again and compare. Collective."""
        from mpidl import checkpoint as ckpt
        from mpidl.cli.provenance import digests
        from mpidl.train.trainer import Trainer

        context = init()
        with print_messages(enabled=context.is_root):
            provenance = _read(self, context)
            config, context = _configure(provenance, self, context)
            trainer = Trainer(config, context, say=current_writer())
            changes = context.on_root(
                lambda: _changes(provenance, trainer.saver.origin), "comparing", list[str]
            )
            for text in changes:
                logger.status(f"differs: {text}")
            if context.is_root:
                _note_rank_counts(provenance, context.size)
        trainer.prepare(overwrite=self.overwrite)
        result = trainer.run()
        trainer.close()
        new = Path(str(result.checkpoint))
        now = context.on_root(
            lambda: digests(ckpt.read_checkpoint(new)), f"reading {new}", dict[str, str]
        )
        then = provenance.arrays
        wrong = sorted(name for name in {*then, *now} if then.get(name) != now.get(name))
        if context.is_root and result.stopped:
            print_line("stopped by a signal before the end: nothing can be compared")
        elif context.is_root and not self.json:
            _print(wrong, len(then), changes)
        equal = not wrong and not result.stopped
        return {
            "equal": equal,
            "differ": wrong,
            "changes": changes,
            "checkpoint": str(new),
            "status": 0 if equal else 1,
        }


def _read(args: ReproduceCommand, context: Context) -> Provenance:
    """Verify the bundle on rank 0 and return its provenance. Collective."""
    import msgspec

    from mpidl.cli.provenance import Provenance, open_bundle

    def read() -> tuple[bytes, str]:
        trusted = site_security().choose(trusted=args.trusted).load_trusted()
        provenance, signatory = open_bundle(args.bundle, trusted)
        return msgspec.json.encode(provenance), signatory.name

    encoded, name = context.on_root(read, f"reading {args.bundle}", tuple[bytes, str])
    provenance = decode_json(encoded, Provenance)
    logger.status(
        f"step {provenance.chosen.step} of {provenance.subject[0].name}, signed by {name}"
    )
    return provenance


def _configure(
    provenance: Provenance, args: ReproduceCommand, context: Context
) -> tuple[Config, Context]:
    """Build the configuration, enforce the site's security settings, and connect. Collective."""
    site = site_security(context)
    with context.fail_together("reading the configuration"):
        config = _configuration(provenance, args).within(site)
    return config, open_channel(context, config.security.channel, agreed=config.to_tree())


def _configuration(provenance: Provenance, args: ReproduceCommand) -> Config:
    """Return the bundle's configuration, set to stop at the bundle's step, without [security]."""
    from mpidl.base.files.paths import expand_settings
    from mpidl.base.usercode.allowed import distrust
    from mpidl.config import build_config
    from mpidl.config.inputs import EXPANDED
    from mpidl.config.load import override
    from mpidl.migrations.run_settings import open_stored

    chosen = provenance.chosen
    tree = distrust(open_stored(chosen.configuration, provenance.jobs[-1].environment.get("mpidl")))
    tree.pop("security", None)
    tree["data"] = {"read_bytes": 0} | tree.get("data", {})  # absent if the windows did not grow
    given = {override(tree, text): text for text in args.overrides}
    tree = expand_settings(tree, (setting for setting in EXPANDED if setting in given))
    tree["train"] = tree.get("train", {}) | {"output": args.output, "max_steps": chosen.step}
    return build_config(tree, str(args.bundle), given)


def _changes(provenance: Provenance, now: Any) -> list[str]:
    """Describe the differences between the recorded job and this job."""
    jobs = provenance.jobs
    several = [f"the run had {len(jobs)} different jobs"] if len(jobs) > 1 else []
    return several + jobs[-1].differences(now)


def _note_rank_counts(provenance: Provenance, ranks: int) -> None:
    """Name the run's rank counts before the training, unless all are the same as this job's."""
    recorded = sorted({job.ranks for job in provenance.jobs})
    if recorded != [ranks]:
        logger.notice(
            f"the run used {' and '.join(map(str, recorded))} rank(s), and this job has {ranks}; "
            "the bits are then equal only under the conditions in docs/reference/reproducibility.md"
        )


def _print(wrong: list[str], count: int, changes: list[str]) -> None:
    if not wrong:
        print(f"equal: all bits of {count} parameters and states")
        return
    more = ", ..." if len(wrong) > SHOWN else ""
    reason = "; ".join(changes) or "nothing that is recorded has changed: is the strategy exact?"
    print(f"NOT EQUAL: {len(wrong)} of {count} differ ({', '.join(wrong[:SHOWN])}{more}); {reason}")
