"""The scheduler of trials, which starts an evaluation whenever ranks become free."""
