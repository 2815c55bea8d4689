"""examples/finetune.py with a tiny Llama in bfloat16: killed, it resumes, and its result loads."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune.py"
WORDS = ["one", "two", "three", "four", "five", "six", "seven"]


def write_model(folder):
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: at for at, word in enumerate(WORDS)})
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)
    sizes = {"vocab_size": len(WORDS), "hidden_size": 64, "intermediate_size": 64}
    config = transformers.LlamaConfig(num_hidden_layers=1, num_attention_heads=2, **sizes)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(folder)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of transformers and peft
@pytest.mark.parametrize(("lora", "periodic"), [(False, False), (False, True), (True, False)])
@pytest.mark.frameworks
def test_a_model_learns_to_count(tmp_path, monkeypatch, lora, periodic):
    from transformers import AutoModelForCausalLM

    monkeypatch.setenv("PAROPT_LINK", "1Gbit")
    write_model(tmp_path / "tiny")
    (tmp_path / "text.txt").write_text("\r\n".join(WORDS * 50), "utf-16")
    command = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "2", sys.executable, EXAMPLE]
    command += ["text.txt", f"--model={tmp_path / 'tiny'}", "--length=16", "--lr=0.005"]
    if lora:
        command += ["--lora"]
    else:
        slowly = os.environ | {"PAROPT_LINK": "100Mbit,100ms"}
        with subprocess.Popen(
            [*command, "--save-every=2", *["--periodic-sync"] * periodic],
            cwd=tmp_path,
            env=slowly,
            stdout=subprocess.PIPE,
        ) as killed:
            next(line for line in killed.stdout if line.startswith(b"step 3/"))
            killed.terminate()
            killed.communicate(timeout=60)
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 0, done.stderr
    assert ("resumed at step" in done.stdout) != lora
    assert ("pin it with bits=" in done.stderr) != periodic, "it resumes in the way that it began"
    model = AutoModelForCausalLM.from_pretrained(
        tmp_path / re.search(r"\('(.*)'\)", done.stdout)[1]
    )
    assert model.dtype == torch.bfloat16
    assert model(torch.arange(6)[None]).logits.argmax(-1).tolist() == [[1, 2, 3, 4, 5, 6]]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.frameworks
def test_one_bit_on_heterogeneous_ranks_resumes_after_its_warm_up(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAROPT_LINK", "100Mbit,50ms")
    write_model(tmp_path / "tiny")
    (tmp_path / "text.txt").write_text(" ".join(WORDS * 50))
    script = [sys.executable, EXAMPLE, "text.txt", "--model=tiny", "--length=16", "--bits=1"]
    script += ["--start-steps=4", "--steps=30"]
    other = "PAROPT_ISA=baseline OPENBLAS_CORETYPE=Nehalem OMP_NUM_THREADS=2 OPENBLAS_NUM_THREADS=2"

    def command(out):
        first = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "1", *script, out]
        return [*first, ":", "-n", "1", "env", *other.split(), *script, out]

    with subprocess.Popen(command("--out=killed"), stdout=subprocess.PIPE) as killed:
        next(line for line in killed.stdout if line.startswith(b"step 12/"))
        killed.terminate()
        killed.communicate(timeout=60)
    assert b"resumed at step" in subprocess.check_output(command("--out=killed"), timeout=200)
    subprocess.run(command("--out=whole"), timeout=200, check=True)
    assert len({Path(one, "model.safetensors").read_bytes() for one in ("killed", "whole")}) == 1
