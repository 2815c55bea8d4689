"""A search in Optuna's dashboard, while it runs or afterwards."""

import threading
import time
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.samplers.optuna_samplers import add_records, study_of

__all__ = ["show_dashboard"]

_PAUSE = 2.0  # seconds between two reads of the table


def show_dashboard(folder: Path, host: str = "127.0.0.1", port: int = 8080) -> None:
    """Serve the evaluations in a run folder as web pages, until Ctrl-C.

    Raises
    ------
    ConfigError, DataError
        The dashboard is not installed, or the folder holds no search.
    """
    try:
        import optuna
        import optuna_dashboard
    except ImportError:
        raise ConfigError("there is no dashboard: pip install 'paropt-hpc[search]'") from None
    columns, records = read_evaluations(folder)
    storage = optuna.storages.InMemoryStorage()
    study = study_of(records, columns, storage=storage, study_name=folder.resolve().name)

    def follow() -> None:
        shown = len(records)
        while True:
            time.sleep(_PAUSE)
            new = read_evaluations(folder)[1][shown:]
            add_records(study, new, columns)
            shown += len(new)

    threading.Thread(target=follow, daemon=True).start()
    optuna_dashboard.run_server(storage, host=host, port=port)
