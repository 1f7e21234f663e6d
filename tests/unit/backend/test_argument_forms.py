"""A call means the same on a CPU and on a GPU, for any form of its arguments and in any thread."""

from concurrent.futures import ThreadPoolExecutor

import h5py
import numpy as np
import pytest

import mpidl
from mpidl import nn, optim
from mpidl.backend import select
from mpidl.errors import BackendError
from mpidl.nn.ownership import borrowing
from tests.gpu.mock_cupy.counters import counted
from tests.gpu.mock_cupy.settings import configured
from tests.ranks.gpus import fresh_gpus
from tests.support.devices import forms
from tests.support.models.layers import LAYERS

OF_LAYERS = [name for name in forms.CALLS if name.partition(" of ")[2] in LAYERS]
COMMON = [name for name in forms.CALLS if name not in OF_LAYERS or name.endswith(" of relu")]


@pytest.fixture
def gpu(gpu_ops):
    # Emulated tensor cores take seconds per call, and have their own tests.
    gpu_ops.fast_paths = gpu_ops.fast_paths | {"exact_convolution": False, "exact_attention": False}
    return gpu_ops


def list_differences(names, gpu):
    return list(forms.find_differences(forms.list_cases(names), mpidl.create_ops("numpy"), gpu))


@pytest.mark.ci
def test_all_forms_agree(gpu):
    assert list_differences(COMMON, gpu) == []


@pytest.mark.slow
@pytest.mark.parametrize("part", range(8))
def test_all_forms_agree_in_each_layer(gpu, part):
    assert list_differences(OF_LAYERS[part::8], gpu) == []


@pytest.mark.ci
@pytest.mark.parametrize("form", forms.ANYWHERE)
def test_the_writer_takes_device_arrays_as_host_arrays(gpu, form, tmp_path):
    def write(ops, reform):
        with mpidl.data.ShardWriter(tmp_path / "shards", overwrite=True) as writer:
            writer.append(x=reform(forms.draw(4, 3)), y=reform(forms.draw(4, 1)))
        [path] = (tmp_path / "shards").glob("**/*.h5")
        with h5py.File(path) as file:
            return file["x"][:], file["y"][:]

    names = f"host {form}", f"device {form}"
    outcomes = [forms.find_outcome(write, gpu, forms.ARRAYS[name]) for name in names]
    assert not forms.compare(*outcomes, form, is_valid=form in forms.VALID)


@pytest.mark.parametrize("classes", [3, 11])
@pytest.mark.parametrize("label", [11, 255, 2**32, 2**62])
def test_an_invalid_label_is_reported_without_a_wait(gpu, classes, label):
    loss, logits, labels = nn.CrossEntropy(gpu), forms.draw(2, classes), np.array([0, label])
    with pytest.raises(BackendError, match=str(label)):
        loss(logits, labels, 2)
    with counted() as counts:
        result = loss(logits, gpu.to_device(labels), 2)
    assert counts.launches == 1 and not counts.waits
    assert not result.gradient.get()[1].any()
    with pytest.raises(BackendError, match=str(label)):  # although the loss is never read
        loss(logits, labels * 0, 2)
    with counted() as counts:
        assert np.isfinite(loss(logits, labels * 0, 2).total)
    assert counts.waits.total() == 1


@pytest.mark.parametrize("invalid", [-1, 4, 2**32])
def test_an_invalid_id_changes_no_neighbor(ops, invalid):
    memory = ops.xp.zeros((6, 3), np.float32)
    with pytest.raises(BackendError, match=str(invalid)):
        ops.embedding_backward(memory[:1] + 1, ops.to_device(np.array([invalid])), memory[1:5])
        ops.synchronize()
    assert not ops.to_host(memory).any()


def test_a_graph_reports_an_invalid_id(gpu):
    model = forms.build(gpu, nn.Embedding(5, 4), (1,))
    ids = gpu.to_device(np.array([[1]]))
    replay = gpu.capture(lambda: model.forward(ids))
    ids += 4
    replay()
    with pytest.raises(BackendError, match="id 5"):
        gpu.synchronize()


def test_a_replay_repeats_the_copy_of_a_view():
    ops, outputs = mpidl.create_ops("numpy"), np.zeros((2, 4), np.float32)
    loss, results = nn.MSELoss(ops), []
    with borrowing:
        replay = ops.record(lambda: results.append(loss(outputs[:, ::2], np.zeros((2, 2)), 2)))
    outputs += 3
    replay()
    assert results[0].total == 18


def in_new_thread(function, *args, **options):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args, **options).result()


def train_in_threads(ops):
    model = in_new_thread(forms.build, ops, [nn.Dense(8, relu=True), nn.Dense(3)], (4,))
    optimizer = in_new_thread(optim.LAMB, model.parameters, ops)
    loss = in_new_thread(nn.CrossEntropy, ops, class_weights=(1, 2, 3))
    outputs, backward = in_new_thread(model.forward, forms.draw(3, 4), train=True)
    result = in_new_thread(loss, outputs, np.arange(3), 3)
    in_new_thread(backward, result.gradient)
    in_new_thread(optim.clip_by_global_norm, model.parameters, ops, 0.1)
    in_new_thread(optimizer.step, 0.1)
    in_new_thread(ops.synchronize)
    values = in_new_thread(lambda: ops.xp.abs(model.parameters.values))
    return [in_new_thread(lambda: result.total), *in_new_thread(ops.to_host, values)]


def test_each_call_finds_its_gpu_in_a_new_thread():
    with fresh_gpus("devices=2") as cupy:
        cupy.cuda.Device(1).use()
        ops = mpidl.create_ops("cupy")
        expected = train_in_threads(mpidl.create_ops("numpy"))
        with configured("full=0"):  # so that nothing can open it unnoticed
            np.testing.assert_allclose(train_in_threads(ops), expected, atol=1e-5)
            assert in_new_thread(mpidl.create_ops, "cupy").device == 1


def test_an_input_may_be_on_another_gpu(capsys):
    with fresh_gpus("devices=2") as cupy:
        x = cupy.ones((2, 4), np.float32)
        model = forms.build(mpidl.create_ops("cupy", 1), nn.Dense(3), (4,))
        expected = model.forward(np.ones((2, 4)))[0].get()
        np.testing.assert_array_equal(model.forward(x)[0].get(), expected)
    assert "arrays on GPU 0" in capsys.readouterr().err


def test_custom_loops_hear_of_tf32_once(capsys):
    select._notice_once.cache_clear()
    with fresh_gpus():
        assert mpidl.fleet.create_ops("cupy", tf32=True).tf32
        assert "tf32" not in capsys.readouterr().err
        assert not mpidl.fleet.create_ops("cupy").tf32 and not mpidl.create_ops("cupy").tf32
    assert capsys.readouterr().err.count("tf32=True") == 1
