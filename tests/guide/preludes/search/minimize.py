import subprocess

subprocess.run(["cc", "-shared", "-fPIC", "examples/cost.c", "-o", "libcost.so", "-lm"], check=True)


def train_one_epoch(params, comm):
    return params["rate"] + params["depth"]
