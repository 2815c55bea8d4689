"""Factories that use PyTorch, tested with a fake one."""

import sys
from types import SimpleNamespace

from paropt_hpc import train
from paropt_hpc.train import factories


class Module:
    __module__ = "torch.nn"


def test_pytorch_is_seeded_if_only_the_factory_imports_it(monkeypatch):
    seeds, seen = [], []

    def factory(width):
        sys.modules["torch"] = SimpleNamespace()
        seen.append((width, [*seeds]))
        return len(seen)

    monkeypatch.setitem(sys.modules, "torch", None)  # so that the real one comes back
    del sys.modules["torch"]
    monkeypatch.setattr(train, "torch_seeding", SimpleNamespace(seed=seeds.append), raising=False)
    monkeypatch.setitem(sys.modules, "own", SimpleNamespace(factory=factory))
    assert factories.make("model.factory", "own:factory", 7, width=3) == 2
    assert seen == [(3, []), (3, [7])]
    assert factories.make("model.factory", "own:factory", 8, width=3) == 3
    assert seen[2] == (3, [7, 8])


def test_the_class_of_an_object_tells_whether_it_is_from_pytorch():
    class Own(Module):
        pass

    assert factories.is_from_torch(Own())
    assert factories.is_from_torch((Own(), 1))
    assert not factories.is_from_torch((1, Own()))
