"""Checks that watch the outcome of a training, whatever loop or optimizer has caused it.

``sketch`` sees ranks that drift apart, ``master_weights`` one cause of that, ``watchdog``
parameters that change without an exchange, ``finiteness`` a state that must not be saved, and
``hidden_traffic`` what else crosses the network. ``ErrorHints`` has their advice in the words of
each framework.
"""
