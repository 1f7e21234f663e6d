"""The files on which the README's guarantees rest, in groups with the paths of their tests."""


def _group(modules, tests):
    return (
        [f"mpidl/{name}.py" for name in modules.split()],
        [f"tests/unit/{name}" for name in tests.split()],
    )


TARGETS = [
    _group(
        "launch/supervisor/rule cluster/allocation",
        "launch/test_rule.py launch/test_outages.py cluster/test_allocation.py "
        "cluster/test_attempts.py",
    ),
    _group("collectives/api collectives/execute", "collectives/test_operations.py"),
    _group(
        "data/loading/sampler data/loading/loader",
        "data/loading data/test_first_window.py data/test_mixing.py",
    ),
    _group(
        "modeling/evaluate task/metrics",
        "task modeling/test_evaluate.py train/test_device_evaluation.py "
        "train/test_missing_targets.py",
    ),
    _group(
        "train/loop train/timetable train/state/saver train/state/restorer checkpoint/retention",
        "train/state train/test_timetable.py train/test_trainer.py train/test_going_on.py "
        "train/test_endurance.py train/test_resume_choice.py train/test_checkpoint_policy.py "
        "train/observers/test_callbacks.py checkpoint/test_checkpoint.py "
        "checkpoint/test_retention.py train/test_sealed_checkpoint.py "
        "train/feed/test_custom_datasets.py train/test_loop.py train/test_validation.py "
        "train/feed/test_order.py train/observers/test_audited.py",
    ),
    _group(
        "torch/state torch/resume/position",
        "torch/test_state_histories.py torch/test_state_restarts.py torch/test_optimizer_edits.py "
        "torch/test_state_kinds.py launch/test_identity.py torch/test_state_jobs.py "
        "torch/test_positions.py",
    ),
    _group(
        "data/prepare/appending data/prepare/growing/store data/prepare/growing/ledger "
        "data/prepare/growing/spool data/prepare/growing/journal data/prepare/growing/parts "
        "data/prepare/growing/placing data/prepare/growing/stripes",
        "data/prepare/test_growing.py data/prepare/test_writer_histories.py "
        "data/prepare/test_journal.py data/prepare/test_parts.py data/prepare/test_writer_files.py "
        "data/prepare/test_writer_direct.py data/prepare/test_writer_recovery.py",
    ),
]
