"""CUDA's streams and PyTorch's allocator, for tensors of the host.

All work runs at once, but each stream knows which work of the others it has waited for. The
allocator gives a freed block at once to the next tensor of the stream that allocated it. So it is a
fault if another stream uses a block before its allocation, or may still use it when it is freed.
"""

import contextlib
import itertools
import sys
import time
import traceback
import weakref
from collections import Counter
from types import SimpleNamespace

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from paropt_hpc.torch.compression import ddp, hsdp
from paropt_hpc.torch.compression import streams as lanes

READING = {"_local_scalar_dense", "equal", "nonzero", "masked_select"}


class Moment:
    """`seen` counts the operations of each stream that are done by then; `ms` is a virtual time."""

    def __init__(self):
        self.seen, self.ms = Counter(), 0.0

    def wait_stream(self, other):
        self.seen |= other.seen | HOST.seen
        self.ms = max(self.ms, other.ms, HOST.ms)

    def synchronize(self):
        Streams.waits += 1
        HOST.wait_stream(self)


HOST = Moment()


class Stream(Moment):
    handles = itertools.count(1 << 40)  # too large for a C int

    def __init__(self, device=None, priority=0):
        super().__init__()
        self.cuda_stream, self.priority = next(self.handles), priority

    def work(self, ms=0):
        """Queue an operation, and return its number."""
        self.ms = max(self.ms, HOST.ms) + ms
        self.seen[self] += 1
        return self.seen[self]

    def follows(self, other, number):
        return max(self.seen[other], HOST.seen[other]) >= number


class Event(Moment):
    """Its time is the virtual one, plus that of the host times `pace`."""

    pace = 1.0

    def __init__(self, enable_timing):
        super().__init__()
        assert enable_timing

    def record(self, stream):
        self.wait_stream(stream)
        self.milliseconds = self.ms + 1000 * self.pace * time.perf_counter()

    def elapsed_time(self, later):
        assert HOST.seen >= self.seen | later.seen
        return later.milliseconds - self.milliseconds


def storages(tree):
    plain = (one for one in tree_leaves(tree) if type(one) in (torch.Tensor, torch.nn.Parameter))
    found = (one.untyped_storage() for one in plain if not one.is_sparse)
    return {one.data_ptr(): one for one in found if one.nbytes()}


class Streams(TorchDispatchMode):
    """What the package uses of torch.cuda. As a context it tracks all tensors."""

    Stream, Event, waits = Stream, Event, 0

    def __init__(self):
        super().__init__()
        self.current = self.main = Stream()
        self.faults, self.is_broken, self._blocks = [], lambda: False, {}

    def get_device_properties(self, device):
        return SimpleNamespace(multi_processor_count=1)

    def current_stream(self, device):
        return self.current

    @contextlib.contextmanager
    def stream(self, stream):
        before, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = before

    def synchronize(self, device):
        Streams.waits += 1
        if self.is_broken():
            raise RuntimeError("CUDA error: unspecified launch failure")

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        given, result = storages((args, kwargs)), operation(*args, **kwargs or {})
        name = operation.overloadpacket.__name__
        leaves = name == "_to_copy" and "device" in kwargs  # stands for a copy to the host
        if not operation.is_view:
            number = self.use(given)
            for address, storage in storages(result).items():
                if address not in given and not leaves:
                    block = SimpleNamespace(owner=self.current, born=number, uses={})
                    self._blocks[address] = block
                    weakref.finalize(storage, self._free, address, block)
        if name in READING or leaves:
            HOST.wait_stream(self.current)
        return result

    def use(self, addresses):
        """Queue an operation on these blocks."""
        number = self.current.work()
        for block in filter(None, map(self._blocks.get, addresses)):
            block.uses[self.current] = number
            if not self.current.follows(block.owner, block.born):
                self._fault("used before its allocation")
        return number

    def _free(self, address, block):
        if self._blocks.get(address) is block:
            del self._blocks[address]
        if not all(itertools.starmap(block.owner.follows, block.uses.items())):
            self._fault("freed while another stream uses it")

    def _fault(self, text):
        self.faults.append(f"memory is {text}:\n{''.join(traceback.format_stack(limit=12))}")

    def join_after_backward(self, *kept):
        """Let the main stream wait for the current one's work so far; keep tensors till then."""
        (moment := Moment()).wait_stream(self.current)
        torch.autograd.Variable._execution_engine.queue_callback(
            lambda kept=kept: self.main.wait_stream(moment)
        )


def install(patch):
    """Give the host streams, which DDP and FSDP2 treat as on a GPU."""
    streams, of_fsdp, end, reduce = Streams(), Stream(), ddp._Bucket.end, hsdp._Reducer.reduce

    def end_bucket(bucket):
        end(bucket)
        streams.join_after_backward()

    def reduce_beside_backward(*arguments):
        of_fsdp.wait_stream(streams.current)
        with streams.stream(of_fsdp):
            reduce(*arguments)
            streams.join_after_backward(arguments)

    for name, module in list(sys.modules.items()):
        if name.startswith("paropt_hpc.torch") and "streams_of" in vars(module):
            patch.setattr(module, "streams_of", lambda device: streams)
    patch.setattr(lanes, "is_host", lambda device: False)
    patch.setattr(ddp._Bucket, "end", end_bucket)
    patch.setattr(hsdp._Reducer, "reduce", reduce_beside_backward)
    return streams
