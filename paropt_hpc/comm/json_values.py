"""Collectives for the values that JSON can hold."""

import json
from typing import Any

from paropt_hpc.comm.communicator import Communicator


def gather_json(comm: Communicator, value: object) -> list[Any]:
    """Return the JSON value of every rank; collective."""
    return [json.loads(text) for text in comm.gather_texts(json.dumps(value))]


def broadcast_json(comm: Communicator, value: object) -> Any:
    """Return the JSON value of rank 0; collective."""
    return json.loads(comm.gather_texts(json.dumps(value))[0])
