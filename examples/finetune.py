"""Fine-tune a language model from Hugging Face on a text file, over a slow network.

    pip install transformers peft
    PAROPT_LINK=1Gbit,1ms mpiexec -n 2 python examples/finetune.py TEXTFILE [--lora]

PAROPT_LINK emulates such a network on one machine. Gradients travel in a few bits; for a link that
is too slow for 4, pass --bits 0.5 or --periodic-sync. If the run is killed, the same command
resumes it, on any number of ranks.
"""

import argparse
import codecs
import contextlib
import sys
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import DataError, ParoptError
from paropt_hpc.torch import Checkpointer, PeriodicSync, compress_gradients

HELD_OUT = 8  # windows at the end of the text, which measure the loss


def main(options: argparse.Namespace) -> None:
    """Train, and write the model in the format of transformers."""
    text = read(options.text)
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    tokens, held_out = split(tokenizer(text, verbose=False)["input_ids"], options)
    model = load(options)
    trained = [param for param in model.parameters() if param.requires_grad]
    optimizer = torch.optim.AdamW(trained, fused=True)
    task = Task(model=options.model, dtype=str(model.dtype), text=zlib.crc32(text.encode()))
    periodic = uses_periodic_sync(options)
    ranks = (Periodic if periodic else Compressed)(model, optimizer, task, options)
    first = ranks.load()
    if first > options.steps:
        raise DataError(
            f"{options.out} has {first} steps already; raise --steps, or name another --out"
        )
    say(f"{options.model} in {model.dtype}, {sum(map(torch.numel, trained)):,} parameters trained")
    where = f"resumed at step {first}" if first else "at the start"
    say(f"{where}: held-out loss {evaluate(model, held_out):.3f}")

    began = time.monotonic()
    for step in range(first, options.steps):
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        starts = torch.randint(len(tokens) - options.length + 1, (options.batch, 1))
        loss = loss_of(ranks.model.train(), tokens[starts + torch.arange(options.length)])
        loss.backward()
        optimizer.param_groups[0]["lr"] = options.lr * min(
            (step + 1) / 10, 1 - step / options.steps
        )
        optimizer.step()
        optimizer.zero_grad()
        ranks.step()
        done, link = step + 1, ranks.link
        if done % options.save_every == 0 or done == options.steps:
            ranks.save()
        left = (time.monotonic() - began) / (done - first) * (options.steps - done)
        say(
            f"step {done}/{options.steps}, loss {loss.item():.3f}, sent "
            f"{link.bytes_sent / 1e6:.1f} MB, waited {link.seconds_waited:.0f} s, {left:.0f} s left"
        )
    ranks.finish()

    say(f"at step {options.steps}: held-out loss {evaluate(model, held_out):.3f}")
    if dist.get_rank() == 0:
        model.save_pretrained(options.out)
        tokenizer.save_pretrained(options.out)
    say(f"load it by AutoModelForCausalLM.from_pretrained({str(options.out)!r})")


class Compressed:
    """DDP with gradients in a few bits."""

    def __init__(
        self, model: Any, optimizer: Any, task: "Task", options: argparse.Namespace
    ) -> None:
        self.model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        self.link = compress_gradients(self.model, options.bits, start_steps=options.start_steps)
        saved = {"model": Trained(model), "optimizer": optimizer, "compression": self.link}
        checkpointer = Checkpointer(options.out / "ddp-checkpoint", task=task, **saved)
        self.load, self.save = checkpointer.load, checkpointer.save
        self.step, self.finish = checkpointer.step, checkpointer.close


class Periodic:
    """PeriodicSync, which sends far fewer bytes and needs more steps."""

    def __init__(
        self, model: Any, optimizer: Any, task: "Task", options: argparse.Namespace
    ) -> None:
        self.model, self.link = model, PeriodicSync(model, optimizer)
        self.load = lambda: self.link.load(options.out / "checkpoint", missing_ok=True, task=task)
        self.save = lambda: self.link.save(options.out / "checkpoint", task=task)
        self.step, self.finish = self.link.step, self.link.synchronize


def uses_periodic_sync(options: argparse.Namespace) -> bool:
    """Return whether it is asked for, or has written the checkpoint."""
    if options.periodic_sync and (options.out / "ddp-checkpoint").exists():
        raise DataError(f"{options.out} was trained without --periodic-sync; name another --out")
    return options.periodic_sync or (options.out / "checkpoint").exists()


