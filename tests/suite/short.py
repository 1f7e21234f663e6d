"""The tests of `make test`: the core tests of these subjects, without PyTorch or SLURM."""

# Folders, files and functions below tests/
SUBJECTS = {
    "shards": """
        unit/data/schema unit/data/storage unit/data/test_dataset.py
        unit/data/loading/test_loader.py unit/data/loading/test_sampler.py
        unit/data/loading/test_drawn_epochs.py unit/data/loading/test_members.py
        unit/data/loading/test_poisson.py unit/data/loading/test_dealing.py
        unit/data/writing/test_parts.py unit/data/writing/test_writer_direct.py
        ranks/data/test_commits.py ranks/data/test_shard_writer.py ranks/data/test_sharding.py
        """,
    "kernels, in C, in NumPy and on the mock GPU": """
        unit/backend unit/nn/test_layers.py unit/nn/test_gradients.py unit/optim
        """,
    "the ring and the other collectives": """
        unit/collectives/test_algorithms.py unit/collectives/test_schedules.py
        unit/collectives/test_operations.py
        ranks/collectives/test_collectives.py ranks/collectives/test_mpi_calls.py
        ranks/collectives/test_pieces.py
        """,
    "examples/minimal": "jobs/manual/test_minimal.py",
    "checkpoints, and a killed and resumed job": """
        unit/checkpoint jobs/training/test_train.py unit/train/test_drawn_runs.py
        unit/fleet/test_state.py::test_a_drawn_loop unit/fleet/test_state.py::test_a_kill_at_any
        ranks/state/test_snapshot.py ranks/state/test_reading_together.py
        """,
    "strategies": """
        unit/sync/test_compressed.py ranks/strategies/test_strategies.py
        ranks/strategies/test_guarantees.py ranks/strategies/test_fleet.py
        ranks/strategies/test_robust.py
        """,
    "prediction": "unit/inference/results ranks/data/test_gathered_results.py",
    "serving": "jobs/serving/test_serve.py",
    "encryption": """
        unit/data/test_sealed.py unit/security/sealing unit/security/channel
        ranks/collectives/test_secure_ranks.py ranks/state/test_sealed_checkpoint.py
        """,
}
# Files and functions among those that need PyTorch. CI fails if a test skips for lack of it.
LEFT_OUT = """
    unit/backend/test_torch_ops.py
    unit/backend/test_select.py::test_a_pytorch_module_does_not_train_beside_allocated_gpus
    ranks/collectives/test_secure_ranks.py::test_tensors_do_not_bypass_the_encryption
    unit/collectives/test_operations.py::test_calls_are_compared_as_documented
    unit/collectives/test_operations.py::test_only_plain_sums_of_tensors_skip_the_checks
    unit/optim/test_optimizers.py::test_lbfgs_takes_the_steps_of_pytorch
    unit/optim/test_schedules.py
    """


def is_short(nodeid):
    """Return whether a test, or the path of a test file, belongs to `make test`."""
    name = nodeid.removeprefix("tests/")
    chosen = tuple(" ".join(SUBJECTS.values()).split())
    if "::" not in name:
        chosen = tuple(entry.partition("::")[0] for entry in chosen)
    return name.startswith(chosen) and not name.startswith(tuple(LEFT_OUT.split()))
