"""The protocol's protobuf classes, built at run time from the descriptors in this package.

They use a private descriptor pool, to avoid clashes with a Triton client in the same process.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from mpidl.base.extras import load_extra

DESCRIPTORS = Path(__file__).with_name("open_inference.binpb")
SERVICE = "inference.GRPCInferenceService"


@cache
def load_messages() -> Any:
    """Return a namespace of all message classes, with the service descriptor as `.service`.

    Raises:
        PlatformError: protobuf is not installed.
    """
    descriptor_pb2 = load_extra("google.protobuf.descriptor_pb2", "serving")
    descriptor_pool = load_extra("google.protobuf.descriptor_pool", "serving")
    message_factory = load_extra("google.protobuf.message_factory", "serving")
    pool = descriptor_pool.DescriptorPool()
    messages = SimpleNamespace()
    files = descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file
    for file in files:
        pool.Add(file)
        for message in file.message_type:
            descriptor = pool.FindMessageTypeByName(f"{file.package}.{message.name}")
            setattr(messages, message.name, message_factory.GetMessageClass(descriptor))
    messages.service = pool.FindServiceByName(SERVICE)
    return messages