def read(path: Path) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 as Windows writes it."""
    with path.open("rb") as file:
        wide = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    try:
        text = path.read_text("utf-16" if wide else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path} is not UTF-8 at byte {error.start}; save it as plain text in UTF-8"
        ) from None
    if "\0" in text:
        raise DataError(f"{path} has zero bytes; save it as plain text in UTF-8")
    return text


def split(tokens: list[int], options: argparse.Namespace) -> tuple[Tensor, Tensor]:
    """Return the tokens for training, and the held-out windows."""
    if len(tokens) < 2 * options.length:
        raise DataError(
            f"{options.text} has {len(tokens)} tokens, {2 * options.length} are needed; take a "
            "longer text or a lower --length"
        )
    kept = options.length * min(HELD_OUT, 1 + len(tokens) // options.length // 10)
    return torch.tensor(tokens[:-kept]), torch.tensor(tokens[-kept:]).view(-1, options.length)


def load(options: argparse.Namespace) -> Any:
    """Return the pretrained model, with adapters if they are asked for."""
    torch.manual_seed(0)  # equal adapters need not be sent
    model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=options.dtype)
    if options.length > (most := getattr(model.config, "max_position_embeddings", sys.maxsize)):
        raise DataError(f"--length must be at most {most} for this model, got {options.length}")
    if options.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(
            model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
        )
    if torch.cuda.is_available():
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
        model.cuda()
    return model


def loss_of(model: Any, windows: Tensor) -> Tensor:
    """Return the cross-entropy of each next token."""
    windows = windows.to(next(model.parameters()).device)
    with Float32Products() if windows.is_cpu else contextlib.nullcontext():
        return model(input_ids=windows, labels=windows, use_cache=False).loss


@torch.no_grad()
def evaluate(model: nn.Module, windows: Tensor) -> float:
    """Return the mean loss; each rank reads some of the windows."""
    total = torch.zeros(())
    for window in windows[dist.get_rank() :: dist.get_world_size()]:
        total += loss_of(model.eval(), window[None]).cpu()
    dist.all_reduce(total)
    return total.item() / len(windows)


class Float32Products(torch.overrides.TorchFunctionMode):
    """Multiplies matrices in float32: most CPUs only emulate 16 bits, many times more slowly."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if func in (nn.functional.linear, torch.addmm) and not kwargs:
            return func(*(None if one is None else one.float() for one in args)).to(args[0].dtype)
        return func(*args, **kwargs or {})


class Trained:
    """The trained parameters of a model, without the frozen base of adapters."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def state_dict(self) -> dict[str, Tensor]:
        """Return them by name."""
        return {
            name: one.detach() for name, one in self.model.named_parameters() if one.requires_grad
        }

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Load them."""
        if state.keys() != self.state_dict().keys():
            raise DataError("the checkpoint has other parameters; name another --out")
        self.model.load_state_dict(state, strict=False)


class Task(dict[str, Any]):
    """What is trained on what; saved, so that another task does not continue from this one."""

    def state_dict(self) -> dict[str, Any]:
        """Return the task."""
        return dict(self)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Refuse the checkpoint of another task."""
        if state != self:
            raise DataError("the checkpoint is of another text, model or dtype; name another --out")


def say(line: str) -> None:
    """Print on rank 0."""
    if dist.get_rank() == 0:
        print(line, flush=True)


def arguments() -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("text", type=Path)
    parser.add_argument(
        "--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="name or folder"
    )
    parser.add_argument("--lora", action="store_true", help="train adapters, not the whole model")
    bits = {str(one): one for one in ("auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32)}
    parser.add_argument(
        "--bits", choices=bits.values(), type=lambda text: bits.get(text, text), default="auto"
    )
    parser.add_argument("--start-steps", type=int, default=20, help="in more bits, if below 2")
    parser.add_argument("--periodic-sync", action="store_true", help="for the slowest links")
    parser.add_argument("--dtype", default="auto", choices=["auto", "float32", "bfloat16"])
    parser.add_argument("--lr", type=float, help="default: 0.0003, with --lora 0.002")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--batch", type=int, default=1, help="windows of each rank in a step")
    parser.add_argument("--length", type=int, default=128, help="tokens of a window")
    parser.add_argument("--save-every", type=int, default=10, metavar="STEPS")
    parser.add_argument("--out", type=Path, help="default: runs/TEXT-MODEL")
    options = parser.parse_args()
    if options.lr is None:
        options.lr = 2e-3 if options.lora else 3e-4
    for name, least in {"lr": 0, "steps": 1, "batch": 1, "length": 2, "save_every": 1}.items():
        if not (value := getattr(options, name)) >= least:
            parser.error(f"--{name.replace('_', '-')} must be at least {least}, got {value}")
    name = f"{options.text.stem}-{Path(options.model).name}{'-lora' * options.lora}"
    options.out = options.out or Path("runs", name)
    if any(options.out.glob("*config.json")) and not any(options.out.glob("*checkpoint")):
        parser.error(f"{options.out} holds another model; name another --out")
    return options


if __name__ == "__main__":
    given = arguments()
    transformers.logging.disable_progress_bar()
    host = "gloo" if dist.is_torchelastic_launched() else "paropt"
    dist.init_process_group(f"cpu:{host},cuda:nccl" if torch.cuda.is_available() else host)
    try:
        main(given)
    except (ParoptError, OSError) as error:
        sys.exit(f"error: {error}")
    dist.destroy_process_group()
