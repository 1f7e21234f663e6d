"""A pseudo-spectral solver on the pencils of mpi4py-fft writes the fields of one process."""

import sys
from pathlib import Path

import numpy as np
import pytest

from tests.jobs.helpers import finish, start
from tests.support.data.simulations import read_dataset

pytestmark = pytest.mark.needs("solver")

SOLVER = Path(sys.prefix, "solver")
PROGRAM = f"""
import sys
sys.path.append({str(SOLVER)!r})
import numpy as np
from mpi4py import MPI
from mpi4py_fft import PFFT, newDistArray
from mpidl.data import FieldPart, ShardWriter
from mpidl.data.prepare import writer as shards
from mpidl.data.writing import choice
from mpidl.data.writing.direct import layout

choice.DIRECT_BYTES = layout.GROUP_BYTES = shards.MAX_CHUNK_BYTES = 6000
shape = (11, 12, 14)
fft = PFFT(MPI.COMM_WORLD, shape, planner_effort="FFTW_ESTIMATE")
u, spectrum = newDistArray(fft, False), newDistArray(fft, True)
waves = np.ix_(np.fft.fftfreq(11), np.fft.fftfreq(12), np.fft.rfftfreq(14))
decay = np.exp(-sum(k**2 for k in waves))[spectrum.local_slice()]
whole, first, plain = np.random.default_rng(0).uniform(-1, 1, shape), 0, []
with ShardWriter(sys.argv[1], append=True, direct=sys.argv[3] == "True") as writer:
    for saved in writer.resume(all_ranks=True):
        first = saved["step"]
        whole[tuple(slice(a, a + n) for a, n in zip(saved["at"], saved["u"].shape))] = saved["u"]
    u[:] = whole[u.local_slice()]
    for step in range(first, int(sys.argv[2])):  # the Allen-Cahn equation
        spectrum[:] = decay * fft.forward(u + 0.1 * (u - u**3))
        u[:] = fft.backward(spectrum.copy())
        writer.append_parts(
            u=FieldPart(u, u.local_slice(), u.global_shape),
            spectrum=FieldPart(spectrum, spectrum.substart, spectrum.global_shape),
        )
        writer.commit(step=step + 1, u=u, at=u.substart)
        plain.append(np.array(u))
if MPI.COMM_WORLD.size == 1:
    np.save(sys.argv[1], plain)
"""


@pytest.mark.slow
@pytest.mark.skipif(not SOLVER.exists(), reason="needs mpi4py-fft: scripts/setup.sh solver")
@pytest.mark.parametrize("direct", ["False", "True"])
def test_pencils_equal_one_process(direct, tmp_path):
    for name, ranks, steps in (("one", 1, 7), ("many", 4, 3), ("many", 3, 7)):
        job = finish(
            start(ranks, "python", "-c", PROGRAM, str(tmp_path / name), str(steps), direct)
        )
        assert job.status == 0, job.err
    expected = np.load(tmp_path / "one.npy")
    stored = read_dataset(tmp_path / "many")[0]
    np.testing.assert_allclose(stored["u"], expected, atol=1e-13)
    spectrum = np.fft.rfftn(expected, axes=(1, 2, 3), norm="forward")
    np.testing.assert_allclose(stored["spectrum"] @ [1, 1j], spectrum, atol=1e-13)
