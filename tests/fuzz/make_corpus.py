"""Write small valid inputs of fuzz_decoders.cpp, from which the fuzzer starts."""

import struct
from pathlib import Path

import numpy as np

from paropt_hpc.kernels import block_sync, delta, few_bits, index_codec, message, quantize
from paropt_hpc.kernels.index_codec import Codec
from paropt_hpc.kernels.quantize import ValueType

CORPUS = Path(__file__).parent / "corpus"


def write_blocks() -> None:
    """Write the records of a whole block and a short one, at several densities."""
    rng, n = np.random.default_rng(1), 4096 + 700
    kinds = {7: ValueType.FLOAT32, 256: ValueType.QSGD4, 1100: ValueType.INT8, 4096: ValueType.SIGN}
    for kept, kind in kinds.items():
        code = block_sync.Code(kept, kind)
        out = np.empty(code.nbytes(n), np.uint8)
        block_sync.reselect(rng.standard_normal(n, np.float32), [], code, code, out)
        head = struct.pack("<BBHH", 6, kind - 1, kept, n)
        (CORPUS / f"blocks-{kind.name.lower()}-{n}-{kept}").write_bytes(head + out.tobytes())


def write_deltas() -> None:
    """Write the first message of a sender, in both precisions."""
    for kind, dtype in (252, np.dtype("f4")), (251, np.dtype("f8")):
        source = np.random.default_rng(2).standard_normal(300, dtype)
        error, new_error = np.zeros((2, 512), f"u{dtype.itemsize // 2}")
        out = np.empty(delta.nbytes(300, dtype), np.uint8)
        delta.encode(source, np.zeros(512, dtype), error, np.zeros(512, "u2"), out, new_error)
        (CORPUS / f"changes-{dtype}").write_bytes(struct.pack("<BBH", kind, 0, 299) + out.tobytes())


def main() -> None:
    """Write one input per decoder and encoding."""
    CORPUS.mkdir(exist_ok=True)
    write_blocks()
    write_deltas()
    rng = np.random.default_rng(0)
    # Two Elias-Fano indices of 40 low bits, of which the first one is beyond 32 bits.
    head = struct.pack("<BBQIBBB", 0, Codec.ELIAS_FANO - 1, 100, 2, 0, 0, 0)
    lows = (2**32 + 5).to_bytes(5, "little") + (7).to_bytes(5, "little")
    (CORPUS / "indices-beyond").write_bytes(head + struct.pack("<H", 40 << 10 | 1) + lows + b"\3")
    for n, k in ((100, 7), (6000, 1100)):
        indices = np.sort(rng.choice(n, k, replace=False)).astype(np.uint32)
        values = rng.standard_normal(k).astype(np.float32)
        for codec in (codec for codec in Codec if codec is not Codec.FULL):
            name = f"{codec.name.lower()}-{n}-{k}"
            data = index_codec.encode(indices, n, codec).tobytes()
            head = struct.pack("<BBQIBBB", 0, codec - 1, n, k, 0, 0, 0)
            (CORPUS / f"indices-{name}").write_bytes(head + data)
            body = message.encode(indices, values, n, codec=codec).tobytes()
            (CORPUS / f"message-{name}").write_bytes(b"\3" + body)
        for kind in list(ValueType)[2:]:
            name = f"{kind.name.lower()}-{n}-{k}"
            sent = quantize.encode(values, kind)
            head = struct.pack("<BBHB", 1, kind - 1, k, 0)
            (CORPUS / f"values-{name}").write_bytes(head + sent.data.tobytes())
            body = message.encode(indices, sent, n).tobytes()
            (CORPUS / f"message-{name}").write_bytes(b"\3" + body)
            body = message.encode(None, sent, k).tobytes()
            (CORPUS / f"message-full-{kind.name.lower()}-{k}").write_bytes(b"\3" + body)
            head = struct.pack("<BBQ", 4, kind - 3 + 6 * 22, 7)  # above 128: with a residual
            (CORPUS / f"quantise-{name}").write_bytes(head + values.tobytes())
        wide = values.astype(np.float64)
        for plain in (values, wide):
            body = message.encode(indices, plain, n).tobytes()
            (CORPUS / f"message-{plain.dtype}-{n}-{k}").write_bytes(b"\3" + body)
            body = message.encode(None, plain, k).tobytes()
            (CORPUS / f"message-full-{plain.dtype}-{k}").write_bytes(b"\3" + body)
        head = struct.pack("<BBQIBBB", 0, Codec.FULL - 1, k, k, 0, 0, 0)
        (CORPUS / f"indices-full-{k}").write_bytes(head)
        gaps = np.minimum(np.diff(indices), 255).astype(np.uint8).tobytes()
        (CORPUS / f"choice-{n}-{k}").write_bytes(b"\5\3" + gaps)
    gradient = np.random.default_rng(0).standard_normal(300, np.float32)
    for number, bits in enumerate(few_bits.BITS):
        out = np.empty(few_bits.nbytes(300, bits), np.uint8)
        few_bits.encode(gradient, *np.zeros((2, few_bits.padded(300)), np.uint16), bits, out)
        head = struct.pack("<BBHB", 255, number, 299, 100)
        (CORPUS / f"few-bits-{bits}").write_bytes(head + out.tobytes())
    for damages in 0, 2, 128:  # from 128 on, the gradient has any bits
        head = bytes([254, 130, 36, 3, 5, damages, 20])
        (CORPUS / f"low-rank-{damages}").write_bytes(head + gradient[:50].tobytes())
    for scheme in range(5):
        head = bytes([253, 99, scheme, 9, 0, scheme, scheme])
        (CORPUS / f"sparse-allreduce-{scheme}").write_bytes(head + gradient[:20].tobytes())
    for first, dtype in (250, "float32"), (249, "float64"):
        head = bytes([first, 13, 11, 12, 2])
        (CORPUS / f"tolerance-{dtype}").write_bytes(head + gradient[:19].astype(dtype).tobytes())


if __name__ == "__main__":
    main()
