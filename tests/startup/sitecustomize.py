"""Spare a short process its full garbage collections; see `quick_processes` in ../conftest.py."""

import atexit
import gc

gc.set_threshold(*gc.get_threshold()[:2], 100)
atexit.register(gc.freeze)
