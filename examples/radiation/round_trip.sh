#!/bin/bash
# From a Fortran solver to its surrogate, and back. Run it in a copy of this folder.
set -euo pipefail
# The solver needs the launcher of its own MPI, which may not be the MPI of mpidl's environment.
compiler=$(command -v mpif90) || { echo "mpif90 is missing: load an MPI with Fortran" >&2; exit 1; }
solve=("$(dirname "$compiler")/mpirun" -n 2)

echo "== 1. The solver writes its own files"
mpif90 -O3 -march=native solver.F90 -o solver
for peak in 1600 2600; do "${solve[@]}" ./solver $peak; done

echo "== 2. mpidl reads them, and trains with the ring"
mpirun -n 2 mpidl shard peak{1600,2600}-*.rad --open readers.py:read_cells \
    --feature temperature --feature soot --label emission --split 0.9,0.1 --out data
mpidl init data --out radiation.toml
# In float32, Newton's method would stall at 7 digits. The emission is nearly a power law.
mpirun -n 2 mpidl train radiation.toml --set train.precision=float64 --set sync.algorithm=ring \
    --set 'data.log=["temperature", "soot", "emission"]'

echo "== 3. The model returns to the solver"
mpidl export runs/radiation net.c
cc -O2 -c net.c
mpif90 -O3 -DSURROGATE net_mod.f90 solver.F90 net.o -o fast_solver

echo "== 4. A new case: with the spectrum, then with the surrogate"
"${solve[@]}" ./solver 2100
"${solve[@]}" ./fast_solver 2100

echo "== 5. A case that begins outside the training range"
"${solve[@]}" ./solver 4000
"${solve[@]}" ./fast_solver 4000
