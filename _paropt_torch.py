"""The entry point in the group ``torch.backends``: ``import torch`` calls :func:`load`.

An exception here would break ``import torch`` for every script in the environment. So this module
imports nothing else at the top, and reports a broken installation only when a script requests the
backend.
"""

from typing import Any, NoReturn


def load() -> None:
    """Register the backend ``"paropt"`` with ``torch.distributed``; never raises."""
    try:
        from paropt_hpc.torch import version_check

        # First: what follows depends on the version of PyTorch.
        version_check.explain_failed_starts()
        from paropt_hpc.torch import autoload

        autoload.register_at_import()
    except Exception as error:
        _register_fault(error)


def _register_fault(error: Exception) -> None:
    def create(*_: Any) -> NoReturn:
        # Not errors.install_hint: the package that holds it is what failed to load.
        raise RuntimeError(
            f"the backend paropt cannot be loaded ({type(error).__name__}: {error}); "
            "reinstall it from your clone, as docs/install.md describes"
        ) from error

    try:
        from torch.distributed import Backend

        Backend.register_backend("paropt", create, extended_api=True, devices=["cpu"])
    except Exception:  # torch was built without torch.distributed
        return
