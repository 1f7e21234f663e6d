"""The files on which the README's guarantees rest, in groups with the paths of their tests."""

from tests.paths import ROOT


def _list_sources(name):
    """Return the file of a module, or all files of a package."""
    files = sorted((ROOT / "mpidl" / name).rglob("*.py"))
    return [str(file.relative_to(ROOT)) for file in files] or [f"mpidl/{name}.py"]


def _group(modules, tests):
    return (
        [path for name in modules.split() for path in _list_sources(name)],
        [f"tests/unit/{name}" for name in tests.split()],
    )


TARGETS = [
    _group(
        "launch/supervisor/rule cluster/allocation",
        "launch/test_rule.py launch/test_outages.py cluster/test_allocation.py "
        "cluster/test_attempts.py",
    ),
    _group(
        "collectives/api collectives/execute collectives/plans",
        "collectives/test_operations.py collectives/test_algorithms.py",
    ),
    _group(
        "data/loading/sampler data/loading/loader",
        "data/loading data/test_first_window.py data/test_mixing.py",
    ),
    _group(
        "assembly/evaluate task/metrics",
        "task assembly/test_evaluate.py train/test_device_evaluation.py "
        "train/test_missing_targets.py",
    ),
    _group(
        "train/loop train/timetable train/state/saver train/state/best train/state/output_folder "
        "train/state/restorer checkpoint/retention",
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
        "data/writing data/schema/unpublished data/schema/writer_record base/files/heartbeat "
        "base/files/interpreter",
        "data/writing/test_growing.py data/writing/test_writer_histories.py "
        "data/writing/test_journal.py data/writing/test_parts.py "
        "data/writing/test_writer_files.py data/writing/test_writer_direct.py "
        "data/writing/test_writer_recovery.py data/writing/test_placing.py "
        "base/files/test_early_sync.py base/files/test_durability.py "
        "data/writing/test_coordinates_once.py",
    ),
    _group(
        "sync/asynchronous sync/synchronous/averaging sync/synchronous/gossip "
        "sync/synchronous/local_sgd inference/jobs/counter",
        "sync inference/jobs/test_counter.py inference/jobs/test_shares.py",
    ),
    _group("fleet", "fleet"),
    _group("task/rounding", "train/state/test_rewritten_data.py fleet/test_state.py"),
    _group(
        "data/staging",
        "data/staging data/storage/test_pieces.py base/files/test_early_sync.py "
        "base/files/test_durability.py",
    ),
    _group(
        "distributed/paddle/calls distributed/paddle/spelling distributed/paddle/tasks",
        "collectives/test_paddle_calls.py",
    ),
    _group(
        "comm/polling comm/thread_level base/files/memory",
        "comm/test_polling.py comm/test_thread_level.py base/files/test_memory_file.py",
    ),
    _group(
        "importers/formats/joined data/storage/arrays/blank_rows data/sources/grids/space "
        "config/suggest/fields assembly/baselines/groups task/constants report/causes",
        "importers/planning/test_joining.py importers/common/test_bad_chunks.py "
        "report/test_curves.py assembly/fields/test_sweeps.py assembly/test_groups.py "
        "train/state/test_rewritten_data.py assembly/fields/test_staggered.py",
    ),
    _group(
        "inference/any_model inference/copies migrations/recovery/inputs inference/export/grid "
        "assembly/lock assembly/handbuilt/disclosure nn/dtypes nn/printing api/rendering "
        "models/weights/state_dicts base/files/weight_index backend/subnormals",
        "inference/test_copies.py inference/test_export_grid.py inference/test_untrained.py "
        "assembly/test_disclosure.py nn/test_printing.py api/test_rendering.py models/weights "
        "optim/test_subnormals.py base/files/test_weight_index.py nn/test_dtypes.py "
        "inference/test_trained_threads.py migrations/test_recovered_inputs.py "
        "assembly/test_lock.py",
    ),
    _group(
        "launch/copies launch/paddle launch/remedies",
        "launch/test_copies.py launch/test_remedies.py",
    ),
]
