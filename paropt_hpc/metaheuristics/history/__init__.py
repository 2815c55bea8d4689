"""The evaluations of a search, as records and as tables in its run folder."""
