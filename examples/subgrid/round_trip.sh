#!/bin/bash
# From a Fortran solver's fine runs to a closure for coarse runs. Run it in a copy of this folder.
set -euo pipefail
# The solver needs the launcher of its own MPI, which may not be the MPI of mpidl's environment.
compiler=$(command -v mpif90) || { echo "mpif90 is missing: load an MPI with Fortran" >&2; exit 1; }
solve=("$(dirname "$compiler")/mpirun" -n "${RANKS:-2}")

echo "== 1. Fine runs write the coarse velocity and its subgrid term"
mpif90 -O2 solver.F90 -o solver
for seed in 1 2 3 4 5 6; do "${solve[@]}" ./solver 128 $seed train$seed.bin; done

echo "== 2. mpidl learns that term with a local model"
fields=(--open fields.py:read_snapshots --dim sample --feature u --feature v
    --label subgrid_u --label subgrid_v)
mpidl shard train[1-5].bin "${fields[@]}" --out data/train
mpidl shard train6.bin "${fields[@]}" --out data/validation
mpidl init data --halo 3 --out subgrid.toml
mpirun -n 2 mpidl train subgrid.toml --set model.pad_mode=circular --set train.epochs=40

echo "== 3. The model returns to the solver"
mpidl export runs/subgrid net.c --loadable
cc -O2 -c net.c
mpif90 -O2 -DCLOSURE net_mod.f90 solver.F90 net.o -o closed_solver

echo "== 4. New initial conditions"
for seed in 7 8; do
    "${solve[@]}" ./solver 128 $seed fine$seed.bin
    "${solve[@]}" ./solver 32 $seed coarse$seed.bin
    "${solve[@]}" ./closed_solver 32 $seed closure$seed.bin
    python fields.py fine$seed.bin coarse$seed.bin closure$seed.bin
done
