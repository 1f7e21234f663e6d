"""With this folder on PYTHONPATH, MPIDL_TEST_DEVICE gives PyTorch the emulated GPU."""

import os

if "MPIDL_TEST_DEVICE" in os.environ:
    from tests.gpu import mock_torch

    mock_torch.install(os.environ["MPIDL_TEST_DEVICE"])
