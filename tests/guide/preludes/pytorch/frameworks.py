import lightning
import torch
from _training import assert_two_equal_ranks, network
from accelerate import Accelerator
from transformers import Trainer, TrainingArguments


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        self.trainer.fit_loop.max_epochs = 1
        return torch.optim.AdamW(self.parameters())


def start_afresh():
    model = Model()
    optimizer, batches = torch.optim.AdamW(model.parameters()), torch.utils.data.DataLoader(data, 4)
    globals().update(model=model, optimizer=optimizer, batches=batches)


def after_block(text):
    names = globals()
    if "accelerator.prepare" in text:
        for batch in names["batches"]:
            names["accelerator"].backward(names["model"](**batch)["loss"])
            names["optimizer"].step()
    framework = names["accelerator" if "accelerator.prepare" in text else "trainer"]
    if "compress_gradients" in text:
        assert framework.gradient_compression.metrics()["gradient_bytes_sent"] > 0
    else:
        assert framework.periodic_sync.metrics()["sync_bytes_sent"] > 0
    assert_two_equal_ranks(names["model"].parameters())
    start_afresh()


torch.distributed.init_process_group("paropt")
data = [{"x": x} for x in torch.randn(64, 96)]
args = TrainingArguments("out", use_cpu=True, report_to="none", num_train_epochs=1)
devices, nodes = 2, 1
start_afresh()
