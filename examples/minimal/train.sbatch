#!/usr/bin/env bash
# After `make setup data`, submit this from the root of the clone:
#     sbatch examples/minimal/train.sbatch
# Options before the file name go to SLURM, such as --nodes=2 or --gpus-per-node=2, and those after
# it to train.py. For a job that saves and is requeued: mpidl submit examples/minimal/run.toml
#SBATCH --job-name=minimal
#SBATCH --ntasks-per-node=2
#SBATCH --time=10
#SBATCH --output=minimal-%j.out
set -eo pipefail
source .venv/bin/activate
# mpirun starts one rank for each task of the allocation.
mpirun python examples/minimal/train.py "$@"
