"""How much of the link `compress_gradients` hides behind the backward pass.

    sudo python benchmarks/slow_links/bench_overlap.py --json FILE [--models 1.8M 10M]

Two test hosts at 100 Mbit/s train a GPT at 4 bits. In turns with it, each trains the same model on
the same windows without any exchange, and without DDP. The floor is that training while as many
bytes cross a bare TCP socket in the background: the hosts' cores also carry and shape the packets.
A second run takes the link of PAROPT_LINK, which has no packets, and so no floor.
"""

import itertools
import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from harness.launching import launch, slowest
from harness.results import Result, Runs, runs_parser
from harness.timing import Bench
from slow_links.language_model import LENGTH, Text, loss_of_rank
from slow_links.methods import METHODS, Training

LINK = 1e8, 0.0
MODELS = {
    "1.8M": {"width": 192, "blocks": 4, "windows": 16},
    "10M": {"width": 384, "blocks": 6, "windows": 16},
}
UNTIMED, TIMED = 7, 2  # steps at the start, and in a turn
CHUNK = 1 << 17  # bytes


def backward_seconds(training: Training) -> float:
    """Return the median seconds of a backward pass."""
    starts, times = LENGTH * training.text.train[: training.windows], []
    for _ in range(5):
        loss = loss_of_rank(training.model, training.text.train, starts, dist.get_rank(), 2)
        began = time.perf_counter()
        loss.backward()
        times.append(time.perf_counter() - began)
    return slowest(median(times))


def connect() -> socket.socket:
    """Return a TCP connection between the two ranks."""
    host = os.environ["MASTER_ADDR"]
    with socket.create_server(("127.0.0.1" if dist.get_rank() else host, 0)) as server:
        port = [server.getsockname()[1]]
        dist.broadcast_object_list(port)
        return socket.create_connection((host, *port)) if dist.get_rank() else server.accept()[0]


def beside_traffic(training: Training, connection: socket.socket, nbytes: int) -> None:
    """Train for a turn, while so many bytes for each step travel in both directions."""
    outgoing, incoming = bytes(nbytes), bytearray(nbytes)

    def receive() -> None:
        for at in range(0, nbytes, CHUNK):  # a reader that waits would wake for each packet
            time.sleep(8 * CHUNK / LINK[0])
            connection.recv_into(memoryview(incoming)[at : at + CHUNK], 0, socket.MSG_WAITALL)

    with ThreadPoolExecutor(2) as pool:
        for _ in range(TIMED):
            transfers = pool.submit(connection.sendall, outgoing), pool.submit(receive)
            training.step()
            for transfer in transfers:
                transfer.result()


def time_steps(repeats: int, **sizes: int) -> Result:
    """Return the seconds of a step in every turn, with the exchange and without."""
    text, ways = Text.read(None), {"alone": "alone", "compress_gradients": "4 bits"}
    trainings = {way: Training(METHODS[ways[way]], 1e-3, 0, 800, text, **sizes) for way in ways}
    for training in trainings.values():
        training.run(UNTIMED)
    calls = {way: partial(training.run, TIMED) for way, training in trainings.items()}
    state = trainings["compress_gradients"].forward.compression
    nbytes = state.bytes_sent // UNTIMED
    if "PAROPT_LINK" not in os.environ:
        calls["floor"] = partial(beside_traffic, trainings["alone"], connect(), nbytes)
    waited = state.seconds_waited
    turns = Bench("steps", repeats, dist.barrier, slowest).measure(calls)
    return {
        "step_s": {way: [seconds / TIMED for seconds in each] for way, each in turns.items()},
        "link_s": 8 * nbytes / LINK[0],
        "waited_s": (state.seconds_waited - waited) / (TIMED * (repeats + 1)),
        "backward_s": backward_seconds(trainings["alone"]),
        "parameters": sum(param.numel() for param in trainings["alone"].model.parameters()),
        "repeats": repeats,
    }


def main() -> None:
    """Measure what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--repeats", type=int, default=21, help="turns of the steps")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    for name, emulated in itertools.product(options.models, (False, True)):
        case = MODELS[name] | {"emulated": emulated}
        runs.get(case, 2, partial(launch, time_steps, 2, LINK, repeats=options.repeats, **case))


if __name__ == "__main__":
    main()
