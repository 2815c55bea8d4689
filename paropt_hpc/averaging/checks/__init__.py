"""Warnings of mistakes in a user's loop. Nothing here changes a result."""
