"""The doctor's findings for Cray MPICH, Slingshot, containers and GPUs of other vendors."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from mpidl.backend import select
from mpidl.cluster.doctor import site
from mpidl.cluster.doctor.examine import check_gpu, check_hdf5, check_mpirun
from mpidl.comm.vendor import MpiVersion, identify_library

pytestmark = pytest.mark.ci

CRAY = identify_library("MPICH", (3, 4), "MPI VERSION : CRAY MPICH version 8.1.28.2 (ANL base 3.4)")
MPICH = MpiVersion("MPICH", (5, 0, 2))


def states(library=CRAY, *loaded):
    return {finding.name: finding.state for finding in site.check_site(library, loaded)}


@pytest.mark.parametrize(
    ("enabled", "library", "state"),
    [
        ("1", "gtl_cuda", "ok"),
        ("1", "gnu", "problem"),
        ("0", "gtl_hsa", "note"),
        ("0", "gnu", "ok"),
    ],
)
def test_gpu_transport_layer_needs_its_variable(monkeypatch, enabled, library, state):
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", enabled)
    assert states(CRAY, f"/opt/cray/libmpi_{library}.so")["Cray GTL"] == state


def test_old_cray_mpich_on_arm(monkeypatch):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    assert not CRAY.is_tested and "Cray threads" in states()
    assert "Cray threads" not in states(MpiVersion("Cray MPICH", (8, 1, 30)))


@pytest.mark.parametrize(("vendor", "library"), [("NVIDIA", "nccl"), ("AMD", "rccl")])
def test_slingshot_needs_the_network_plugin(tmp_path, monkeypatch, vendor, library):
    for name in ("SLINGSHOT", vendor):
        monkeypatch.setattr(site, name, tmp_path)
    monkeypatch.setattr(site, "find_library", lambda name: None)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    assert states()[f"{library.upper()} plugin"] == "note"
    (tmp_path / f"lib{library}-net-ofi.so").touch()
    assert states()[f"{library.upper()} plugin"] == "ok"


def test_bundled_mpi_and_container(monkeypatch):
    bundled = str(Path(sys.prefix).resolve() / "lib/libmpi.so.12")
    monkeypatch.setenv("LOADEDMODULES", "compiler/1:mpi4py/4")
    assert "site's MPI" not in states(MPICH, bundled)
    monkeypatch.setenv("LOADEDMODULES", "gcc/12:cray-mpich/8.1.28")
    monkeypatch.setenv("APPTAINER_CONTAINER", "/images/mpidl.sif")
    assert states(MPICH, bundled).keys() >= {"site's MPI", "container"}


@pytest.mark.needs("mpi mpich@5.0.2")
def test_srun_replaces_mpirun(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: name if name == "srun" else None)
    assert check_mpirun(MPICH).state == "ok"


def test_failed_mpi_is_not_blamed_on_h5py():
    assert not check_hdf5({"error": "no libmpi"})[0].advice


@pytest.mark.parametrize(("number", "vendor"), [("0x1002", "AMD"), ("0x8086", "Intel")])
def test_other_gpus_get_no_cuda_advice(tmp_path, monkeypatch, number, vendor):
    (tmp_path / "renderD128/device").mkdir(parents=True)
    (tmp_path / "renderD128/device/vendor").write_text(f"{number}\n")
    for name in ("DRM", "DEVICES"):
        monkeypatch.setattr(select, name, tmp_path)
    monkeypatch.setitem(sys.modules, "cupy", None)
    modules, built_in = check_gpu()
    for finding in modules, built_in:
        assert vendor in finding.value and "cuda" not in finding.advice.lower()
    (tmp_path / "nvidiactl").touch()
    assert "cuda" in check_gpu()[-1].advice
