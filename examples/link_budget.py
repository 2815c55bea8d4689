"""Estimate which method reaches a loss soonest on 4 nodes; see docs/pytorch/choosing.md."""

import argparse

# Bits sent per parameter, steps relative to DDP, and the fraction of a step that hides the
# transfer. The first two follow from benchmarks/slow_links/step_costs.py, for 4 ranks. On P nodes,
# an all-reduce sends 2 (P - 1) / P times 32, 4.13 or 1 bits. PeriodicSync sends 0.13 to each
# other node, and at most about 0.6. The backward pass is about two thirds of a step.
METHODS = {
    "DDP": (48, 1.00, 2 / 3),
    "4 bits": (6.2, 1.01, 2 / 3),
    "1 bit": (1.5, 1.09, 1),
    "PeriodicSync": (0.387, 1.35, 1),
}


def positive(text: str) -> float:
    """Parse a positive number."""
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"expected a positive number, got {text}")
    return float(text)


def main() -> None:
    """Print the link budget, and each method's time for the progress of one DDP step."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=positive, default=124e6, help="trained parameters")
    parser.add_argument("--mbit", type=positive, default=1000, help="bandwidth in Mbit/s")
    parser.add_argument("--seconds", type=positive, default=1.5, help="step time on one node")
    options = parser.parse_args()
    seconds_per_bit = options.parameters / (1e6 * options.mbit)
    print(f"budget: {options.seconds / seconds_per_bit:.2f} bits per parameter")
    for name, (bits, steps, overlap) in METHODS.items():
        step = options.seconds + max(0, bits * seconds_per_bit - overlap * options.seconds)
        print(f"{name}: step {step:.1f} s, with step overhead {steps * step:.1f} s")


if __name__ == "__main__":
    main()
