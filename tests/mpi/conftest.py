from suite_without_mpi import has_library

if has_library():
    from rank_fixtures import *  # noqa: F403
