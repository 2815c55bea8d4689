"""The helper processes of the supervisor: ``standby``, and ``node-is-lost NODE...``."""

import logging
import os
import sys

from paropt_hpc.cluster.supervisor.failover import stand_by
from paropt_hpc.cluster.supervisor.scontrol import Controller

if __name__ == "__main__":
    logging.basicConfig(format="paropt: %(message)s", level=logging.INFO)
    if sys.argv[1] == "standby":
        stand_by()
    else:
        sys.exit(0 if Controller(os.environ).node_is_lost(sys.argv[2:]) else 1)
