"""A process of compare_programs.py: FILE SEEDS NAME ...; it writes into the current folder."""

import json
import os
import runpy
import sys
from pathlib import Path

import numpy as np


def main(file: str, seeds: str, *names: str) -> None:
    folder, seed = Path.cwd(), 0
    try:
        module = runpy.run_path(file)
        world = module.get("WORLD")
        for name in names:
            errors = []
            for seed in range(int(seeds)):
                (own := folder / f"{name}-{seed}").mkdir(exist_ok=True)
                os.chdir(own)
                error = module[name](seed)
                errors.append(float(np.max(world.allgather(error) if world else error)))
                (folder / "results").touch()  # a sign of life
            if not world or world.rank == 0:
                with (folder / "results").open("a") as results:
                    print(json.dumps(errors), file=results)
            if world:
                world.barrier()  # a failure of the next program must not cut off that line
    except Exception as error:
        text = f"raises {type(error).__name__} with seed {seed}: {str(error)[:200]}"
        (folder / f"raised-{os.getpid()}").write_text(text)
        os._exit(1)  # the end of MPI would wait for the other ranks


if __name__ == "__main__":
    main(*sys.argv[1:])
