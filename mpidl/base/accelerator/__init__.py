"""PyTorch's accelerator: NVIDIA and AMD GPUs (device type "cuda"), or Intel GPUs ("xpu").

* `gpus`: finds, selects and describes the rank's GPU.
* `streams`: the streams and events of a device.
* `array`: `TensorArray`, which gives a tensor the interface of a NumPy array.
* `checksums`: fast checksums of tensors.

The first three import PyTorch when they are used, not when they are imported. Everything also works
with the device "cpu", so that tests run the same code without a GPU.

Concepts and the modules that own them:

* The rule that selects a CuPy GPU; the backend that a process has got: `process.py`.
* PyTorch's GPU: kind, selection, streams; device tensors as arrays: `mpidl/base/accelerator`.
"""
