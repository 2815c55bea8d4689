"""The controls of driver.cpp, the stand-in for NVIDIA's driver."""

import ctypes
from ctypes import c_size_t

FAULTS = ["none", "refuses image", "refuses launch", "breaks context"]


class Driver:
    """Its items are the variables of the stand-in."""

    def __init__(self, path):
        self.library = ctypes.CDLL(path)
        self.library.stand_in_next_touched.restype = c_size_t

    def __getitem__(self, name):
        return c_size_t.in_dll(self.library, f"stand_in_{name}")

    def allow(self, address, size):
        """Let kernels access this memory; with a size of 0 no longer."""
        self.library.stand_in_allow(c_size_t(address), c_size_t(size))

    def touched(self):
        """Return the allocations that the last launch has accessed."""
        return list(iter(self.library.stand_in_next_touched, 0))
