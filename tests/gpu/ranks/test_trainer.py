"""Hugging Face's Trainer in bfloat16 over NCCL, against the same Trainer without our call."""

import functools
import os

import pytest
import torch
import torch.distributed as dist
import transformers
from networks import DEVICE, ON_GPU, digest, seeded

from paropt_hpc.torch.integrations.transformers import compress_gradients, use_periodic_sync

if ON_GPU:  # each rank stands for a node with one GPU
    os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}

CALLS = {
    "gradient_bytes_sent": functools.partial(compress_gradients, bits=4),
    "sync_bytes_sent": functools.partial(use_periodic_sync, local_steps=1, density=0.5),
}


@pytest.fixture(scope="module", autouse=True)
def closed_group(slow_link):
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def texts(seed, count):
    return (torch.randint(89, (count, 1), generator=seeded(seed)) + 3 * torch.arange(16)) % 89


def trained(folder, call=None, resume=None):
    """Return the held-out loss, the digest of the parameters, and all that was logged."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 89, "n_positions": 16, "n_embd": 64, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    arguments = transformers.TrainingArguments(
        str(folder),
        max_steps=16,
        save_steps=8,
        logging_steps=8,
        learning_rate=3e-3,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        ddp_find_unused_parameters=False,
        ddp_timeout=60,
        report_to="none",
        disable_tqdm=True,
        **({"bf16": True} if ON_GPU else {"use_cpu": True, "ddp_backend": "gloo"}),
    )
    model = transformers.GPT2LMHeadModel(config)
    data = [{"input_ids": one, "labels": one} for one in texts(1, 512)]
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    if call:
        call(trainer)
    trainer.train(resume_from_checkpoint=resume and str(resume))
    assert (model.device.type, dist.get_world_size()) == (DEVICE, 2)
    tokens = texts(2, 64).to(model.device)
    with torch.no_grad():
        loss = model.eval()(input_ids=tokens, labels=tokens).loss.item()
    logged = {key: value for one in trainer.state.log_history for key, value in one.items()}
    return loss, digest(model.parameters()), logged


@pytest.mark.parametrize("traffic", CALLS)
def test_it_learns_as_without_the_call_and_resumes(world, folder, traffic):
    control, *_ = trained(folder / "control")
    loss, bits, logged = trained(folder / "whole", CALLS[traffic])
    resumed, *_ = trained(folder / "resumed", CALLS[traffic], folder / "whole/checkpoint-8")
    assert len({*world.allgather(bits)}) == 1, "the ranks differ"
    assert control < 4  # it starts at 4.5
    assert loss == pytest.approx(control, rel=0.15)
    assert resumed == pytest.approx(loss, rel=0.002)
    assert logged[traffic] > 0
