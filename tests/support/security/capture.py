"""A packet capture, which shows what a test's ranks send to each other."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager


class Capture:
    """All packets of a network interface while it runs."""

    def __init__(self, interface: str = "lo") -> None:
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
        self._socket.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
        self._socket.bind((interface, 0))
        self._socket.settimeout(0.2)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.packets: list[bytes] = []

    def _run(self) -> None:
        while not self._over.is_set():
            try:
                self.packets.append(self._socket.recv(1 << 17))
            except TimeoutError:
                continue

    @contextmanager
    def running(self) -> Iterator[None]:
        self._thread.start()
        try:
            yield
        finally:
            time.sleep(0.3)
            self._over.set()
            self._thread.join()
            self._socket.close()

    def has(self, what: bytes) -> bool:
        return any(what in packet for packet in self.packets)
