"""Sweeps of runs with analysis and reports; tuning of trainings; plots; the advisor."""
