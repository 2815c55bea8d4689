"""The backend ``"paropt"`` of ``torch.distributed``; begin with `creation` and `process_group`."""
