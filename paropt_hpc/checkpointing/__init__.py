"""Checkpoints of a user's own loop with an `Averager`, which resume on any ranks."""
