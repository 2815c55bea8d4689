"""Checks that watch a run of gossip, and warn of a fault or raise for it."""
